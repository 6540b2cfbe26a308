//! I16: a transaction takes effect in all its shards or in none, once, and with the outcome that the client got. Writes,
//! transactions and reads at primaries fit one serial order that respects real time.
//!
//! The check follows the committed logs of one namespace, in the order in which the primaries commit them. That is the
//! serial order, and a transaction that writes has its place at the commit of its decision:
//!
//! - The whole request, run there on the objects of all shards, must give the decision's outcome and every shard's changes.
//!   I8 checks that the client gets this outcome, and that a request has one decision.
//! - A decision needs an intent in every participant, and a finish record needs a decision that names its intent. Such an
//!   intent must not be dropped, and the decision must stay until all parts are finished. By I13, no decision stays for good.
//! - No record uses a key against the lock of an intent. Only additions without a result may pass each other.
//!
//! `timeline` checks reads, `times` the consistent cuts, and `messages` the rule for sending. `log` has one shard's state.
//!
//! A transaction is *disturbed* if one of its shards has had a forced promotion since the request first arrived. Its outcome
//! and times are then not checked, and a conflict may take the place of a finish record. If the promotion lost a finish
//! record together with its intent, I7 follows the orphan. All other requests are checked in full, and so are all reads.
//!
//! # Why it holds
//!
//! `shard/primary/transactions/mod.rs` has the argument, and `shard/local/clock.rs` that for the times.

mod growth;
mod log;
mod messages;
mod timeline;
mod times;

use super::{Branches, Checked, Violation};
use crate::object::Object;
use crate::outcome::Outcome;
use crate::record::conflict::is_reserved;
use crate::record::{Body, Record, RequestBody};
use crate::request::{Op, Request};
use crate::transaction::{AttemptId, Decision, Intent, Layout, Stored, writes, writing_intent};
use bytes::Bytes;
use log::{Log, only_adds};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;
use timeline::Timeline;
use times::Times;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{Epoch, LogPosition, RequestId, ShardId};

/// The numbers of the events that the check has seen.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TransactionCounts {
    /// The transactions with writes that were applied, and those in which a condition or an operation failed.
    pub applied: u64,
    pub failed: u64,
    pub read_only: u64,
    /// The reads of keys in several shards.
    pub snapshots: u64,
    /// The parts that became conflicts.
    pub reported: u64,
    /// The forced promotions that lost committed records.
    pub losses: u64,
}

impl AddAssign for TransactionCounts {
    fn add_assign(&mut self, other: TransactionCounts) {
        self.applied += other.applied;
        self.failed += other.failed;
        self.read_only += other.read_only;
        self.snapshots += other.snapshots;
        self.reported += other.reported;
        self.losses += other.losses;
    }
}

/// A request's id and fingerprint.
type RequestKey = (RequestId, u64);

/// The state of objects, by key. `None` is an absent object.
type Objects = BTreeMap<Bytes, Option<Object>>;

#[derive(Debug)]
pub(super) struct Transactions {
    layout: Layout,
    logs: BTreeMap<ShardId, Log>,
    timeline: Timeline,
    pub times: Times,
    requests: BTreeMap<RequestKey, Received>,
    /// The parts that any committed decision has named, even if a forced promotion lost it later.
    decided: BTreeMap<(AttemptId, ShardId), DecidedPart>,
    /// The intents for which a conflict was committed.
    reported: BTreeSet<(ShardId, LogPosition)>,
    /// The moment of each shard's last forced promotion.
    forced_at: BTreeMap<ShardId, u64>,
    /// The primaries that have voted on each attempt.
    voters: BTreeSet<(AttemptId, ShardId, Epoch)>,
    pub counts: TransactionCounts,
}

/// A request with keys in several shards, and the arrival of its first attempt.
#[derive(Clone, Debug)]
struct Received {
    request: Request,
    shards: BTreeSet<ShardId>,
    moment: u64,
    at_us: u64,
}

#[derive(Debug)]
struct DecidedPart {
    request: RequestKey,
    intent: LogPosition,
    decision: LogPosition,
    /// The part's objects after the transaction. Empty if the transaction was disturbed before its decision.
    expected: Objects,
    /// The finish record, even if a forced promotion lost it later.
    finish: Option<LogPosition>,
}

