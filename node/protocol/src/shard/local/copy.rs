//! What this process holds of a shard, whatever its role: contents, promise, the newest row, and what is on its way to the disk.
//!
//! These have to agree with each other, so only this folder writes them; the roles ask, and have it changed.

use super::age::Age;
use super::batches::{Batches, End};
use super::damage::Damage;
use super::generation::GenerationState;
use super::overlay::Overlay;
use super::witness::Witness;
use crate::assignment::{Assignment, InSyncSet};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::shard::effect::{Context, Effect};
use crate::store::{Batch, Contents, Generation, Meta, Saved, StoreChange, StoreError};
use crate::time::{Duration, Instant};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{
    ClientId, CopyId, Epoch, LogPosition, ProcessId, RequestId, Sequence, ShardId, limits,
};

/// What a replica is told once.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Between two pulses of a primary, and between two tries of anything that is asked again.
    pub interval: Duration,
    /// How much of the log is kept beyond what the copies need, in bytes and in time.
    pub log_bytes: u64,
    pub log_age: Duration,
    /// So many records a copy must be behind before a coalesced delta is thought of.
    pub delta_records_min: u64,
    /// So many deltas are made at a time, with those of the other shards that are driven together with this one.
    pub delta_scans_max: usize,
    /// A copy that nobody waits for may buffer records until the next tick.
    pub buffers_records: bool,
    pub steps: Steps,
}

/// In what portions work on large things is done. Simulated shards are tiny, and get tiny steps: else nothing would happen between two.
#[derive(Clone, Copy, Debug)]
pub struct Steps {
    /// A log is trimmed by about so many bytes at a time.
    pub trim_bytes: u64,
    /// A chunk of a full copy or a delta has about so many.
    pub chunk_bytes: usize,
    /// A stream of records begins with about so many, and so many are read from the store at a time.
    pub records_bytes: usize,
    /// So many of those from the store may be under way to one node, of all shards that are driven together.
    pub catch_up_bytes: u64,
}

impl Default for Steps {
    fn default() -> Steps {
        Steps {
            trim_bytes: 256 * 1024,
            chunk_bytes: limits::COPY_CHUNK_BYTES_MAX,
            records_bytes: limits::CATCH_UP_STEP_BYTES,
            catch_up_bytes: limits::CATCH_UP_BYTES,
        }
    }
}

/// One copy of one shard, without its role.
#[derive(Debug)]
pub struct LocalCopy {
    pub(super) shard: ShardId,
    pub(super) me: ProcessId,
    pub(super) settings: Settings,
    pub(super) row: Option<Assignment>,
    /// As of the last batch that was emitted, but within a step.
    pub(super) meta: Meta,
    /// As it was last written. What a step that failed left of `meta` is taken back to it.
    pub(super) written: Meta,
    pub(super) live: GenerationState,
    /// What `meta` says is staged.
    pub(super) staged: Option<GenerationState>,
    pub(super) batches: Batches,
    /// Records in the orphan log, with all batches that were emitted.
    pub(super) orphans: u64,
    /// The last batch that changed the orphan log.
    pub(super) orphans_batch: u64,
    /// Orphans that were dropped, and may be on the disk until that batch is.
    pub(super) orphans_leaving: u64,
    /// As in [`crate::shard::effect::Report`].
    pub(super) followed: Epoch,
    /// The number of the last subscription. A process never draws one twice, whatever becomes of its copy in between: streams
    /// of other epochs, of earlier starts and of a copy that was deleted since must not be taken for the newest one. Only a restore
    /// begins them anew, and the shard then goes on in a higher epoch.
    pub(super) streams: u64,
    pub(super) damage: Damage,
    pub(super) age: Age,
    pub(super) witness: Witness,
}

/// The role that a row gives this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AssignedRole {
    Primary,
    /// As primary, but another start of the process.
    FormerProcess,
    Secondary,
    Joining,
    Unassigned,
}

