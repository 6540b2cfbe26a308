//! `LocalReplica`: the state of a replica that does not depend on its role. It consists of the contents, the promised
//! epoch, the newest assignment, and the numbered write *batches* in flight to the disk.
//!
//! The contents (objects, dedup entries and log) form a *generation*. Besides the *live* generation there is a *staged*
//! one while a snapshot or a delta is being received.
//!
//! These parts must stay consistent with each other, so only the module `local` modifies them. The roles call its
//! methods.

use super::age::Age;
use super::batches::{Batches, LogEnd};
use super::clock::CausalClock;
use super::damage::Damage;
use super::generation::GenerationState;
use super::overlay::Overlay;
use super::split::Splitting;
use super::witness::Witness;
use crate::assignment::{Assignment, InSyncSet};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::shard::effect::{Context, Effect};
use crate::store::{Batch, Contents, Generation, Meta, Saved, StoreChange, StoreError};
use crate::time::{Duration, Instant};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{
    ClientId, Epoch, LogPosition, ProcessId, ReplicaId, RequestId, Sequence, ShardId, limits,
};

/// The configuration of a replica.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The heartbeat interval: the time between a primary's replication heartbeats (pulses), and between retries.
    pub interval: Duration,
    /// The size of the log that is retained even if no replica needs it. `log_age` is the corresponding age limit.
    pub log_bytes: u64,
    pub log_age: Duration,
    /// The minimum number of records by which a replica must lag before a delta is considered.
    pub delta_records_min: u64,
    /// The maximum number of concurrent delta scans, across all shards of the same driver.
    pub delta_scans_max: usize,
    /// Whether a follower may buffer records until the next tick, if no write is waiting for it.
    pub buffers_records: bool,
    pub steps: Steps,
}

/// The step sizes of incremental work. The simulator's tiny shards use tiny steps, because otherwise no event could
/// fall between two steps.
#[derive(Clone, Copy, Debug)]
pub struct Steps {
    /// The approximate number of bytes by which a log is trimmed at a time.
    pub trim_bytes: u64,
    /// The approximate size of a chunk of a snapshot or a delta.
    pub chunk_bytes: usize,
    /// The approximate size of the first message of a record stream, and of each read of records from the store.
    pub records_bytes: usize,
    /// The maximum bytes of records read from the store that may be in flight to one node, across all shards of the
    /// same driver.
    pub catch_up_bytes: u64,
    /// The approximate size of the objects that a follower changes in one step, when it appends or undoes records. A
    /// small record can change a large object, which is then in memory until its batch is durable.
    pub object_bytes: usize,
    /// The memory for the writes that primaries hold for other replicas or for a hand-over, across all shards of the
    /// same driver.
    pub pending_bytes: usize,
}

impl Default for Steps {
    fn default() -> Steps {
        Steps {
            trim_bytes: 256 * 1024,
            chunk_bytes: limits::COPY_CHUNK_BYTES_MAX,
            records_bytes: limits::CATCH_UP_STEP_BYTES,
            catch_up_bytes: limits::CATCH_UP_BYTES,
            object_bytes: 4 * 1024 * 1024,
            pending_bytes: limits::PENDING_WRITES_BYTES_MAX,
        }
    }
}

