//! Tests scans in both directions and counts against a map, with the objects in both layers and in RocksDB.

use super::tests::{open_new, write};
use crate::storage::changes::Changes;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::view::STEPS;
use crate::storage::{Database, ObjectRange};
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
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

fn numbered(number: u32) -> Bytes {
    format!("q/{number:07}").into()
}

/// Puts or deletes the numbered objects in one round.
fn set_numbered(database: &Database, numbers: impl Iterator<Item = u32>, object: Option<&Object>) {
    write(database, |changes| {
        for number in numbers {
            let key = keys::object(SHARD, live(), &numbered(number));
            changes.set(Family::Objects, &key, object.map(Object::encode));
        }
    });
}

/// Returns the first key under the prefix in one direction, and the steps that it took in memory and in RocksDB.
fn first_with_steps(database: &Database, reverse: bool) -> (Option<Bytes>, u64) {
    let range = ObjectRange {
        prefix: "q/".into(),
        ..ObjectRange::default()
    };
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    STEPS.set(0);
    let scanned = match reverse {
        true => database.scan_reverse(SHARD, &range, None, 1, usize::MAX),
        false => database.scan(SHARD, &range, None, 1, usize::MAX),
    };
    let key = scanned.unwrap().result.items.pop().map(|(key, _)| key);
    let skipped = [
        PerfMetric::InternalKeySkippedCount,
        PerfMetric::InternalDeleteSkippedCount,
    ];
    let skipped: u64 = skipped.map(|metric| context.metric(metric)).iter().sum();
    (key, STEPS.get() + skipped)
}

#[test]
fn deleted_keys_are_passed_only_once_wherever_they_are() {
    const DELETED: u32 = 1_000;
    let object = some_object(&mut ChaCha8Rng::seed_from_u64(1));
    for place in ["layer", "memtable", "file"] {
        let (_dir, database) = open_new();
        set_numbered(&database, 0..=2 * DELETED, Some(&object));
        assert!(database.flush_all().unwrap());
        set_numbered(&database, 0..DELETED, None);
        set_numbered(&database, DELETED + 1..=2 * DELETED, None);
        match place {
            "memtable" => database.drain().unwrap(),
            "file" => assert!(database.flush_all().unwrap()),
            _ => {}
        }
        assert_eq!(
            first_with_steps(&database, false).0,
            Some(numbered(DELETED))
        );
        for reverse in [false, true] {
            let (key, steps) = first_with_steps(&database, reverse);
            assert_eq!(key, Some(numbered(DELETED)));
            assert!(steps < 10, "{steps} steps in the {place}");
        }
        set_numbered(&database, 500..501, Some(&object));
        let (key, steps) = first_with_steps(&database, false);
        assert_eq!(key, Some(numbered(500)));
        assert!(steps < 10, "{steps} steps in the {place}");
    }
}

#[test]
fn the_head_of_a_queue_stays_cheap() {
    let object = some_object(&mut ChaCha8Rng::seed_from_u64(1));
    for length in [0, 1, 300] {
        let (_dir, database) = open_new();
        set_numbered(&database, 0..length, Some(&object));
        for head in (0..4_000).step_by(10) {
            set_numbered(&database, head + length..head + length + 10, Some(&object));
            set_numbered(&database, head..head + 10, None);
            if head % 700 == 0 {
                database.drain().unwrap();
            }
            let (key, steps) = first_with_steps(&database, false);
            assert_eq!(key, (length > 0).then(|| numbered(head + 10)));
            assert!(steps < 250, "{steps} steps at {head}, length {length}");
        }
    }
}

/// Long stretches are deleted and written again, so that gaps are recorded, split and merged.
#[test]
fn no_gap_hides_an_object() {
    for seed in 0..3 {
        let (_dir, database) = open_new();
        let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(seed), Model::new());
        let all = keys::of_shard(SHARD);
        let mut steps_with_gaps = 0;
        for _ in 0..80 {
            let old_view = database.view(SHARD, &[Family::Objects]);
            let (from, object) = (rng.random_range(0..900), some_object(&mut rng));
            let (count, object) = match rng.random_range(0..8) {
                0..3 => (rng.random_range(70..300), None),
                3 => (50, Some(&object)),
                _ => (1, Some(&object)),
            };
            set_numbered(&database, from..from + count, object);
            for key in (from..from + count).map(numbered) {
                match object {
                    Some(object) => model.insert(key, object.clone()),
                    None => model.remove(&key),
                };
            }
            if rng.random_range(0..8) == 0 {
                database.drain().unwrap();
            }
            // This records gaps that the last round may have filled.
            assert!(
                old_view
                    .each(Family::Objects, &all, &mut |_, _| Ok(true))
                    .unwrap()
            );
            let start = numbered(rng.random_range(0..900));
            let part = ObjectRange {
                end: Some(numbered(rng.random_range(0..1_200))),
                start,
                ..ObjectRange::default()
            };
            assert_matches(&database, &model, &part, &mut rng);
            if rng.random_bool(0.3) {
                assert_matches(&database, &model, &ObjectRange::default(), &mut rng);
            }
            steps_with_gaps += usize::from(!database.deferred.layers.read().gaps.is_empty());
        }
        assert!(steps_with_gaps > 40);
    }
}

#[test]
fn scans_read_a_large_value_outside_their_ranges_only_once() {
    let (_dir, database) = open_new();
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let value = Vec::from_iter((0..100_000).map(|_| rng.random::<u8>()));
    let object = Object::plain(value.into(), some_object(&mut rng).last);
    set_numbered(&database, (0..20).map(|it| 100 * it), Some(&object));
    database.drain().unwrap();
    assert!(database.flush(true).unwrap());
    // A seek reads a block of every file in level 0, and a compaction in the background would replace cached blocks.
    let (family, all) = (database.family(Family::Objects), None::<&[u8]>);
    database.db.compact_range_cf(family, all, all);

    let bytes_read = |start: u32, end: u32, objects: usize| {
        let range = ObjectRange {
            start: numbered(start),
            end: Some(numbered(end)),
            ..ObjectRange::default()
        };
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut context = PerfContext::default();
        context.reset();
        let scanned = database.scan(SHARD, &range, None, 10, usize::MAX).unwrap();
        assert_eq!(scanned.result.items.len(), objects);
        context.metric(PerfMetric::BlockReadByte)
    };
    for start in [101, 550, 1_290] {
        // A seek may read the blocks on both sides.
        assert!(bytes_read(start, start + 2, 0) < 210_000);
        assert_eq!(bytes_read(start + 2, start + 5, 0), 0);
    }
    assert!((100_000..310_000).contains(&bytes_read(1_450, 1_550, 1)));
}
