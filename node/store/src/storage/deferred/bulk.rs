//! Converts a layer into chunks for RocksDB. Keys are written in order, and logs as runs (`runs.rs`).
//!
//! # Why a log is right after any chunk, and after writing it again
//!
//! A layer's change of a log keeps a range of older versions, and replaces everything else (`log.rs`).
//!
//! 1. No chunk changes a record in that range. A trim inside a run stores the rest of the run under a new key, in the
//!    same chunk as the deletion. A run that extends beyond the range stays, and is ended by the next key.
//! 2. A replayed layer includes the layer whose drain was interrupted, so its range lies within that layer's range. By
//!    rule 1, RocksDB has the right records there.
//! 3. A replayed layer deletes all keys after its range, so no run of the interrupted drain remains. Other layers need
//!    that only if they removed records: a retry writes the same runs again.
//! 4. Only a trim reads from RocksDB. If it meets corruption, it leaves the keys that may hold untrimmed records to a
//!    later trim. So a damaged store still accepts writes, and its reads still report the damage.
//! 5. A layer with a round that was journaled as a `WriteBatch` stores each record under its own key. Such rounds
//!    precede all others (`durability.rs`), so their replay never meets a longer run.

use super::layer::Layer;
use super::log::{Log, Logs};
use super::sorted::Sorted;
use crate::journal::Checkpoint;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::rocks::{Rocks, bounds};
use crate::storage::runs::{self, Run};
use rocksdb::{ErrorKind, WriteBatch};
use understudy_proto::{ShardId, Version};

/// The size of one write to RocksDB, small enough to stay in the CPU cache.
const CHUNK_BYTES: usize = 64 * 1024;

/// Writes one chunk of a layer. The last chunk comes with the layer's checkpoint.
pub(in crate::storage) type Write<'a, E> =
    &'a mut dyn FnMut(WriteBatch, Option<Checkpoint>) -> Result<(), E>;

/// The ranges in which a layer deleted data.
type Deleted = Vec<(Family, KeyRange)>;

pub(in crate::storage) struct Bulk<'a, E> {
    rocks: &'a Rocks,
    layer: &'a Layer,
    out: WriteBatch,
    chunk_bytes: usize,
    write: Write<'a, E>,
    deleted: Deleted,
    scratch: Vec<u8>,
}

impl Bulk<'_, rocksdb::Error> {
    /// Writes the batch `first` and then the layer, with one atomic write.
    pub fn write_at_once(
        rocks: &Rocks,
        first: WriteBatch,
        layer: &Layer,
        checkpoint: Checkpoint,
    ) -> Result<Deleted, rocksdb::Error> {
        let write = &mut |all, _| rocks.write_to_memory(all, Some(checkpoint));
        Bulk::new(rocks, layer, first, usize::MAX, write).run()
    }
}

impl<'a, E: From<rocksdb::Error>> Bulk<'a, E> {
    pub fn write_in_chunks(
        rocks: &'a Rocks,
        layer: &'a Layer,
        write: Write<'a, E>,
    ) -> Result<Deleted, E> {
        Bulk::new(rocks, layer, new_chunk(), CHUNK_BYTES, write).run()
    }