/// One replica of one shard, without its role.
#[derive(Debug)]
pub struct LocalReplica {
    pub(super) shard: ShardId,
    pub(super) me: ProcessId,
    pub(super) settings: Settings,
    /// The newest assignment that the replica has received.
    pub(super) assignment: Option<Assignment>,
    /// The metadata, including changes of the current step that have not been emitted yet.
    pub(super) meta: Meta,
    /// The metadata of the last emitted batch. `meta` is reverted to this if a step fails.
    pub(super) emitted_meta: Meta,
    pub(super) live: GenerationState,
    /// The generation that a snapshot or a delta is filling, as described by `meta.staging`.
    pub(super) staged: Option<GenerationState>,
    pub(super) batches: Batches,
    /// The number of records in the orphan log after all emitted batches.
    pub(super) orphans: u64,
    /// The last batch that changed the orphan log.
    pub(super) orphans_batch: u64,
    /// The number of dropped orphans that may stay on disk until `orphans_batch` is durable.
    pub(super) orphans_dropping: u64,
    /// The newest epoch in which the log was known to be a prefix of the primary's, with all diverged records moved to
    /// the orphan log.
    pub(super) followed: Epoch,
    /// The stream number of the last subscription. A process never reuses a number, even after its replica was deleted.
    /// Otherwise a stream of another epoch, an earlier process or a deleted replica could be mistaken for the newest
    /// one. Only a restore resets the numbers, and the shard then continues in a higher epoch.
    pub(super) last_stream: u64,
    pub(super) damage: Damage,
    /// The bound on the replica's staleness, for reads.
    pub(super) age: Age,
    /// The leases that this replica has granted to primaries.
    pub(super) witness: Witness,
    /// Set at a primary whose record times must follow causality.
    pub(super) clock: Option<CausalClock>,
    /// The copy into the children that this process has begun.
    pub(super) splitting: Option<Box<Splitting>>,
    /// The last batch that created the children's markers.
    pub(super) markers_batch: u64,
}

/// The role that an assignment gives to this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AssignedRole {
    Primary,
    /// The assignment names this replica as primary, but in another incarnation of the process.
    FormerProcess,
    Secondary,
    Joining,
    Unassigned,
}

impl AssignedRole {
    /// Whether the assignment names this store as primary, in this process or an earlier one.
    pub fn names_primary(self) -> bool {
        matches!(self, AssignedRole::Primary | AssignedRole::FormerProcess)
    }
}

impl LocalReplica {
    /// Creates the replica from its state on disk.
    pub fn open(
        shard: ShardId,
        me: ProcessId,
        saved: Saved,
        settings: Settings,
        now: Instant,
    ) -> LocalReplica {
        let live = GenerationState::open(&saved.meta.live, saved.last.as_ref());
        let staged = saved.meta.staging.as_ref().map(|staging| {
            let last = saved.staged_last.as_ref();
            GenerationState::open_staging(staging, saved.meta.live.generation, last)
        });
        LocalReplica {
            shard,
            me,
            settings,
            assignment: None,
            emitted_meta: saved.meta.clone(),
            meta: saved.meta,
            batches: Batches::new(end_of(&live), live.generation),
            live,
            staged,
            orphans: saved.orphans,
            orphans_batch: 0,
            orphans_dropping: 0,
            followed: Epoch::ZERO,
            last_stream: me.incarnation.0 << 32,
            damage: Damage::default(),
            age: Age::default(),
            witness: Witness::new(now),
            clock: None,
            splitting: None,
            markers_batch: 0,
        }
    }

    /// Deletes the contents. The orphan log is kept, and so is the promise as long as the shard exists.
    pub fn delete(&mut self, out: &mut Vec<Effect>) {
        self.meta = Meta {
            promise: self.meta.promise,
            ..Meta::empty()
        };
        self.live = GenerationState::open(&self.meta.live, None);
        self.live.overlay = Overlay::for_deleted(self.batches.next());
        self.staged = None;
        self.damage.on_repaired();
        let changes = vec![StoreChange::DropReplica, self.put_meta()];
        self.persist(changes, out);
        self.drop_unneeded_promise(out);
    }

    /// Deletes the promise of an empty replica whose shard was deleted, because no seal will need it. The shard's id
    /// can return only through a restore, which starts far above all earlier epochs.
    pub fn drop_unneeded_promise(&mut self, out: &mut Vec<Effect>) {
        let is_gone = self.assignment.as_ref().is_some_and(Assignment::is_deleted);
        if is_gone && !self.is_present() && self.emitted_meta.promise > Epoch::ZERO {
            self.persist(vec![StoreChange::DropPromise], out);
            self.emitted_meta.promise = Epoch::ZERO;
        }
    }

