//! Tests the contents of the memtables after a start.

use super::*;
use understudy_proto::{ClientId, Epoch, LogPosition, RequestId, Sequence, ShardId};
use understudy_protocol::object::{LastWrite, Object};
use understudy_protocol::store::{Batch, StoreChange};

/// Counts the objects in the memtables, including those that are being flushed.
fn entries_in_memory(database: &Database) -> u64 {
    let objects = database.family(Family::Objects);
    let count = |name: &str| database.db.property_int_value_cf(objects, name).unwrap();
    let names = [
        "rocksdb.num-entries-active-mem-table",
        "rocksdb.num-entries-imm-mem-tables",
    ];
    names.into_iter().filter_map(count).sum()
}

#[test]
fn a_start_flushes_dropped_replicas_out_of_memory() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        reserve_bytes: 0,
        ..Options::default()
    };
    let database = Database::open(dir.path(), &options).unwrap();
    let write = |number, changes| {
        let shard = ShardId(5);
        let batch = Batch {
            shard,
            number,
            changes,
        };
        database.repair(&batch).unwrap();
    };
    let last = LastWrite {
        pair: LogPosition::new(1, 1),
        request: RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        },
    };
    let object = Object::plain(Bytes::from_static(b"v"), last);
    let put = |number: u32| StoreChange::PutObject {
        generation: 0,
        key: Bytes::copy_from_slice(&number.to_be_bytes()),
        object: Some(object.clone()),
    };
    write(1, (0..1_000).map(put).collect());
    let promise = Meta {
        promise: Epoch(2),
        ..Meta::empty()
    };
    write(
        2,
        vec![
            StoreChange::DropReplica,
            StoreChange::PutMeta(Box::new(promise)),
        ],
    );
    assert!(entries_in_memory(&database) >= 1_000);
    drop(database);
    let database = Database::open(dir.path(), &options).unwrap();
    let began = std::time::Instant::now();
    while entries_in_memory(&database) > 0 {
        assert!(began.elapsed().as_secs() < 60, "it is not flushed");
        std::thread::yield_now();
    }
}
