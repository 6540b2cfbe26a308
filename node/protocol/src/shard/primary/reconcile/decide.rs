//! Decides the action for one orphan, by the table in `reconcile.rs`. Deciding only reads the replica's state.

use super::equivalents::{Equivalent, EquivalentRecords};
use super::merge::{self, History, Merged};
use super::same_effect::{has_same_effect, may_be_computed};
use super::wishes;
use crate::consent::is_open_key;
use crate::dedup::DedupEntry;
use crate::object::{LastWrite, Object};
use crate::outcome::Outcome;
use crate::policy::ConflictPolicy;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::conflict::{
    Conflict, ConflictReason, conflict_key, is_conflict_key, is_reserved,
};
use crate::record::{Body, Record, RequestBody, RequestRecord};
use crate::shard::branch;
use crate::shard::effect::Context;
use crate::shard::primary::dedup_expiry::may_have_run;
use crate::shard::primary::later_writes::{Mark, Marks, Unknown};
use crate::shard::primary::log::Log;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::transaction::{unevaluated, writing_intent};
use bytes::Bytes;
use understudy_proto::LogPosition;

/// The action to take for an orphan.
pub enum Decision {
    /// The log already has the record or its outcome, at this position.
    Present(LogPosition),
    /// Log the record again with these changes.
    Apply(Vec<ObjectChange>),
    /// Log the record again with the changes and results that it has on the current objects.
    Merge(Box<Merged>),
    /// Log the failed outcome again.
    OutcomeOnly,
    Conflict(Box<Conflict>, Option<DedupEntry>),
    /// Discard the orphan, and log a record that documents this.
    Discard(Box<Conflict>, Option<DedupEntry>),
}

/// The reason why an orphan is not applied.
pub enum Misfit {
    Conflict(ConflictReason),
    Store(StoreError),
}

const CHANGED: Misfit = Misfit::Conflict(ConflictReason::ObjectChanged);

impl From<Unknown> for Misfit {
    fn from(_: Unknown) -> Misfit {
        Misfit::Conflict(ConflictReason::Undecidable)
    }
}

impl From<StoreError> for Misfit {
    fn from(error: StoreError) -> Misfit {
        Misfit::Store(error)
    }
}

/// The state against which one orphan is checked.
pub struct OrphanCheck<'a> {
    pub step: &'a Step<'a>,
    pub log: &'a Log,
    pub equivalents: &'a EquivalentRecords,
    pub policy: ConflictPolicy,
    /// The orphan's position.
    pub position: LogPosition,
    /// The epoch starts of the orphan's log.
    pub branch: &'a [LogPosition],
    /// The last position that the orphan's log shares with this one.
    pub diverged_at: LogPosition,
}

