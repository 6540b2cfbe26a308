//! The primary's view of its log: assigns positions to new records, caches the newest records for replication, and
//! compares followers' logs with it. Each epoch begins with an *epoch-start record*. The log's *base* is the position
//! up to which it has been trimmed. The `steps` in the settings are byte sizes for incremental work, such as trimming.
//!
//! A read from the store may find corrupt data. A healthy primary then fails, so that another replica takes over. A
//! *damaged* primary has failed that way before, and is primary only because no healthy replica was available. So it
//! works around unreadable records where it can: `ignore_if_damaged` discards a corruption error if this replica is
//! already marked as damaged, and returns the error otherwise.

use super::cached_record::CachedRecord;
use super::expiry_cache::Upcoming;
use super::lag::WriteTimes;
use super::later_writes::LaterWrites;
use super::pending_bytes::{LoggedBytes, object_bytes};
use super::trim_points::TrimPoints;
use crate::evaluate::Written;
use crate::policy::ReplicationFormat;
use crate::record::{Body, PlainPut, Record};
use crate::shard::branch;
use crate::shard::effect::Pace;
use crate::shard::local::LocalReplica;
use crate::shard::message::{BranchMode, Subscribe};
use crate::shard::step::Step;
use crate::store::StoreError;
use std::collections::{VecDeque, vec_deque};
use understudy_proto::limits::RECORDS_MESSAGE_MAX;
use understudy_proto::{Epoch, LogPosition, ReplicaId};

/// The maximum size of the durable records that are cached for slightly lagging followers.
const TAIL_BYTES_MAX: u64 = 2 * 1024 * 1024;

#[derive(Debug)]
pub struct Log {
    epoch: Epoch,
    /// The position of the epoch-start record.
    start: LogPosition,
    /// A cache of the newest records, contiguous up to the end of the log. Empty if all followers have been sent every
    /// record.
    tail: VecDeque<CachedRecord>,
    tail_bytes: u64,
    sizes: LoggedBytes,
    /// The namespace's replication format, as of the last lookup.
    format: ReplicationFormat,
    /// The positions to which the log could be trimmed.
    trim_points: TrimPoints,
    write_times: WriteTimes,
    /// An index of the keys deleted since a failover. An orphan may depend on a key being absent. If the key is absent
    /// now, only this index shows whether it was created and deleted in between. The index is kept only while orphans
    /// may still arrive.
    later_writes: LaterWrites,
    upcoming: Upcoming,
    /// The latest position after which a read of the log has failed. A follower whose log ends at or before it cannot
    /// catch up from this log, because it would need the unreadable record.
    unreadable_after: Option<LogPosition>,
}

impl Log {
    /// Creates the state for a new epoch. `old_end` is the end of the log before the epoch-start record.
    pub fn new(step: &Step<'_>, epoch: Epoch, old_end: LogPosition) -> Log {
        let (base, start) = (step.local.base(), step.local.position());
        Log {
            epoch,
            start,
            tail: VecDeque::new(),
            tail_bytes: 0,
            sizes: LoggedBytes::default(),
            format: step.clients.replication_format(step.shard()),
            write_times: WriteTimes::default(),
            trim_points: TrimPoints::new(
                base,
                old_end,
                start,
                step.wall_ms,
                step.local.settings().steps.trim_bytes,
            ),
            later_writes: match step.local.assignment().oldest_open_cut.is_some()
                || step.local.orphans() > 0
            {
                true => LaterWrites::after(old_end),
                false => LaterWrites::default(),
            },
            upcoming: Upcoming::default(),
            unreadable_after: None,
        }
    }

