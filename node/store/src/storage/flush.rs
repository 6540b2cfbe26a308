//! Flushes that the store requests from RocksDB.
//!
//! A flush writes the memtables to disk before the journal can release their space. If a flush runs out of space, RocksDB rejects all
//! writes until a retry succeeds. So every flush that the store requests is skipped unless it fits. Skipping loses nothing, because the
//! journal or RocksDB's log still has the data. For flushes that RocksDB starts by itself, see `deferred/drain.rs`.

use super::keys::Family;
use super::open::Database;
use super::writer::WriteFailure;
use rocksdb::FlushOptions;

impl Database {
    /// Flushes everything that is durable, so that the next start has nothing to replay. Blocks until the flush has ended. Returns false
    /// if the flush was skipped for lack of free space.
    pub fn flush_all(&self) -> Result<bool, WriteFailure> {
        self.drain()?;
        Ok(self.flush(true)?)
    }

    /// Flushes the memtables of all families. Returns false if the flush was skipped for lack of free space.
    pub(super) fn flush(&self, wait: bool) -> Result<bool, rocksdb::Error> {
        if !self.flush_fits() {
            return Ok(false);
        }
        let mut options = FlushOptions::default();
        options.set_wait(wait);
        let families = Family::ALL.map(|family| self.family(family));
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
        self.disk_usage()
            .ok()
            .is_none_or(|usage| usage.free > bytes)
    }

    /// Flushes, and cancels compactions, which could delay the exit for minutes. Replaces RocksDB's own flush at shutdown, which does not
    /// check the free space.
    pub(super) fn stop_background_work(&self) {
        if self.has_journal()
            && let Err(error) = self.flush(true)
        {
            tracing::debug!(%error, "the store was not flushed before closing");
        }
        self.db.cancel_all_background_work(false);
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.stop_background_work();
    }
}

#[cfg(test)]
mod tests;