impl OrphanCheck<'_> {
    pub fn decision(&self, record: &Record) -> Result<Decision, StoreError> {
        if self.diverged_at == record.position {
            return Ok(Decision::Present(record.position));
        }
        if let Body::Request(body) = &record.body
            && body.is_part()
            && body.changes.iter().any(ObjectChange::is_write)
        {
            return self.decision_on_part(record, (**body).clone());
        }
        if let Some(intent) = writing_intent(record) {
            return self.decision_on_part(record, unevaluated(intent.part));
        }
        // Extract the original request, and the conflict if the orphan is already a conflict record.
        let (position, body, prior) = match &record.body {
            Body::Request(body) => (record.position, &**body, None),
            Body::Conflict(body) => {
                let conflict = &body.conflict;
                (conflict.orphan.position, conflict.request(), Some(&**body))
            }
            // These records change no object, and no client requested them.
            Body::EpochStart | Body::Expiry(_) => return Ok(Decision::Present(LogPosition::ZERO)),
        };
        let merges = self.policy == ConflictPolicy::Merge;

        // An orphan that is already a conflict or a discard stays one, whatever the current policy is.
        let discards = prior.map_or(self.policy == ConflictPolicy::Discard, |prior| {
            prior.change.is_none()
        });
        let decision = |conflict: Conflict, replaced| {
            Ok(match discards {
                true => Decision::Discard(Box::new(conflict), replaced),
                false => Decision::Conflict(Box::new(conflict), replaced),
            })
        };
        let prior = prior.map(|body| &body.conflict);
        let dedup = self.step.dedup(body.id)?;
        if let Some((_, entry)) = dedup {
            // The same write may return from the position at which it ran, and from one at which it was logged again.
            let mut positions = body.earlier.iter().chain([&position]);
            let is_salvaged = prior.is_some_and(Conflict::lacks_its_record);
            if positions.any(|at| entry.conflicts.contains(at)) {
                return Ok(Decision::Present(entry.position));
            }
            let is_retry = !self.is_earlier_use_of_key(record, body, &entry)?;
            let is_there =
                is_retry && has_same_effect(body, is_salvaged, &entry, |at| self.record_at(at))?;
            if is_there && entry.outcome.is_same_as(&body.outcome) {
                return Ok(Decision::Present(entry.position));
            }
            let conflict = self.conflict_of(record, prior, ConflictReason::OutcomeConflict)?;
            // An entry with conflicts may describe an attempt that was never applied.
            if is_there
                && merges
                && merge::is_candidate(body)
                && prior.is_none()
                && entry.conflicts.is_empty()
            {
                return Ok(Decision::Discard(Box::new(conflict), Some(entry)));
            }
            return decision(conflict, Some(entry));
        }
        let may_have_run = may_have_run(self.step, body.id.client, self.diverged_at)?;
        if let Some(conflict) = prior {
            // A salvaged conflict keeps the reason that warns of its missing record. It only sets values, so applying
            // it twice is harmless.
            let reason = match may_have_run && !conflict.lacks_its_record() {
                true => ConflictReason::MayHaveRun,
                false => conflict.reason,
            };
            let conflict = self.conflict_of(record, prior, reason)?;
            return decision(conflict, None);
        }
        if may_have_run {
            let conflict = self.conflict_of(record, None, ConflictReason::MayHaveRun)?;
            return decision(conflict, None);
        }
        if !matches!(body.outcome, Outcome::Applied(_)) {
            return Ok(Decision::OutcomeOnly);
        }
        match self.judge(body) {
            Ok(fits) => Ok(fits),
            Err(Misfit::Conflict(reason)) => {
                decision(self.conflict_of(record, None, reason)?, None)
            }
            Err(Misfit::Store(error)) => Err(error),
        }
    }

    /// Compares the orphan's recorded changes with everything that was acknowledged since the cut, under every policy.
    fn judge(&self, body: &RequestBody) -> Result<Decision, Misfit> {
        if is_tied_to_position(self.step.context, body) {
            return Err(Unknown.into());
        }
        let may_merge = self.policy == ConflictPolicy::Merge && merge::is_candidate(body);
        let rebased = match self.rebase_if_unchanged(body) {
            Err(Misfit::Conflict(_)) if may_merge => None,
            rebased => Some(rebased?),
        };
        for change in body.changes.iter().filter(|it| !is_reserved(&it.key)) {
            if change.is_write() {
                self.check_later_requests(change, body.ran_at(self.position), rebased.is_some())?;
            } else if change.before.is_none() && body.changes.iter().any(ObjectChange::is_write) {
                self.check_seen(Mark::Expired, &change.key)?;
            }
        }
        match (rebased, self.policy) {
            (_, ConflictPolicy::HoldForAPerson | ConflictPolicy::Discard) => {
                Err(Misfit::Conflict(ConflictReason::ByPolicy))
            }
            (Some(changes), _) => Ok(Decision::Apply(changes)),
            (None, _) => {
                let marks = self.marks()?;
                for mark in merge::MARKS {
                    marks.check_complete(mark, self.diverged_at)?;
                }
                let merged =
                    merge::merge(body, self.log.next_position(self.step.local), marks, self)?;
                Ok(Decision::Merge(Box::new(merged.ok_or(CHANGED)?)))
            }
        }
    }

    fn marks(&self) -> Result<&Marks, Unknown> {
        self.log.later_writes().since(self.diverged_at)
    }

    /// Checks the later requests that have left no trace in the object: those that changed nothing, and those whose object
    /// has expired.
    fn check_later_requests(
        &self,
        change: &ObjectChange,
        ran: LogPosition,
        is_unchanged: bool,
    ) -> Result<(), Misfit> {
        for (mark, name) in wishes::contradicted_by(change, is_unchanged) {
            if self
                .marks()?
                .last_after(mark, &change.key, name, ran)?
                .is_some()
            {
                return Err(CHANGED);
            }
        }
        let time = self.step.lease.cluster_time(self.step.now);
        let is_over = time
            .zip(change.expiry().1)
            .is_some_and(|(time, at_ms)| time.has_reached(at_ms));
        match change.before.is_none() && !is_over {
            true => self.check_seen(Mark::Expired, &change.key),
            false => Ok(()),
        }
    }

    /// Whether the entry belongs to a record that precedes the orphan in the orphan's own log. The idempotency key then
    /// expired there and was used again, so the orphan is a second write, however similar it is.
    fn is_earlier_use_of_key(
        &self,
        orphan: &Record,
        body: &RequestBody,
        entry: &DedupEntry,
    ) -> Result<bool, StoreError> {
        if !body.id.client.is_keyed() {
            return Ok(false);
        }
        // The first use is in the shared history, or was orphaned too. It then became a conflict, or was logged again.
        let precedes = |at: &LogPosition| {
            *at < orphan.position && branch::contains(self.branch, orphan.position, *at)
        };
        if entry.position <= self.diverged_at || entry.conflicts.iter().any(precedes) {
            return Ok(true);
        }
        let first = self.record_at(entry.position)?.map(|record| record.body);
        let Some(Body::Request(first)) = first else {
            return Ok(false);
        };
        Ok(first.earlier.iter().any(precedes))
    }

    /// Returns the request's changes rebased onto the current objects, or a conflict reason if any object differs from
    /// the state that the request saw.
    fn rebase_if_unchanged(&self, body: &RequestBody) -> Result<Vec<ObjectChange>, Misfit> {
        let mut changes = Vec::with_capacity(body.changes.len());
        for change in &body.changes {
            let current = self.step.newest(&change.key)?;
            let last_write = current.as_ref().map(|object| object.last);
            let unchanged = match is_conflict_key(&change.key) {
                true => check_same_conflict(change.before, last_write),
                // The record closes an open update. That decision stands, whether or not the opening record was
                // orphaned too.
                false if is_open_key(&change.key) => Ok(()),
                false if change.before.is_none() && last_write.is_none() => {
                    self.check_seen(Mark::Deleted, &change.key)
                }
                false => self.check_same_write(change.before, last_write),
            };
            unchanged?;
            let rebased = rebase(change, current.as_ref());
            // A record from another replica may be well-formed and still describe an impossible change.
            if rebased.is_write()
                && rebased
                    .apply(current, self.log.next_position(self.step.local), body.id)
                    .is_err()
            {
                return Err(Unknown.into());
            }
            changes.push(rebased);
        }
        Ok(changes)
    }

    /// Checks that the object has no such mark since the divergence point, except from a write that precedes the orphan.
    fn check_seen(&self, mark: Mark, key: &[u8]) -> Result<(), Misfit> {
        match self.marks()?.last_after(mark, key, b"", self.diverged_at)? {
            Some(here) if !self.was_seen(here)? => Err(CHANGED),
            _ => Ok(()),
        }
    }

    /// Checks that the object's last writer is the one that the orphan saw: the same record, or that record logged
    /// again at another position. The request id alone is not enough, because the request may have run again on this
    /// branch with other values.
    fn check_same_write(
        &self,
        expected: Option<LastWrite>,
        actual: Option<LastWrite>,
    ) -> Result<(), Misfit> {
        let (expected, actual) = match (expected, actual) {
            (expected, actual) if expected == actual => return Ok(()),
            (Some(expected), Some(actual)) if expected.request == actual.request => {
                (expected, actual)
            }
            _ => return Err(CHANGED),
        };
        self.check_same_record(expected, actual)
    }

    /// Checks that the record which last wrote the object here is equivalent to the one that the orphan saw. A merged
    /// record is not, because its object also has the changes of other writes.
    fn check_same_record(&self, expected: LastWrite, here: LastWrite) -> Result<(), Misfit> {
        let equivalent = self.equivalents.between(expected.pair, here.pair);
        if equivalent.is_some_and(|it| !it.is_merged) {
            return Ok(());
        }
        match self.record_at(here.pair)?.ok_or(Unknown)?.body {
            Body::Request(body)
                if body.merged.is_none() && body.earlier.contains(&expected.pair) =>
            {
                Ok(())
            }
            _ => Err(CHANGED),
        }
    }

    /// Returns the record at `outcome_at` if it and the orphan both derive from one original record, logged again on two
    /// branches. An orphan that is an original needs no mapping, because every equivalent record names it in `earlier`.
    pub fn equivalent_at(
        &self,
        orphan: &Record,
        outcome_at: LogPosition,
    ) -> Result<Option<Equivalent>, StoreError> {
        let Body::Request(body) = &orphan.body else {
            return Ok(None);
        };
        if body.earlier.is_empty() || outcome_at == orphan.position {
            return Ok(None);
        }
        let Some(here) = self.request_at(outcome_at)? else {
            return Ok(None);
        };
        // The record in this log may be the original itself.
        let has_same_origin = here.ran_at(outcome_at) == body.ran_at(orphan.position);
        Ok(has_same_origin.then_some(Equivalent {
            position: outcome_at,
            is_merged: here.merged.is_some() || body.merged.is_some(),
        }))
    }

    fn request_at(&self, position: LogPosition) -> Result<Option<RequestBody>, StoreError> {
        let record = self.record_at(position)?.and_then(Record::into_request);
        Ok(record.map(|record| record.body))
    }

    fn record_at(&self, position: LogPosition) -> Result<Option<Record>, StoreError> {
        self.log.record_at(self.step, position)
    }

    /// Decides one shard's part of a transaction across shards. Only the operator can tell whether it should be applied.
    /// An intent and its finish record share one conflict, under the intent's position.
    fn decision_on_part(
        &self,
        record: &Record,
        mut part: RequestBody,
    ) -> Result<Decision, StoreError> {
        let intent = part.finished_intent();
        let is_decided_here = |at: LogPosition| {
            at <= self.diverged_at && self.step.local.predates_forced_promotion(at.epoch)
        };
        if intent.is_some_and(is_decided_here) {
            return Ok(Decision::Present(LogPosition::ZERO));
        }
        let position = intent.unwrap_or(record.position);
        let entry = self.step.dedup(part.id)?.map(|it| it.1);
        // Another attempt may have applied the part since.
        let is_applied = |it: &DedupEntry| {
            it.is_of_part() && it.fingerprint == part.fingerprint && it.position > self.diverged_at
        };
        // Only the conflict of a lost intent has no fingerprint.
        let is_needed = match self.object(&conflict_key(part.id, position))? {
            Some(object) => {
                Conflict::of_object(&object).is_ok_and(|it| it.request().fingerprint == 0)
            }
            None => !entry
                .iter()
                .any(|it| it.conflicts.contains(&position) || is_applied(it)),
        };
        if !is_needed {
            return Ok(Decision::Present(
                entry.map_or(LogPosition::ZERO, |it| it.position),
            ));
        }
        part.keep_only_part();
        let mut part = record.with_body(Body::Request(Box::new(part)));
        part.position = position;
        let conflict = self.conflict_of(&part, None, ConflictReason::Undecidable)?;
        Ok(Decision::Conflict(Box::new(conflict), entry))
    }

    /// Builds a conflict from the orphan and the current last writers of its objects. An orphan that is already a
    /// conflict keeps its original request.
    fn conflict_of(
        &self,
        record: &Record,
        prior: Option<&Conflict>,
        reason: ConflictReason,
    ) -> Result<Conflict, StoreError> {
        let cut_off = match prior {
            Some(conflict) => conflict.orphan.clone(),
            None => as_original(record),
        };
        let mut last_writes = Vec::with_capacity(cut_off.body.changes.len());
        for change in &cut_off.body.changes {
            let current = self.step.newest(&change.key)?;
            last_writes.push(current.map(|object| object.last));
        }
        Ok(Conflict::new(reason, cut_off, last_writes))
    }
}