    /// Appends the epoch-start record. Returns the new state, and the number of the batch that writes the record.
    pub fn begin(step: &mut Step<'_>, epoch: Epoch) -> Result<(Log, u64), StoreError> {
        let old_end = step.local.position();
        assert!(
            old_end.epoch < epoch,
            "{}: cannot start epoch {epoch}: the log already ends at {old_end}",
            step.shard()
        );
        let record = step.build_record(epoch, Body::EpochStart);
        let encoded = record.encode();
        let batch =
            step.local
                .append_epoch_start(step.context, record, encoded.clone(), step.out)?;
        let mut log = Log::new(step, epoch, old_end);
        log.push(CachedRecord::new(encoded));
        Ok((log, batch))
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the position of the epoch's first record.
    pub fn start(&self) -> LogPosition {
        self.start
    }

    pub fn format(&self) -> ReplicationFormat {
        self.format
    }

    pub fn set_format(&mut self, format: ReplicationFormat) {
        self.format = format;
    }

    pub fn trim_points(&self) -> &TrimPoints {
        &self.trim_points
    }

    pub fn write_times(&self) -> &WriteTimes {
        &self.write_times
    }

    /// Sets the number of bytes between future trim points.
    pub fn set_trim_step(&mut self, bytes: u64) {
        self.trim_points.set_step(bytes);
    }

    /// Samples one more record to estimate the age and size of the log inherited from earlier primaries.
    pub fn measure_inherited(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        self.trim_points.measure_inherited(step)
    }

    // ---- new records

    /// Returns the position of the next record.
    pub fn next_position(&self, local: &LocalReplica) -> LogPosition {
        local.next_position(self.epoch)
    }

    /// Appends a record, and caches it for replication. Emits one batch with the record, its dedup entry and the
    /// changed objects, and returns the batch's number.
    pub fn append(&mut self, step: &mut Step<'_>, record: Record, written: Written) -> u64 {
        let encoded = record.encode();
        // An `in_sync` shard sends records before it applies them, so there are no objects to attach.
        let cached = match self.format == ReplicationFormat::Object && !step.local.is_in_sync() {
            true => CachedRecord::with_objects(&record, encoded.clone(), &written.after),
            false => CachedRecord::new(encoded.clone()),
        };
        let (position, bytes) = (encoded.position, encoded.bytes.len());
        self.later_writes.on_logged(&record);
        self.upcoming.on_logged(&record);
        self.sizes
            .on_logged(step.local, position, bytes + object_bytes(&written));
        let batch = step.local.append(record, encoded, written, step.out);
        self.trim_points.on_logged(position, bytes, step.wall_ms);
        self.write_times.on_logged(position.version, step.wall_ms);
        self.push(cached);
        batch
    }

    /// Whether `append_put` may be used. The format `Object` sends decoded objects.
    pub fn takes_plain_puts(&self) -> bool {
        self.format != ReplicationFormat::Object
    }

    /// Like `append`, for a plain put. Such a record changes no expiry time.
    pub fn append_put(&mut self, step: &mut Step<'_>, put: PlainPut) -> u64 {
        if self.later_writes.is_kept() {
            self.later_writes.on_logged(&put.decode());
        }
        let record = put.record().clone();
        self.sizes
            .on_logged(step.local, record.position, record.bytes.len());
        self.trim_points
            .on_logged(record.position, record.bytes.len(), step.wall_ms);
        self.write_times
            .on_logged(record.position.version, step.wall_ms);
        self.push(CachedRecord::new(record));
        step.local.append_put(put, step.out)
    }

    /// Appends a record that the primary creates itself, such as an expiry or the outcome of an orphan. Returns its
    /// position.
    pub fn append_own(&mut self, step: &mut Step<'_>, body: Body, written: Written) -> LogPosition {
        let record = step.local.build_own_record(step.context, self.epoch, body);
        let position = record.position;
        self.append(step, record, written);
        position
    }

    pub fn sizes(&self) -> &LoggedBytes {
        &self.sizes
    }

    pub fn on_committed(&mut self, upto: LogPosition) {
        self.sizes.on_committed(upto.version);
    }

    fn push(&mut self, cached: CachedRecord) {
        self.tail_bytes += cached.size();
        self.tail.push_back(cached);
    }

    // ---- cache for replication

    /// Returns the cached records after `after`, up to `upto`, limited to one message. Returns `None` if the cache does
    /// not reach back that far.
    pub fn tail_after(
        &self,
        after: LogPosition,
        upto: LogPosition,
        bytes_max: usize,
    ) -> Option<vec_deque::Iter<'_, CachedRecord>> {
        // A position's `version` is the record's index in the log.
        let first_version = self.tail.front()?.record.position.version.0;
        let skip = (after.version.0 + 1).checked_sub(first_version)? as usize;
        let from = skip.min(self.tail.len());
        let (mut to, mut bytes) = (from, 0);
        while let Some(cached) = self.tail.get(to) {
            bytes += cached.size();
            let fits = to == from || (bytes <= bytes_max as u64 && to - from < RECORDS_MESSAGE_MAX);
            if !fits || cached.record.position > upto {
                break;
            }
            to += 1;
        }
        Some(self.tail.range(from..to))
    }

