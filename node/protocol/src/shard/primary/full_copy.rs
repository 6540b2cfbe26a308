//! The full copy at its source, for when the log no longer reaches back: objects and dedup entries in chunks, then the records since.
//!
//! Each chunk is read from the primary's store as it is at that moment, so the primary holds nothing open and a broken
//! copy resumes at its last key. Every object bears the position of its last write; the records from the oldest chunk on bring
//! all to one point. If they are not too many, they come already from the oldest open cut on, and from where the slowest candidate stands.
//! For the copy may be the next primary: when a write comes back that a failover cut off, its log has to tell what became of the objects
//! that the write had found. And if that candidate is the next primary, or the one after it, the copy has to undo what that one lacks. Nobody
//! can tell which of them fails before it has the rest.
//!
//! The copy takes no chunk that was read before its records begin: a late one, of a full copy that it gave up. So each chunk has all that
//! was written before these records, whichever subscription it answers.
//!
//! A snapshot of the store, held for the whole copy, would keep old data on the disk and be gone after a restart. The price of
//! doing without: the primary keeps its log from the first chunk on while the copy makes progress, and a copy whose primary
//! changes begins again, because what it staged may hold what the failover cut off.

use super::log::Log;
use super::replication::Streams;
use super::tracker::Tracker;
use super::trim::kept_bytes;
use crate::shard::branch;
use crate::shard::effect::{Bulk, Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{CopyChunk, Message};
use crate::store::{CopyProgress, StoreError};
use understudy_proto::LogPosition;

/// So many times the log that is kept anyway goes with a full copy. While the copy is under way as much may come again before it is
/// given up.
const LOG_TIMES_MAX: u64 = 2;

/// Sends the chunks that copies wait for, as far as the node may send more of full copies now and their links have room.
pub fn send_chunks(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    tracker: &Tracker,
    streams: &mut Streams,
    out: &mut Vec<Effect>,
) -> Result<(), StoreError> {
    while streams.has_waiting() && context.pace.may_copy(context.now) {
        let has_room = |node| context.pace.has_room(node, Bulk::Chunks);
        let Some((copy, stream, after)) = streams.take_waiting(has_room) else {
            break;
        };
        let chunk = match next_chunk(local, context, log, tracker, stream, after) {
            Ok(Some(chunk)) => chunk,
            Ok(None) => continue,
            // The copy asks again, ever more rarely.
            Err(error) => {
                local.endures(error)?;
                continue;
            }
        };
        context.pace.copied(size_of(&chunk), context.now);
        streams.on_chunk_sent(copy, chunk.continues.clone(), context.now);
        out.push(Effect::Send {
            to: copy.node,
            message: Message::CopyChunk(chunk),
        });
    }
    Ok(())
}

/// The next chunk after a copy's progress. `None`: records are next.
fn next_chunk(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    tracker: &Tracker,
    stream: u64,
    continues: CopyProgress,
) -> Result<Option<CopyChunk>, StoreError> {
    let (shard, generation) = (local.shard(), local.generation());
    let is_first = continues == (CopyProgress::Objects { after: None });
    let needed = match is_first {
        true => needed_from(local, context, log, tracker)?,
        false => None,
    };
    let (from, checksum) = match needed {
        Some(needed) => needed,
        None => newest(local, context, log)?,
    };
    let mut chunk = CopyChunk {
        epoch: log.epoch(),
        stream,
        then: continues.clone(),
        continues,
        from,
        checksum,
        epoch_starts: local.starts_upto(from).to_vec(),
        at: local.objects_upto(),
        objects: Vec::new(),
        dedup: Vec::new(),
    };
    let (stored, bytes_max) = (context.stored, local.settings().steps.chunk_bytes);
    match &chunk.continues {
        CopyProgress::Objects { after } => {
            let after = after.as_deref();
            let page = stored.objects_after(shard, generation, after, bytes_max)?;
            chunk.then = match page.items.last() {
                Some((key, _)) if !page.done => CopyProgress::Objects {
                    after: Some(key.clone()),
                },
                _ => CopyProgress::Dedup { after: None },
            };
            chunk.objects = page.items;
        }
        CopyProgress::Dedup { after } => {
            let page = stored.dedup_after(shard, generation, *after, bytes_max)?;
            chunk.then = match page.items.last() {
                Some((id, _)) if !page.done => CopyProgress::Dedup { after: Some(*id) },
                _ => CopyProgress::Records,
            };
            let last = page.items.last().map(|(id, _)| *id).filter(|_| !page.done);
            let entries = local.entries_at_commit(page.items, *after, last);
            chunk.dedup = entries;
        }
        CopyProgress::Records => return Ok(None),
    }
    Ok(Some(chunk))
}

/// The end of what the objects on the disk hold, and the running checksum there.
fn newest(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
) -> Result<(LogPosition, u64), StoreError> {
    // in_sync: they are at least at the commit point that is durable, and not after the newest.
    let end = match local.is_in_sync() {
        true => local.visible(),
        false => local.durable(),
    };
    if end == local.durable() {
        return Ok((end, local.durable_checksum()));
    }
    let shard = local.shard();
    let missing = || StoreError::Corrupt(format!("shard {shard}: record {end} is missing"));
    let checksum = log.checksum_at(local, context, end)?;
    Ok((end, checksum.ok_or_else(missing)?))
}

/// After which record the copy is to have the log, if this one has that and not much more than it keeps anyway.
fn needed_from(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    tracker: &Tracker,
) -> Result<Option<(LogPosition, u64)>, StoreError> {
    // in_sync: the log begins at the commit point, which every candidate has. After a forced promotion or a recovery, a write that only
    // the log before it could judge or undo becomes a conflict. And a damaged copy may not be able to read its log.
    if local.is_in_sync() || local.is_damaged() {
        return Ok(None);
    }
    let cut = local.row().oldest_open_cut;
    let most = kept_bytes(local, context).saturating_mul(LOG_TIMES_MAX);
    let points = log.trim_points();
    let fits = |from: &LogPosition| {
        branch::holds(local.epoch_starts(), local.durable(), *from)
            && points.tell_of(*from)
            && points.bytes_after(*from) <= most
    };
    // Every candidate has what was trimmed, also one that did not tell yet where it is.
    let wanted = cut.into_iter().chain(tracker.slowest(local));
    let wanted = wanted.map(|from| from.max(local.base()));
    let Some(from) = wanted.filter(fits).min() else {
        return Ok(None);
    };
    let checksum = log.checksum_at(local, context, from)?;
    Ok(checksum.map(|checksum| (from, checksum)))
}

/// About as many bytes as the chunk takes; no chunk takes none.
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
