//! Opens the store in a data directory: takes the lock, repairs the logs after a power cut, and checks the format.
//!
//! ```text
//! <data>/store.lock        held (flock) by the process that has the store open; it has the process id
//! <data>/store/            RocksDB
//! <data>/store/journal.*   the writes that RocksDB has not flushed yet, from format 10 on (`journal/mod.rs`)
//! <data>/store/REACHED     before format 10: how much of RocksDB's log is known to be on disk
//! <data>/store/DAMAGED     exists while the store has a block that cannot be read
//! <data>/store.creating/   a store that is not complete yet; removed at the next start
//! <data>/store.damaged-N/  a store that was set aside; its file SET-ASIDE has the store id and the reason
//! <data>/REVOKED           the newest list of revoked certificates of each CA; relays, agents and managers have it, too
//! <data>/TABLES            the newest tables that the node has seen; new managers use them if the old ones are lost
//! ```
//!
//! A new store is created under a temporary name and then renamed. So a store directory without RocksDB's files is
//! damaged, and never a fresh store.

mod directory;
mod error;

pub use error::OpenError;
pub(super) use error::{from_recovery, from_rocksdb, io_error};

use super::changes::Changes;
use super::damage;
use super::dedup_memtable::DedupMemtable;
use super::deferred::Deferred;
use super::disk_space::Gauge;
use super::durability::Durability;
use super::feature_level::StoredLevel;
use super::keys::{self, Family, StoreKey};
use super::reclaim::DeadRanges;
use super::rocks::Rocks;
use super::tuning::{DEFAULT_FAMILY, Memory, db_options, families};
use crate::{journal, wal};
use bytes::Bytes;
use directory::{check_mounted, create, lock};
use parking_lot::Mutex;
use rocksdb::{Cache, DB, WriteBufferManager};
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use understudy_proto::failure::Reason;
use understudy_proto::{StoreId, Version};
use understudy_protocol::store::Meta;

/// The operator's settings, and the properties of the machine.
#[derive(Clone, Debug)]
pub struct Options {
    /// The total memory for cached blocks, filters, indexes and memtables.
    pub cache_bytes: usize,
    /// The memtables' part of `cache_bytes`. Beyond it they are flushed.
    pub write_buffer_bytes: usize,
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
            open_files: 512,
            reserve_bytes: 256 * MIB as u64,
            processors: 2,
            disk_bytes: None,
            block_bytes: None,
        }
    }
}

pub(super) const MIB: usize = 1024 * 1024;

/// Deferred writes are drained when they reach `write_buffer_bytes` divided by this. The maximum is what RocksDB
/// absorbs in well under a second, because rounds and probes may have to wait for a drain.
const DEFERRED_DIVISOR: usize = 4;
const DEFERRED_BYTES_MAX: usize = 16 * MIB;

/// The page size for replaying a log to rebuild its dedup entries.
const REPLAY_PAGE_BYTES: usize = MIB;

/// One open store. Reads go to it directly (`reader.rs`), writes through the one [`super::Writer`].
pub struct Database {
    pub(super) db: Rocks,
    pub(super) dir: PathBuf,
    pub(super) cache: Cache,
    pub(super) write_buffers: WriteBufferManager,
    /// The free disk space.
    pub(super) gauge: Gauge,
    /// The deleted key ranges that a compaction could reclaim.
    pub(super) dead: DeadRanges,
    /// True if replicas were dropped, and their remains may still be in the memtables.
    pub(super) dropped: AtomicBool,
    /// The approximate temporary disk space that one compaction needs.
    pub(super) compaction_bytes: u64,
    pub(super) durability: Mutex<Durability>,
    pub(super) journal_settings: journal::Settings,
    /// For tests: the size of the disk, in place of the size that the file system reports.
    pub(super) disk_bytes: Option<u64>,
    /// The description of corruption that was recorded before the store was opened.
    pub(super) damage: Option<String>,
    pub(super) level: StoredLevel,
    /// The changes that are durable in the journal but not yet in RocksDB.
    pub(super) deferred: Deferred,
    pub(super) dedup_memtable: DedupMemtable,
    /// Released when the process ends, however it ends. Declared last: it is dropped after the store is closed.
    _lock: File,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Database({})", self.dir.display())
    }
}

impl Database {
    /// Opens the store of a data directory, and creates it if the directory never had one.
    pub fn open(data: &Path, options: &Options) -> Result<Database, OpenError> {
        fs::create_dir_all(data).map_err(|e| io_error("create the data directory", &e))?;
        let lock = lock(data)?;
        let options = &options.fitted_to(data);
        let dir = data.join("store");
        match Database::exists(data)? {
            true => check_mounted(&dir)?,
            false => create(data, &dir, options)?,
        }
        let database = open_dir(&dir, options, &lock)?;
        database.check_format()?;
        database.replay_dedup()?;
        Ok(database)
    }

    /// Writes the id into a new store, or checks the id of an existing one. Files with another id came from a backup or
    /// a wrong mount, and do not hold the promises that this id made.
    pub fn ensure_id(&self, store: StoreId) -> Result<(), OpenError> {
        let key = keys::store(StoreKey::Id);
        let found = self.find(Family::Meta, &key);
        let Some(found) = found.map_err(|e| from_rocksdb(&e))? else {
            let mut out = Changes::default();
            out.put(Family::Meta, &key, Bytes::from_iter(store.to_bytes()));
            let written = self.sync(out, self.level.durable());
            return written.map_err(|failure| match failure.reason {
                Reason::StorageCorrupt => OpenError::Damaged(failure.message),
                _ => OpenError::Io(failure.message),
            });
        };
        match StoreId::from_slice(&found) {
            Some(found) if found == store => Ok(()),
            Some(found) => Err(OpenError::WrongId {
                found,
                expected: store,
            }),
            None => Err(OpenError::Damaged("its stored id is invalid".into())),
        }
    }

