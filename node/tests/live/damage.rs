//! Corrupts a closed store directly, as a failing disk would.

use std::path::Path;
use understudy_store::storage::keys::Family;
use understudy_store::storage::{Database, Options};

/// Opens a closed store with plain RocksDB, bypassing all checks.
pub fn raw(data: &Path, act: impl FnOnce(&rocksdb::DB)) {
    // Closing a store flushes its journal into RocksDB's files. A store that is already corrupt may fail to open.
    drop(Database::open(data, &Options::default()));
    let names = Family::ALL.map(Family::name);
    let options = rocksdb::Options::default();
    act(&rocksdb::DB::open_cf(&options, data.join("store"), names).unwrap());
}

pub fn overwrite(data: &Path, family: Family, key: &[u8], value: &[u8]) {
    raw(data, |db| {
        db.put_cf(db.cf_handle(family.name()).unwrap(), key, value)
            .unwrap();
    });
}

/// Returns a key of the column family that satisfies the predicate.
pub fn find(data: &Path, family: Family, is: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut found = None;
    raw(data, |db| {
        let family = db.cf_handle(family.name()).unwrap();
        let all = db.iterator_cf(family, rocksdb::IteratorMode::End);
        found = all.map(|item| item.unwrap().0.to_vec()).find(|key| is(key));
    });
    found.expect("it was written")
}

/// Flips one bit in the log record that contains `marker`.
pub fn flip_record(data: &Path, marker: &str) {
    raw(data, |db| {
        let log = db.cf_handle(Family::Log.name()).unwrap();
        let mut runs = db.iterator_cf(log, rocksdb::IteratorMode::Start).flatten();
        let found = runs.find_map(|(key, run)| {
            let at = run
                .windows(marker.len())
                .position(|it| it == marker.as_bytes())?;
            Some((key, run, at))
        });
        let (key, mut run, at) = found.expect("it was written");
        run[at] ^= 1;
        db.put_cf(log, key, run).unwrap();
    });
}
