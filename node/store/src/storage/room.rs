//! How much room the store's disk has, and who may still write what.
//!
//! ```text
//! free >= twice the reserve      enough
//!      >= the reserve            tight: logs are kept no longer than copies need them, and files are tidied up early
//!      >= a quarter of it        short: clients may only delete; copies take what fits
//!      >= a thirty-second of it  what the cluster needs to go on: promises, epoch starts, trims
//! ```
//!
//! What waits to be written counts as written, so that many writes at once do not pass a bound together.

use super::open::{Database, Options};
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use understudy_protocol::store::Room as Left;

/// Bytes of the disk under a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// Free for this process.
    pub free: u64,
    pub total: u64,
}

/// A part of the reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share(u64, u64);

impl Share {
    /// Below it logs are kept short.
    const TIGHT: Share = Share(2, 1);
    /// Below it nothing is taken that grows.
    pub(super) const FULL: Share = Share(1, 1);
    /// Above it that ends: a little more, so that it does not flicker.
    const FULL_NO_MORE: Share = Share(9, 8);
    /// What clients delete, and what copies take, ends here.
    const FREEING: Share = Share(1, 4);
    /// What was taken may use up the reserve to this part; the rest is for RocksDB's own flushes.
    pub(super) const WRITTEN: Share = Share(1, 8);
    /// Small batches may go on to here.
    pub(super) const SMALL: Share = Share(1, 32);

    fn of(self, reserve: u64) -> u64 {
        reserve.saturating_mul(self.0) / self.1
    }
}

/// The room as it was last looked at, and what was promised of it since. Shared by all who ask.
#[derive(Debug)]
pub(super) struct Gauge {
    /// As an operator set it. On a small disk the reserve is at most an eighth of it.
    reserve_bytes: u64,
    reserve: AtomicU64,
    free: AtomicU64,
    queued: AtomicU64,
    full: AtomicBool,
    /// What the disk said last, and when.
    last: Mutex<Option<(Instant, Room)>>,
}

/// What was plenty so long ago is enough now.
const PLENTY_FOR: Duration = Duration::from_millis(100);
/// More than is written in that time, beside four reserves.
const PLENTY_BYTES: u64 = 1 << 30;

impl Gauge {
    pub fn new(reserve_bytes: u64) -> Gauge {
        Gauge {
            reserve_bytes,
            reserve: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            queued: AtomicU64::new(0),
            full: AtomicBool::new(false),
            last: Mutex::new(None),
        }
    }

    /// Takes in what the disk says. True: it is full.
    pub fn set(&self, room: Room) -> bool {
        let reserve = self.reserve_bytes.min(room.total / 8);
        let until = match self.full.load(Relaxed) {
            true => Share::FULL_NO_MORE,
            false => Share::FULL,
        };
        let full = room.free < until.of(reserve);
        self.reserve.store(reserve, Relaxed);
        self.free.store(room.free, Relaxed);
        self.full.store(full, Relaxed);
        *self.last.lock() = Some((Instant::now(), room));
        full
    }

    /// Rounds follow each other within a millisecond, and most disks are far from full.
    fn had_plenty(&self) -> Option<Room> {
        let last = *self.last.lock();
        let (_, room) = last.filter(|(at, _)| at.elapsed() < PLENTY_FOR)?;
        let reserves = self.reserve.load(Relaxed).saturating_mul(4);
        (room.free >= reserves.saturating_add(PLENTY_BYTES)).then_some(room)
    }

    /// So many bytes wait to be written.
    pub fn queued(&self, bytes: u64) {
        self.queued.store(bytes, Relaxed);
    }

    /// What may still be taken.
    pub fn left(&self) -> Left {
        let reserve = self.reserve.load(Relaxed);
        // Each is written once now, and once more when memory is flushed.
        let queued = self.queued.load(Relaxed).saturating_mul(2);
        let free = self.free.load(Relaxed).saturating_sub(queued);
        if self.full.load(Relaxed) || free < Share::FULL.of(reserve) {
            let left = free.saturating_sub(Share::FREEING.of(reserve));
            Left::Short { left }
        } else if free < Share::TIGHT.of(reserve) {
            Left::Tight
        } else {
            Left::Enough
        }
    }
}

