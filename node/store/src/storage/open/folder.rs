//! The store's place in the data folder: who may use it, how it is made, and how it is set aside. `open.rs` lists the files.

use super::{Database, OpenError, Options, from_rocksdb, io_error};
use crate::storage::keys::{self, Family, StoreKey};
use crate::storage::tuning::{Memory, db_options, families};
use rocksdb::{DB, WriteOptions};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use understudy_protocol::features::FeatureLevel;

/// How the names of stores that were set aside begin.
const ASIDE: &str = "store.damaged-";

impl Database {
    /// Whether the folder has a store, sound or not. A link whose volume is not mounted is one, too.
    pub fn exists(data: &Path) -> Result<bool, OpenError> {
        match fs::symlink_metadata(data.join("store")) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(io_error("look for the store", &error)),
        }
    }

    /// The stores that were set aside, by name.
    pub fn set_aside_before(data: &Path) -> Result<Vec<PathBuf>, OpenError> {
        let listed = fs::read_dir(data).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        let listed = listed.map_err(|e| io_error("list the data folder", &e))?;
        let is_one = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with(ASIDE);
        let mut places: Vec<PathBuf> = listed
            .iter()
            .filter(|e| is_one(e))
            .map(|e| e.path())
            .collect();
        places.sort_unstable();
        Ok(places)
    }

    /// Moves a store that does not open out of the way and names its new place. The next [`Database::open`] makes an empty
    /// one; the caller draws a new store id first, because what the old one promised is forgotten with it.
    pub fn set_aside(data: &Path) -> Result<PathBuf, OpenError> {
        let _lock = lock(data)?;
        let free = (1..).map(|n| data.join(format!("{ASIDE}{n}")));
        let place = free.into_iter().find(|place| !place.exists());
        let place = place.expect("the numbers do not end");
        fs::rename(data.join("store"), &place)
            .and_then(|()| sync_folder(data))
            .map_err(|e| io_error("set the store aside", &e))?;
        Ok(place)
    }
}

/// Admits one process. The file tells who holds it, for the other's message.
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
                folder: data.to_path_buf(),
                holder: fs::read_to_string(&path).unwrap_or_default(),
            });
        }
        Err(error) => return Err(io_error("lock the data folder", &error.into())),
    }
    // On a full disk the other's message does not tell who holds it.
    let _ = file
        .set_len(0)
        .and_then(|()| write!(file, "pid {}", std::process::id()));
    Ok(file)
}

/// A folder without anything in it, or a link to nowhere, is no damaged store: its volume is not mounted.
pub(super) fn look_inside(folder: &Path) -> Result<(), OpenError> {
    let mut entries = fs::read_dir(folder)
        .map_err(|e| io_error("look into the store; is its volume mounted?", &e))?;
    match entries.next() {
        Some(_) => Ok(()),
        None => Err(OpenError::Io(
            "its folder is empty; mount its volume, or remove the folder if the store is lost"
                .into(),
        )),
    }
}

/// Makes an empty store beside and renames it, so that it exists whole or not at all.
pub(super) fn create(data: &Path, folder: &Path, options: &Options) -> Result<(), OpenError> {
    let beside = data.join("store.creating");
    let result = (|| {
        if beside.exists() {
            fs::remove_dir_all(&beside)?;
        }
        fs::create_dir(&beside)
    })();
    result.map_err(|e| io_error("begin a store", &e))?;
    write_format(&beside, options)?;
    fs::rename(&beside, folder)
        .and_then(|()| sync_folder(data))
        .map_err(|e| io_error("complete a store", &e))
}

fn write_format(folder: &Path, options: &Options) -> Result<(), OpenError> {
    let memory = Memory::new(options);
    let mut db_options = db_options(options, &memory);
    db_options.create_if_missing(true);
    db_options.create_missing_column_families(true);
    let families = families(&memory, true);
    let db =
        DB::open_cf_descriptors(&db_options, folder, families).map_err(|e| from_rocksdb(&e))?;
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

fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}
