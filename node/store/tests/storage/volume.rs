//! Measures memory use and write speed for a million objects. Runs only with `--run-ignored all`.

use crate::world::{Node, batch, trim_log};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Instant;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};
use understudy_protocol::object::{LastWrite, Object, Value};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::record::change::{Change, ComponentChange, ObjectChange};
use understudy_protocol::record::{Body, Format, Record, RequestBody};
use understudy_protocol::request::Op;
use understudy_protocol::store::{StoreChange, Stored};
use understudy_store::storage::keys::Family;
use understudy_store::storage::{Database, Options};

const OBJECTS: u64 = 1_000_000;
const SHARDS: u64 = 16;
const MEMORY_BYTES_MAX: u64 = 500 * 1024 * 1024;

/// The changes that a primary stores for one put of 256 incompressible bytes.
fn put(shard: ShardId, version: u64) -> Vec<StoreChange> {
    let key = Bytes::from(format!("key-{version:08}"));
    let mut noise = version ^ shard.0.rotate_left(32);
    let value: Vec<u8> = std::iter::repeat_with(|| {
        noise = noise.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (noise >> 56) as u8
    })
    .take(256)
    .collect();
    let value = Bytes::from(value);
    let position = LogPosition::new(1, version);
    let id = RequestId {
        client: ClientId(u128::from(1 + version % 64)),
        sequence: Sequence(version),
    };
    let change = ComponentChange {
        name: Bytes::new(),
        change: Change::Set {
            old: None,
            new: Some(Value::Data(value.clone())),
        },
    };
    let record = Record {
        format: Format::default(),
        shard,
        position,
        previous: LogPosition::new(1, version - 1),
        previous_epoch_start: LogPosition::new(1, 1),
        previous_checksum: 0,
        time_ms: 0,
        body: Body::Request(Box::new(RequestBody {
            id,
            fingerprint: 0,
            ops: vec![Op::Put {
                key: key.clone(),
                value: value.clone(),
            }],
            preconditions: vec![],
            outcome: Outcome::Applied([OpResult::Existed(false)].into_iter().collect()),
            changes: vec![ObjectChange {
                key: key.clone(),
                before: None,
                components: vec![change],
            }],
            earlier: vec![],
            merged: None,
        })),
    };
    let generation = 0;
    let entry = record.dedup().map(|(_, entry)| entry);
    let last = LastWrite {
        pair: position,
        request: id,
    };
    vec![
        StoreChange::AppendRecord {
            generation,
            record: record.encode(),
        },
        StoreChange::PutDedup {
            generation,
            id,
            entry,
        },
        StoreChange::PutObject {
            generation,
            key,
            object: Some(Object::plain(value, last)),
        },
    ]
}

fn resident(line: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let found = status.lines().find_map(|l| l.strip_prefix(line)).unwrap();
    let kib: u64 = found
        .trim_matches([':', ' ', '\t', 'k', 'B'])
        .parse()
        .unwrap();
    kib * 1024
}

#[test]
#[ignore = "takes a minute"]
fn a_million_objects_fit_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(Database::open(dir.path(), &Options::default()).unwrap());
    let node = Node::start(&database, Arc::new(|_| Ok(())));
    let began = Instant::now();
    for version in 1..=OBJECTS / SHARDS {
        for shard in 1..=SHARDS {
            let shard = ShardId(shard);
            let put = batch(shard, version, put(shard, version));
            node.submitter.submit(vec![put]).unwrap();
        }
        if version % 16 == 0 {
            node.wait_persisted(ShardId(SHARDS), version);
            trim(&node, version);
        }
    }
    let written = began.elapsed();
    let began = Instant::now();
    for version in (1..=OBJECTS / SHARDS).step_by(7) {
        let key = format!("key-{version:08}");
        let object = database.object(ShardId(1 + version % SHARDS), 0, key.as_bytes());
        assert!(object.unwrap().is_some());
    }
    let reads = OBJECTS / SHARDS / 7;
    let progress = node.writer.progress();
    println!(
        "{OBJECTS} puts in {written:?}, {} rounds; {reads} reads in {:?}; resident {} MiB, at most {} MiB; {} MiB on disk, about {} objects",
        progress.rounds.load(std::sync::atomic::Ordering::Relaxed),
        began.elapsed(),
        resident("VmRSS") >> 20,
        resident("VmHWM") >> 20,
        database.bytes_on_disk() >> 20,
        database.estimated_keys(Family::Objects),
    );
    assert!(resident("VmHWM") < MEMORY_BYTES_MAX);
}

/// Trims the logs to their last 16,000 records, once every 4,096 versions.
fn trim(node: &Node, version: u64) {
    if !version.is_multiple_of(4096) || version < 16_384 {
        return;
    }
    for shard in 1..=SHARDS {
        let upto = Version(version - 16_000);
        let change = trim_log(upto);
        let trim = batch(ShardId(shard), version, vec![change]);
        node.submitter.submit(vec![trim]).unwrap();
    }
}
