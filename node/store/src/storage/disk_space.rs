//! Tracks the free space on the store's disk, and decides which writes are still allowed. The *reserve* is the
//! configured disk space that is kept free for RocksDB's flushes and compactions.
//!
//! ```text
//! free >= twice the reserve      enough
//!      >= the reserve            tight: logs are kept only as long as replicas need them, and space is reclaimed early
//!      >= a quarter of it        short: clients may only delete; replicas accept what fits
//!      >= a thirty-second of it  only what the cluster needs to keep working: promises, epoch starts, trims
//! ```
//!
//! Queued writes count as written, so that concurrent writes cannot pass a limit together.

use super::options::Options;
use crate::journal;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use understudy_protocol::store::DiskSpace;

/// The free and total bytes of a store's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskUsage {
    /// The bytes available to this process.
    pub free: u64,
    pub total: u64,
}

/// A threshold of free space, as a fraction of the reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct Threshold(u64, u64);

impl Threshold {
    /// Below this, logs are kept short.
    const TIGHT: Threshold = Threshold(2, 1);
    /// Below this, the disk is full: writes that add data are rejected.
    pub(super) const FULL: Threshold = Threshold(1, 1);
    /// Above this, a full disk recovers. Slightly higher than `FULL`, to avoid flapping.
    const RECOVERED: Threshold = Threshold(9, 8);
    /// Below this, clients' deletions and replication are rejected too.
    const FREEING: Threshold = Threshold(1, 4);
    /// Writes that were already accepted may use the reserve down to here. The rest is for RocksDB's own flushes.
    pub(super) const ACCEPTED: Threshold = Threshold(1, 8);
    /// Small batches may use the reserve down to here.
    pub(super) const SMALL: Threshold = Threshold(1, 32);

    fn bytes(self, reserve: u64) -> u64 {
        reserve.saturating_mul(self.0) / self.1
    }
}

/// The last measured free space, and the bytes queued against it. Shared by all threads.
#[derive(Debug)]
pub(super) struct Gauge {
    /// The configured reserve. The effective `reserve` is at most an eighth of the disk.
    reserve_bytes: u64,
    reserve: AtomicU64,
    free: AtomicU64,
    queued: AtomicU64,
    full: AtomicBool,
    /// The last measurement, with its time.
    last: Mutex<Option<(Instant, DiskUsage)>>,
}

/// How long a measurement that showed plenty of space stays valid.
const PLENTY_FOR: Duration = Duration::from_millis(100);
/// Plenty is four reserves plus this amount, which is more than can be written in `PLENTY_FOR`.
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

    /// Records a measurement. Returns whether the disk is full.
    pub fn set(&self, usage: DiskUsage) -> bool {
        let reserve = self.reserve_bytes.min(usage.total / 8);
        let threshold = match self.full.load(Relaxed) {
            true => Threshold::RECOVERED,
            false => Threshold::FULL,
        };
        let full = usage.free < threshold.bytes(reserve);
        self.reserve.store(reserve, Relaxed);
        self.free.store(usage.free, Relaxed);
        self.full.store(full, Relaxed);
        *self.last.lock() = Some((Instant::now(), usage));
        full
    }

    /// Returns the last measurement if it is recent and showed plenty of space. This saves a system call per round
    /// (group commit): rounds follow within a millisecond, and most disks are far from full.
    fn recent_plenty(&self) -> Option<DiskUsage> {
        let last = *self.last.lock();
        let (_, usage) = last.filter(|(at, _)| at.elapsed() < PLENTY_FOR)?;
        let reserves = self.reserve.load(Relaxed).saturating_mul(4);
        (usage.free >= reserves.saturating_add(PLENTY_BYTES)).then_some(usage)
    }

    /// Sets the bytes that are queued for writing.
    pub fn set_queued(&self, bytes: u64) {
        self.queued.store(bytes, Relaxed);
    }

    pub fn queued(&self) -> u64 {
        self.queued.load(Relaxed)
    }

    /// Returns the bytes that can be written before space is tight.
    pub fn spare_bytes(&self) -> u64 {
        let tight = Threshold::TIGHT.bytes(self.reserve.load(Relaxed));
        self.free.load(Relaxed).saturating_sub(tight)
    }

    /// Classifies the free space that remains after the queued writes.
    pub fn space(&self) -> DiskSpace {
        let reserve = self.reserve.load(Relaxed);
        // Queued data is written twice: now, and again when the memtables are flushed.
        let queued = self.queued.load(Relaxed).saturating_mul(2);
        let free = self.free.load(Relaxed).saturating_sub(queued);
        if self.full.load(Relaxed) || free < Threshold::FULL.bytes(reserve) {
            let left = free.saturating_sub(Threshold::FREEING.bytes(reserve));
            DiskSpace::Short { left }
        } else if free < Threshold::TIGHT.bytes(reserve) {
            DiskSpace::Tight
        } else {
            DiskSpace::Enough
        }
    }
}

/// The memtables get at most the disk's size divided by this. A flush needs as much disk space again, and a compaction
/// twice that. So three stores on one disk can still reclaim space together when deletions have used the reserve down
/// to [`Threshold::FREEING`].
const MEMORY_DIVISOR: u64 = 128;
/// The minimum memtable memory that RocksDB needs.
const MEMORY_MIN: u64 = 4 * 1024 * 1024;

