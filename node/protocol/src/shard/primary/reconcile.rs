//! Decides the outcome of an *orphan*: a record that a failover left on an old replica, and that the new primary lacks.
//! An orphan's request never runs again. Its recorded changes are reapplied if the objects that it depends on are
//! unchanged. Otherwise both sides are kept as a *conflict*, which the operator resolves.
//!
//! The primary checks these conditions in order, and the first one that holds decides.
//!
//! | condition | outcome |
//! |---|---|
//! | The record is in the primary's log | nothing to do |
//! | Its id has a dedup entry with the same content, outcome and effect (`same_effect.rs`), unless the entry is from an earlier use of an idempotency key | nothing to do |
//! | Its id has a different dedup entry | conflict, `outcome-conflict` |
//! | The orphan is itself a conflict or a discard record | logged again as such. The reason becomes `may-have-run` if the next condition holds, because the operator may have applied it here |
//! | The request may have run here, and its dedup entry may have expired since | conflict, `may-have-run` |
//! | The request failed on a condition or an operation | the failed outcome is logged again |
//! | All objects that the request read, tested or wrote are unchanged | reapplied at a new log position, with its original outcome |
//! | The record that would show whether an object changed is gone | conflict, `cannot-be-told` |
//! | Otherwise | conflict, `object-changed` |
//!
//! Each outcome is a record of this log, or refers to one. So an orphan gets the same outcome if it is submitted twice,
//! by two replicas, or to two primaries.
//!
//! # Why nothing runs twice
//!
//! **No request takes effect twice (I8).** If the orphan's id has a dedup entry, no object changes. If it has none, the
//! orphan is reapplied only if no entry can have expired since the divergence point. The primary can check this,
//! because it expires no entry logged after the oldest *open cut* (the divergence point of a failover whose orphans may
//! still return), and it stores the highest position of all expired entries. The new record writes the dedup entry in
//! one batch with the objects. So the client's next attempt finds the entry, and so does the same orphan if it arrives
//! again or from another store.
//!
//! **An orphan changes only objects that are as it saw them (I5, I8).** Each object's last writer is the record that
//! the orphan saw, or an equivalent of that record. So no later write is overwritten, and the new record can be undone
//! on this branch like any other.
//!
//! # When an object is unchanged
//!
//! The last writer is the same if it has the same log position, or if the record there is the original one logged
//! again. An absent object has no last writer: it is unchanged if this branch has not deleted it since the divergence
//! point (`primary/deletions.rs`). An orphan that creates an object is also blocked by a later `delete` that found
//! nothing. The primary tracks the last deletions of 65,536 objects, and earlier ones give `cannot-be-told`. The
//! namespace's policy can change the result.
//!
//! # Conflicts
//!
//! A write that two failovers orphaned returns twice: from where it ran, and from where it was logged again. It becomes
//! one conflict, which names the position at which it ran.
//!
//! A conflict is a record, and also an object under a key that clients cannot name. So it outlives the log, and is
//! included in full copies. A resolution is a request (`ExecuteRequest.resolves`) whose record checks that the conflict
//! is unchanged, writes the chosen values, and deletes the conflict. That record also contains the conflict, so the
//! resolution of a large conflict may test only the objects that it writes. `record/abridge.rs` bounds the size of a
//! conflict.
//!
//! A conflict may outlive its dedup entry, and the write may then return again from a store that was declared lost. The
//! conflict is then rewritten, by a record that has it as both old and new value. If both do not fit into one record,
//! the conflict is left as it is.

use super::dedup_expiry::may_have_run;
use super::deletions::Coverage;
use super::log::Log;
use super::same_effect::has_same_effect;
use crate::consent::is_open_key;
use crate::dedup::DedupEntry;
use crate::evaluate::Written;
use crate::object::{LastWrite, Object};
use crate::outcome::Outcome;
use crate::policy::ConflictPolicy;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::conflict::{Conflict, ConflictBody, ConflictReason, is_conflict_key};
use crate::record::{Body, Record, RequestBody, RequestRecord};
use crate::shard::branch;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::{LocalCopy, OrphanProgress};
use crate::shard::message::{Reconciliation, ReconciliationKind};
use crate::store::{Orphan, StoreError};
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_proto::limits::{GIVEN_BACK_BYTES_MAX, RECORD_BYTES_MAX};