    /// Whether any cached record is durable.
    pub fn may_evict(&self, durable: LogPosition) -> bool {
        self.tail
            .front()
            .is_some_and(|oldest| oldest.record.position <= durable)
    }

    /// Evicts cached records. Keeps all records that are not durable, and a limited amount of those that some follower
    /// has not been sent. `sent` is the position up to which all followers have been sent the log.
    ///
    /// A follower that missed a message is served from the store. But in the replication format `Object`, records are
    /// sent with the resulting objects, which exist only in this cache. So that format also keeps records that were
    /// sent.
    pub fn evict(&mut self, durable: LogPosition, sent: Option<LogPosition>, pace: &dyn Pace) {
        let bytes_max = || TAIL_BYTES_MAX.min(pace.cached_log_bytes());
        let sent = sent.filter(|_| self.format != ReplicationFormat::Object);
        while let Some(front) = self.tail.front() {
            let position = front.record.position;
            let is_needed = sent.is_none_or(|sent| position > sent);
            if position > durable || (is_needed && self.tail_bytes <= bytes_max()) {
                break;
            }
            self.tail_bytes -= front.size();
            self.tail.pop_front();
        }
    }

    /// Trims the log up to `upto`, if allowed. See [`LocalReplica::trim_to`].
    pub fn trim_to(&mut self, step: &mut Step<'_>, upto: LogPosition) -> Result<(), StoreError> {
        if step.local.trim_to(step.context, upto, step.out)? {
            self.trim_points.on_trimmed(upto);
        }
        Ok(())
    }

    // ---- lookups

    /// Extends the index of later writes by one step, to cover the log after `after`. Returns true when no step is left.
    pub fn index_later_writes(
        &mut self,
        step: &Step<'_>,
        after: LogPosition,
    ) -> Result<bool, StoreError> {
        self.later_writes.extend_to(step, after)
    }

    pub fn later_writes(&self) -> &LaterWrites {
        &self.later_writes
    }

    /// Returns the cache of the next expiry times.
    pub fn upcoming(&self) -> &Upcoming {
        &self.upcoming
    }

    pub fn upcoming_mut(&mut self) -> &mut Upcoming {
        &mut self.upcoming
    }

    /// Drops the index of later writes, because no failover is waiting for orphans. If an orphan arrives anyway, the index
    /// is rebuilt from the log.
    pub fn forget_later_writes(&mut self) {
        self.later_writes = LaterWrites::default();
    }

