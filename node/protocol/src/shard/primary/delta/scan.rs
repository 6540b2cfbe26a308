//! Builds one follower's delta: collects the changed keys and request ids from the log, measures their latest states,
//! and sends these states in chunks.
//!
//! Each step reads a bounded amount from the store. The parent module decides which followers get a scan, and when a
//! delta may be sent.

use crate::dedup::DedupEntry;
use crate::record::{Body, Record};
use crate::shard::effect::Bulk;
use crate::shard::local::LocalReplica;
use crate::shard::message::{DeltaChunk, Message, Subscribe};
use crate::shard::primary::log::Log;
use crate::shard::primary::sent_chunk::SentChunk;
use crate::shard::primary::tracker::Tracker;
use crate::shard::step::Step;
use crate::store::{SnapshotProgress, StoreError};
use crate::time::Instant;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use understudy_proto::limits::{DELTA_BYTES_MAX, DELTA_ITEMS_PER_STEP, DELTA_READ_BYTES};
use understudy_proto::{Epoch, LogPosition, ReplicaId, RequestId};

/// A delta must be at least this many times smaller than the records.
const SAVINGS_FACTOR: u64 = 2;
/// The memory overhead of one tracked key or request id.
const ITEM_OVERHEAD: usize = 64;

/// The scan that prepares one follower's delta.
#[derive(Debug)]
pub(super) struct DeltaScan {
    pub(super) since: LogPosition,
    /// The position at which the scan ends. Later writes are sent as records.
    pub(super) end: LogPosition,
    /// The newest subscription that has no response yet.
    pub(super) pending: Option<Subscribe>,
    /// The arrival time of the last subscription.
    pub(super) last_seen: Instant,
    pub(super) sent: Option<SentChunk>,
    pub(super) changes: ChangeSet,
    pub(super) state: ScanState,
}

/// The phase of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ScanState {
    /// The log is being read.
    Log,
    /// The changed objects are being read to measure their size. The keys up to and including `after` are done.
    Measuring { after: Option<Bytes> },
    /// The delta has been ready to send since this time.
    Ready { since: Instant },
    /// The delta was abandoned, and the follower gets records.
    Records,
}

/// The keys and dedup entries that the log changed after the follower's position.
#[derive(Debug)]
pub(super) struct ChangeSet {
    /// The last record that was scanned.
    pub(super) upto: LogPosition,
    pub(super) checksum: u64,
    pub(super) keys: BTreeSet<Bytes>,
    /// The changed dedup entries: the size of each, and whether it was created after the follower's position.
    pub(super) ids: BTreeMap<RequestId, (usize, bool)>,
    /// The memory used by `keys` and `ids`.
    pub(super) memory: usize,
    /// The size of the delta, as far as it has been measured.
    pub(super) bytes: usize,
    pub(super) record_bytes: u64,
}

impl DeltaScan {
    /// Scans the next part of the log.
    pub(super) fn read_log(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        let (shard, generation) = (step.shard(), step.local.generation());
        let changes = &mut self.changes;
        let next = changes.upto.version.next();
        let records = step
            .stored
            .records(shard, generation, next, DELTA_READ_BYTES)?;
        if records.is_empty() {
            self.state = ScanState::Records;
        }
        for encoded in records {
            if encoded.position > self.end {
                break;
            }
            if encoded.position.version != changes.upto.version.next() {
                // The log was trimmed meanwhile. The follower's next subscription will find that out.
                self.state = ScanState::Records;
                return Ok(());
            }
            let decoded = Record::decode(&encoded.bytes);
            let (record, _) = decoded
                .map_err(|malformed| StoreError::Corrupt(format!("shard {shard}: {malformed}")))?;
            changes.add_record(&record, encoded.bytes.len());
            (changes.upto, changes.checksum) = (encoded.position, encoded.checksum);
        }
        if changes.is_too_large() {
            self.state = ScanState::Records;
        } else if changes.upto >= self.end && self.state == ScanState::Log {
            self.state = ScanState::Measuring { after: None };
        }
        Ok(())
    }

    /// Reads the next changed objects to measure their size.
    pub(super) fn measure(
        &mut self,
        step: &Step<'_>,
        mut after: Option<Bytes>,
    ) -> Result<(), StoreError> {
        let changes = &mut self.changes;
        let mut count = 0;
        let mut read = 0;
        for key in after_key(&changes.keys, after.as_ref()) {
            if count == DELTA_ITEMS_PER_STEP || read >= DELTA_READ_BYTES {
                self.state = ScanState::Measuring { after };
                return Ok(());
            }
            let object = step
                .stored
                .object(step.shard(), step.local.generation(), key)?;
            let bytes = key.len() + object.map_or(0, |object| object.encode().len());
            (count, read) = (count + 1, read + bytes);
            changes.bytes += bytes;
            after = Some(key.clone());
        }
        self.state = match changes.is_worth_it() {
            true => ScanState::Ready { since: step.now },
            false => ScanState::Records,
        };
        Ok(())
    }

    /// Whether all other failover candidates have the log up to the end of the scan. The follower's log will begin
    /// there, so it could not undo records that a promoted candidate lacks.
    pub(super) fn is_on_all_candidates(
        &self,
        local: &LocalReplica,
        tracker: &Tracker,
        replica: ReplicaId,
    ) -> bool {
        let slowest = tracker.slowest_except(local, replica);
        // In an `in_sync` shard, the delta ends at the commit point, which every candidate has. Only the operator can
        // promote a replica that lacks it. The writes before this follower's log then become conflicts
        // (`local/salvage.rs`).
        let slowest = slowest.filter(|_| !local.is_in_sync());
        slowest.is_none_or(|slowest| slowest >= self.changes.upto)
    }