    // ---- identity and settings

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn id(&self) -> ReplicaId {
        self.me.copy()
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn interval(&self) -> Duration {
        self.settings.interval
    }

    pub fn set_interval(&mut self, interval: Duration) {
        self.settings.interval = interval;
    }

    // ---- assignment

    /// Returns the newest assignment, or `None` if the replica has not received one.
    pub fn try_assignment(&self) -> Option<&Assignment> {
        self.assignment.as_ref()
    }

    pub fn set_assignment(&mut self, assignment: Assignment) {
        self.assignment = Some(assignment);
    }

    /// Returns the newest assignment. Panics if there is none, which cannot happen while the replica has a role.
    pub fn assignment(&self) -> &Assignment {
        self.assignment
            .as_ref()
            .expect("a role implies an assignment")
    }

    pub fn assigned_role(&self, assignment: &Assignment) -> AssignedRole {
        let me = self.id();
        match assignment.primary {
            Some(primary) if primary == self.me => AssignedRole::Primary,
            Some(primary) if primary.copy() == me => AssignedRole::FormerProcess,
            _ if assignment.secondaries.contains(&me) => AssignedRole::Secondary,
            _ if assignment.joining.contains(&me) => AssignedRole::Joining,
            _ => AssignedRole::Unassigned,
        }
    }

    /// Returns the in-sync set, or `None` for a `lazy` shard.
    pub fn in_sync_set(&self) -> Option<&InSyncSet> {
        self.assignment.as_ref()?.in_sync.as_ref()
    }

    /// Whether a lagging secondary may be demoted to a joining replica.
    ///
    /// An `in_sync` shard keeps the members of its set, which commits need. While the set is too small to commit, the
    /// shard keeps all secondaries, because one may have to be promoted. Such a secondary has all committed records,
    /// whatever it has acknowledged in this epoch.
    pub fn may_demote(&self, replica: ReplicaId) -> bool {
        let set = self.in_sync_set();
        set.is_none_or(|set| set.can_commit() && !set.members.contains(&replica))
    }

    /// Whether the shard is `in_sync` and its in-sync set is too small to commit.
    pub fn too_few_in_sync(&self) -> bool {
        self.in_sync_set().is_some_and(|set| !set.can_commit())
    }

    /// Whether the replica exists: the assignment lists it or waits for its orphans, or it holds data that only the
    /// managers may release for deletion, or it is damaged. A promise alone does not count.
    pub fn is_present(&self) -> bool {
        let assignment = self.assignment.as_ref();
        assignment
            .is_some_and(|assignment| assignment.lists(self.id()) || assignment.open_cut_lists_me())
            || self.meta.live != Contents::default()
            || self.meta.staging.is_some()
            || self.meta.children.is_some()
            || self.live.position > LogPosition::ZERO
            || self.orphans > 0
            // Only a deletion or a rebuild ends the damage, and an unassigned replica is not rebuilt.
            || self.is_damaged()
    }

    pub fn not_primary(&self) -> Failure {
        let failure = Failure::no(Reason::NotPrimary, "this node is not the shard's primary")
            .with("shard", self.shard.to_string());
        match self
            .assignment
            .as_ref()
            .map(|assignment| (assignment.epoch, assignment.primary))
        {
            Some((epoch, Some(primary))) if primary != self.me => failure
                .with("epoch", epoch.to_string())
                .with("primary", primary.node.to_string()),
            _ => failure,
        }
    }

    // ---- promised and followed epochs

    /// Returns the promised epoch. The replica rejects all messages of lower epochs.
    pub fn promised(&self) -> Epoch {
        self.meta.promise
    }

    pub fn promise(&mut self, epoch: Epoch, out: &mut Vec<Effect>) {
        assert!(
            epoch > self.meta.promise,
            "{}: the promised epoch must increase",
            self.shard
        );
        self.meta.promise = epoch;
        let changes = vec![self.put_meta()];
        self.persist(changes, out);
    }

    pub fn followed(&self) -> Epoch {
        self.followed
    }

    /// Records that the replica's log is a prefix of the log of this epoch's primary.
    pub fn set_followed(&mut self, epoch: Epoch) {
        self.followed = epoch;
    }

    /// Allocates the stream number for the next subscription.
    pub fn next_stream(&mut self) -> u64 {
        self.last_stream += 1;
        self.last_stream
    }

    // ---- live contents

    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    pub fn generation(&self) -> Generation {
        self.live.generation
    }

    /// Returns the end of the log, including records that are not durable yet.
    pub fn position(&self) -> LogPosition {
        self.live.position
    }

    /// Returns the running checksum at the end of the log.
    pub fn checksum(&self) -> u64 {
        self.live.checksum
    }

    /// Returns the position up to which the log has been trimmed. The log holds the records after it.
    pub fn base(&self) -> LogPosition {
        self.meta.live.base
    }

    pub fn epoch_starts(&self) -> &[LogPosition] {
        &self.meta.live.epoch_starts
    }

    /// Returns the epoch starts at or before `end`.
    pub fn starts_upto(&self, end: LogPosition) -> &[LogPosition] {
        let starts = self.epoch_starts();
        &starts[..starts.partition_point(|start| *start <= end)]
    }

    /// Returns the commit point as this replica knows it, or `None` for a `lazy` shard. A record is applied to the
    /// objects when it commits, so both are one position.
    pub fn committed(&self) -> Option<LogPosition> {
        self.live.applied
    }

    /// Returns the position up to which the log is applied to the objects, including in-flight batches.
    pub fn objects_upto(&self) -> LogPosition {
        self.live.applied.unwrap_or(self.live.position)
    }

    /// Whether the live contents are in mode `in_sync`, which at a primary is the shard's mode. This says nothing about
    /// whether the replica has caught up.
    pub fn is_in_sync(&self) -> bool {
        self.live.applied.is_some()
    }

    /// Returns the number of uncommitted records, which is zero for a `lazy` shard.
    pub fn uncommitted(&self) -> usize {
        self.live.uncommitted.len()
    }

    /// Returns the object as the next write sees it, including changes that are not durable or committed yet.
    pub fn newest(&self, context: &Context<'_>, key: &[u8]) -> Result<Option<Object>, StoreError> {
        self.live.newest(self.shard, context.stored, key)
    }

    /// Whether a record after the commit point writes the object.
    pub fn has_uncommitted_write(&self, key: &[u8]) -> bool {
        self.live.uncommitted.newest(key).is_some()
    }

    /// Returns a request's dedup entry, with the number of the batch that writes it (0 if it is durable).
    pub fn dedup(
        &self,
        context: &Context<'_>,
        id: RequestId,
    ) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        self.live.dedup(self.shard, context.stored, id)
    }