impl History for OrphanCheck<'_> {
    fn object(&self, key: &Bytes) -> Result<Option<Object>, StoreError> {
        self.step.newest(key)
    }

    fn is_shared(&self, here: LogPosition) -> bool {
        here <= self.diverged_at
    }

    fn is_same_write(&self, seen: LogPosition, here: LogPosition) -> Result<bool, StoreError> {
        if seen == here || self.equivalents.between(seen, here).is_some() {
            return Ok(true);
        }
        let request = self.request_at(here)?;
        Ok(request.is_some_and(|body| body.earlier.contains(&seen)))
    }

    fn was_seen(&self, here: LogPosition) -> Result<bool, StoreError> {
        let precedes = |at: &LogPosition| branch::contains(self.branch, self.position, *at);
        if self.is_shared(here) || self.equivalents.orphans_of(here).any(precedes) {
            return Ok(true);
        }
        let request = self.request_at(here)?;
        Ok(request.is_some_and(|body| body.earlier.iter().any(precedes)))
    }

    fn may_have_reached(&self, at_ms: u64) -> bool {
        let time = self.step.lease.cluster_time(self.step.now);
        time.is_none_or(|time| time.latest_ms >= at_ms)
    }
}

/// Returns the request at the position where it first ran. So a write becomes one conflict, however often it was logged
/// again.
fn as_original(record: &Record) -> RequestRecord {
    let record = record.clone().into_request();
    record
        .expect("the orphan is a request record")
        .into_original()
}

