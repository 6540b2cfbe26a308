//! Decides the outcome of an *orphan*: a record that a failover left on an old replica, and that the new primary lacks.
//! An orphan's request never runs again. Its recorded changes are reapplied if the objects that it depends on are
//! unchanged. Otherwise both sides are kept as a *conflict*, which the operator resolves.
//!
//! The primary checks these conditions in order, and the first one that holds decides.
//!
//! | condition | outcome |
//! |---|---|
//! | The record is in the primary's log | nothing to do |
//! | It finishes a transaction across shards whose intent survived a forced promotion | nothing to do, because the intent is decided here |
//! | It is a participant's part that another attempt has applied here | nothing to do |
//! | It is an intent or any other part of such a transaction, and changes objects | conflict, `cannot-be-told`, under every policy. The other parts may or may not be applied |
//! | Its id has a dedup entry with the same content, outcome and effect (`reconcile/same_effect.rs`), unless the entry is from an earlier use of an idempotency key | nothing to do |
//! | Its id has a different dedup entry | conflict, `outcome-conflict`. Under `Merge` it is discarded, if it has no conditions and a retry has made the same changes here |
//! | The orphan is itself a conflict or a discard record | logged again as such. The reason becomes `may-have-run` if the next condition holds, because the operator may have applied it here |
//! | The request may have run here, and its dedup entry may have expired since | conflict, `may-have-run` |
//! | The request failed on a condition or an operation | the failed outcome is logged again |
//! | The request wrote a key whose meaning depends on its log position, such as a range tombstone | conflict, `cannot-be-told`. No object changes, so the later writes in that range stay |
//! | A later request asked for the opposite of a change, even if it found nothing to change (`reconcile/wishes.rs`) | conflict, `object-changed` |
//! | All objects that the request read, tested or wrote are unchanged | reapplied at a new log position, with its original outcome |
//! | The policy is `Merge`, and the request commutes with the later writes (`reconcile/merge.rs`) | merged at a new log position, with both outcomes |
//! | The record that would show whether an object changed is gone | conflict, `cannot-be-told` |
//! | Otherwise | conflict, `object-changed` |
//!
//! `reconcile/decide.rs` checks the conditions, and `reconcile/append.rs` logs the outcome.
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
//! on this branch like any other. A merge applies this rule to components, and exempts additions. A merged record is
//! not an equivalent of its original.
//!
//! # When an object is unchanged
//!
//! The last writer is the same if it has the same log position, or if the record there is the original one logged
//! again. An absent object has no last writer: it is unchanged if this branch has not deleted it since the divergence
//! point (`primary/later_writes.rs`). An orphan that creates an object is also blocked by a later object that has expired.
//! The namespace's policy can change the result.
//!
//! # Conflicts
//!
//! A write that two failovers orphaned returns twice: from where it ran, and from where it was logged again. It becomes
//! one conflict, which names the position at which it ran.
//!
//! A conflict is a record, and also an object under a key that clients cannot name. So it outlives the log, and is
//! included in snapshots. A resolution is a request (`ExecuteRequest.resolves`) whose record checks that the conflict
//! is unchanged, writes the chosen values, and deletes the conflict. That record also contains the conflict, so the
//! resolution of a large conflict may test only the objects that it writes. `record/abridge.rs` bounds the size of a
//! conflict. `reconcile/resolve.rs` has the rules for taking the write.
//!
//! A conflict may outlive its dedup entry, and the write may then return again from a store that was declared lost. The
//! conflict is then rewritten, by a record that has it as both old and new value. If both do not fit into one record,
//! the conflict is left as it is.

mod append;
mod decide;
mod equivalents;
mod merge;
mod resolve;
mod same_effect;
mod wishes;

pub use append::log_conflict;
pub use resolve::{fate_record, prepare_take};

use super::locks::{Access, Locks, Wanted, id_lock};
use super::writer::Writer;
use crate::features::Feature;
use crate::policy::ConflictPolicy;
use crate::record::{Body, Record};
use crate::shard::branch;
use crate::shard::effect::Effect;
use crate::shard::local::OrphanProgress;
use crate::shard::message::{Reconciliation, ReconciliationKind};
use crate::shard::step::Step;
use crate::store::{Orphan, StoreError};
use crate::ttl;
use decide::{Decision, OrphanCheck};
use equivalents::EquivalentRecords;
use understudy_proto::LogPosition;
use understudy_proto::limits::GIVEN_BACK_BYTES_MAX;

/// The state for reconciling orphans: those of the followers, and the primary's own.
#[derive(Debug, Default)]
pub struct Reconciler {
    equivalents: EquivalentRecords,
    /// The size of the records and objects that were written for orphans since the disk last caught up.
    pending_bytes: usize,
    /// The last batch emitted for these orphans.
    pending_batch: u64,
    /// The progress on the orphans that this replica acquired as a follower. `own_batch` is the last batch emitted for
    /// them.
    own: OrphanProgress,
    own_batch: u64,
    blocked: Option<BlockedOrphan>,
}

/// An orphan that has just met a lock.
#[derive(Debug)]
pub struct BlockedOrphan {
    pub position: LogPosition,
    pub wanted: Wanted,
}

impl Reconciler {
    pub fn take_blocked(&mut self) -> Option<BlockedOrphan> {
        self.blocked.take()
    }

    /// Reconciles a follower's orphans, up to the first one that must wait. The follower then retries.
    pub fn reconcile(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        locks: &Locks,
        orphans: &[Orphan],
    ) -> Result<Vec<Reconciliation>, StoreError> {
        let mut reconciled = Vec::with_capacity(orphans.len());
        for orphan in orphans {
            let result = self.reconcile_one(step, writer, locks, orphan)?;
            let Some(result) = result else { break };
            reconciled.push(result);
        }
        Ok(reconciled)
    }

