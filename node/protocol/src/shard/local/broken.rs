//! A copy that cannot go on, because what it read is not what was written, or contradicts its log.
//!
//! What is in memory may be half of a step then. So the copy is opened again as its disk has it, and follows like any other: it
//! gives back what a failover cut off. But what damaged it is still there, and so it counts as damaged until a full copy took the
//! place of its contents: nobody reads it, and it is promoted only where nobody else can be. The managers hear of it. They mark
//! it joining when it has nothing that others lack and a sound primary is there, and then it begins anew.
//!
//! in_sync: a copy that is sealed first tries whether it could begin as primary. For a promotion takes those out of the set that are away, and
//! where one member is enough they are no candidates afterwards. Only they could complete a copy that cannot read what it has to commit.
//!
//! Where the disk no longer tells how the log ends, the copy is opened as its process remembers it: all that it wrote is durable by then. Left
//! broken it would follow nobody, so it would never be rebuilt, and keep the next damaged copy from its turn. It takes over from no other
//! copy while its last record cannot be read: a sound one that comes back may lack that record.

use super::copy::{AssignedRole, LocalCopy, storage_failure};
use crate::record::EncodedRecord;
use crate::shard::effect::Context;
use crate::store::{Meta, Saved, StoreError};
use crate::time::Instant;
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;

/// So many intervals after its damage a copy that is asked to promise offers itself: who could take its place would have by then.
const OFFERS_ITSELF_INTERVALS: u64 = 50;

impl LocalCopy {
    /// It cannot go on; whoever had a role with it has none any more. What the step changed in memory and did not come to write
    /// is taken back.
    pub fn breaks(&mut self, error: StoreError, now: Instant) {
        self.as_last_written();
        self.damage.broke(error, now);
    }

    /// Why a copy that is no primary answers nobody who wants one.
    pub fn refusal(&self) -> Failure {
        match self.damage.error() {
            Some(error) => storage_failure(error),
            None => self.not_primary(),
        }
    }

    pub fn is_broken(&self) -> bool {
        self.damage.error().is_some()
    }

    /// Whether a full copy has to take the place of its contents.
    pub fn is_damaged(&self) -> bool {
        self.damage.is_suspect()
    }

    /// Whether its last records cannot be undone one by one.
    pub fn keeps_tail(&self) -> bool {
        self.damage.has_kept_tail()
    }

    /// Whether it has all that its log says.
    pub fn is_complete(&self) -> bool {
        self.meta.staging.is_none() && !self.is_damaged()
    }

    /// Whether its contents are a whole, of whatever age. What is staged beside them takes nothing from them: a secondary is a candidate with
    /// them as it was before, and of copies that join a person can choose one when there is no other.
    pub fn is_whole(&self) -> bool {
        self.meta.staging.is_none() || self.live.position > LogPosition::ZERO
    }

    fn joins(&self) -> bool {
        let joins = |row| self.assigned_role(row) == AssignedRole::Joining;
        self.assignment().is_some_and(joins)
    }

    /// Whether it begins anew with a full copy: the managers gave its contents up, or it can take no record with them.
    pub fn begins_anew(&self) -> bool {
        let is_given_up = self.joins() || self.live.lacks_uncommitted();
        self.is_damaged() && self.meta.staging.is_none() && is_given_up
    }

    /// in_sync: one that broke, and still cannot read what comes after its commit point, follows without that. It can neither commit nor
    /// undo these records, so it saves them like any damaged tail, and begins anew.
    pub fn prepare_to_follow(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        match self.prepare_in_sync(context) {
            Err(StoreError::Corrupt(_)) if self.is_damaged() => {
                self.damage.keeps_tail();
                Ok(())
            }
            prepared => prepared,
        }
    }

    fn is_alone(&self) -> bool {
        self.assignment().is_some_and(|row| match &row.in_sync {
            Some(set) => set.members.iter().all(|member| *member == self.id()),
            None => row.secondaries.is_empty(),
        })
    }

    /// Whether a failover may choose it. A damaged copy is better than none.
    pub fn may_be_promoted(&self, now: Instant) -> bool {
        let waited = || {
            self.damage
                .is_older_than(self.interval().scale(OFFERS_ITSELF_INTERVALS, 1), now)
        };
        let better_than_none = !self.is_broken() && (self.is_alone() || waited());
        self.is_whole() && (!self.is_damaged() || better_than_none)
    }

    /// Reads what a new primary needs: its last record, which others may lack, and in_sync the records after the commit point and the
    /// objects that they need.
    pub fn try_to_lead(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        if self.is_damaged() && !self.is_alone() {
            self.record(context, self.position())?;
        }
        self.live.load_uncommitted(self.shard, context.stored)?;
        let replayed = self.live.replay_uncommitted(self.shard, context.stored);
        self.forget_states();
        replayed
    }

    /// Whether a primary goes on though it could not read something, and nothing changed. A sound copy, where there is one, took over when this
    /// one first broke. So whoever is primary in spite of its damage is the only one, and serves what can be read.
    pub fn endures(&self, error: StoreError) -> Result<(), StoreError> {
        match error {
            StoreError::Corrupt(_) if self.is_damaged() => Ok(()),
            error => Err(error),
        }
    }

    /// Whether it is to be opened again: it was left alone for long enough, and nothing of it is on its way to the disk.
    pub fn may_open_again(&self, now: Instant) -> bool {
        self.is_broken() && self.is_at_rest() && self.damage.is_pause_over(self.interval(), now)
    }

    /// The copy as its disk has it, in place of this one. False: the disk failed, and may do better the next time.
    pub fn open_again(&mut self, saved: Result<Saved, StoreError>, now: Instant) -> bool {
        let saved = match saved {
            Ok(saved) => saved,
            Err(StoreError::Corrupt(_)) => self.remembered(),
            Err(error) => {
                self.damage.broke(error, now);
                return false;
            }
        };
        let again = LocalCopy::open(self.shard, self.me, saved, self.settings.clone(), now);
        let before = std::mem::replace(self, again);
        // Of the same process: what it drew, answered and saw holds.
        self.streams = before.streams;
        self.witness = before.witness;
        self.damage = before.damage.opened_again();
        true
    }

    /// What the disk would tell of a broken copy that is at rest. Of the last record only its place counts, and nothing of what is staged: a
    /// damaged copy gives that up.
    fn remembered(&self) -> Saved {
        let last = EncodedRecord {
            pair: self.durable(),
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

    /// Takes back what a step changed in memory and did not come to write.
    fn as_last_written(&mut self) {
        let end = self.batches.last_end();
        self.live.position = end.position;
        self.live.checksum = end.checksum;
        self.meta = Meta {
            promise: self.meta.promise,
            ..self.written.clone()
        };
        self.live.applied = self.meta.live.applied;
    }
}
