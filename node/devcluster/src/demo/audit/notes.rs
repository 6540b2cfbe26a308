//! Audits the passengers' notes, which are in a lazy namespace. A failover can turn an acknowledged note into an
//! *orphan*: a write that only the old primary has.
//!
//! An acknowledged note is accounted for in one of three ways. Its request is in the primary's log, directly or
//! resubmitted after a failover. Or it is a conflict there, because another client wrote the same page meanwhile. Or it
//! is still in the orphan log of a running node.

use super::id_and_outcome;
use crate::demo::flights::{EDITS, Flight};
use crate::demo::ledger::{Ledger, RequestOutcome};
use crate::local_cluster::read_back::{Recorded, is_conflict};
use anyhow::Context;
use futures::StreamExt;
use serde::Serialize;
use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use understudy_client::object::pair;
use understudy_client::{Namespace, Object};
use understudy_proto::RequestId;
use understudy_proto::v1::LogRecord;
use understudy_proto::v1::log_record::Kind;

/// A page: the flight's code and the page number.
type Page = (String, u32);

/// The notes that the cluster holds at the end.
#[derive(Debug, Default)]
pub struct RecordedNotes {
    /// The outcomes of each request, one for each of its records in a primary's log.
    pub log: HashMap<RequestId, Vec<RequestOutcome>>,
    pub conflicts: HashMap<RequestId, Vec<RequestOutcome>>,
    /// The outcomes of each request in the orphan logs, each with the id of the node that holds it.
    pub orphans: HashMap<RequestId, Vec<(RequestOutcome, u64)>>,
    /// The orphans that were resubmitted or became conflicts, in log order.
    pub cut_off: Vec<OrphanedNote>,
    /// The number of writes of each page according to the logs.
    pub written: HashMap<Page, i64>,
    /// The number of writes of each page according to its own counter.
    pub edits: HashMap<Page, i64>,
}

/// An orphaned note that came back into the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OrphanedNote {
    pub request_id: String,
    pub flight: String,
    pub page: u32,
    /// Its log position on the old primary. `stands_at` is its position now.
    pub stood_at: String,
    pub stands_at: String,
    /// The reason why it was not applied, if it is a conflict.
    pub conflict: Option<String>,
}

/// A note that still waits in an orphan log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WaitingNote {
    pub request_id: String,
    pub orphan_log_of: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct NotesAudit {
    pub requests: u64,
    pub acknowledged: u64,
    /// The orphaned notes that were applied again.
    pub brought_back: Vec<OrphanedNote>,
    /// The notes on which the operator has to decide.
    pub conflicts: Vec<OrphanedNote>,
    pub waiting: Vec<WaitingNote>,
}

impl NotesAudit {
    /// Returns the number of notes that a failover turned into orphans.
    pub fn cut_off(&self) -> usize {
        self.brought_back.len() + self.conflicts.len() + self.waiting.len()
    }
}

impl RecordedNotes {
    pub async fn read(namespace: &Namespace, shards: u32) -> anyhow::Result<RecordedNotes> {
        let mut stored = RecordedNotes::default();
        let recorded = Recorded::read(namespace, shards).await?;
        for orphan in recorded.orphans {
            let record = orphan.record.as_ref();
            if let Some((id, outcome)) = record.and_then(id_and_outcome) {
                stored
                    .orphans
                    .entry(id)
                    .or_default()
                    .push((outcome, orphan.node));
            }
        }
        for record in &recorded.log {
            stored.add_record(record);
        }
        let mut objects = pin!(namespace.scan().page_size(10_000).objects());
        while let Some(object) = objects.next().await {
            stored.add_object(&object.context("reading the notes back")?);
        }
        Ok(stored)
    }

    fn add_record(&mut self, record: &LogRecord) {
        let Some((id, outcome)) = id_and_outcome(record) else {
            return;
        };
        let pages = record.changes.iter();
        let mut pages = pages.filter_map(|change| Flight::parse_page_key(&change.key));
        let page = pages
            .next()
            .map(|(flight, page)| (flight.to_string(), page));
        let conflict = is_conflict(record);
        if conflict || record.kind() == Kind::RecordedAgain {
            let (flight, page) = page.clone().unwrap_or_default();
            let first = record.earlier.first().copied();
            self.cut_off.push(OrphanedNote {
                request_id: id.to_string(),
                flight,
                page,
                stood_at: pair(first).to_string(),
                stands_at: pair(record.pair).to_string(),
                conflict: conflict.then(|| record.conflict_reason.clone()),
            });
        }
        if conflict {
            self.conflicts.entry(id).or_default().push(outcome);
            return;
        }
        self.log.entry(id).or_default().push(outcome);
        if let Some(page) = page.filter(|_| outcome == RequestOutcome::Done) {
            *self.written.entry(page).or_default() += 1;
        }
    }

    fn add_object(&mut self, object: &Object) {
        if let Some((flight, page)) = Flight::parse_page_key(&object.key) {
            let edits = object.counter(EDITS).unwrap_or(0);
            self.edits.insert((flight.to_string(), page), edits);
        }
    }

    /// Returns whether the request has this outcome in a log, in a conflict or in an orphan log.
    pub fn accounts_for(&self, id: RequestId, outcome: RequestOutcome) -> bool {
        let is_in = |all: &HashMap<RequestId, Vec<RequestOutcome>>| {
            all.get(&id).is_some_and(|all| all.contains(&outcome))
        };
        let mut orphans = self.orphans.get(&id).into_iter().flatten();
        is_in(&self.log) || is_in(&self.conflicts) || orphans.any(|(it, _)| *it == outcome)
    }

    /// Returns the requests with more than one record, and the pages whose counter disagrees with the logs.
    pub fn ran_twice(&self) -> Vec<String> {
        let twice = self.log.iter().filter(|(_, times)| times.len() > 1);
        let twice = twice.map(|(id, times)| format!("{id}: {} records", times.len()));
        let mut violations: Vec<String> = twice.collect();
        for page in self.written.keys().chain(self.edits.keys()) {
            let count = |counts: &HashMap<Page, i64>| counts.get(page).copied().unwrap_or(0);
            let (written, edits) = (count(&self.written), count(&self.edits));
            if written != edits {
                let (flight, number) = page;
                violations.push(format!(
                    "{flight} page {number}: it says {edits} edits, and the log has {written}"
                ));
            }
        }
        violations.sort();
        violations.dedup();
        violations
    }

    pub fn judge(&self, ledger: &Ledger, names: &BTreeMap<u64, String>) -> NotesAudit {
        let notes = || ledger.requests.iter().filter(|request| request.is_note());
        let (conflicts, brought_back) = self
            .cut_off
            .iter()
            .cloned()
            .partition(|it| it.conflict.is_some());
        // An orphan that was resubmitted during the read may appear both in a log and in an orphan log.
        let settled = |id: &RequestId| self.log.contains_key(id) || self.conflicts.contains_key(id);
        let waiting = self.orphans.iter().filter(|(id, _)| !settled(id));
        let waiting = waiting.map(|(id, entries)| {
            let node = entries.first().map_or(0, |(_, node)| *node);
            let name = names.get(&node).cloned();
            WaitingNote {
                request_id: id.to_string(),
                orphan_log_of: name.unwrap_or_else(|| node.to_string()),
            }
        });
        let mut waiting: Vec<WaitingNote> = waiting.collect();
        waiting.sort_by(|one, other| one.request_id.cmp(&other.request_id));
        NotesAudit {
            requests: notes().count() as u64,
            acknowledged: notes().filter(|request| request.acknowledged()).count() as u64,
            brought_back,
            conflicts,
            waiting,
        }
    }
}
