//! Opens what is left of a damaged store, for an export. All repairs happen in a copy, so the store stays as it is.

use super::{
    Database, OpenError, Options, damage, from_rocksdb, io_error, lock, open_dir, open_files,
    recovery,
};
use std::path::Path;
use std::{fs, io};

impl Database {
    /// Copies `store` into the empty directory `scratch`, and opens the copy. Also returns the damage because of which
    /// objects may be missing or out of date.
    pub fn salvage(store: &Path, scratch: &Path) -> Result<(Database, Vec<String>), OpenError> {
        let (dir, options, lock) = (scratch.join("store"), Options::default(), lock(scratch)?);
        let copy = || copy_files(store, &dir).map_err(|e| io_error("copy the store", &e));
        copy()?;
        let mut problems = match open_dir(&dir, &options, &lock) {
            Ok(database) => return Ok((database, Vec::new())),
            Err(error @ OpenError::Format { .. }) => return Err(error),
            Err(error) => vec![error.to_string()],
        };
        // An attempt with a truncated manifest deletes the files that the manifest does not name.
        copy()?;
        rebuild_manifest(&dir).map_err(|e| from_rocksdb(&e))?;
        let database = open_files(&dir, &options, &lock)?;
        problems.extend(
            recovery::replay_readable(&database)
                .err()
                .map(|error| error.to_string()),
        );
        Ok((database, problems))
    }
}

/// Builds a manifest from the readable SST files, and adds the families that have none.
fn rebuild_manifest(dir: &Path) -> Result<(), rocksdb::Error> {
    let mut options = rocksdb::Options::default();
    options.create_missing_column_families(true);
    options.set_disable_auto_compactions(true);
    rocksdb::DB::repair(&options, dir)?;
    rocksdb::DB::open_cf_with_opts(
        &options,
        dir,
        super::Family::ALL.map(|it| (it.name(), options.clone())),
    )
    .map(drop)
}

/// Links the large files, which RocksDB never changes, and copies the others.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let is_immutable = source
            .extension()
            .is_some_and(|it| it == "sst" || it == "blob");
        if source.is_file() && !(is_immutable && fs::hard_link(&source, &target).is_ok()) {
            fs::copy(&source, &target)?;
        }
    }
    // The marker turns compactions off, which would fail on a corrupt block.
    damage::write_marker(to, "salvaged")
}