    pub(super) fn family(&self, family: Family) -> &rocksdb::ColumnFamily {
        self.db.family(family)
    }

    /// Rebuilds the in-memory dedup entries from the records after each dedup mark, the log version up to which a
    /// replica's entries are in RocksDB.
    fn replay_dedup(&self) -> Result<(), OpenError> {
        let mut marks = Vec::new();
        let mut entries = self.db.raw_iterator_cf(self.family(Family::Meta));
        entries.seek_to_first();
        while let Some((key, value)) = entries.item() {
            if let Some(replica) = keys::parse_dedup_mark(key) {
                let mark = <[u8; 8]>::try_from(value).map(u64::from_be_bytes);
                let mark =
                    mark.map_err(|_| OpenError::Damaged("a dedup mark is not a number".into()))?;
                marks.push((replica, Version(mark)));
            } else if let Ok(Some(shard)) = keys::shard_of(key) {
                // A replica with corrupt metadata is not opened, so it can be skipped.
                if let Ok(meta) = Meta::decode(&Bytes::copy_from_slice(value)) {
                    self.dedup_memtable.set_live(shard, meta.live.generation);
                }
            }
            entries.next();
        }
        entries.status().map_err(|e| from_rocksdb(&e))?;
        // Dropping a replica deletes its metadata, so deletions in `meta` indicate dropped replicas.
        let deleted = "rocksdb.num-deletes-active-mem-table";
        let deleted = self
            .db
            .property_int_value_cf(self.family(Family::Meta), deleted);
        let dropped = deleted.is_ok_and(|deleted| deleted > Some(0));
        self.dropped.fetch_or(dropped, Relaxed);
        if self.take_dropped() {
            // The replay brought the dropped data back into the memtables, and every replica is about to be read.
            self.begin_flush();
        }
        for ((shard, generation), mark) in marks {
            let records = self.readable_records(shard, generation, REPLAY_PAGE_BYTES);
            self.dedup_memtable
                .replay((shard, generation), mark, records);
            self.repair_before_mark((shard, generation), mark);
        }
        Ok(())
    }

    fn check_format(&self) -> Result<(), OpenError> {
        let stored = self
            .db
            .get_cf(self.family(Family::Meta), keys::store(StoreKey::Format))
            .map_err(|e| from_rocksdb(&e))?
            .ok_or_else(|| OpenError::Damaged("its format number is missing".into()))?;
        let found = <[u8; 4]>::try_from(&stored[..])
            .map(u32::from_be_bytes)
            .map_err(|_| OpenError::Damaged("its format number is invalid".into()))?;
        self.load_level(found)
    }
}

fn open_dir(dir: &Path, options: &Options, lock: &File) -> Result<Database, OpenError> {
    let logs = wal::recover(dir).map_err(from_recovery)?;
    let memory = Memory::new(options);
    let db_options = db_options(options, &memory);
    check_families(&db_options, dir)?;
    let damage = damage::read_marker(dir).map_err(|e| io_error("read the damage marker", &e))?;
    let families = families(&memory, damage.is_none());
    let db = DB::open_cf_descriptors(&db_options, dir, families).map_err(|e| from_rocksdb(&e))?;
    let database = Database {
        db: Rocks(db),
        durability: Mutex::new(Durability::Unknown),
        journal_settings: journal::Settings {
            // A full file causes a flush, about when the memtables would need one anyway.
            file_bytes: options.write_buffer_bytes as u64 / 2,
            block_bytes: options.block_bytes,
        },
        disk_bytes: options.disk_bytes,
        level: StoredLevel::default(),
        deferred: Deferred::new(
            DEFERRED_BYTES_MAX.min(options.write_buffer_bytes / DEFERRED_DIVISOR),
        ),
        dedup_memtable: DedupMemtable::default(),
        dir: dir.to_path_buf(),
        cache: memory.cache,
        write_buffers: memory.write_buffers,
        gauge: Gauge::new(options.reserve_bytes),
        dead: DeadRanges::default(),
        dropped: AtomicBool::new(false),
        damage,
        compaction_bytes: 2 * options.write_buffer_bytes as u64,
        _lock: lock
            .try_clone()
            .map_err(|e| io_error("keep the lock", &e))?,
    };
    // Do not replay the journal of a newer version.
    if let Err(newer @ OpenError::Format { .. }) = database.check_format() {
        return Err(newer);
    }
    let recovered = database.recover(logs);
    let newly_damaged =
        || database.damage.is_none() && matches!(damage::read_marker(dir), Ok(Some(_)));
    if recovered.is_err() && newly_damaged() {
        drop(database);
        return open_dir(dir, options, lock);
    }
    recovered.map(|()| database)
}

/// Checks that the store has exactly the expected families, apart from RocksDB's own `default`, which stays empty.
fn check_families(options: &rocksdb::Options, dir: &Path) -> Result<(), OpenError> {
    let mut actual = DB::list_cf(options, dir).map_err(|e| from_rocksdb(&e))?;
    actual.retain(|name| name != DEFAULT_FAMILY);
    actual.sort_unstable();
    let mut expected = Family::ALL.map(Family::name);
    expected.sort_unstable();
    if actual == expected {
        return Ok(());
    }
    Err(OpenError::Damaged(format!(
        "its families are {actual:?}, not {expected:?}"
    )))
}

#[cfg(test)]
mod tests;