fn violation(shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I16", format!("shard {shard}: {what}"))
}

/// Describes a request for a failure report.
fn describe(request: &Request) -> String {
    let (id, ops, conditions) = (request.id, &request.ops, &request.preconditions);
    format!("{id} (if {conditions:?} do {ops:?})")
}

impl Transactions {
    pub(super) fn new(layout: Layout) -> Transactions {
        let shards = (0..layout.shards).map(|index| layout.shard(index));
        Transactions {
            layout,
            logs: shards.map(|shard| (shard, Log::default())).collect(),
            timeline: Timeline::default(),
            times: Times::default(),
            requests: BTreeMap::new(),
            decided: BTreeMap::new(),
            reported: BTreeSet::new(),
            forced_at: BTreeMap::new(),
            voters: BTreeSet::new(),
            counts: TransactionCounts::default(),
        }
    }

    pub(super) fn has_shard(&self, shard: ShardId) -> bool {
        self.logs.contains_key(&shard)
    }

    fn shard_of(&self, key: &[u8]) -> ShardId {
        self.layout.shard(shard_index(key, self.layout.shards))
    }

    pub(super) fn moment(&self) -> u64 {
        self.timeline.now()
    }

    pub(super) fn on_received(&mut self, request: &Request, at_us: u64) {
        if !self.layout.spans_shards(request.keys()) {
            return;
        }
        let mut received = Received {
            request: request.clone(),
            shards: request.keys().map(|key| self.shard_of(key)).collect(),
            moment: self.moment(),
            at_us,
        };
        for op in &mut received.request.ops {
            // The coordinator computes the real expiry time. Here it only matters whether there is one.
            if let Op::Expire {
                after_ms, at_ms, ..
            } = op
            {
                *at_ms = *after_ms;
            }
        }
        let key = (request.id, request.fingerprint);
        self.requests.entry(key).or_insert(received);
    }

    /// For a part of a transaction, returns the time at which its request first arrived.
    pub(super) fn received_us(&self, record: &Record) -> Option<u64> {
        let Body::Request(body) = &record.body else {
            return None;
        };
        Some(self.requests.get(&(body.id, body.fingerprint))?.at_us)
    }

    fn is_disturbed(&self, request: RequestKey) -> bool {
        let received = &self.requests[&request];
        let mut forced = received.shards.iter().flat_map(|it| self.forced_at.get(it));
        forced.any(|moment| *moment > received.moment)
    }

    /// Whether the part was applied, or became a conflict after a forced promotion.
    fn is_settled(&self, shard: ShardId, part: &DecidedPart) -> bool {
        part.finish.is_some() || self.is_reported(shard, part)
    }

    fn is_reported(&self, shard: ShardId, part: &DecidedPart) -> bool {
        self.reported.contains(&(shard, part.intent)) && self.is_disturbed(part.request)
    }

    /// Checks a read at a primary that arrived at the moment `since`.
    pub(super) fn check_read(
        &mut self,
        shard: ShardId,
        keys: &[Bytes],
        objects: &[Option<Object>],
        since: u64,
    ) -> Checked {
        self.counts.snapshots += u64::from(self.layout.spans_shards(keys.iter()));
        let checked = self.timeline.check_read(keys, objects, since);
        checked.map_err(|what| violation(shard, what))
    }

    /// Goes back to the `committed` records that remain. No decided part is certain to be applied any more.
    pub(super) fn on_forced_promotion(
        &mut self,
        shard: ShardId,
        committed: &[LogPosition],
        branches: &Branches,
    ) -> Checked {
        self.timeline.advance();
        self.forced_at.insert(shard, self.timeline.now());
        if committed.len() < self.logs[&shard].len() {
            self.counts.losses += 1;
            let mut log = Log::default();
            for position in committed {
                log.apply(&branches.get(shard, *position).expect("committed").record)?;
            }
            self.logs.insert(shard, log);
        }
        self.logs.values_mut().for_each(|log| log.promised.clear());
        for key in self.timeline.keys() {
            let object = self.logs[&self.shard_of(&key)].object(&key);
            self.timeline.set(&key, object);
        }
        Ok(())
    }