impl Options {
    /// Returns the options with the write buffer limited to what the disk can absorb at once.
    pub(super) fn fitted_to(&self, data: &Path) -> Options {
        let limit = DiskUsage::measure(data, self.disk_bytes)
            .map_or(u64::MAX, |usage| usage.total / MEMORY_DIVISOR);
        let limit = usize::try_from(limit.max(MEMORY_MIN)).unwrap_or(usize::MAX);
        Options {
            write_buffer_bytes: self.write_buffer_bytes.min(limit),
            ..self.clone()
        }
    }
}

impl DiskUsage {
    /// `disk_bytes` replaces the size that the file system reports.
    fn measure(dir: &Path, disk_bytes: Option<u64>) -> io::Result<DiskUsage> {
        #[expect(clippy::disallowed_methods)]
        let stats = rustix::fs::statvfs(dir)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        Ok(DiskUsage {
            free: free.min(disk_bytes.unwrap_or(u64::MAX)),
            total: disk_bytes.unwrap_or(stats.f_blocks.saturating_mul(stats.f_frsize)),
        })
    }
}

/// The disk that holds a store.
pub(super) struct Disk {
    /// The store's directory.
    pub dir: PathBuf,
    /// The free disk space.
    pub gauge: Gauge,
    /// For tests: the size of the disk, in place of the size that the file system reports.
    disk_bytes: Option<u64>,
}

impl Disk {
    pub fn new(dir: &Path, options: &Options) -> Disk {
        Disk {
            dir: dir.to_path_buf(),
            gauge: Gauge::new(options.reserve_bytes),
            disk_bytes: options.disk_bytes,
        }
    }

    pub fn disk_usage(&self) -> io::Result<DiskUsage> {
        DiskUsage::measure(&self.dir, self.disk_bytes)
    }

    /// Measures the disk. Returns whether it has less than its reserve free.
    pub(super) fn is_full(&self) -> io::Result<bool> {
        match self.gauge.recent_plenty() {
            Some(_) => Ok(false),
            None => Ok(self.gauge.set(self.disk_usage()?)),
        }
    }

    /// Whether the bytes fit without taking the free space below the threshold.
    pub(super) fn has_space(&self, bytes: u64, threshold: Threshold) -> io::Result<bool> {
        let usage = match self.gauge.recent_plenty() {
            Some(usage) => usage,
            None => {
                let usage = self.disk_usage()?;
                self.gauge.set(usage);
                usage
            }
        };
        let reserve = self.gauge.reserve.load(Relaxed);
        Ok(usage.free >= bytes.saturating_add(threshold.bytes(reserve)))
    }

    /// Whether the disk has space for this many temporary bytes.
    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.disk_usage().is_ok_and(|usage| usage.free > bytes)
    }

    /// Returns the disk space of the journal and RocksDB's WAL files.
    pub(super) fn logs_bytes(&self) -> u64 {
        self.bytes_of(|path| {
            journal::is_file(path) || path.extension().is_some_and(|end| end == "log")
        })
    }

    pub(super) fn bytes_of(&self, filter: impl Fn(&Path) -> bool) -> u64 {
        let Ok(entries) = std::fs::read_dir(&self.dir) else {
            return 0;
        };
        let files = entries.flatten().filter(|entry| filter(&entry.path()));
        files
            .filter_map(|entry| entry.metadata().ok())
            .map(|meta| meta.len())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn fewer_writes_are_allowed_as_the_disk_fills_up() {
        let gauge = Gauge::new(64 * MIB);
        let with = |free| {
            let total = 1_000 * MIB;
            let free = free * MIB;
            (gauge.set(DiskUsage { free, total }), gauge.space())
        };
        assert_eq!(with(128), (false, DiskSpace::Enough));
        assert_eq!(with(127), (false, DiskSpace::Tight));
        assert_eq!(with(63), (true, DiskSpace::Short { left: 47 * MIB }));
        assert_eq!(with(66), (true, DiskSpace::Short { left: 50 * MIB }));
        assert_eq!(with(15), (true, DiskSpace::Short { left: 0 }));
        assert_eq!(with(72), (false, DiskSpace::Tight));
        gauge.set_queued(10 * MIB);
        assert_eq!(gauge.space(), DiskSpace::Short { left: 36 * MIB });
    }

    #[test]
    fn a_measurement_of_plenty_is_cached_briefly() {
        let gauge = Gauge::new(64 * MIB);
        let has_plenty = |free| {
            let total = 1 << 40;
            gauge.set(DiskUsage { free, total });
            gauge.recent_plenty().is_some()
        };
        let least = PLENTY_BYTES + 4 * 64 * MIB;
        assert!(!has_plenty(least - 1));
        // The thread may be descheduled for longer than the measurement is valid.
        assert!((0..100).any(|_| has_plenty(least)));
        std::thread::sleep(PLENTY_FOR);
        assert!(gauge.recent_plenty().is_none());
    }

    #[test]
    fn a_small_disk_reserves_an_eighth() {
        let gauge = Gauge::new(256 * MIB);
        let total = 400 * MIB;
        assert!(!gauge.set(DiskUsage {
            free: 50 * MIB,
            total
        }));
        assert!(gauge.set(DiskUsage {
            free: 49 * MIB,
            total
        }));
    }
}
