//! Locks the data directory, and creates the store. `open.rs` lists the files.

use crate::storage::keys::{self, Family, StoreKey};
use crate::storage::open_error::{OpenError, from_rocksdb, io_error};
use crate::storage::options::Options;
use crate::storage::tuning::{Memory, db_options, families};
use rocksdb::{DB, WriteOptions};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use understudy_protocol::features::FeatureLevel;

/// Takes the exclusive lock on the data directory. The file names the holder, for the error message of a second
/// process.
pub(super) fn lock(data: &Path) -> Result<File, OpenError> {
    let path = data.join("store.lock");
    let mut file = File::options()
        .create(true)
        .read(true)
        .write(true)
        .truncate(false)
        .open(&path)
        .map_err(|e| io_error("open the lock file", &e))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            return Err(OpenError::Locked {
                dir: data.to_path_buf(),
                holder: fs::read_to_string(&path).unwrap_or_default(),
            });
        }
        Err(error) => return Err(io_error("lock the data directory", &error.into())),
    }
    // On a full disk the write fails, and the error message then lacks the holder.
    let _ = file
        .set_len(0)
        .and_then(|()| write!(file, "pid {}", std::process::id()));
    Ok(file)
}

/// Fails if the store's directory is empty or a dangling link. That indicates an unmounted volume, and not a damaged
/// store.
pub(super) fn check_mounted(dir: &Path) -> Result<(), OpenError> {
    let mut entries = fs::read_dir(dir)
        .map_err(|e| io_error("list the store's directory; is its volume mounted?", &e))?;
    match entries.next() {
        Some(_) => Ok(()),
        None => Err(OpenError::Io(
            "its directory is empty; mount its volume, or remove the directory if the store is lost"
                .into(),
        )),
    }
}

/// Creates an empty store under a temporary name and renames it, so that the creation is atomic.
pub(super) fn create(data: &Path, dir: &Path, options: &Options) -> Result<(), OpenError> {
    let temporary = data.join("store.creating");
    let result = (|| {
        if temporary.exists() {
            fs::remove_dir_all(&temporary)?;
        }
        fs::create_dir(&temporary)
    })();
    result.map_err(|e| io_error("begin a store", &e))?;
    write_format(&temporary, options)?;
    fs::rename(&temporary, dir)
        .and_then(|()| sync_dir(data))
        .map_err(|e| io_error("complete a store", &e))
}

fn write_format(dir: &Path, options: &Options) -> Result<(), OpenError> {
    let memory = Memory::new(options);
    let mut db_options = db_options(options, &memory);
    db_options.create_if_missing(true);
    db_options.create_missing_column_families(true);
    let families = families(&memory, true);
    let db = DB::open_cf_descriptors(&db_options, dir, families).map_err(|e| from_rocksdb(&e))?;
    let meta = db.cf_handle(Family::Meta.name()).expect("it was just made");
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    db.put_cf_opt(
        meta,
        keys::store(StoreKey::Format),
        FeatureLevel::RELEASED.0.to_be_bytes(),
        &synced,
    )
    .map_err(|e| from_rocksdb(&e))
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
