//! Opening a data folder's store: its lock, its logs after a power cut, its format.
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
//! A store is made beside and renamed, so that a folder without RocksDB's own files is damage and never a fresh store.

mod error;
mod folder;

pub use error::OpenError;
pub(super) use error::{from_rocksdb, io_error, unfit};

use super::changes::Changes;
use super::damage;
use super::dedup_memtable::DedupMemtable;
use super::deferred::Deferred;
use super::durability::Durability;
use super::feature_level::StoredLevel;
use super::keys::{self, Family, StoreKey};
use super::recent_objects::RecentObjects;
use super::reclaim::Dead;
use super::room::Gauge;
use super::tuning::{DEFAULT_FAMILY, Memory, db_options, families};
use crate::{journal, wal};
use bytes::Bytes;
use folder::{create, lock, look_inside};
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
    /// Memory for blocks read, filters, indexes and memtables together.
    pub cache_bytes: usize,
    /// The memtables' part of it; beyond it they are flushed.
    pub write_buffer_bytes: usize,
    pub open_files: i32,
    /// Room on the disk that is kept for flushes and compactions; a write that would use it up waits as on a full disk.
    pub reserve_bytes: u64,
    /// The number of processors. The store never queries it, so that tests can choose any.
    pub processors: usize,
    /// For tests: the size of the disk, in place of the size that the file system reports.
    pub disk_bytes: Option<u64>,
    /// For tests: direct writes fail unless they are aligned to this size, as on a disk with such sectors.
    pub block_bytes: Option<u64>,
}

impl Default for Options {
    /// A million objects of 256 bytes, with log and dedup entries, under 500 MiB of resident memory.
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

/// Beside the memory for blocks, this part of it holds objects that were written lately.
const HOT_PART: usize = 8;

/// When writes of this part of the memtables' memory are deferred, RocksDB gets them. No more than it takes in well within a second: a
/// round may have to wait for that, and so do the probes.
const DEFERRED_PART: usize = 4;
const DEFERRED_BYTES_MAX: usize = 16 * MIB;

/// Of a log that is read again for its dedup entries, at once.
const READ_AGAIN_BYTES: usize = MIB;

/// One open store. Reads go to it directly (`reader.rs`), writes through the one [`super::Writer`].
pub struct Database {
    pub(super) db: DB,
    pub(super) folder: PathBuf,
    pub(super) cache: Cache,
    pub(super) write_buffers: WriteBufferManager,
    pub(super) gauge: Gauge,
    pub(super) dead: Dead,
    /// Copies were dropped, and what is left of them may be in memory.
    pub(super) dropped: AtomicBool,
    /// About what one compaction takes for a while.
    pub(super) compaction_bytes: u64,
    pub(super) durability: Mutex<Durability>,
    pub(super) journal_settings: journal::Settings,
    /// As in [`Options::disk_bytes`].
    pub(super) disk_bytes: Option<u64>,
    /// As in [`Database::damage`].
    pub(super) damage: Option<String>,
    pub(super) level: StoredLevel,
    pub(super) deferred: Deferred,
    pub(super) recent_objects: RecentObjects,
    pub(super) dedup_memtable: DedupMemtable,
    /// Released when the process ends, however it ends. Declared last: it is dropped after the store is closed.
    _lock: File,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Database({})", self.folder.display())
    }
}

impl Database {
    /// Opens the store of a data folder, and creates it when the folder never had one.
    pub fn open(data: &Path, options: &Options) -> Result<Database, OpenError> {
        fs::create_dir_all(data).map_err(|e| io_error("create the data folder", &e))?;
        let lock = lock(data)?;
        let options = &options.fitted_to(data);
        let folder = data.join("store");
        match Database::exists(data)? {
            true => look_inside(&folder)?,
            false => create(data, &folder, options)?,
        }
        let database = open_folder(&folder, options, &lock)?;
        database.check_format()?;
        database.read_marks()?;
        Ok(database)
    }

    /// Marks a new store with its id. Files of another id were put here by somebody, from a backup or by a mount: what
    /// they promised is not what this id promised.
    pub fn belongs_to(&self, store: StoreId) -> Result<(), OpenError> {
        let key = keys::store(StoreKey::Id);
        let found = self.find(Family::Meta, &key);
        let Some(found) = found.map_err(|e| from_rocksdb(&e))? else {
            let mut out = Changes::default();
            out.put(Family::Meta, &key, Bytes::from_iter(store.to_bytes()));
            let written = self.sync(out, self.level.kept());
            return written.map_err(|failure| match failure.reason {
                Reason::StorageCorrupt => OpenError::Damaged(failure.message),
                _ => OpenError::Io(failure.message),
            });
        };
        match StoreId::from_slice(&found) {
            Some(found) if found == store => Ok(()),
            Some(found) => Err(OpenError::Other {
                found,
                wanted: store,
            }),
            None => Err(OpenError::Damaged("its id is none".into())),
        }
    }

    pub(super) fn family(&self, family: Family) -> &rocksdb::ColumnFamily {
        self.db
            .cf_handle(family.name())
            .expect("every family was opened")
    }

