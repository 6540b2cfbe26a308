//! Plants a corrupt block in a closed store, where no read touches it but every compaction does.

use rocksdb::{ColumnFamilyDescriptor, DB, Options};
use std::path::Path;
use understudy_proto::ShardId;
use understudy_store::storage::keys::{self, Family};

/// With this many SST files in level 0, RocksDB compacts them as soon as it opens the store.
pub const TABLES: u64 = 5;

/// Plants the block in shard 0, which does not exist. Its keys sort first, so no lookup reads them.
pub fn plant(data: &Path) {
    let store = data.join("store");
    let mut options = Options::default();
    options.set_disable_auto_compactions(true);
    let family = |family: Family| ColumnFamilyDescriptor::new(family.name(), options.clone());
    let db = DB::open_cf_descriptors(&options, &store, Family::ALL.map(family)).unwrap();
    let objects = db.cf_handle(Family::Objects.name()).unwrap();
    let [key, last] =
        [b"planted".as_slice(), b"planted too"].map(|name| keys::object(ShardId(0), 0, name));
    for n in 0..TABLES {
        // Overlapping keys, or the compaction would move the files without reading them.
        db.put_cf(objects, &key, [n as u8; 100]).unwrap();
        db.put_cf(objects, &last, b"").unwrap();
        db.flush_cf(objects).unwrap();
    }
    let tables = db.live_files().unwrap();
    let planted = tables
        .iter()
        .find(|table| table.start_key.as_ref() == Some(&key));
    let name = planted.unwrap().name.trim_start_matches('/').to_string();
    drop(db);
    let mut bytes = std::fs::read(store.join(&name)).unwrap();
    // The first block: the data.
    bytes[20] ^= 0xff;
    std::fs::write(store.join(&name), bytes).unwrap();
}