    /// Returns an upper bound on the sequence numbers of the client's dedup entries.
    pub fn newest_sequence(
        &self,
        context: &Context<'_>,
        client: ClientId,
    ) -> Result<Sequence, StoreError> {
        let (stored, generation) = (context.stored, self.live.generation);
        let durable = stored.newest_request(self.shard, generation, client)?;
        let in_flight = self.live.overlay.newest_request(client);
        Ok(in_flight.unwrap_or_default().max(durable))
    }

    /// Whether an in-flight batch changes the request's dedup entry.
    pub fn is_dedup_in_flight(&self, id: RequestId) -> bool {
        self.live.overlay.dedup(id).is_some()
    }

    /// Whether a snapshot or a delta is being staged beside the live contents.
    pub fn is_staging(&self) -> bool {
        self.staged.is_some()
    }

    /// Drops the cached object states of the uncommitted records when a role ends. The next role replays the records if
    /// it needs the states.
    pub fn clear_object_cache(&mut self) {
        self.live.uncommitted.clear_states();
    }

    // ---- persistence

    /// Emits a batch, records the end of the live log after it, and returns the batch's number.
    pub(super) fn persist(&mut self, mut changes: Vec<StoreChange>, out: &mut Vec<Effect>) -> u64 {
        if let Some(splitting) = &mut self.splitting {
            splitting.mirror(&mut changes);
        }
        let last_meta = changes.iter().rev().find_map(|change| match change {
            StoreChange::PutMeta(meta) => Some(meta),
            _ => None,
        });
        if let Some(meta) = last_meta {
            self.emitted_meta.set_to(meta);
        }
        if self.batches.emit(end_of(&self.live), self.live.generation) {
            self.age.reset();
        }
        let number = self.batches.emitted();
        out.push(Effect::Persist(Batch {
            shard: self.shard,
            number,
            changes,
        }));
        number
    }

