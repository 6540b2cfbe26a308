//! Hands what is deferred to RocksDB, sorted and without its log, on a thread of its own. The writer does it itself where
//! that thread lags, after a large round, and on a disk with little room.
//!
//! While RocksDB refuses that, the journal takes no rounds either: on a full disk they wait, and any other failure ends the writer.
//!
//! There is one exception. RocksDB flushes a full memtable without checking the free space, and rejects all writes if that fails. Failovers
//! must still work on a disk that has less than its reserve, so there the journal accepts one more layer's worth of rounds. These rounds
//! are as safe as any others: they are synced, readers find them in the young layer, and the journal keeps them until they are flushed.

use super::Sorted;
use super::layer::Layer;
use crate::journal::Mark;
use crate::panics::Panics;
use crate::storage::durability::failure;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use crate::storage::writer::WriteFailure;
use parking_lot::{Condvar, Mutex};
use rocksdb::WriteBatch;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use understudy_proto::failure::Reason;
use understudy_protocol::store::Room;

/// How often the thread looks whether RocksDB takes writes, and how often once it has refused.
const LOOK: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// RocksDB gets so much at once, which stays in the processor's cache.
const BATCH_BYTES: usize = 64 * 1024;

/// Takes a piece of a layer, and with the last one its mark.
type Write<'a> = &'a mut dyn FnMut(WriteBatch, Option<Mark>) -> Result<(), WriteFailure>;

#[derive(Debug, Default)]
pub(super) struct Drain {
    /// Held by whoever writes to RocksDB.
    writing: Mutex<()>,
    /// What RocksDB said to the last write for a layer that is still here.
    pub refusal: Mutex<Option<Refusal>>,
    wanted: Mutex<Wanted>,
    asked: Condvar,
}

#[derive(Clone, Debug)]
pub(super) struct Refusal {
    pub failure: WriteFailure,
    /// The size of the young layer when RocksDB began to reject writes.
    pub young_bytes: usize,
}

/// Of the thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Wanted {
    pub drain: bool,
    /// After it has drained.
    flush: bool,
    stop: bool,
}

impl Drain {
    pub fn ask(&self, ask: impl FnOnce(&mut Wanted)) {
        ask(&mut self.wanted.lock());
        self.asked.notify_one();
    }

    fn wait(&self, patience: Duration) -> Wanted {
        let mut wanted = self.wanted.lock();
        if *wanted == Wanted::default() {
            self.asked.wait_for(&mut wanted, patience);
        }
        std::mem::take(&mut wanted)
    }

    fn refusal(&self) -> Result<(), WriteFailure> {
        let refusal = self.refusal.lock().clone();
        refusal.map_or(Ok(()), |refusal| Err(refusal.failure))
    }
}

/// The thread. Dropping it drains what is left, so that the next start has little to take in.
#[derive(Debug)]
pub(in crate::storage) struct Drainer {
    database: Arc<Database>,
    thread: Option<JoinHandle<()>>,
}

impl Drainer {
    pub fn start(database: Arc<Database>, panics: &Panics) -> Drainer {
        let (of_thread, watched) = (database.clone(), panics.watch());
        let thread = std::thread::Builder::new()
            .name("drainer".into())
            .spawn(move || {
                let _watched = watched;
                run(&of_thread);
            })
            .expect("a process that cannot start a thread cannot work");
        Drainer {
            database,
            thread: Some(thread),
        }
    }
}

impl Drop for Drainer {
    fn drop(&mut self) {
        let drain = &self.database.deferred.drain;
        drain.ask(|wanted| wanted.stop = true);
        if let Some(thread) = self.thread.take() {
            // A panic there was already told by its own message.
            let _ = thread.join();
        }
    }
}

fn run(database: &Database) {
    let drain = &database.deferred.drain;
    let mut flush = false;
    loop {
        let is_refused = drain.refusal().is_err();
        let wanted = drain.wait(if is_refused { LOOK_AGAIN } else { LOOK });
        flush |= wanted.flush;
        let drains = is_refused || wanted != Wanted::default();
        // The next round is told of a refusal.
        let drained = database.write_deferred(drains).is_ok() && drains;
        if wanted.stop {
            return;
        }
        if drained && std::mem::take(&mut flush) {
            database.begin_flush_of_rocksdb();
        }
    }
}

impl Database {
    /// When it returns, RocksDB has all that was durable when it was called.
    pub(in crate::storage) fn drain(&self) -> Result<(), WriteFailure> {
        self.write_deferred(true)
    }

    /// Begins to move what is in memory into tables, so that the logs of it can go.
    pub(in crate::storage) fn begin_flush(&self) {
        match self.deferred.is_empty() {
            true => self.begin_flush_of_rocksdb(),
            false => self.deferred.drain.ask(|wanted| wanted.flush = true),
        }
    }

    fn begin_flush_of_rocksdb(&self) {
        if let Err(error) = self.flush(false) {
            tracing::warn!(%error, "the store's memory cannot be flushed now");
        }
    }

