//! The settings with which a store is opened.

/// The operator's settings, and the properties of the machine.
#[derive(Clone, Debug)]
pub struct Options {
    /// The total memory for cached blocks, filters, indexes and memtables.
    pub cache_bytes: usize,
    /// The memtables' part of `cache_bytes`. Beyond it they are flushed.
    pub write_buffer_bytes: usize,
    /// The memory for the writer's queue, and as much again for dedup entries. Each also has a fixed maximum.
    pub queue_bytes: usize,
    pub open_files: i32,
    /// Disk space that is reserved for flushes and compactions. A write that would use it up waits as on a full disk.
    pub reserve_bytes: u64,
    /// The number of processors. The store never queries it, so that tests can choose any.
    pub processors: usize,
    /// For tests: the size of the disk, in place of the size that the file system reports.
    pub disk_bytes: Option<u64>,
    /// For tests: direct writes fail unless they are aligned to this size, as on a disk with such sectors.
    pub block_bytes: Option<u64>,
}

impl Default for Options {
    /// Keeps a million objects of 256 bytes, with log and dedup entries, under 500 MiB of resident memory.
    fn default() -> Options {
        Options {
            cache_bytes: 128 * MIB,
            write_buffer_bytes: 64 * MIB,
            queue_bytes: usize::MAX,
            open_files: 512,
            reserve_bytes: 256 * MIB as u64,
            processors: 2,
            disk_bytes: None,
            block_bytes: None,
        }
    }
}

pub(super) const MIB: usize = 1024 * 1024;