    fn new(
        rocks: &'a Rocks,
        layer: &'a Layer,
        out: WriteBatch,
        chunk_bytes: usize,
        write: Write<'a, E>,
    ) -> Bulk<'a, E> {
        Bulk {
            rocks,
            layer,
            out,
            chunk_bytes,
            write,
            deleted: Vec::new(),
            scratch: Vec::new(),
        }
    }

    fn run(mut self) -> Result<Deleted, E> {
        let mut changed = Vec::from_iter(self.layer.changed());
        changed.sort_unstable_by_key(|(shard, family)| (*family, *shard));
        for (shard, family) in changed {
            // Readers of the table can take its lock between the steps.
            while self.layer.sort_step(shard, &[family]) {}
            if family == Family::Log {
                let logs = self.layer.logs(shard).expect("the log has changes");
                self.put_logs(shard, &logs)?;
            } else {
                let sorted = self.layer.sorted(shard, family);
                self.put_keys(family, &sorted.expect("the family has changes"))?;
            }
        }
        (self.write)(self.out, self.layer.checkpoint)?;
        Ok(self.deleted)
    }

    fn write_if_full(&mut self) -> Result<(), E> {
        if self.out.size_in_bytes() >= self.chunk_bytes {
            (self.write)(std::mem::replace(&mut self.out, new_chunk()), None)?;
        }
        Ok(())
    }

    fn delete_range(&mut self, family: Family, range: KeyRange) {
        let handle = self.rocks.family(family);
        self.out.delete_range_cf(handle, &range.from, &range.to);
        self.deleted.push((family, range));
    }

    fn put_keys(&mut self, family: Family, sorted: &Sorted) -> Result<(), E> {
        let handle = self.rocks.family(family);
        for range in sorted.deleted() {
            self.delete_range(family, range.clone());
        }
        let mut span: Option<(&[u8], &[u8])> = None;
        for (key, value) in sorted.entries() {
            match value {
                Some(it) => self.out.put_cf(handle, key, it.stored(&mut self.scratch)),
                None => {
                    self.out.delete_cf(handle, key);
                    span = Some((span.map_or(key, |(first, _)| first), key));
                }
            }
            self.write_if_full()?;
        }
        if let Some((first, last)) = span.filter(|_| family == Family::Objects) {
            let (from, to) = (first.to_vec(), keys::after(last));
            self.deleted.push((family, KeyRange { from, to }));
        }
        Ok(())
    }

    fn put_logs(&mut self, shard: ShardId, logs: &Logs) -> Result<(), E> {
        if logs.dropped {
            self.delete_range(Family::Log, keys::of_shard(shard));
        }
        for log in &logs.changed {
            if !logs.dropped {
                self.delete_older(shard, log)?;
            }
            self.put_records(shard, log)?;
            self.write_if_full()?;
        }
        Ok(())
    }

    /// Deletes the older records that the log does not keep.
    fn delete_older(&mut self, shard: ShardId, log: &Log) -> Result<(), E> {
        let key = |version| keys::record(shard, log.generation, Version(version));
        let all = keys::of_generation(shard, log.generation);
        if log.kept.is_empty() {
            self.delete_range(Family::Log, all);
            return Ok(());
        }
        if log.kept.start > 0 {
            let end = match self.layer.has_converted {
                true => log.kept.start,
                false => self.split_run(shard, log)?,
            };
            let (from, to) = (all.from, key(end).to_vec());
            self.delete_range(Family::Log, KeyRange { from, to });
        }
        if log.kept.end < u64::MAX && (log.is_cut || self.layer.has_replayed) {
            let (handle, end) = (self.rocks.family(Family::Log), key(log.kept.end));
            self.out.delete_range_cf(handle, &end[..], &all.to[..]);
            // The first new run overwrites this if it has the same key.
            if !self.layer.has_converted {
                self.out.put_cf(handle, end, runs::END);
            }
        }
        Ok(())
    }

    /// Gives the first kept record a key of its own if it is inside a run. Returns the version below which all keys may
    /// be deleted.
    fn split_run(&mut self, shard: ShardId, log: &Log) -> Result<u64, rocksdb::Error> {
        let key = |version| keys::record(shard, log.generation, Version(version));
        let (first, handle) = (log.kept.start, self.rocks.family(Family::Log));
        let lowest = first.saturating_sub(runs::RECORDS_MAX);
        let (from, to) = (key(lowest).to_vec(), keys::after(&key(first)));
        let options = bounds(&KeyRange { from, to }, false);
        let mut stored = self.rocks.raw_iterator_cf_opt(handle, options);
        runs::seek(&mut stored, first, key);
        let Some((at, run)) = stored.item() else {
            return match stored.status() {
                Ok(()) => Ok(first),
                Err(error) if error.kind() == ErrorKind::Corruption => Ok(lowest),
                Err(error) => Err(error),
            };
        };
        let Ok(Version(start)) = keys::parse_record(at) else {
            return Ok(lowest);
        };
        // The log may now be empty, and continue at a lower version. This key would then cut a new run short.
        if start == first && run == runs::END {
            return Ok(first + 1);
        }
        if start < first {
            match Run::of(run).and_then(|run| run.skip(first - start)) {
                Ok(run) if run.rest().is_empty() => {}
                Ok(run) => self.out.put_cf(handle, key(first), run.rest()),
                Err(_) => return Ok(start),
            }
        }
        Ok(first)
    }

    fn put_records(&mut self, shard: ShardId, log: &Log) -> Result<(), E> {
        let handle = self.rocks.family(Family::Log);
        let mut records = log.records.iter().peekable();
        while let Some((first, record)) = records.next() {
            let may_join = !self.layer.has_converted && runs::is_delimited(record);
            let (mut count, mut bytes) = (1, record.len());
            while let Some((_, next)) = records.next_if(|(version, next)| {
                let fits = count < runs::RECORDS_MAX && bytes + next.len() <= runs::BYTES_MAX;
                may_join && fits && version - first == count && runs::is_delimited(next)
            }) {
                if count == 1 {
                    self.scratch.clear();
                    self.scratch.extend_from_slice(record);
                }
                self.scratch.extend_from_slice(next);
                (count, bytes) = (count + 1, bytes + next.len());
            }
            let run = if count == 1 {
                record
            } else {
                &self.scratch[..]
            };
            let key = keys::record(shard, log.generation, Version(*first));
            self.out.put_cf(handle, key, run);
            self.write_if_full()?;
        }
        Ok(())
    }
}

fn new_chunk() -> WriteBatch {
    WriteBatch::with_capacity_bytes(CHUNK_BYTES + runs::BYTES_MAX + 64)
}