    /// Reconciles the primary's own orphans, one page at a time so that client writes can run in between. Returns
    /// whether any orphan was reconciled.
    pub fn reconcile_own(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        locks: &Locks,
    ) -> Result<bool, StoreError> {
        if self.own.is_new() && !step.local.is_orphan_log_flushed() {
            return Ok(false);
        }
        let on_all = writer.followers.tracker().durable_on_all(step.local);
        let is_due = self.own_batch <= step.local.persisted();
        step.local
            .drop_orphans(self.own.take_settled(on_all), step.out);
        if !is_due {
            return Ok(false);
        }
        let mut reconciled = Vec::new();
        let orphans = self.own.next_page(step.shard(), step.context);
        for orphan in
            &orphans.or_else(|error| step.ignore_if_damaged(error).map(|()| Vec::new()))?
        {
            let result = self.reconcile_one(step, writer, locks, orphan)?;
            let Some(result) = result else { break };
            reconciled.push(result);
        }
        if self.own.on_reconciled(&reconciled) {
            self.own_batch = step.local.emitted();
        }
        Ok(!reconciled.is_empty())
    }

    /// Decides one orphan and logs the outcome. Returns `None` if the orphan must wait, for example because too many
    /// earlier outcomes wait for the disk. If a damaged primary cannot read the data that the orphan needs, the orphan
    /// waits for a healthy primary.
    fn reconcile_one(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        locks: &Locks,
        orphan: &Orphan,
    ) -> Result<Option<Reconciliation>, StoreError> {
        if self.pending_batch <= step.local.persisted() {
            self.pending_bytes = 0;
        }
        if self.pending_bytes >= GIVEN_BACK_BYTES_MAX {
            return Ok(None);
        }
        let logged = writer.log.sizes().total();
        let result = self.decide_and_log(step, writer, locks, orphan);
        self.pending_bytes += (writer.log.sizes().total() - logged) as usize;
        self.pending_batch = step.local.emitted();
        result.or_else(|error| step.ignore_if_damaged(error).map(|()| None))
    }

    /// Deletes the orphan's due objects, decides the orphan, and logs the outcome.
    fn decide_and_log(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        locks: &Locks,
        orphan: &Orphan,
    ) -> Result<Option<Reconciliation>, StoreError> {
        let record = decode_without_index(orphan);
        let keys = record.changes().iter().map(|it| &it.key);
        if keys.clone().any(|key| locks.is_held(key)) {
            let wanted = Wanted::of_keys(keys.map(|key| (key, Access::Exclusive)));
            let position = record.position;
            self.blocked = Some(BlockedOrphan { position, wanted });
            return Ok(None);
        }
        // A part in doubt needs its id's dedup entry. An orphaned fence in that place would say that the part never ran.
        let is_in_doubt = record
            .request_id()
            .is_some_and(|id| locks.is_held(&id_lock(id)));
        if is_in_doubt || writer.distribution().blocks_orphan(&record) {
            return Ok(None);
        }
        let (position, policy) = (record.position, policy_in_force(step));
        let (starts, end) = (step.local.epoch_starts(), step.local.position());
        let diverged_at = branch::divergence_point(&orphan.epoch_starts, position, starts, end);
        let is_indexing = matches!(record.body, Body::Request(_))
            && !writer.log.index_later_writes(step, diverged_at)?;
        // An object that the orphan saw absent may have expired on its branch. The others are left alone, because the orphan
        // may renew them.
        let absent = record.changes().iter().filter(|it| it.before.is_none());
        let keys = absent.map(|change| &change.key);
        if !writer.delete_due(step, locks, keys)? {
            return Ok(None);
        }
        let check = OrphanCheck {
            step,
            log: &writer.log,
            equivalents: &self.equivalents,
            policy,
            position,
            branch: &orphan.epoch_starts,
            diverged_at,
        };
        let decision = check.decision(&record)?;
        // A check that needs the unfinished index rejects the orphan, so only an acceptance is final.
        if is_indexing && matches!(decision, Decision::Conflict(..) | Decision::Discard(..)) {
            return Ok(None);
        }
        if let Decision::Present(outcome_at) = decision
            && let Some(equivalent) = check.equivalent_at(&record, outcome_at)?
        {
            self.equivalents.insert(position, equivalent);
        }
        let (kind, outcome_at) = append::log_decision(step, &mut writer.log, record, decision)?;
        let reconciliation = Reconciliation {
            pair: position,
            kind,
            outcome_at,
        };
        if kind != ReconciliationKind::Stands {
            step.out.push(Effect::Reconciled(reconciliation));
        }
        Ok(Some(reconciliation))
    }
}

/// Decodes the orphan without its changes to the index of expiry times. Those follow from the objects of each branch.
fn decode_without_index(orphan: &Orphan) -> Record {
    let (mut record, _) =
        Record::decode(&orphan.record.bytes).expect("orphans are validated when read or received");
    if let Body::Request(body) = &mut record.body {
        body.changes
            .retain(|change| !ttl::is_index_key(&change.key));
    }
    record
}

/// Returns the namespace's policy. `Merge` takes effect only when every replica can read merged records.
fn policy_in_force(step: &Step<'_>) -> ConflictPolicy {
    match step.clients.conflict_policy(step.shard()) {
        ConflictPolicy::Merge if !step.stored.may_use(Feature::Merge) => {
            ConflictPolicy::ReapplyIfUnchanged
        }
        policy => policy,
    }
}