    /// Returns the running checksum at a position of this log.
    pub fn checksum_at(
        &self,
        step: &Step<'_>,
        position: LogPosition,
    ) -> Result<Option<u64>, StoreError> {
        // The position may come from a follower's message, so its version can be any number.
        if position.version > step.local.position().version {
            return Ok(None);
        }
        if let Some(checksum) = step.local.checksum_in_memory(position) {
            return Ok(Some(checksum));
        }
        let mut tail = self.tail.iter().rev();
        if let Some(cached) = tail.find(|cached| cached.record.position == position) {
            return Ok(Some(cached.record.checksum));
        }
        match step.local.record(step.context, position) {
            Ok(record) => Ok(record.map(|record| record.checksum)),
            // Without the checksum, a follower whose log ends here would be told to receive a snapshot. That follower may
            // hold the only intact data, and a damaged primary may be unable to send a snapshot. The next record
            // stores the same checksum, so try that one.
            Err(error) => {
                step.ignore_if_damaged(error.clone())?;
                step.local
                    .checksum_from_next(step.context, position)
                    .map(Some)
                    .ok_or(error)
            }
        }
    }

    /// Returns a record of this log, durable or not, or `None` if it was trimmed.
    pub fn record_at(
        &self,
        step: &Step<'_>,
        position: LogPosition,
    ) -> Result<Option<Record>, StoreError> {
        let first_version = self
            .tail
            .front()
            .map_or(0, |cached| cached.record.position.version.0);
        let index = position.version.0.checked_sub(first_version);
        let cached = index.and_then(|index| self.tail.get(index as usize));
        let encoded = match cached.filter(|cached| cached.record.position == position) {
            Some(cached) => Some(cached.record.clone()),
            None => step.local.record(step.context, position)?,
        };
        let Some(encoded) = encoded else {
            return Ok(None);
        };
        match Record::decode(&encoded.bytes) {
            Ok((record, _)) => Ok(Some(record)),
            Err(malformed) => Err(StoreError::Corrupt(format!(
                "shard {}: record {position}: {malformed}",
                step.shard()
            ))),
        }
    }

    /// Handles a read error on the records that the follower `replica` needs after `after`. If this primary is already
    /// damaged, the error is corruption and the follower cannot take over, the primary keeps serving, and the follower
    /// will get a snapshot. In all other cases the error is returned, and this primary fails.
    pub fn on_unreadable(
        &mut self,
        local: &LocalReplica,
        replica: ReplicaId,
        after: LogPosition,
        error: StoreError,
    ) -> Result<(), StoreError> {
        if may_take_over(local, replica) {
            return Err(error);
        }
        local.ignore_if_damaged(error)?;
        self.unreadable_after = self.unreadable_after.max(Some(after));
        Ok(())
    }

    /// Returns the point at which a follower's log diverges from this one, and how the follower must catch up.
    pub fn compare_logs(
        &mut self,
        step: &Step<'_>,
        subscribe: &Subscribe,
    ) -> Result<(LogPosition, BranchMode), StoreError> {
        let (their_starts, their_end) = (&subscribe.epoch_starts, subscribe.position);
        let diverged_at = branch::divergence_point(
            step.local.epoch_starts(),
            step.local.position(),
            their_starts,
            their_end,
        );
        if diverged_at < step.local.base() {
            return Ok((diverged_at, BranchMode::Rebuild));
        }
        if diverged_at != their_end {
            return Ok((diverged_at, BranchMode::Undo));
        }
        let checksum = match self.checksum_at(step, diverged_at) {
            Ok(checksum) => checksum,
            Err(error) => {
                self.on_unreadable(step.local, subscribe.copy, diverged_at, error)?;
                None
            }
        };
        let can_stream =
            self.unreadable_after < Some(diverged_at) || may_take_over(step.local, subscribe.copy);
        match can_stream && checksum == Some(subscribe.checksum) {
            true => Ok((diverged_at, BranchMode::Records)),
            false => Ok((diverged_at, BranchMode::Rebuild)),
        }
    }
}

/// Whether a failover may promote this replica, according to the local assignment. In an `in_sync` shard, being a
/// secondary is not enough: the replica must be a member of the in-sync set, or `eligible`: a former member that still
/// has every committed record.
fn may_take_over(local: &LocalReplica, replica: ReplicaId) -> bool {
    match local.in_sync_set() {
        Some(set) => set.members.contains(&replica) || set.eligible.contains(&replica),
        None => local.assignment().secondaries.contains(&replica),
    }
}