impl LocalCopy {
    /// A copy as its disk has it.
    pub fn open(
        shard: ShardId,
        me: ProcessId,
        saved: Saved,
        settings: Settings,
        now: Instant,
    ) -> LocalCopy {
        let live = GenerationState::open(&saved.meta.live, saved.last.as_ref());
        let staged = saved.meta.staging.as_ref().map(|staging| {
            let last = saved.staged_last.as_ref();
            GenerationState::open_staging(staging, saved.meta.live.generation, last)
        });
        LocalCopy {
            shard,
            me,
            settings,
            row: None,
            written: saved.meta.clone(),
            meta: saved.meta,
            batches: Batches::new(end_of(&live), live.generation),
            live,
            staged,
            orphans: saved.orphans,
            orphans_batch: 0,
            orphans_leaving: 0,
            followed: Epoch::ZERO,
            streams: me.incarnation.0 << 32,
            damage: Damage::default(),
            age: Age::default(),
            witness: Witness::new(now),
        }
    }

    /// Forgets the contents. The orphan log stays, and the promise as long as there is such a shard.
    pub fn delete(&mut self, out: &mut Vec<Effect>) {
        self.meta = Meta {
            promise: self.meta.promise,
            ..Meta::empty()
        };
        self.live = GenerationState::open(&self.meta.live, None);
        self.live.overlay = Overlay::of_nothing(self.batches.next());
        self.staged = None;
        self.damage.mended();
        let changes = vec![StoreChange::DropCopy, self.put_meta()];
        self.persist(changes, out);
        self.forget_promise(out);
    }

    /// Nobody asks for the promise of a copy that has nothing, once its shard was deleted. Its id comes again only with a backup, and then
    /// far above all epochs that it had.
    pub fn forget_promise(&mut self, out: &mut Vec<Effect>) {
        let is_gone = self.row.as_ref().is_some_and(Assignment::is_of_nobody);
        if is_gone && !self.is_present() && self.written.promise > Epoch::ZERO {
            self.persist(vec![StoreChange::DropPromise], out);
            self.written.promise = Epoch::ZERO;
        }
    }