    /// Sends the requested chunk, unless it is still in flight.
    pub(super) fn send_chunk(
        &mut self,
        step: &mut Step<'_>,
        log: &Log,
        tracker: &Tracker,
        replica: ReplicaId,
    ) -> Result<(), StoreError> {
        let Some(subscribe) = self.pending.take() else {
            return Ok(());
        };
        let starts_at = subscribe
            .copying
            .unwrap_or(SnapshotProgress::Objects { after: None });
        let sent = self.sent.as_ref();
        let answered = tracker.answered_beacon(replica);
        if sent.is_some_and(|sent| sent.is_in_flight(step, answered, &starts_at)) {
            return Ok(());
        }
        // The first transmission may still be in a full send queue. The follower will repeat its request.
        let is_repeated = sent.is_some_and(|sent| sent.starts_at == starts_at);
        if is_repeated && !step.pace.has_capacity(replica.node, Bulk::Chunks) {
            return Ok(());
        }
        let chunk = self.chunk(step, log.epoch(), subscribe.stream, starts_at)?;
        self.sent = Some(SentChunk {
            starts_at: chunk.starts_at.clone(),
            sent_at: step.now,
        });
        step.send(replica.node, Message::Delta(Box::new(chunk)));
        Ok(())
    }

    fn chunk(
        &self,
        step: &Step<'_>,
        epoch: Epoch,
        stream: u64,
        starts_at: SnapshotProgress,
    ) -> Result<DeltaChunk, StoreError> {
        let (shard, generation, changes) = (step.shard(), step.local.generation(), &self.changes);
        let mut chunk = DeltaChunk {
            epoch,
            stream,
            ends_at: starts_at.clone(),
            starts_at,
            since: self.since,
            upto: changes.upto,
            checksum: changes.checksum,
            epoch_starts: step.local.starts_upto(changes.upto).to_vec(),
            // In an `in_sync` shard, the objects on disk are never past the commit point, whether or not that is
            // durable yet.
            at: step.local.objects_upto(),
            objects: Vec::new(),
            dedup: Vec::new(),
        };
        let (mut bytes, bytes_max) = (0, step.local.settings().steps.chunk_bytes);
        match &chunk.starts_at {
            SnapshotProgress::Objects { after } => {
                chunk.ends_at = SnapshotProgress::Dedup { after: None };
                let mut last = None;
                for key in after_key(&changes.keys, after.as_ref()) {
                    if bytes >= bytes_max || chunk.objects.len() >= DELTA_ITEMS_PER_STEP {
                        chunk.ends_at = SnapshotProgress::Objects { after: last };
                        break;
                    }
                    let object = step.stored.object(shard, generation, key)?;
                    bytes += key.len() + object.as_ref().map_or(0, |o| o.encode().len());
                    last = Some(key.clone());
                    chunk.objects.push((key.clone(), object));
                }
            }
            SnapshotProgress::Dedup { after } => {
                chunk.ends_at = SnapshotProgress::Records;
                let mut entries = BTreeMap::new();
                let from = after.map_or(Bound::Unbounded, Bound::Excluded);
                let mut last = None;
                for (id, (size, _)) in changes.ids.range((from, Bound::Unbounded)) {
                    if bytes >= bytes_max || entries.len() >= DELTA_ITEMS_PER_STEP {
                        chunk.ends_at = SnapshotProgress::Dedup { after: last };
                        break;
                    }
                    bytes += size;
                    last = Some(*id);
                    entries.insert(*id, step.stored.dedup(shard, generation, *id)?);
                }
                step.local.roll_back_to_commit(&mut entries);
                chunk.dedup = entries.into_iter().collect();
            }
            SnapshotProgress::Records => {}
        }
        Ok(chunk)
    }
}

impl ChangeSet {
    fn add_record(&mut self, record: &Record, bytes: usize) {
        self.record_bytes += bytes as u64;
        for change in record.changes().iter().filter(|change| change.is_write()) {
            if !self.keys.contains(&change.key) {
                // Copy the key, because a slice would keep its whole record in memory.
                self.keys.insert(Bytes::copy_from_slice(&change.key));
                self.memory += change.key.len() + ITEM_OVERHEAD;
            }
        }
        let is_created = matches!(record.body, Body::Request(_));
        for (id, entry) in record.dedup_after() {
            self.add_entry(id, entry.as_ref(), is_created);
        }
    }

    /// Tracks a changed dedup entry. `is_created` means that the entry did not exist before this record.
    fn add_entry(&mut self, id: RequestId, entry: Option<&DedupEntry>, is_created: bool) {
        let known = self.ids.get(&id).copied();
        let (old_bytes, is_new) = known.unwrap_or((0, is_created));
        self.bytes -= old_bytes;
        if entry.is_none() && is_new {
            // The entry was both created and expired after the follower's position.
            if self.ids.remove(&id).is_some() {
                self.memory -= ITEM_OVERHEAD;
            }
            return;
        }
        let bytes = 24 + entry.map_or(0, |entry| entry.encode().len());
        self.bytes += bytes;
        self.memory += if known.is_none() { ITEM_OVERHEAD } else { 0 };
        self.ids.insert(id, (bytes, is_new));
    }

    fn is_too_large(&self) -> bool {
        self.memory > DELTA_BYTES_MAX || self.bytes > DELTA_BYTES_MAX
    }

    fn is_worth_it(&self) -> bool {
        self.bytes as u64 * SAVINGS_FACTOR <= self.record_bytes && !self.is_too_large()
    }
}

fn after_key<'a>(
    keys: &'a BTreeSet<Bytes>,
    after: Option<&Bytes>,
) -> impl Iterator<Item = &'a Bytes> + use<'a> {
    let from = after.cloned().map_or(Bound::Unbounded, Bound::Excluded);
    keys.range((from, Bound::Unbounded))
}