    /// Reads again what is left to the logs.
    fn read_marks(&self) -> Result<(), OpenError> {
        let mut marks = Vec::new();
        let mut entries = self.db.raw_iterator_cf(self.family(Family::Meta));
        entries.seek_to_first();
        while let Some((key, value)) = entries.item() {
            if let Some(of) = keys::parse_mark(key) {
                let mark = <[u8; 8]>::try_from(value).map(u64::from_be_bytes);
                let mark = mark.map_err(|_| OpenError::Damaged("a mark is no number".into()))?;
                marks.push((of, Version(mark)));
            } else if let Ok(Some(shard)) = keys::shard_of(key) {
                // Where it is damaged, the copy is not opened.
                if let Ok(meta) = Meta::decode(&Bytes::copy_from_slice(value)) {
                    self.dedup_memtable.is_live(shard, meta.live.generation);
                }
            }
            entries.next();
        }
        entries.status().map_err(|e| from_rocksdb(&e))?;
        // With a copy goes what it knew of itself.
        let deleted = "rocksdb.num-deletes-active-mem-table";
        let deleted = self
            .db
            .property_int_value_cf(self.family(Family::Meta), deleted);
        let dropped = deleted.is_ok_and(|deleted| deleted > Some(0));
        self.dropped.store(dropped, Relaxed);
        if self.takes_dropped() {
            // The logs brought it back into memory, and every copy is read now.
            self.begin_flush();
        }
        for ((shard, generation), mark) in marks {
            let records = self.readable_records(shard, generation, READ_AGAIN_BYTES);
            self.dedup_memtable
                .read_again((shard, generation), mark, records);
            self.read_before_mark((shard, generation), mark);
        }
        Ok(())
    }

    fn check_format(&self) -> Result<(), OpenError> {
        let stored = self
            .db
            .get_cf(self.family(Family::Meta), keys::store(StoreKey::Format))
            .map_err(|e| from_rocksdb(&e))?
            .ok_or_else(|| OpenError::Damaged("it does not tell its format".into()))?;
        let found = <[u8; 4]>::try_from(&stored[..])
            .map(u32::from_be_bytes)
            .map_err(|_| OpenError::Damaged("its format is no number".into()))?;
        self.take_up_level(found)
    }
}

fn open_folder(folder: &Path, options: &Options, lock: &File) -> Result<Database, OpenError> {
    let logs = wal::mend(folder).map_err(unfit)?;
    let memory = Memory::new(options);
    let db_options = db_options(options, &memory);
    check_families(&db_options, folder)?;
    let damage = damage::noted(folder).map_err(|e| io_error("look for a note of damage", &e))?;
    let families = families(&memory, damage.is_none());
    let db =
        DB::open_cf_descriptors(&db_options, folder, families).map_err(|e| from_rocksdb(&e))?;
    let database = Database {
        db,
        durability: Mutex::new(Durability::Unknown),
        journal_settings: journal::Settings {
            // A full file causes a flush, about when the memtables would need one anyway.
            file_bytes: options.write_buffer_bytes as u64 / 2,
            block_bytes: options.block_bytes,
        },
        disk_bytes: options.disk_bytes,
        level: StoredLevel::default(),
        deferred: Deferred::new(DEFERRED_BYTES_MAX.min(options.write_buffer_bytes / DEFERRED_PART)),
        recent_objects: RecentObjects::new(options.cache_bytes / HOT_PART),
        dedup_memtable: DedupMemtable::default(),
        folder: folder.to_path_buf(),
        cache: memory.cache,
        write_buffers: memory.write_buffers,
        gauge: Gauge::new(options.reserve_bytes),
        dead: Dead::default(),
        dropped: AtomicBool::new(false),
        damage,
        compaction_bytes: 2 * options.write_buffer_bytes as u64,
        _lock: lock
            .try_clone()
            .map_err(|e| io_error("keep the lock", &e))?,
    };
    // A later version's journal is not for this one to read.
    if let Err(later @ OpenError::Format { .. }) = database.check_format() {
        return Err(later);
    }
    let recovered = database.recover(logs);
    let is_noted_now = || database.damage.is_none() && matches!(damage::noted(folder), Ok(Some(_)));
    if recovered.is_err() && is_noted_now() {
        drop(database);
        return open_folder(folder, options, lock);
    }
    recovered.map(|()| database)
}

/// Exactly the families of the catalogue, beside RocksDB's own `default`, which stays empty.
fn check_families(options: &rocksdb::Options, folder: &Path) -> Result<(), OpenError> {
    let mut found = DB::list_cf(options, folder).map_err(|e| from_rocksdb(&e))?;
    found.retain(|name| name != DEFAULT_FAMILY);
    found.sort_unstable();
    let mut expected = Family::ALL.map(Family::name);
    expected.sort_unstable();
    if found == expected {
        return Ok(());
    }
    Err(OpenError::Damaged(format!(
        "its families are {found:?}, not {expected:?}"
    )))
}

#[cfg(test)]
mod tests;
