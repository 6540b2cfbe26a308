//! Sends a *snapshot* to a follower whose missing records have been trimmed: all objects and dedup entries in chunks,
//! and then the records written since.
//!
//! Each chunk is read from the store at the time of sending. So the primary holds no snapshot, and an interrupted
//! transfer resumes at its last key. Every object has the position of its last write, and the records from the first
//! chunk on make the objects consistent.
//!
//! The records start earlier, because the follower may later need them:
//!
//! - They start at the oldest *open cut* (the divergence point of a failover whose orphans may still return). If the
//!   follower becomes primary, its log must show what happened to the objects that an orphan read.
//! - They start at the position of the slowest failover candidate. If that candidate becomes the next primary, or the
//!   one after it, the follower must undo the records that the candidate lacks. Any replica may fail before the
//!   candidate has caught up. These records are left out if they are too many.
//! - They start at the oldest hold of a backup, which may continue from the follower (`log_holds.rs`).
//!
//! The follower rejects a chunk that was read before its records begin, which is a late chunk of an abandoned transfer.
//! So every accepted chunk includes all writes before these records, whichever subscription it responds to.
//!
//! A store snapshot would keep old data on disk during the whole transfer, and be lost in a restart. Doing without has
//! a price. The primary retains its log from the first chunk on while the transfer progresses. And a transfer restarts
//! if a failover orphans writes that the staged data may include.

use super::log::Log;
use super::replication::Streams;
use super::tracker::Tracker;
use super::trim::{Trimming, full_log_bytes};
use crate::shard::branch;
use crate::shard::effect::Bulk;
use crate::shard::message::{CopyChunk, Message};
use crate::shard::step::Step;
use crate::store::{SnapshotProgress, StoreError};
use understudy_proto::LogPosition;

/// For a slow candidate, a snapshot includes at most this multiple of the shard's full log size.
const LOG_FACTOR_MAX: u64 = 2;

/// Sends the requested chunks, as far as the node's rate limit and the send queues allow.
pub fn send_chunks(
    step: &mut Step<'_>,
    log: &Log,
    tracker: &Tracker,
    trimming: &Trimming,
    streams: &mut Streams,
) -> Result<(), StoreError> {
    let (pace, now) = (step.pace, step.now);
    let may_send_to = |node| pace.may_send_chunk(now) && pace.has_capacity(node, Bulk::Chunks);
    while let Some((replica, stream, after)) = streams.take_chunk_request(may_send_to) {
        let chunk = match next_chunk(step, log, tracker, trimming, stream, after) {
            Ok(Some(chunk)) => chunk,
            Ok(None) => continue,
            // The follower retries with backoff.
            Err(error) => {
                step.ignore_if_damaged(error)?;
                continue;
            }
        };
        step.pace.on_chunk_sent(size_of(&chunk), step.now);
        streams.on_chunk_sent(replica, chunk.starts_at.clone(), step.now);
        step.send(replica.node, Message::CopyChunk(Box::new(chunk)));
    }
    Ok(())
}