    // ---- who it is

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn id(&self) -> CopyId {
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

    // ---- the row

    /// The newest row that came here.
    pub fn assignment(&self) -> Option<&Assignment> {
        self.row.as_ref()
    }

    pub fn assign(&mut self, row: Assignment) {
        self.row = Some(row);
    }

    /// For whoever has a role.
    pub fn row(&self) -> &Assignment {
        self.row.as_ref().expect("a role comes from a row")
    }

    pub fn assigned_role(&self, row: &Assignment) -> AssignedRole {
        let me = self.id();
        match row.primary {
            Some(primary) if primary == self.me => AssignedRole::Primary,
            Some(primary) if primary.copy() == me => AssignedRole::FormerProcess,
            _ if row.secondaries.contains(&me) => AssignedRole::Secondary,
            _ if row.joining.contains(&me) => AssignedRole::Joining,
            _ => AssignedRole::Unassigned,
        }
    }

    /// `None`: the shard is lazy.
    pub fn in_sync_set(&self) -> Option<&InSyncSet> {
        self.row.as_ref()?.in_sync.as_ref()
    }

    /// Whether the shard can do without a secondary that lacks much. in_sync: who may still be needed to commit, or may be promoted because
    /// nothing does, stays. It has everything that was committed, whatever it has acknowledged in this epoch.
    pub fn may_join_anew(&self, copy: CopyId) -> bool {
        let set = self.in_sync_set();
        set.is_none_or(|set| set.commits() && !set.members.contains(&copy))
    }

    /// Whether the shard is in_sync and its set too small for anything to commit.
    pub fn too_few_in_sync(&self) -> bool {
        self.in_sync_set().is_some_and(|set| !set.commits())
    }

    /// Whether there is a copy at all: a row names it or waits for it, or it holds what the managers may let it delete. The
    /// promise alone is none.
    pub fn is_present(&self) -> bool {
        let row = self.row.as_ref();
        row.is_some_and(|row| row.names(self.id()) || row.open_cut_lists_me)
            || self.meta.live != Contents::default()
            || self.meta.staging.is_some()
            || self.live.position > LogPosition::ZERO
            || self.orphans > 0
    }

    pub fn not_primary(&self) -> Failure {
        let failure = Failure::no(Reason::NotPrimary, "this node is not the shard's primary")
            .with("shard", self.shard.to_string());
        match self.row.as_ref().map(|row| (row.epoch, row.primary)) {
            Some((epoch, Some(primary))) if primary != self.me => failure
                .with("epoch", epoch.to_string())
                .with("primary", primary.node.to_string()),
            _ => failure,
        }
    }

    // ---- what it promised and followed

    /// It takes nothing of a lower epoch.
    pub fn promised(&self) -> Epoch {
        self.meta.promise
    }

    pub fn promise(&mut self, epoch: Epoch, out: &mut Vec<Effect>) {
        assert!(
            epoch > self.meta.promise,
            "{}: a promise only rises",
            self.shard
        );
        self.meta.promise = epoch;
        let changes = vec![self.put_meta()];
        self.persist(changes, out);
    }

    pub fn followed(&self) -> Epoch {
        self.followed
    }

    /// It is on the branch of that epoch's primary.
    pub fn follows(&mut self, epoch: Epoch) {
        self.followed = epoch;
    }

    /// Of the next subscription.
    pub fn next_stream(&mut self) -> u64 {
        self.streams += 1;
        self.streams
    }

    // ---- the live contents

    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    pub fn generation(&self) -> Generation {
        self.live.generation
    }

    /// The end of the log, durable or not.
    pub fn position(&self) -> LogPosition {
        self.live.position
    }

    /// The running checksum there.
    pub fn checksum(&self) -> u64 {
        self.live.checksum
    }

    /// The log holds the records after this one.
    pub fn base(&self) -> LogPosition {
        self.meta.live.base
    }

    pub fn epoch_starts(&self) -> &[LogPosition] {
        &self.meta.live.epoch_starts
    }

    /// Those up to a record.
    pub fn starts_upto(&self, end: LogPosition) -> &[LogPosition] {
        let starts = self.epoch_starts();
        &starts[..starts.partition_point(|start| *start <= end)]
    }

    /// in_sync: up to where everything is committed, as far as it is known here. `None`: lazy.
    pub fn committed(&self) -> Option<LogPosition> {
        self.live.applied
    }

    /// The newest objects hold the log up to there.
    pub fn objects_upto(&self) -> LogPosition {
        self.live.applied.unwrap_or(self.live.position)
    }

    pub fn is_in_sync(&self) -> bool {
        self.live.applied.is_some()
    }

    /// in_sync: so many records are not committed.
    pub fn uncommitted(&self) -> usize {
        self.live.uncommitted.len()
    }

    /// The state that the next write meets.
    pub fn newest(&self, context: &Context<'_>, key: &[u8]) -> Result<Option<Object>, StoreError> {
        self.live.newest(self.shard, context.stored, key)
    }

    /// The dedup entry of a request, and the batch that carries it (0: it is durable).
    pub fn dedup(
        &self,
        context: &Context<'_>,
        id: RequestId,
    ) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        self.live.dedup(self.shard, context.stored, id)
    }

    /// No dedup entry of the client has a higher number than this.
    pub fn newest_request(
        &self,
        context: &Context<'_>,
        client: ClientId,
    ) -> Result<Sequence, StoreError> {
        let (stored, generation) = (context.stored, self.live.generation);
        let durable = stored.newest_request(self.shard, generation, client)?;
        let on_its_way = self.live.overlay.newest_request(client);
        Ok(on_its_way.unwrap_or_default().max(durable))
    }

    /// Whether another entry of the request than the disk's is on its way there.
    pub fn is_dedup_on_its_way(&self, id: RequestId) -> bool {
        self.live.overlay.dedup(id).is_some()
    }

