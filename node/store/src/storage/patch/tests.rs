//! Tests patches by themselves, and in a store that is drained, flushed and killed.

use super::*;
use crate::storage::database::Database;
use crate::storage::deferred::tests::{open, open_at, write};
use crate::storage::keys;
use crate::storage::view::Order;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::object::{Component, LastWrite, Value};
use understudy_protocol::ttl;

const SHARD: ShardId = ShardId(5);

fn object(components: u16, value_bytes: usize) -> Object {
    let (pair, client, sequence) = (LogPosition::new(1, 1), ClientId(7), Sequence(1));
    let component = |number: u16| Component {
        name: (2 * number).to_be_bytes().to_vec().into(),
        value: Value::Data(vec![number as u8; value_bytes].into()),
        pair,
    };
    let request = RequestId { client, sequence };
    Object {
        last: LastWrite { pair, request },
        components: (0..components).map(component).collect(),
    }
}

/// Sets, adds, removes or appends to one component, or sets the time to live.
fn change(object: &mut Object, rng: &mut ChaCha8Rng) {
    let pair = LogPosition::new(1, rng.random_range(1..100_000));
    object.last.pair = pair;
    let name = Bytes::from(rng.random_range(0..80u16).to_be_bytes().to_vec());
    let value = Value::Data(vec![rng.random(); 100].into());
    let mut new = Component { name, value, pair };
    let kind = rng.random_range(0..5);
    if kind == 0 {
        new = ttl::component(rng.random_range(0..1_000), pair);
    }
    match (object.find(&new.name), kind) {
        (Ok(at), 1) if object.components.len() > 2 => drop(object.components.remove(at)),
        (Ok(at), 2) => {
            if let Value::Data(old) = &object.components[at].value {
                new.value = Value::Data([old, &b"more"[..]].concat().into());
            }
            object.components[at] = new;
        }
        (Ok(at), _) => object.components[at] = new,
        (Err(at), _) => object.components.insert(at, new),
    }
}

fn key(number: u8) -> Vec<u8> {
    keys::object(SHARD, 0, &[number])
}

fn put(database: &Database, object: &Object) {
    write(database, |it| {
        it.put(Family::Objects, &key(0), object.encode())
    });
}

fn stored(database: &Database, number: u8) -> Option<Bytes> {
    database.find(Family::Objects, &key(number)).unwrap()
}

#[test]
fn a_patch_has_only_the_change() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut object = object(1_000, 100);
    for _ in 0..300 {
        let base = object.encode();
        change(&mut object, &mut rng);
        let patch = diff(&base, &object.encode()).unwrap();
        assert!(patch.len() < 200, "{} bytes", patch.len());
        assert_eq!(apply(&base, &patch), Some(object.encode()));
        assert_eq!(apply(&base[1..], &patch), None);
        // Any other bytes are refused or applied, without a panic.
        let mut other = patch;
        let at = rng.random_range(0..other.len());
        other[at] = rng.random();
        apply(&base, &other);
    }
}

#[test]
fn the_patch_of_an_append_is_pinned() {
    let [base, new] = [100, 102].map(|bytes| object(1, bytes).encode());
    let head = &new[..new.len() - 102];
    let (length, tail) = ([head.len() as u8], [100, 2, 0, 0, 0, 0]);
    assert_eq!(
        diff(&base, &new),
        Some([&length, head, &length, &tail].concat())
    );
    assert_eq!(diff(&new, &base), None);
    assert_eq!(diff(b"no object", b"no object"), None);
}

#[test]
fn patched_objects_survive_drains_and_kills() {
    let (dir, mut rng) = (tempfile::tempdir().unwrap(), ChaCha8Rng::seed_from_u64(2));
    let mut model: [Option<Object>; 3] = Default::default();
    for _ in 0..12 {
        let database = open(dir.path());
        for _ in 0..40 {
            for (number, object) in (0..).zip(&model) {
                assert!(stored(&database, number) == object.as_ref().map(Object::encode));
            }
            let view = database.view(SHARD, &[Family::Objects]);
            let (all, value) = (keys::of_shard(SHARD), |_: &[u8], it: &[u8]| Ok(it.to_vec()));
            let last = view.first(Family::Objects, &all, Order::Descending, value);
            let expected = model.iter().flatten().last();
            assert!(last.unwrap() == expected.map(|it| it.encode().to_vec()));
            write(&database, |changes| {
                for _ in 0..rng.random_range(1..6) {
                    let number = rng.random_range(0..3);
                    let (key, slot) = (key(number), &mut model[usize::from(number)]);
                    match rng.random_range(0..40) {
                        0 => changes.delete(Family::Objects, &key),
                        1 => changes.delete_range(Family::Objects, keys::only(&key)),
                        _ => {
                            let object = slot.get_or_insert_with(|| object(40, 100));
                            change(object, &mut rng);
                            changes.put(Family::Objects, &key, object.encode());
                            continue;
                        }
                    }
                    *slot = None;
                }
            });
            match rng.random_range(0..16) {
                0 => database.drain().unwrap(),
                1 => drop(database.deferred.next_to_drain()),
                2 => assert!(database.flush(true).unwrap()),
                _ => {}
            }
        }
    }
}

#[test]
fn only_a_store_whose_files_have_the_format_journals_patches() {
    let journal_bytes = |level| {
        let dir = tempfile::tempdir().unwrap();
        let database = open_at(dir.path(), level);
        database.flush_all().unwrap();
        let (mut object, mut rng) = (object(300, 100), ChaCha8Rng::seed_from_u64(3));
        for _ in 0..6 {
            change(&mut object, &mut rng);
            put(&database, &object);
        }
        let journal = std::fs::read(database.disk.dir.join("journal.0")).unwrap();
        let value = [200; 100];
        journal.windows(100).filter(|it| *it == value).count()
    };
    assert!(journal_bytes(FeatureLevel(17)) >= 6);
    assert_eq!(journal_bytes(FeatureLevel::KNOWN), 1);
}

/// A frame whose sync was reported as failed is in no layer, so a drain and a flush can move the checkpoint past its base.
#[test]
fn a_failed_frame_finds_its_base_in_rocksdb() {
    let dir = tempfile::tempdir().unwrap();
    let (database, mut object) = (open(dir.path()), object(40, 100));
    database.flush_all().unwrap();
    put(&database, &object);
    let base = object.encode();
    database.flush_all().unwrap();
    change(&mut object, &mut ChaCha8Rng::seed_from_u64(4));
    let mut failed = Changes::default();
    failed.patch(&key(0), &diff(&base, &object.encode()).unwrap());
    database.syncing().write_frame_only(failed.finish().bytes());
    drop(database);
    assert!(stored(&open(dir.path()), 0) == Some(object.encode()));
}
