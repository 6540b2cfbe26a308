//! I8: a request id takes effect at most once, across retries, failovers and reconciliation. Its outcome never changes,
//! unless a conflict records that.
//!
//! This file checks that an id takes effect once along each log, that the dedup entries on disk match the log, and that
//! each response matches its record. `i8_once/reapplied.rs` checks that a reapplied or merged orphan equals the
//! original. A *shadow* is the checker's model of a replica's disk.
//!
//! # Why it holds
//!
//! A record, its dedup entry and its objects are written in one batch, so any replica with a request's effect also has
//! its id. A retry finds the entry and does not run. It finds none in three cases:
//!
//! 1. The entry has expired. The request's sequence is then at or below the client's floor, and the request is
//!    rejected. An idempotency key has no floor, and runs again. Its entry is then older than the namespace's age limit
//!    (`shard/primary/key_expiry.rs`).
//! 2. A failover orphaned the first attempt. The retry runs, and the first attempt is never reapplied
//!    (`shard/local/orphans.rs`, `shard/primary/reconcile.rs`).
//! 3. The first attempt is still in flight. An older process does not respond, because its lease has ended (I2). If
//!    both attempts reach one primary, it orders them.
//!
//! After a broken connection, a client's retry may be rejected because of the first attempt's own effect. The client
//! must then treat the outcome as *unknown*.

mod reapplied;

pub(super) use reapplied::check_reapplied;

use super::i7_acknowledged::ReplicaShadows;
use super::shadow::Touched;
use super::{Branches, Checked, ReplicaShadow, Row, Violation};
use crate::dedup::Fate;
use crate::fence::is_fenced;
use crate::record::{Body, Record};
use crate::request::Request;
use crate::shard::effect::WriteResponse;
use crate::store::Stored;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{LogPosition, ProcessId, ReplicaId, RequestId, ShardId};

fn violation(replica: ReplicaId, shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I8", format!("shard {shard} at {replica}: {what}"))
}

/// The requests for which a client was guaranteed that they never run.
#[derive(Debug, Default)]
pub(super) struct NeverRun(BTreeSet<(ShardId, RequestId)>);

/// Checks that no log has or had the request. Otherwise resending it under a new id would run it twice.
pub(super) fn check_not_run(shard: ShardId, id: RequestId, replicas: &ReplicaShadows) -> Checked {
    let of_shard = replicas.iter().filter(|((other, _), _)| *other == shard);
    let mut entries =
        of_shard.filter_map(|((_, replica), shadow)| Some((replica, shadow.any_entry(id)?)));
    let Some((replica, entry)) = entries.find(|(_, entry)| !is_fenced(entry)) else {
        return Ok(());
    };
    let what = format!(
        "{id} is sent again under another id, and is {}",
        entry.position
    );
    Err(violation(*replica, shard, what))
}

impl NeverRun {
    pub(super) fn inherit(&mut self, parent: ShardId, child: ShardId) {
        let of_parent = self.0.iter().filter(|it| it.0 == parent);
        let inherited = Vec::from_iter(of_parent.map(|it| (child, it.1)));
        self.0.extend(inherited);
    }

    /// Records the guarantee, and checks that no replica that may serve has the request.
    pub(super) fn add(
        &mut self,
        shard: ShardId,
        id: RequestId,
        row: &Row,
        replicas: &ReplicaShadows,
    ) -> Checked {
        self.0.insert((shard, id));
        let primary = row.primary.map(ProcessId::copy);
        // In an in_sync shard, records that only non-members have were never committed.
        let others = match &row.in_sync {
            Some(set) => &set.members,
            None => &row.secondaries,
        };
        for replica in others.iter().copied().chain(primary) {
            let entry = replicas
                .get(&(shard, replica))
                .and_then(|it| it.dedup.get(&id));
            if let Some(entry) = entry.filter(|entry| !is_fenced(entry)) {
                let position = entry.position;
                let what = format!("{id} was reported as never run, but ran at {position}");
                return Err(violation(replica, shard, what));
            }
        }
        Ok(())
    }

    /// Checks that a new record is not for a request that must never run.
    pub(super) fn check_record(
        &self,
        replica: ReplicaId,
        shard: ShardId,
        position: LogPosition,
        branches: &Branches,
    ) -> Checked {
        let record = branches.get(shard, position).map(|known| &known.record);
        let Some((id, entry)) = record.and_then(Record::dedup) else {
            return Ok(());
        };
        if !self.0.contains(&(shard, id)) || is_fenced(&entry) {
            return Ok(());
        }
        let what = format!("{id} must never run, but is recorded at {position}");
        Err(violation(replica, shard, what))
    }
}

