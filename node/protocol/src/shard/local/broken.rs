//! Handles a replica that has failed, because a read returned corrupt data or data that contradict the log.
//!
//! A failed replica is *broken*: its memory may reflect half a step. So it is reopened from disk. It then follows like
//! any other replica, and resubmits its *orphans* (records that the new primary lacks after a failover).
//!
//! The cause of the failure is still on disk, so the replica stays *damaged* until a snapshot replaces its contents. A
//! damaged follower serves no reads, and is promoted only if no other replica can be. The managers are notified. They
//! demote it to a joining replica once a healthy primary exists and the replica has no records that the others lack.
//! Then it is rebuilt.
//!
//! In an `in_sync` shard, a sealed replica first checks that it can read the data that a primary needs. The check must
//! come before the promotion, which removes unreachable replicas from the in-sync set. They may then cease to be
//! candidates, although only they could repair a new primary that cannot read the records that it must commit.
//!
//! If the end of the log cannot be read from disk, the replica is reopened from the state in memory. All its batches
//! are durable by then. If it stayed broken, it would never follow a primary or be rebuilt, and it would block the
//! rebuild of the next damaged replica. It does not take over from another replica while its last record is unreadable,
//! because a healthy replica that returns may lack that record.

use super::replica::{AssignedRole, LocalReplica, storage_failure};
use crate::record::EncodedRecord;
use crate::shard::effect::{Context, Effect};
use crate::store::{Meta, Saved, StoreError};
use crate::time::Instant;
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;

/// A damaged replica offers itself for promotion this many heartbeat intervals after the damage. A healthy replica
/// would have taken over by then.
const DAMAGED_WAIT_INTERVALS: u64 = 50;

impl LocalReplica {
    /// Marks the replica as failed, and reverts the in-memory changes of the current step that were not written. The
    /// caller must end the replica's role.
    pub fn mark_broken(&mut self, error: StoreError, now: Instant) {
        self.revert_unwritten();
        self.splitting = None;
        self.damage.on_failure(error, now);
    }

    /// Returns the error for a request that needs the primary, when this replica is not the primary.
    pub fn refusal(&self) -> Failure {
        match self.damage.error() {
            Some(error) => storage_failure(error),
            None => self.not_primary(),
        }
    }

    /// Whether the replica has failed and has not been reopened yet.
    pub fn is_broken(&self) -> bool {
        self.damage.error().is_some()
    }

    /// Whether the replica's contents must be replaced by a snapshot.
    pub fn is_damaged(&self) -> bool {
        self.damage.is_suspect()
    }

    /// Whether the last records of the log cannot be undone one by one.
    pub fn cannot_undo(&self) -> bool {
        self.damage.cannot_undo()
    }

    /// Whether the replica is neither damaged nor receiving a snapshot or a delta.
    pub fn is_complete(&self) -> bool {
        self.meta.staging.is_none() && !self.is_damaged()
    }

    /// Whether the live contents are a full state of the shard, however old. A staged transfer leaves them intact. So a
    /// secondary remains a failover candidate, and the operator can choose a joining replica if there is no other.
    pub fn has_full_contents(&self) -> bool {
        self.meta.staging.is_none() || self.live.position > LogPosition::ZERO
    }

    pub(super) fn is_joining(&self) -> bool {
        let joins = |assignment| self.assigned_role(assignment) == AssignedRole::Joining;
        self.try_assignment().is_some_and(joins)
    }

    /// Whether a damaged replica must start a snapshot now: the managers have demoted it to joining, or it cannot
    /// append records because its uncommitted records are unreadable.
    pub fn needs_rebuild(&self) -> bool {
        let is_unusable = self.is_joining() || self.live.lacks_uncommitted();
        self.is_damaged() && self.meta.staging.is_none() && is_unusable
    }