/// Memory takes this part of a small disk at most: to flush it takes as much room again, and a compaction twice that. So three stores on
/// one disk can still tidy up together when all that clients may delete has used up the reserve down to [`Share::FREEING`].
const MEMORY_PART: u64 = 128;
/// What RocksDB needs of it at least.
const MEMORY_MIN: u64 = 4 * 1024 * 1024;

impl Options {
    /// With as much memory for writes as the disk can take at once.
    pub(super) fn fitted_to(&self, data: &Path) -> Options {
        let most =
            Room::of(data, self.disk_bytes).map_or(u64::MAX, |room| room.total / MEMORY_PART);
        let most = usize::try_from(most.max(MEMORY_MIN)).unwrap_or(usize::MAX);
        Options {
            write_buffer_bytes: self.write_buffer_bytes.min(most),
            ..self.clone()
        }
    }
}

impl Room {
    /// `disk_bytes` replaces the size that the file system reports.
    fn of(folder: &Path, disk_bytes: Option<u64>) -> io::Result<Room> {
        #[expect(clippy::disallowed_methods)]
        let found = rustix::fs::statvfs(folder)?;
        let free = found.f_bavail.saturating_mul(found.f_frsize);
        Ok(Room {
            free: free.min(disk_bytes.unwrap_or(u64::MAX)),
            total: disk_bytes.unwrap_or(found.f_blocks.saturating_mul(found.f_frsize)),
        })
    }
}

impl Database {
    pub fn disk_room(&self) -> io::Result<Room> {
        Room::of(&self.folder, self.disk_bytes)
    }

    /// Looks at the disk. True: it has less than its reserve.
    pub(super) fn is_full(&self) -> io::Result<bool> {
        match self.gauge.had_plenty() {
            Some(_) => Ok(false),
            None => Ok(self.gauge.set(self.disk_room()?)),
        }
    }

    /// Whether so many bytes fit beside a part of the reserve.
    pub(super) fn has_room(&self, bytes: u64, beside: Share) -> io::Result<bool> {
        let room = match self.gauge.had_plenty() {
            Some(room) => room,
            None => {
                let room = self.disk_room()?;
                self.gauge.set(room);
                room
            }
        };
        let reserve = self.gauge.reserve.load(Relaxed);
        Ok(room.free >= bytes.saturating_add(beside.of(reserve)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn less_and_less_is_taken_as_the_disk_fills_up() {
        let gauge = Gauge::new(64 * MIB);
        let with = |free| {
            let total = 1_000 * MIB;
            let free = free * MIB;
            (gauge.set(Room { free, total }), gauge.left())
        };
        assert_eq!(with(128), (false, Left::Enough));
        assert_eq!(with(127), (false, Left::Tight));
        assert_eq!(with(63), (true, Left::Short { left: 47 * MIB }));
        assert_eq!(with(66), (true, Left::Short { left: 50 * MIB }));
        assert_eq!(with(15), (true, Left::Short { left: 0 }));
        assert_eq!(with(72), (false, Left::Tight));
        gauge.queued(10 * MIB);
        assert_eq!(gauge.left(), Left::Short { left: 36 * MIB });
    }

    #[test]
    fn plenty_counts_for_a_moment() {
        let gauge = Gauge::new(64 * MIB);
        let has_plenty = |free| {
            let total = 1 << 40;
            gauge.set(Room { free, total });
            gauge.had_plenty().is_some()
        };
        let least = PLENTY_BYTES + 4 * 64 * MIB;
        assert!(!has_plenty(least - 1));
        // The processor may be elsewhere for longer than the answer counts.
        assert!((0..100).any(|_| has_plenty(least)));
        std::thread::sleep(PLENTY_FOR);
        assert!(gauge.had_plenty().is_none());
    }

    #[test]
    fn a_small_disk_keeps_an_eighth() {
        let gauge = Gauge::new(256 * MIB);
        let total = 400 * MIB;
        assert!(!gauge.set(Room {
            free: 50 * MIB,
            total
        }));
        assert!(gauge.set(Room {
            free: 49 * MIB,
            total
        }));
    }
}
