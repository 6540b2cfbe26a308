//! Getting room back: while the disk has little, what is dead leaves RocksDB's files at once, not when RocksDB gets round to it.
//!
//! Two things hold room that nobody needs. The journal, or RocksDB's log, has what is in memory: a flush lets it go.
//! And what was deleted or trimmed stays in the tables until they are compacted. Both take room
//! before they give any, so each is done only where that is there, and only where something died.

use super::keys::{Family, KeyRange};
use super::open::Database;
use crate::journal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use understudy_protocol::store::Room;

/// How often the room is looked at.
const LOOK: Duration = Duration::from_millis(500);
/// After a pass that took so long it rests for a multiple of that: the disk is for others, too.
const REST: u32 = 3;
/// And after one that gave nothing.
const IN_VAIN: Duration = Duration::from_secs(3);
/// After RocksDB refused to flush. It looks every five seconds whether there is room, and then goes on only once no flush is asked
/// for: asked more often than it answers, each time after a second, it never would.
const REFUSED: Duration = Duration::from_secs(10);
/// A journal and logs that take less together are not worth a flush.
const LOGS_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Shard and generation: so much of a key is alike in all that is noted together.
const PREFIX: usize = 12;

/// Where something died since it was last looked at: for each family and generation from the first such key to the last.
#[derive(Debug, Default)]
pub(super) struct Dead(Mutex<BTreeMap<(Family, Vec<u8>), KeyRange>>);

impl Dead {
    pub fn note(&self, family: Family, range: KeyRange) {
        let prefix = range.from.iter().take(PREFIX).copied().collect();
        let mut noted = self.0.lock();
        let known = noted
            .entry((family, prefix))
            .or_insert_with(|| range.clone());
        known.from = range.from.min(std::mem::take(&mut known.from));
        known.to = range.to.max(std::mem::take(&mut known.to));
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    fn take(&self) -> Vec<(Family, KeyRange)> {
        let noted = std::mem::take(&mut *self.0.lock());
        noted
            .into_iter()
            .map(|((family, _), range)| (family, range))
            .collect()
    }
}

/// The thread that does it. Dropping it ends it.
#[derive(Debug)]
pub(super) struct Reclaimer {
    database: Arc<Database>,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub fn start(database: Arc<Database>) -> Reclaimer {
        let (stop, stopped) = channel();
        let of_thread = database.clone();
        let thread = std::thread::Builder::new()
            .name("reclaimer".into())
            .spawn(move || run(&of_thread, &stopped))
            .expect("a process that cannot start a thread cannot work");
        Reclaimer {
            database,
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.database.stop_background_work();
        if let Some(thread) = self.thread.take() {
            // A panic there was already told by its own message.
            let _ = thread.join();
        }
    }
}

/// What came of a pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Gave,
    /// There was nothing to gain, or no room to gain it in.
    InVain,
    /// RocksDB waits for room itself.
    Refused,
}

fn run(database: &Database, stopped: &Receiver<()>) {
    let mut pause = LOOK;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        pause = LOOK;
        if database.gauge.left() != Room::Enough {
            let began = Instant::now();
            let stop = || stopped.try_recv() == Err(TryRecvError::Disconnected);
            pause = match database.reclaim(&stop) {
                Pass::Gave => LOOK,
                Pass::InVain => IN_VAIN,
                Pass::Refused => REFUSED,
            };
            pause += began.elapsed() * REST;
        }
    }
}

impl Database {
    fn reclaim(&self, stop: &dyn Fn() -> bool) -> Pass {
        // Only RocksDB can flush, and knows what died. If it refuses this, it refuses the flush, too.
        let _ = self.drain();
        let compacts = self.damage().is_none() && self.fits(self.compaction_bytes);
        let logs = self.logs_bytes();
        let dies = compacts && !self.dead.is_empty();
        if (logs >= LOGS_BYTES_MIN || dies)
            && !stop()
            && let Err(error) = self.flush(true)
        {
            // The writer reports the full disk.
            tracing::debug!(%error, "memory could not be flushed to make room");
            return Pass::Refused;
        }
        if let Err(error) = self.shrink_journal() {
            tracing::warn!(%error, "the journal cannot be made shorter");
        }
        if !dies {
            // RocksDB compacts by itself, too, in its own time.
            return match self.logs_bytes() < logs {
                true => Pass::Gave,
                false => Pass::InVain,
            };
        }
        for (family, range) in self.dead.take() {
            // A manual compaction flushes first if a memtable overlaps its range.
            if stop() || !self.fits(self.compaction_bytes) || !self.flush_fits() {
                self.dead.note(family, range);
                continue;
            }
            let (from, to) = (Some(&range.from), Some(&range.to));
            self.db.compact_range_cf(self.family(family), from, to);
        }
        Pass::Gave
    }

    /// Whether RocksDB may write so many bytes for a while.
    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.disk_room().is_ok_and(|room| room.free > bytes)
    }

    /// What the journal and RocksDB's logs take on the disk.
    fn logs_bytes(&self) -> u64 {
        self.bytes_of(|path| {
            journal::is_file(path) || path.extension().is_some_and(|end| end == "log")
        })
    }

    /// What all of the store takes there.
    pub fn bytes_on_disk(&self) -> u64 {
        self.bytes_of(|_| true)
    }

    fn bytes_of(&self, counts: impl Fn(&Path) -> bool) -> u64 {
        let Ok(entries) = std::fs::read_dir(&self.folder) else {
            return 0;
        };
        let files = entries.flatten().filter(|entry| counts(&entry.path()));
        files
            .filter_map(|entry| entry.metadata().ok())
            .map(|found| found.len())
            .sum()
    }
}