    pub(super) fn put_meta(&self) -> StoreChange {
        StoreChange::PutMeta(Box::new(self.meta.clone()))
    }

    /// Records that all batches up to `number` are durable. Returns false if that was already known.
    pub fn on_persisted(&mut self, number: u64) -> bool {
        assert!(
            number <= self.batches.emitted(),
            "{}: batch {number} was never emitted",
            self.shard
        );
        if number <= self.batches.persisted() {
            return false;
        }
        self.batches.on_persisted(number);
        if self.is_orphan_log_flushed() {
            self.orphans_dropping = 0;
        }
        self.live.overlay.on_persisted(number);
        if let Some(staged) = &mut self.staged {
            staged.overlay.on_persisted(number);
        }
        true
    }

    /// The number of the last batch that was emitted.
    pub fn emitted(&self) -> u64 {
        self.batches.emitted()
    }

    /// Returns the batch that makes the whole current log durable. Returns 0 for an `in_sync` shard, where a commit
    /// implies durability.
    pub fn last_log_batch(&self) -> u64 {
        match self.is_in_sync() {
            true => 0,
            false => self.emitted(),
        }
    }

    /// The number of the last batch that is durable.
    pub fn persisted(&self) -> u64 {
        self.batches.persisted()
    }

    /// Whether all emitted batches are durable.
    pub fn is_flushed(&self) -> bool {
        self.batches.persisted() == self.batches.emitted()
    }

    /// Returns the durable end of the live log.
    pub fn durable(&self) -> LogPosition {
        self.batches.durable().position
    }

    /// Returns the running checksum at the durable end of the log.
    pub fn durable_checksum(&self) -> u64 {
        self.batches.durable().checksum
    }

    /// Returns the position up to which the objects on disk reflect the log: the durably known commit point for
    /// `in_sync`, and the durable end for `lazy`.
    pub fn visible(&self) -> LogPosition {
        self.batches.durable().visible
    }

    /// Whether the record at `position`, which `batch` writes, may be exposed to clients: it is durable and, in an
    /// `in_sync` shard, committed.
    pub fn is_settled(&self, batch: u64, position: LogPosition) -> bool {
        let committed = self.live.applied.is_none_or(|applied| position <= applied);
        batch <= self.batches.persisted() && committed
    }

    /// Whether a batch that replaces the live contents is not durable yet.
    pub fn is_switching(&self) -> bool {
        self.batches.is_switching()
    }

    /// Whether records that were removed from the log are still on disk.
    pub fn is_truncating(&self) -> bool {
        self.batches.is_truncating()
    }
}

pub(super) fn end_of(live: &GenerationState) -> LogEnd {
    LogEnd {
        position: live.position,
        checksum: live.checksum,
        visible: live.applied.unwrap_or(live.position),
    }
}

/// Converts a failed store read into the error for the caller.
pub fn storage_failure(error: &StoreError) -> Failure {
    let reason = match error {
        StoreError::Io(_) => Reason::StorageFailed,
        StoreError::Corrupt(_) => Reason::StorageCorrupt,
    };
    Failure::new(reason, Applied::No, error.to_string())
}