    /// Checks the new records of the shard's `committed` log.
    pub(super) fn on_committed(
        &mut self,
        shard: ShardId,
        committed: &[LogPosition],
        branches: &Branches,
    ) -> Checked {
        for position in committed.iter().skip(self.logs[&shard].len()) {
            let record = &branches.get(shard, *position).expect("committed").record;
            if let Body::Conflict(body) = &record.body {
                let at = body.conflict.orphan.position;
                let intent = branches.get(shard, at);
                if intent.is_some_and(|it| writing_intent(&it.record).is_some()) {
                    self.counts.reported += u64::from(self.reported.insert((shard, at)));
                }
            }
            self.on_record(record)?;
        }
        Ok(())
    }

    fn on_record(&mut self, record: &Record) -> Checked {
        let (shard, position) = (record.shard, record.position);
        self.timeline.advance();
        let log = self.logs.get_mut(&shard).expect("in the namespace");
        let removed = log.apply(record)?;
        let Body::Request(body) = &record.body else {
            return Ok(());
        };
        log.check_locks(record, body)?;
        for (stored_at, stored) in removed {
            match stored {
                Stored::Intent(intent) if body.finished_intent() == Some(stored_at) => {
                    self.on_finished(record, stored_at, &intent)?
                }
                Stored::Intent(intent) => self.check_dropped(record, stored_at, &intent)?,
                Stored::Decision(decision) => self.check_forgotten(record, &decision)?,
            }
        }
        // An orphaned decision is logged again only if it changed nothing.
        if body.is_part() && body.finished_intent().is_none() && body.earlier.is_empty() {
            self.on_decided(record, body)?;
        }
        let written = body.changes.iter().filter(|it| it.is_write());
        for key in written.map(|it| &it.key).filter(|key| !is_reserved(key)) {
            if self.shard_of(key) != shard {
                let what = format!("{position} writes {key:?}, which belongs to another shard");
                return Err(violation(shard, what));
            }
            self.timeline
                .set(key, self.logs[&shard].decided_object(key).as_ref());
        }
        Ok(())
    }

    fn on_decided(&mut self, record: &Record, body: &RequestBody) -> Checked {
        let (shard, position) = (record.shard, record.position);
        let key = (body.id, body.fingerprint);
        let Some(received) = self.requests.get(&key).cloned() else {
            let what = format!("{position} decides {}, which no client sent", body.id);
            return Err(violation(shard, what));
        };
        let request = &received.request;
        let fail = |what: String| {
            let (request, outcome) = (describe(request), &body.outcome);
            let what = format!("{position} decides {request} as {outcome:?}, but {what}");
            violation(shard, what)
        };
        if !writes(&request.ops) {
            self.counts.read_only += 1;
            let timeline = &self.timeline;
            let checked = timeline.check_outcome(request, &body.outcome, received.moment);
            return checked.map_err(fail);
        }
        let is_applied = matches!(body.outcome, Outcome::Applied(_));
        self.counts.applied += u64::from(is_applied);
        self.counts.failed += u64::from(!is_applied);
        let decision = self.logs[&shard].decision_at(position).cloned();
        let mut expected = Objects::new();
        if !self.is_disturbed(key) {
            for participant in received.shards.iter().filter(|it| **it != shard) {
                let is_own = |op: &&Op| self.shard_of(op.key()) == *participant;
                let ops = Vec::from_iter(request.ops.iter().filter(is_own).cloned());
                let checked = match is_applied && writes(&ops) {
                    true => self.check_writer(*participant, decision.as_ref(), record.time_ms),
                    false => self.logs[participant].check_has_intent(key),
                };
                checked.map_err(|what| fail(format!("shard {participant} {what}")))?;
            }
            expected = self.timeline.run(request, &body.outcome).map_err(fail)?;
            let own = self.objects_in(shard, &expected);
            self.logs[&shard].check_objects(&own).map_err(fail)?;
        }
        let Some(decision) = decision else {
            return Ok(());
        };
        for (index, intent) in decision.writers {
            let participant = self.layout.shard(index);
            let part = DecidedPart {
                request: key,
                intent,
                decision: position,
                expected: self.objects_in(participant, &expected),
                finish: None,
            };
            let log = self.logs.get_mut(&participant).expect("in the namespace");
            log.promised
                .extend((!part.expected.is_empty()).then_some(intent));
            let entry = self.decided.entry((decision.attempt, participant));
            entry.or_insert(part);
        }
        Ok(())
    }