/// Checks that a request's record is the first with its id. A conflict must name the dedup entry that it replaces, and
/// leaves the earlier record's effect alone. I16 checks the finish records that have no entry.
pub(super) fn takes_effect_once(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    record: &Record,
) -> Checked {
    let Some((id, _)) = record.dedup() else {
        return Ok(());
    };
    let first = shadow.dedup.get(&id);
    match (&record.body, first) {
        (Body::Conflict(body), first) if body.replaced.as_ref() == first => Ok(()),
        (Body::Conflict(body), first) => {
            let (position, replaced) = (record.position, &body.replaced);
            let what = format!(
                "the conflict {position} about {id} takes the place of {replaced:?}, there is {first:?}"
            );
            Err(violation(replica, shard, what))
        }
        (_, None) if id.client.is_keyed() => Ok(()),
        (_, None) => match shadow.expired_entries(id).next() {
            None => Ok(()),
            Some(first) => {
                let (first, second) = (first.position, record.position);
                let what = format!(
                    "{id} took effect with {first}, was forgotten, and again with {second}"
                );
                Err(violation(replica, shard, what))
            }
        },
        (_, Some(first)) => {
            let (first, second) = (first.position, record.position);
            let what = format!("{id} took effect with {first} and with {second}");
            Err(violation(replica, shard, what))
        }
    }
}

pub(super) fn touched_entries(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    touched: &Touched,
    stored: &dyn Stored,
) -> Checked {
    for id in &touched.ids {
        let actual = stored
            .dedup(shard, shadow.generation(), *id)
            .map_err(|error| violation(replica, shard, error))?;
        let expected = shadow.dedup.get(id);
        if actual.as_ref() != expected {
            let what = format!("the dedup entry of {id} is {actual:?}, the log says {expected:?}");
            return Err(violation(replica, shard, what));
        }
    }
    Ok(())
}

pub(super) fn all_entries(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    stored: &dyn Stored,
) -> Checked {
    let page = stored
        .dedup_after(shard, shadow.generation(), None, usize::MAX)
        .map_err(|error| violation(replica, shard, error))?;
    let actual: BTreeMap<_, _> = page.items.into_iter().collect();
    if actual != shadow.dedup {
        let (actual, expected) = (actual.len(), shadow.dedup.len());
        let what = format!("{actual} dedup entries differ from the {expected} of the log");
        return Err(violation(replica, shard, what));
    }
    Ok(())
}

/// Checks a response without a record, for a request that changed nothing. It must be for a first attempt, and based on
/// a durable state.
pub(super) fn unrecorded_is_the_first(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    request: &Request,
    response: &WriteResponse,
) -> Checked {
    let (id, position) = (request.id, response.pair);
    if !shadow.holds(position) {
        let what =
            format!("{id} is answered by the state at {position}, which is not durable there");
        return Err(violation(replica, shard, what));
    }
    let is_first = request.call.as_ref().is_some_and(|call| call.first_attempt);
    match is_first {
        true => Ok(()),
        false => {
            let what =
                format!("{id} changed nothing and is in no record: an earlier attempt may run");
            Err(violation(replica, shard, what))
        }
    }
}

/// Checks that a response's record is durable, and has the request's id, content and outcome.
pub(super) fn response_is_the_record(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    branches: &Branches,
    request: &Request,
    response: &WriteResponse,
) -> Checked {
    let (position, id) = (response.pair, request.id);
    if !shadow.holds(position) {
        let what = format!("{id} is answered with {position}, which is not durable there");
        return Err(Violation::new(
            "I7",
            format!("shard {shard} at {replica}: {what}"),
        ));
    }
    let record = branches.get(shard, position).map(|known| &known.record);
    let Some((record_id, entry)) = record.and_then(Record::dedup) else {
        return Err(violation(
            replica,
            shard,
            format!("{id} is answered with {position}, no request"),
        ));
    };
    if record_id != id || entry.fingerprint != request.fingerprint {
        let what =
            format!("{id} is answered with {position}, which is {record_id} or other content");
        return Err(violation(replica, shard, what));
    }
    if entry.outcome != response.outcome {
        let (responded, logged) = (&response.outcome, &entry.outcome);
        return Err(violation(
            replica,
            shard,
            format!("{id} has outcome {logged:?}, but the response is {responded:?}"),
        ));
    }
    let is_wrong = match response.fate {
        Fate::InEffect => !has_taken_effect(shard, position, branches),
        Fate::Discarded => has_taken_effect(shard, position, branches),
        Fate::InConflict | Fate::Unknown => entry.conflicts.is_empty(),
    };
    if is_wrong {
        let what = format!(
            "{id} is answered with {position} as {:?}, which the log contradicts",
            response.fate
        );
        return Err(violation(replica, shard, what));
    }
    Ok(())
}

/// Whether the request whose entry is at `position` ran in that log, or a resolution of its conflict wrote anything.
fn has_taken_effect(shard: ShardId, position: LogPosition, branches: &Branches) -> bool {
    let record = |at| branches.get(shard, at).map(|known| &known.record);
    let Some(Record {
        body: Body::Conflict(body),
        previous,
        ..
    }) = record(position)
    else {
        return true;
    };
    let writes = |it: &Record| matches!(&it.body, Body::Request(it) if it.ops.len() > 1);
    body.is_decision() && record(*previous).is_some_and(writes)
        || body
            .replaced
            .as_ref()
            .is_some_and(|it| has_taken_effect(shard, it.position, branches))
}