/// Reads the chunk that continues the transfer from `starts_at`. Returns `None` if only records remain.
fn next_chunk(
    step: &Step<'_>,
    log: &Log,
    tracker: &Tracker,
    trimming: &Trimming,
    stream: u64,
    starts_at: SnapshotProgress,
) -> Result<Option<CopyChunk>, StoreError> {
    let (shard, generation) = (step.shard(), step.local.generation());
    let is_first = starts_at == (SnapshotProgress::Objects { after: None });
    let needed = match is_first {
        true => earlier_log_start(step, log, tracker, trimming)?,
        false => None,
    };
    let (from, checksum) = match needed {
        Some(needed) => needed,
        None => objects_position(step, log)?,
    };
    let mut chunk = CopyChunk {
        epoch: log.epoch(),
        stream,
        ends_at: starts_at.clone(),
        starts_at,
        from,
        checksum,
        epoch_starts: step.local.starts_upto(from).to_vec(),
        at: step.local.objects_upto(),
        objects: Vec::new(),
        dedup: Vec::new(),
    };
    let (stored, bytes_max) = (step.stored, step.local.settings().steps.chunk_bytes);
    match &chunk.starts_at {
        SnapshotProgress::Objects { after } => {
            let after = after.as_deref();
            let page = stored.objects_after(shard, generation, after, bytes_max)?;
            chunk.ends_at = match page.items.last() {
                Some((key, _)) if !page.done => SnapshotProgress::Objects {
                    after: Some(key.clone()),
                },
                _ => SnapshotProgress::Dedup { after: None },
            };
            chunk.objects = page.items;
        }
        SnapshotProgress::Dedup { after } => {
            let page = stored.dedup_after(shard, generation, *after, bytes_max)?;
            chunk.ends_at = match page.items.last() {
                Some((id, _)) if !page.done => SnapshotProgress::Dedup { after: Some(*id) },
                _ => SnapshotProgress::Records,
            };
            let last = page.items.last().map(|(id, _)| *id).filter(|_| !page.done);
            let entries = step.local.entries_at_commit(page.items, *after, last);
            chunk.dedup = entries;
        }
        SnapshotProgress::Records => return Ok(None),
    }
    Ok(Some(chunk))
}

/// Returns the position up to which the objects on disk reflect the log, and the running checksum there.
fn objects_position(step: &Step<'_>, log: &Log) -> Result<(LogPosition, u64), StoreError> {
    // In an `in_sync` shard, the objects are between the durable commit point and the newest one.
    let end = match step.local.is_in_sync() {
        true => step.local.visible(),
        false => step.local.durable(),
    };
    if end == step.local.durable() {
        return Ok((end, step.local.durable_checksum()));
    }
    let shard = step.shard();
    let missing = || StoreError::Corrupt(format!("shard {shard}: record {end} is missing"));
    let checksum = log.checksum_at(step, end)?;
    Ok((end, checksum.ok_or_else(missing)?))
}

/// Returns an earlier position for the follower's log to begin after, with its checksum. Returns `None` if none is
/// needed, or if the log from there is unavailable.
fn earlier_log_start(
    step: &Step<'_>,
    log: &Log,
    tracker: &Tracker,
    trimming: &Trimming,
) -> Result<Option<(LogPosition, u64)>, StoreError> {
    // A damaged primary may be unable to read its log.
    if step.local.is_damaged() {
        return Ok(None);
    }
    let bytes_max = full_log_bytes(step).saturating_mul(LOG_FACTOR_MAX);
    // Every candidate has the trimmed records, even one that has not reported its position yet. In an `in_sync` shard, every
    // candidate has the committed ones.
    let slowest = tracker
        .slowest(step.local)
        .map(|from| from.max(step.local.base()));
    let slowest = slowest.filter(|from| {
        !step.local.is_in_sync() && log.trim_points().bytes_after(*from) <= bytes_max
    });
    let cut = step
        .local
        .assignment()
        .oldest_open_cut
        .map(|from| from.max(step.local.base()));
    let end = step.local.visible();
    let is_in_log = |from: &LogPosition| branch::contains(step.local.starts_upto(end), end, *from);
    let held = trimming.held_for_transfer(step, log, tracker);
    let starts = [cut, slowest, held].into_iter().flatten();
    let Some(from) = starts.filter(is_in_log).min() else {
        return Ok(None);
    };
    let checksum = log.checksum_at(step, from)?;
    Ok(checksum.map(|checksum| (from, checksum)))
}

/// Returns the approximate size of a chunk, which is never zero.
fn size_of(chunk: &CopyChunk) -> u64 {
    const ENTRY: usize = 64;
    let objects = chunk.objects.iter();
    let objects = objects.map(|(key, object)| {
        let parts = object.components.iter();
        let parts = parts.map(|part| part.name.len() + part.value.size() + 24);
        ENTRY + key.len() + parts.sum::<usize>()
    });
    let entries = chunk.dedup.iter();
    let entries = entries.map(|(_, entry)| ENTRY + entry.outcome.size());
    objects.chain(entries).sum::<usize>() as u64 + ENTRY as u64
}