    /// Loads the uncommitted records of an `in_sync` shard before the replica follows a primary. A damaged replica that
    /// still cannot read them follows without them. It can neither commit nor undo these records, so it salvages them
    /// and is rebuilt.
    pub fn prepare_to_follow(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match self.prepare_in_sync(context, out) {
            Err(StoreError::Corrupt(_)) if self.is_damaged() => {
                self.damage.mark_cannot_undo();
                Ok(())
            }
            prepared => prepared,
        }
    }

    /// Whether the assignment lists no other replica that could be promoted.
    fn is_alone(&self) -> bool {
        self.try_assignment()
            .is_some_and(|assignment| match &assignment.in_sync {
                Some(set) => set.members.iter().all(|member| *member == self.id()),
                None => assignment.secondaries.is_empty(),
            })
    }

    /// Whether a failover may choose this replica. A damaged replica is better than none.
    pub fn may_be_promoted(&self, now: Instant) -> bool {
        let waited = || {
            self.damage
                .is_older_than(self.interval().scale(DAMAGED_WAIT_INTERVALS, 1), now)
        };
        let better_than_none = !self.is_broken() && (self.is_alone() || waited());
        self.has_full_contents() && (!self.is_damaged() || better_than_none)
    }

    /// Checks that the replica can read the data that a new primary needs. A damaged replica needs its last record,
    /// which other replicas may lack. An `in_sync` replica needs its uncommitted records and the objects that they
    /// change.
    pub fn check_can_lead(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        if self.is_damaged() && !self.is_alone() {
            self.record(context, self.position())?;
        }
        self.live.load_uncommitted(self.shard, context.stored)?;
        let replayed = self.live.replay_uncommitted(self.shard, context.stored);
        self.clear_object_cache();
        replayed
    }

    /// Ignores a corruption error at a primary that is already damaged, and returns any other error. The failed
    /// operation must not have changed anything.
    ///
    /// A healthy replica, if there was one, took over when this one first failed. So a damaged primary is the only
    /// usable replica, and keeps serving the data that it can read.
    pub fn ignore_if_damaged(&self, error: StoreError) -> Result<(), StoreError> {
        match error {
            StoreError::Corrupt(_) if self.is_damaged() => Ok(()),
            error => Err(error),
        }
    }

    /// Whether a broken replica can be reopened: its backoff has elapsed, and all its batches are durable.
    pub fn may_reopen(&self, now: Instant) -> bool {
        self.is_broken() && self.is_flushed() && self.damage.is_backoff_over(self.interval(), now)
    }

    /// Replaces the in-memory state by the state read from disk. Returns false after an I/O error, so that the caller
    /// retries later.
    pub fn reopen(&mut self, saved: Result<Saved, StoreError>, now: Instant) -> bool {
        let saved = match saved {
            Ok(saved) => saved,
            Err(StoreError::Corrupt(_)) => self.saved_from_memory(),
            Err(error) => {
                self.damage.on_failure(error, now);
                return false;
            }
        };
        let reopened = LocalReplica::open(self.shard, self.me, saved, self.settings.clone(), now);
        let old = std::mem::replace(self, reopened);
        // The process is the same, so its stream numbers, granted leases and known damage stay valid.
        self.last_stream = old.last_stream;
        self.witness = old.witness;
        self.damage = old.damage.reopened();
        true
    }

    /// Reconstructs the on-disk state of a broken replica from memory. All batches must be durable. Only the position
    /// and checksum of the last record matter. The staged log is omitted, because a damaged replica discards it.
    fn saved_from_memory(&self) -> Saved {
        let last = EncodedRecord {
            position: self.durable(),
            bytes: Bytes::new(),
            checksum: self.durable_checksum(),
        };
        Saved {
            meta: self.meta.clone(),
            last: Some(last),
            staged_last: None,
            orphans: self.orphans,
        }
    }

    /// Reverts the in-memory changes that a failed step did not write.
    fn revert_unwritten(&mut self) {
        let end = self.batches.last_end();
        self.live.position = end.position;
        self.live.checksum = end.checksum;
        self.meta = Meta {
            promise: self.meta.promise,
            ..self.emitted_meta.clone()
        };
        self.live.applied = self.meta.live.applied;
    }
}
