//! Flushes that the store requests from RocksDB.
//!
//! A flush writes the memtables to disk before the journal can release their space. If a flush runs out of space, RocksDB rejects all
//! writes until a retry succeeds. So every flush that the store requests is skipped unless it fits. Skipping loses nothing, because the
//! journal or RocksDB's log still has the data. For flushes that RocksDB starts by itself, see `drain.rs`.

use super::disk_space::Disk;
use super::keys::Family;
use super::rocks::Rocks;
use rocksdb::FlushOptions;

/// The parts of a store that a flush uses.
pub(super) struct Flushing<'a> {
    pub db: &'a Rocks,
    pub disk: &'a Disk,
}

impl Flushing<'_> {
    /// Flushes the memtables of all families. Returns false if the flush was skipped for lack of free space.
    pub(super) fn flush(&self, wait: bool) -> Result<bool, rocksdb::Error> {
        if !self.flush_fits() {
            return Ok(false);
        }
        let mut options = FlushOptions::default();
        options.set_wait(wait);
        let families = Family::ALL.map(|family| self.db.family(family));
        self.db.flush_cfs_opt(&families, &options).map(|()| true)
    }

    /// Whether the memtables fit on the disk. Returns true if the free space is unknown, so that the flush itself
    /// reports what is wrong with the disk.
    pub(super) fn flush_fits(&self) -> bool {
        let bytes: u64 = self
            .db
            .int_properties("rocksdb.cur-size-all-mem-tables")
            .iter()
            .sum();
        self.disk
            .disk_usage()
            .ok()
            .is_none_or(|usage| usage.free > bytes)
    }
}

#[cfg(test)]
mod tests;