    /// Whether something is staged beside them.
    pub fn is_staging(&self) -> bool {
        self.staged.is_some()
    }

    /// Before a copy of an in_sync shard takes a role: what is not committed is in memory.
    pub fn prepare_in_sync(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        if self.in_sync_set().is_none() {
            return Ok(());
        }
        if self.live.applied.is_none() {
            self.live.applied = Some(self.live.position);
            self.meta.live.applied = self.live.applied;
        }
        self.live.load_uncommitted(self.shard, context.stored)
    }

    /// The role ended: whoever evaluates again replays what is not committed then.
    pub fn forget_states(&mut self) {
        self.live.uncommitted.forget_states();
    }

    // ---- the disk

    /// Emits a batch, and notes where the live log will end with it. The batch's number.
    pub(super) fn persist(&mut self, changes: Vec<StoreChange>, out: &mut Vec<Effect>) -> u64 {
        let metas = changes.iter().rev().find_map(|change| match change {
            StoreChange::PutMeta(meta) => Some(meta),
            _ => None,
        });
        if let Some(meta) = metas {
            self.written.clone_from(meta);
        }
        if self.batches.emit(end_of(&self.live), self.live.generation) {
            self.age.forget();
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

    /// The batch of this number, and all before it, are durable. False: that was known.
    pub fn on_persisted(&mut self, number: u64) -> bool {
        assert!(
            number <= self.batches.emitted(),
            "{}: batch {number} was never emitted",
            self.shard
        );
        if number <= self.batches.persisted() {
            return false;
        }
        self.batches.persist(number);
        if self.orphan_log_is_settled() {
            self.orphans_leaving = 0;
        }
        self.live.overlay.persisted(number);
        if let Some(staged) = &mut self.staged {
            staged.overlay.persisted(number);
        }
        true
    }

    /// The number of the last batch that was emitted.
    pub fn emitted(&self) -> u64 {
        self.batches.emitted()
    }

    /// The batch after which everything that is logged so far is durable. in_sync: none, for what is committed is that.
    pub fn batch_of_end(&self) -> u64 {
        match self.is_in_sync() {
            true => 0,
            false => self.emitted(),
        }
    }

    /// The number of the last batch that is durable.
    pub fn persisted(&self) -> u64 {
        self.batches.persisted()
    }

    /// Whether nothing is on its way to the disk.
    pub fn is_at_rest(&self) -> bool {
        self.batches.persisted() == self.batches.emitted()
    }

    /// The end of the live log as far as it is durable.
    pub fn durable(&self) -> LogPosition {
        self.batches.durable().position
    }

    /// The running checksum there.
    pub fn durable_checksum(&self) -> u64 {
        self.batches.durable().checksum
    }

    /// The part of it that the objects on the disk hold: in_sync the durably learned commit point, lazy all of it.
    pub fn visible(&self) -> LogPosition {
        self.batches.durable().visible
    }

    /// Whether a record, carried by that batch, may be told of: it is durable, and in_sync committed.
    pub fn is_settled(&self, batch: u64, pair: LogPosition) -> bool {
        let committed = self.live.applied.is_none_or(|applied| pair <= applied);
        batch <= self.batches.persisted() && committed
    }

    /// Whether other contents are live than those on the disk.
    pub fn is_switching(&self) -> bool {
        self.batches.is_switching()
    }

    /// Whether records left the log that are still in the one on the disk.
    pub fn is_leaving(&self) -> bool {
        self.batches.is_leaving()
    }
}

fn end_of(live: &GenerationState) -> End {
    End {
        position: live.position,
        checksum: live.checksum,
        visible: live.applied.unwrap_or(live.position),
    }
}

/// A failed read of the store, as a caller is told.
pub fn storage_failure(error: &StoreError) -> Failure {
    let reason = match error {
        StoreError::Io(_) => Reason::StorageFailed,
        StoreError::Corrupt(_) => Reason::StorageCorrupt,
    };
    Failure::new(reason, Applied::No, error.to_string())
}