    fn objects_in(&self, shard: ShardId, objects: &Objects) -> Objects {
        let mut objects = objects.clone();
        objects.retain(|key, _| self.shard_of(key) == shard);
        objects
    }

    /// Checks that a decision of this time names a committed intent of a participant that has to write.
    fn check_writer(
        &self,
        shard: ShardId,
        decision: Option<&Decision>,
        time_ms: u64,
    ) -> Result<(), String> {
        let (log, index) = (&self.logs[&shard], self.layout.index(shard));
        let named = decision.and_then(|decision| {
            let (_, intent) = decision.writers.iter().find(|it| it.0 == index)?;
            Some((decision.attempt, *intent))
        });
        let (attempt, intent) = named.ok_or("is not among the decision's writers")?;
        if !log
            .intents()
            .any(|it| (it.1.attempt, it.0) == (attempt, intent))
        {
            return Err(format!("has no intent of {attempt:?} at {intent}"));
        }
        log.check_precedes(intent, time_ms)
    }

    fn on_finished(&mut self, record: &Record, stored_at: LogPosition, intent: &Intent) -> Checked {
        let (shard, position, attempt) = (record.shard, record.position, intent.attempt);
        let fail = |what: String| {
            let part = describe(&intent.part);
            let what = format!(
                "{position} applies the intent {stored_at} of {attempt:?}, {part}, but {what}"
            );
            violation(shard, what)
        };
        let part = self.decided.get_mut(&(attempt, shard));
        let part = part.filter(|part| part.intent == stored_at);
        let part = part.ok_or_else(|| fail("no committed decision names it".to_string()))?;
        part.finish = Some(position);
        let part = &self.decided[&(attempt, shard)];
        if self.is_disturbed(part.request) {
            return Ok(());
        }
        // Other additions may have been decided since. A forced promotion of a third shard takes all out of the timeline.
        let (log, mut expected) = (&self.logs[&shard], part.expected.clone());
        expected.retain(|key, object| {
            if !only_adds(&intent.part.ops, &intent.part.preconditions, key) {
                return true;
            }
            *object = self.timeline.at(key, self.moment()).cloned();
            log.promised.contains(&stored_at)
        });
        log.check_objects(&expected).map_err(fail)?;
        let coordinator = self.layout.shard(attempt.coordinator);
        let checked = self.logs[&coordinator].check_precedes(part.decision, record.time_ms);
        checked.map_err(|what| fail(format!("shard {coordinator} {what}")))
    }

    fn check_dropped(&self, record: &Record, stored_at: LogPosition, intent: &Intent) -> Checked {
        let (shard, position, attempt) = (record.shard, record.position, intent.attempt);
        match self.decided.get(&(attempt, shard)) {
            Some(part) if part.intent == stored_at && !self.is_reported(shard, part) => {
                let (request, decision) = (describe(&intent.part), part.decision);
                let what = format!(
                    "{position} drops the intent {stored_at} of {attempt:?}, {request}, which its coordinator committed at {decision}"
                );
                Err(violation(shard, what))
            }
            _ => Ok(()),
        }
    }

    fn check_forgotten(&self, record: &Record, decision: &Decision) -> Checked {
        let (position, attempt, id) = (record.position, decision.attempt, decision.request);
        for (index, intent) in &decision.writers {
            let shard = self.layout.shard(*index);
            let part = self.decided.get(&(attempt, shard));
            let checked = match part.filter(|part| self.is_settled(shard, part)) {
                None => Err(format!("has not applied its intent {intent}")),
                Some(part) => match part.finish.filter(|_| !self.is_disturbed(part.request)) {
                    Some(finish) => self.logs[&shard].check_precedes(finish, record.time_ms),
                    None => Ok(()),
                },
            };
            checked.map_err(|what| {
                let what =
                    format!("{position} forgets {attempt:?} of {id}, but shard {shard} {what}");
                violation(record.shard, what)
            })?;
        }
        Ok(())
    }
}
