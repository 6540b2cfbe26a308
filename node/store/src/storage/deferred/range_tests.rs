//! Tests scans in both directions and counts against a map, with the objects in both layers and in RocksDB.

use super::tests::{open_new, write};
use crate::storage::changes::Changes;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::{Database, ObjectRange};
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId};
use understudy_protocol::object::{LastWrite, Object};
use understudy_protocol::store::{Generation, Meta};

const SHARD: ShardId = ShardId(5);

type Model = BTreeMap<Bytes, Object>;

fn live() -> Generation {
    Meta::empty().live.generation
}

/// Returns a key from a small alphabet, so that keys are often equal, adjacent, or prefixes of each other.
fn some_key(length_min: usize, length_max: usize, rng: &mut ChaCha8Rng) -> Bytes {
    let length = rng.random_range(length_min..=length_max);
    let byte = |_| [0, b'a', b'b', 0xff][rng.random_range(0..4)];
    (0..length).map(byte).collect::<Vec<u8>>().into()
}

fn some_object(rng: &mut ChaCha8Rng) -> Object {
    let last = LastWrite {
        pair: LogPosition::ZERO,
        request: RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        },
    };
    let length = [1, 3, 3, 2_000][rng.random_range(0..4)];
    Object::plain(vec![rng.random::<u8>(); length].into(), last)
}

fn change_both(changes: &mut Changes, model: &mut Model, rng: &mut ChaCha8Rng) {
    let stored = |key: &[u8]| keys::object(SHARD, live(), key);
    let key = some_key(1, 3, rng);
    match rng.random_range(0..24) {
        0 => {
            let end = some_key(1, 3, rng);
            if key < end {
                model.retain(|other, _| *other < key || end <= *other);
                let (from, to) = (stored(&key), stored(&end));
                changes.delete_range(Family::Objects, KeyRange { from, to });
            }
        }
        // Objects of the adjacent shards and of the next generation must never appear.
        1..4 => {
            let others = [(4, live()), (6, live()), (SHARD.0, live() + 1)];
            let (shard, generation) = others[rng.random_range(0..3)];
            let at = keys::object(ShardId(shard), generation, &key);
            changes.put(Family::Objects, &at, some_object(rng).encode());
        }
        4..10 => {
            changes.delete(Family::Objects, &stored(&key));
            model.remove(&key);
        }
        _ => {
            let object = some_object(rng);
            changes.put(Family::Objects, &stored(&key), object.encode());
            model.insert(key, object);
        }
    }
}

/// Reads all pages of the range.
fn scan_all(
    database: &Database,
    range: &ObjectRange,
    reverse: bool,
    (objects_max, bytes_max): (usize, usize),
) -> Vec<(Bytes, Object)> {
    let mut all: Vec<(Bytes, Object)> = Vec::new();
    loop {
        let last = all.last().map(|(key, _)| &key[..]);
        let scanned = match reverse {
            true => database.scan_reverse(SHARD, range, last, objects_max, bytes_max),
            false => database.scan(SHARD, range, last, objects_max, bytes_max),
        };
        let page = scanned.unwrap().result;
        assert!(page.items.len() <= objects_max);
        assert!(page.done || !page.items.is_empty());
        all.extend(page.items);
        assert!(all.len() < 1_000, "the scan does not advance");
        if page.done {
            return all;
        }
    }
}

fn count_all(
    database: &Database,
    range: &ObjectRange,
    (keys_max, bytes_max): (usize, usize),
) -> u64 {
    let (mut total, mut after) = (0, None::<Bytes>);
    loop {
        let counted =
            database.count_keys(SHARD, range, after.as_deref(), keys_max as u64, bytes_max);
        let count = counted.unwrap().result;
        assert!(count.keys <= keys_max as u64);
        total += count.keys;
        assert!(total < 1_000, "the count does not advance");
        after = count.resume_after;
        if after.is_none() {
            return total;
        }
        assert!(count.keys > 0);
    }
}

fn assert_matches(database: &Database, model: &Model, range: &ObjectRange, rng: &mut ChaCha8Rng) {
    let mut expected = Vec::from_iter(model.clone());
    expected.retain(|(key, _)| {
        let is_before_end = range.end.as_ref().is_none_or(|end| key < end);
        key.starts_with(&range.prefix) && range.start <= *key && is_before_end
    });
    let bytes_max = [1, 3_000, usize::MAX][rng.random_range(0..3)];
    let limits = (rng.random_range(1..20), bytes_max);
    assert_eq!(
        count_all(database, range, limits),
        expected.len() as u64,
        "{range:?}"
    );
    assert!(
        scan_all(database, range, false, limits) == expected,
        "{range:?}"
    );
    expected.reverse();
    assert!(
        scan_all(database, range, true, limits) == expected,
        "{range:?}"
    );
}

#[test]
fn scans_and_counts_match_a_map_wherever_the_objects_are() {
    for seed in 0..4 {
        let (_dir, database) = open_new();
        let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(seed), Model::new());
        for _ in 0..60 {
            write(&database, |changes| {
                for _ in 0..rng.random_range(1..16) {
                    change_both(changes, &mut model, &mut rng);
                }
            });
            match rng.random_range(0..10) {
                0 | 1 => database.drain().unwrap(),
                // The young layer becomes the old one, as during a drain.
                2 | 3 => drop(database.deferred.next_to_drain()),
                4 => assert!(database.flush(true).unwrap()),
                _ => {}
            }
            assert_matches(&database, &model, &ObjectRange::default(), &mut rng);
            for _ in 0..4 {
                let range = ObjectRange {
                    prefix: some_key(0, 1, &mut rng),
                    start: some_key(0, 2, &mut rng),
                    end: Some(some_key(0, 3, &mut rng)).filter(|end| !end.is_empty()),
                };
                assert_matches(&database, &model, &range, &mut rng);
            }
        }
    }
}