    /// Whether the next round has to wait for a drain. What is deferred will take room, which only counts once RocksDB has it.
    pub(in crate::storage) fn must_drain(&self) -> bool {
        self.deferred.is_overfull() || self.gauge.left() != Room::Enough
    }

    /// Before a round goes into the journal. An error: it may not.
    pub(in crate::storage) fn make_way(&self) -> Result<(), WriteFailure> {
        let mut result = self.deferred.drain.refusal();
        if result.is_ok() && self.must_drain() {
            result = self.drain();
        }
        result.or_else(|failure| self.tolerate_full_disk(failure))
    }

    /// Returns `Ok` if the journal may continue although RocksDB rejects writes with this failure.
    fn tolerate_full_disk(&self, failure: WriteFailure) -> Result<(), WriteFailure> {
        let refusal = self.deferred.drain.refusal.lock().clone();
        let added = |refusal: Refusal| {
            let now = self.deferred.young_bytes();
            now.saturating_sub(refusal.young_bytes)
        };
        let is_tolerated = failure.reason == Reason::StorageFull
            && matches!(self.gauge.left(), Room::Short { .. })
            && refusal.map_or(0, added) < self.deferred.bytes_max;
        if is_tolerated { Ok(()) } else { Err(failure) }
    }

    /// Whether RocksDB takes writes. It does not wait for a drain, which will tell the same.
    pub(in crate::storage) fn probe_rocksdb(&self) -> Result<(), WriteFailure> {
        match self.deferred.drain.writing.try_lock() {
            Some(_writing) => self.write_probe().or_else(|it| self.tolerate_full_disk(it)),
            None => Ok(()),
        }
    }

    fn write_probe(&self) -> Result<(), WriteFailure> {
        self.write_piece(WriteBatch::default(), None)
    }

    pub(super) fn write_piece(
        &self,
        piece: WriteBatch,
        mark: Option<Mark>,
    ) -> Result<(), WriteFailure> {
        let taken = self.write_to_memory(piece, mark);
        taken.map_err(|error| failure(&error))
    }

    /// Not `drains`: only a probe is written.
    fn write_deferred(&self, drains: bool) -> Result<(), WriteFailure> {
        let drain = &self.deferred.drain;
        let _writing = drain.writing.lock();
        // As it is in a store without a journal, where RocksDB must get nothing that is not in its log.
        if self.deferred.is_empty() {
            return Ok(());
        }
        // First, so that no large batch is made in vain.
        let mut taken = self.write_probe();
        if drains {
            taken = taken.and_then(|()| self.write_layers());
        }
        let young_bytes = self.deferred.young_bytes();
        let mut refusal = drain.refusal.lock();
        let young_bytes = refusal.as_ref().map_or(young_bytes, |it| it.young_bytes);
        *refusal = taken.clone().err().map(|failure| Refusal {
            failure,
            young_bytes,
        });
        taken
    }

    fn write_layers(&self) -> Result<(), WriteFailure> {
        while let Some((old, was_young)) = self.deferred.next_to_drain() {
            self.write_layer(&old, &mut |piece, mark| self.write_piece(piece, mark))?;
            self.deferred.is_drained();
            if was_young {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn write_layer(&self, layer: &Layer, write: Write<'_>) -> Result<(), WriteFailure> {
        let sorted = |(shard, family)| Some((family, layer.sorted(shard, family)?));
        let tables = Vec::from_iter(layer.tables().filter_map(sorted));
        let mut out = new_batch();
        for (family, sorted) in &tables {
            self.write_table(*family, sorted, &mut out, write)?;
        }
        write(out, layer.mark)?;
        // Only now: what is noted is compacted once, and without its deletion that gives no room.
        for (family, sorted) in &tables {
            self.note_dead(*family, sorted);
        }
        Ok(())
    }

    /// Leaves the rest in `out`.
    fn write_table(
        &self,
        family: Family,
        sorted: &Sorted,
        out: &mut WriteBatch,
        write: Write<'_>,
    ) -> Result<(), WriteFailure> {
        let handle = self.family(family);
        for range in sorted.deleted() {
            out.delete_range_cf(handle, &range.from, &range.to);
        }
        for (key, value) in sorted.entries() {
            match value {
                Some(value) => out.put_cf(handle, key, value),
                None => out.delete_cf(handle, key),
            }
            if out.size_in_bytes() >= BATCH_BYTES {
                write(std::mem::replace(out, new_batch()), None)?;
            }
        }
        Ok(())
    }

    fn note_dead(&self, family: Family, sorted: &Sorted) {
        for range in sorted.deleted() {
            self.dead.note(family, range.clone());
        }
        for (key, _) in sorted.entries().filter(|(_, value)| value.is_none()) {
            self.note_deleted(family, key);
        }
    }

    pub(in crate::storage) fn note_deleted(&self, family: Family, key: &[u8]) {
        if family == Family::Objects {
            let (from, to) = (key.to_vec(), keys::after(key));
            self.dead.note(family, KeyRange { from, to });
        }
    }
}

fn new_batch() -> WriteBatch {
    WriteBatch::with_capacity_bytes(BATCH_BYTES + BATCH_BYTES / 8)
}
