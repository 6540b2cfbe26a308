//! Tests what lookups and sweeps of many idempotency keys read from the files.

use super::tests::{open_new, write};
use crate::storage::keys::{self, Family};
use crate::storage::{Database, Lookup};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};
use understudy_protocol::dedup::{DedupEntry, Fate};
use understudy_protocol::outcome::Outcome;
use understudy_protocol::store::Stored;

const SHARD: ShardId = ShardId(5);

fn id(number: u64) -> RequestId {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8;
    RequestId {
        client: ClientId(ClientId::FIRST_KEYED.0 | u128::from(hash)),
        sequence: Sequence(1),
    }
}

/// Writes or deletes the numbered keys.
fn set(
    database: &Database,
    numbers: impl Iterator<Item = u64>,
    version_of: fn(u64) -> Option<u64>,
) {
    let entry = |version| DedupEntry {
        position: LogPosition::new(300, version),
        fingerprint: version,
        outcome: Outcome::ConditionFailed(0),
        conflicts: Vec::new(),
        fate: Fate::InEffect,
    };
    write(database, |changes| {
        for number in numbers {
            let value = version_of(number).map(|it| entry(it).encode());
            changes.set(Family::Dedup, &keys::dedup(SHARD, 0, id(number)), value);
        }
    });
}

fn store_in_files(database: &Database, count: u64) {
    set(database, 1..=count, Some);
    database.drain().unwrap();
    assert!(database.flush(true).unwrap());
}

#[test]
fn a_cache_miss_reads_a_few_small_blocks() {
    let (_dir, database) = open_new();
    store_in_files(&database, 100_000);
    let family = database.family(Family::Dedup);
    database
        .db
        .compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    for number in 1..20 {
        database.set_cache_bytes(0);
        database.set_cache_bytes(8 << 20);
        let lookup = Lookup::dedup(SHARD, 0, id(number));
        assert!(!database.is_cached(&lookup));
        context.reset();
        database.load(&lookup);
        let bytes = context.metric(PerfMetric::BlockReadByte);
        assert!((1..16_000).contains(&bytes), "{bytes}");
        assert!(database.is_cached(&lookup));
    }
}

#[test]
fn a_sweep_finds_exactly_the_old_entries() {
    let (_dir, database) = open_new();
    store_in_files(&database, 20_000);
    // These changes are not in the files yet.
    set(&database, (7..=20_000).step_by(7), |it| Some(it + 20_000));
    set(&database, (5..=20_000).step_by(5), |_| None);
    for (upto, bytes_max) in [
        (0, 1_000),
        (127, 1),
        (128, 1_000),
        (16_384, 64_000),
        (30_000, 1_000),
    ] {
        let mut expected = database
            .dedup_after(SHARD, 0, None, usize::MAX)
            .unwrap()
            .items;
        expected.retain(|(_, entry)| entry.position.version.0 <= upto);
        let (mut found, mut scanned, mut next) = (Vec::new(), 0, Some(id(0)));
        while let Some(after) = next {
            let page = database
                .old_dedup(SHARD, 0, after, Version(upto), bytes_max)
                .unwrap();
            found.extend(page.items);
            (scanned, next) = (scanned + page.scanned, page.next);
        }
        assert_eq!((found, scanned), (expected, 16_000));
    }
}