/// The state for reconciling orphans: those of the followers, and the primary's own.
#[derive(Debug, Default)]
pub struct Reconciler {
    equivalents: EquivalentRecords,
    /// The bytes of followers' orphans reconciled since the disk last caught up.
    pending_bytes: usize,
    /// The last batch emitted for these orphans.
    pending_batch: u64,
    /// The progress on the orphans that this replica acquired as a follower. `own_batch` is the last batch emitted for
    /// them.
    own: OrphanProgress,
    own_batch: u64,
}

/// The action to take for an orphan.
enum Decision {
    /// The log already has the record or its outcome, at this position.
    Present(LogPosition),
    /// Log the record again with these changes.
    Apply(Vec<ObjectChange>),
    /// Log the failed outcome again.
    OutcomeOnly,
    Conflict(Box<Conflict>, Option<DedupEntry>),
    /// Discard the orphan, and log a record that documents this.
    Discard(Box<Conflict>, Option<DedupEntry>),
}

/// Maps the position of an orphan to the position of an equivalent record in this log. The orphan is the same write,
/// logged again on a branch that this log does not know. Orphans arrive in position order, so an orphan that depends on
/// a mapped one arrives after it.
///
/// The map is dropped with the epoch, and its oldest entries are evicted first. A dependent orphan then becomes a
/// conflict, which is safe.
#[derive(Debug, Default)]
struct EquivalentRecords(BTreeMap<LogPosition, LogPosition>);

impl EquivalentRecords {
    fn insert(&mut self, orphan: LogPosition, equivalent: LogPosition) {
        self.0.insert(orphan, equivalent);
        if self.0.len() > EQUIVALENTS_MAX {
            self.0.pop_first();
        }
    }

    fn equivalent(&self, orphan: LogPosition) -> Option<LogPosition> {
        self.0.get(&orphan).copied()
    }

    fn orphans_of(&self, equivalent: LogPosition) -> impl Iterator<Item = &LogPosition> {
        let matching = self.0.iter().filter(move |(_, at)| **at == equivalent);
        matching.map(|(orphan, _)| orphan)
    }
}

const EQUIVALENTS_MAX: usize = 16_384;