/// Whether a function wrote a key whose meaning depends on the log position, such as etcd's range tombstones.
pub fn is_tied_to_position(context: &Context<'_>, body: &RequestBody) -> bool {
    may_be_computed(body)
        && body
            .ops
            .iter()
            .any(|op| context.clients.is_tied_to_position(op.key()))
}

/// Checks that the conflict which an orphaned resolution saw still exists. Any object under its key describes the same
/// orphan, even if it was logged at another position or detected again on this branch. The resolution's other objects
/// are checked separately.
fn check_same_conflict(
    expected: Option<LastWrite>,
    actual: Option<LastWrite>,
) -> Result<(), Misfit> {
    (expected.is_some() == actual.is_some())
        .then_some(())
        .ok_or(CHANGED)
}

/// Rebases a change onto the current object. The new values are kept, and the old values are taken from this branch, so
/// that the change can be undone.
fn rebase(change: &ObjectChange, current: Option<&Object>) -> ObjectChange {
    let component = |component: &ComponentChange| {
        let old = current.and_then(|object| object.component(&component.name));
        let old_position = old.map(|c| c.pair);
        ComponentChange {
            name: component.name.clone(),
            change: match &component.change {
                Change::Set { new, .. } => Change::Set {
                    old: old.map(|c| (c.value.clone(), c.pair)),
                    new: new.clone(),
                },
                Change::Add { delta, .. } => Change::Add {
                    old_position,
                    delta: *delta,
                },
                Change::Append { data, .. } => Change::Append {
                    old_position,
                    old_length: old.map_or(0, |c| c.value.size() as u64),
                    data: data.clone(),
                },
            },
        }
    };
    ObjectChange {
        key: change.key.clone(),
        before: current.map(|object| object.last),
        components: change.components.iter().map(component).collect(),
    }
}