impl Reconciler {
    /// Reconciles a follower's orphans, up to the first one that must wait. Reconciles none while too many earlier
    /// outcomes wait for the disk, and the follower then retries.
    pub fn reconcile(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        orphans: &[Orphan],
        is_blocked: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<Vec<Reconciliation>, StoreError> {
        if self.pending_batch <= local.persisted() {
            self.pending_bytes = 0;
        }
        if orphans.is_empty() || self.pending_bytes >= GIVEN_BACK_BYTES_MAX {
            return Ok(Vec::new());
        }
        let mut reconciled = Vec::with_capacity(orphans.len());
        for orphan in orphans {
            let result = self.reconcile_one(local, context, log, orphan, is_blocked, out)?;
            let Some(result) = result else { break };
            reconciled.push(result);
            self.pending_bytes += orphan.record.bytes.len();
        }
        self.pending_batch = local.emitted();
        Ok(reconciled)
    }

    /// Reconciles the primary's own orphans, one page at a time so that client writes can run in between. `on_all` is
    /// the position up to which all failover candidates have the log. Returns whether any orphan was reconciled.
    pub fn reconcile_own(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        on_all: LogPosition,
        is_blocked: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if self.own.is_new() && !local.is_orphan_log_flushed() {
            return Ok(false);
        }
        let is_due = self.own_batch <= local.persisted();
        local.drop_orphans(self.own.take_settled(on_all), out);
        if !is_due {
            return Ok(false);
        }
        let mut reconciled = Vec::new();
        let orphans = self.own.next_page(local.shard(), context);
        for orphan in
            &orphans.or_else(|error| local.ignore_if_damaged(error).map(|()| Vec::new()))?
        {
            let result = self.reconcile_one(local, context, log, orphan, is_blocked, out)?;
            let Some(result) = result else { break };
            reconciled.push(result);
        }
        if self.own.on_reconciled(&reconciled) {
            self.own_batch = local.emitted();
        }
        Ok(!reconciled.is_empty())
    }

    /// Decides one orphan and logs the outcome. Returns `None` if the orphan must wait. If a damaged primary cannot
    /// read the data that the orphan needs, the orphan waits for a healthy primary.
    fn reconcile_one(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        orphan: &Orphan,
        is_blocked: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<Option<Reconciliation>, StoreError> {
        self.decide_and_log(local, context, log, orphan, is_blocked, out)
            .or_else(|error| local.ignore_if_damaged(error).map(|()| None))
    }

    /// Decides one orphan and logs the outcome. All reads happen before anything is logged.
    fn decide_and_log(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        orphan: &Orphan,
        is_blocked: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<Option<Reconciliation>, StoreError> {
        let (record, _) = Record::decode(&orphan.record.bytes)
            .expect("orphans are validated when read or received");
        if is_blocked(&record) {
            return Ok(None);
        }
        let position = record.position;
        let (starts, end) = (local.epoch_starts(), local.position());
        let diverged_at = branch::divergence_point(&orphan.epoch_starts, position, starts, end);
        if saw_absent_object(&record)
            && log.index_deletions(local, context, diverged_at)? == Coverage::NotYet
        {
            return Ok(None);
        }
        let check = OrphanCheck {
            local,
            context,
            log,
            equivalents: &self.equivalents,
            branch: &orphan.epoch_starts,
            diverged_at,
        };
        let decision = check.decision(&record)?;
        if let Decision::Present(outcome_at) = decision
            && check.is_equivalent(&record, outcome_at)?
        {
            self.equivalents.insert(position, outcome_at);
        }
        let (kind, outcome_at) = match decision {
            Decision::Present(outcome_at) => (ReconciliationKind::Stands, outcome_at),
            Decision::Apply(changes) => (
                ReconciliationKind::Applied,
                log_again(local, context, log, record, Some(changes), out)?,
            ),
            Decision::OutcomeOnly => (
                ReconciliationKind::OutcomeOnly,
                log_again(local, context, log, record, None, out)?,
            ),
            Decision::Conflict(conflict, replaced) => {
                log_conflict(local, context, log, *conflict, replaced, out)?
            }
            Decision::Discard(conflict, replaced) => {
                let body = ConflictBody::discarded(*conflict, replaced);
                let body = Body::Conflict(Box::new(body));
                let outcome_at = log.append_own(local, context, body, Written::default(), out);
                (ReconciliationKind::Discarded, outcome_at)
            }
        };
        let reconciliation = Reconciliation {
            pair: position,
            kind,
            outcome_at,
        };
        if kind != ReconciliationKind::Stands {
            out.push(Effect::Reconciled(reconciliation));
        }
        Ok(Some(reconciliation))
    }
}

/// The state against which one orphan is checked.
struct OrphanCheck<'a> {
    local: &'a LocalCopy,
    context: &'a Context<'a>,
    log: &'a Log,
    equivalents: &'a EquivalentRecords,
    /// The epoch starts of the orphan's log.
    branch: &'a [LogPosition],
    /// The last position that the orphan's log shares with this one.
    diverged_at: LogPosition,
}

impl OrphanCheck<'_> {
    fn decision(&self, record: &Record) -> Result<Decision, StoreError> {
        if self.diverged_at == record.position {
            return Ok(Decision::Present(record.position));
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
        let policy = self.context.clients.conflict_policy(self.local.shard());
        // An orphan that is already a conflict or a discard stays one, whatever the current policy is.
        let discards = prior.map_or(policy == ConflictPolicy::Discard, |prior| {
            prior.change.is_none()
        });
        let decision = |conflict: Conflict, replaced| match discards {
            true => Decision::Discard(Box::new(conflict), replaced),
            false => Decision::Conflict(Box::new(conflict), replaced),
        };
        let prior = prior.map(|body| &body.conflict);
        let dedup = self.local.dedup(self.context, body.id)?;
        if let Some((_, entry)) = dedup {
            // The same write may return from the position at which it ran, and from one at which it was logged again.
            let mut positions = body.earlier.iter().chain([&position]);
            let is_salvaged = prior.is_some_and(Conflict::lacks_its_record);
            if positions.any(|at| entry.conflicts.contains(at))
                || !self.is_earlier_use_of_key(record, body, &entry)?
                    && has_same_effect(body, is_salvaged, &entry, |at| self.record_at(at))?
            {
                return Ok(Decision::Present(entry.position));
            }
            let conflict = self.conflict_of(record, prior, ConflictReason::OutcomeConflict)?;
            return Ok(decision(conflict, Some(entry)));
        }
        let may_have_run =
            may_have_run(self.local, self.context, body.id.client, self.diverged_at)?;
        if let Some(conflict) = prior {
            // A salvaged conflict keeps the reason that warns of its missing record. It only sets values, so applying
            // it twice is harmless.
            let reason = match may_have_run && !conflict.lacks_its_record() {
                true => ConflictReason::MayHaveRun,
                false => conflict.reason,
            };
            let conflict = self.conflict_of(record, prior, reason)?;
            return Ok(decision(conflict, None));
        }
        if may_have_run {
            let conflict = self.conflict_of(record, None, ConflictReason::MayHaveRun)?;
            return Ok(decision(conflict, None));
        }
        if !matches!(body.outcome, Outcome::Applied(_)) {
            return Ok(Decision::OutcomeOnly);
        }
        let applies = policy == ConflictPolicy::ReapplyIfUnchanged;
        let reason = match self.rebase_if_unchanged(body, position)? {
            Ok(changes) if applies => return Ok(Decision::Apply(changes)),
            Ok(_) => ConflictReason::ByPolicy,
            Err(reason) => reason,
        };
        let conflict = self.conflict_of(record, None, reason)?;
        Ok(decision(conflict, None))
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
    fn rebase_if_unchanged(
        &self,
        body: &RequestBody,
        position: LogPosition,
    ) -> Result<Result<Vec<ObjectChange>, ConflictReason>, StoreError> {
        let mut changes = Vec::with_capacity(body.changes.len());
        let (deletions, ran_at) = (self.log.deletions(), body.ran_at(position));
        for change in &body.changes {
            let current = self.local.newest(self.context, &change.key)?;
            let last_write = current.as_ref().map(|object| object.last);
            let unchanged = match is_conflict_key(&change.key) {
                true => check_same_conflict(change.before, last_write),
                // The record closes an open update. That decision stands, whether or not the opening record was
                // orphaned too.
                false if is_open_key(&change.key) => Ok(()),
                false
                    if creates(change) && deletions.has_noop_delete_after(ran_at, &change.key) =>
                {
                    Err(ConflictReason::ObjectChanged)
                }
                false if change.before.is_none() && last_write.is_none() => {
                    self.check_same_absence(&change.key, position)?
                }
                false => self.check_same_write(change.before, last_write)?,
            };
            if let Err(reason) = unchanged {
                return Ok(Err(reason));
            }
            let rebased = rebase(change, current.as_ref());
            // A record from another replica may be well-formed and still describe an impossible change.
            if rebased.is_write()
                && rebased
                    .apply(current, self.log.next_position(self.local), body.id)
                    .is_err()
            {
                return Ok(Err(ConflictReason::Undecidable));
            }
            changes.push(rebased);
        }
        Ok(Ok(changes))
    }

    /// Checks that an object which the orphan saw as absent is unchanged: this branch has not deleted it since the
    /// divergence point, except by an equivalent of a record that precedes the orphan.
    fn check_same_absence(
        &self,
        key: &[u8],
        position: LogPosition,
    ) -> Result<Result<(), ConflictReason>, StoreError> {
        let deletions = self.log.deletions();
        if !deletions.covers(self.diverged_at) {
            return Ok(Err(ConflictReason::Undecidable));
        }
        let Some(deleted) = deletions.last_after(self.diverged_at, key) else {
            return Ok(Ok(()));
        };
        let is_before = |earlier: &LogPosition| branch::contains(self.branch, position, *earlier);
        if self.equivalents.orphans_of(deleted).any(is_before) {
            return Ok(Ok(()));
        }
        let Some(record) = self.record_at(deleted)? else {
            return Ok(Err(ConflictReason::Undecidable));
        };
        Ok(match record.body {
            Body::Request(body) if body.earlier.iter().any(is_before) => Ok(()),
            _ => Err(ConflictReason::ObjectChanged),
        })
    }

    /// Checks that the object's last writer is the one that the orphan saw: the same record, or that record logged
    /// again at another position. The request id alone is not enough, because the request may have run again on this
    /// branch with other values.
    fn check_same_write(
        &self,
        expected: Option<LastWrite>,
        actual: Option<LastWrite>,
    ) -> Result<Result<(), ConflictReason>, StoreError> {
        let (expected, actual) = match (expected, actual) {
            (expected, actual) if expected == actual => return Ok(Ok(())),
            (Some(expected), Some(actual)) if expected.request == actual.request => {
                (expected, actual)
            }
            _ => return Ok(Err(ConflictReason::ObjectChanged)),
        };
        self.check_same_record(expected, actual)
    }

    /// Checks that the record which last wrote the object here is equivalent to the one that the orphan saw.
    fn check_same_record(
        &self,
        expected: LastWrite,
        here: LastWrite,
    ) -> Result<Result<(), ConflictReason>, StoreError> {
        if self.equivalents.equivalent(expected.pair) == Some(here.pair) {
            return Ok(Ok(()));
        }
        let Some(record) = self.record_at(here.pair)? else {
            return Ok(Err(ConflictReason::Undecidable));
        };
        Ok(match record.body {
            Body::Request(body) if body.earlier.contains(&expected.pair) => Ok(()),
            _ => Err(ConflictReason::ObjectChanged),
        })
    }

    /// Whether the orphan and the record at `outcome_at` both derive from one original record, logged again on two
    /// branches. An orphan that is an original needs no mapping, because every equivalent record names it in `earlier`.
    fn is_equivalent(&self, orphan: &Record, outcome_at: LogPosition) -> Result<bool, StoreError> {
        let Body::Request(body) = &orphan.body else {
            return Ok(false);
        };
        if body.earlier.is_empty() || outcome_at == orphan.position {
            return Ok(false);
        }
        let record = self.record_at(outcome_at)?;
        Ok(match record.map(|record| record.body) {
            // The record in this log may be the original itself.
            Some(Body::Request(local_body)) => {
                Some(local_body.earlier.first().unwrap_or(&outcome_at)) == body.earlier.first()
            }
            _ => false,
        })
    }

    fn record_at(&self, position: LogPosition) -> Result<Option<Record>, StoreError> {
        self.log.record_at(self.local, self.context, position)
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
            let current = self.local.newest(self.context, &change.key)?;
            last_writes.push(current.map(|object| object.last));
        }
        Ok(Conflict::new(reason, cut_off, last_writes))
    }
}

/// Returns the request at the position where it first ran. So a write becomes one conflict, however often it was logged
/// again.
fn as_original(record: &Record) -> RequestRecord {
    let record = record.clone().into_request();
    let mut record = record.expect("the orphan is a request record");
    if let Some(first) = record.body.earlier.first() {
        record.position = *first;
        record.body.earlier.clear();
    }
    record
}

/// Whether the record was applied, and saw at least one object as absent.
fn saw_absent_object(record: &Record) -> bool {
    let Body::Request(body) = &record.body else {
        return false;
    };
    let applied = matches!(body.outcome, Outcome::Applied(_));
    applied && body.changes.iter().any(|it| it.before.is_none())
}

fn creates(change: &ObjectChange) -> bool {
    change.before.is_none() && change.is_write()
}

/// Logs the request again at a new position. Without `changes`, logs only its failed outcome.
fn log_again(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    record: Record,
    changes: Option<Vec<ObjectChange>>,
    out: &mut Vec<Effect>,
) -> Result<LogPosition, StoreError> {
    let Body::Request(mut body) = record.body else {
        unreachable!("only requests are recorded again")
    };
    body.earlier.push(record.position);
    let (id, position) = (body.id, log.next_position(local));
    let mut written = Written::default();
    if let Some(changes) = changes {
        for change in changes.iter().filter(|change| change.is_write()) {
            let current = local.newest(context, &change.key)?;
            let after = change
                .apply(current.clone(), position, id)
                .expect("the change was checked against this object");
            written.push(change.key.clone(), current, after);
        }
        body.changes = changes;
    } else {
        // A declined update deleted its open-update object, which does not exist on this branch.
        let changes = body.changes.iter_mut();
        changes.for_each(|change| change.components.clear());
    }
    Ok(log.append_own(local, context, Body::Request(body), written, out))
}

fn log_conflict(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    conflict: Conflict,
    replaced: Option<DedupEntry>,
    out: &mut Vec<Effect>,
) -> Result<(ReconciliationKind, LogPosition), StoreError> {
    let (key, kind) = (
        conflict.key(),
        ReconciliationKind::Conflict(conflict.reason),
    );
    let before = local.newest(context, &key)?;
    let body = ConflictBody::new(conflict, replaced, before.as_ref());
    let change = body.change.as_ref().expect("a conflict writes its object");
    let after = change
        .apply(before.clone(), log.next_position(local), body.id)
        .expect("the change was built for this object");
    let record = local.build_record(context, log.epoch(), Body::Conflict(Box::new(body)));
    if let Some(existing) = &before
        && record.encode().bytes.len() > RECORD_BYTES_MAX
    {
        return Ok((ReconciliationKind::Stands, existing.last.pair));
    }
    let position = record.position;
    let mut written = Written::default();
    written.push(key, before, after);
    log.append(local, context, record, written, out);
    Ok((kind, position))
}

/// Checks that the conflict which an orphaned resolution saw still exists. Any object under its key describes the same
/// orphan, even if it was logged at another position or detected again on this branch. The resolution's other objects
/// are checked separately.
fn check_same_conflict(
    expected: Option<LastWrite>,
    actual: Option<LastWrite>,
) -> Result<(), ConflictReason> {
    if expected.is_some() == actual.is_some() {
        return Ok(());
    }
    Err(ConflictReason::ObjectChanged)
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
