//! The encoding of a round: its bytes, and the rejection of malformed ones.

use super::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use understudy_protocol::store::StoreChange;
use understudy_protocol::testing::History;

const SHARD: ShardId = ShardId(5);

fn plain_put() -> PlainPut {
    let mut history = History::new(SHARD);
    history.start_epoch();
    match history.apply_put("key", "value").pop() {
        Some(StoreChange::ApplyPut { put, .. }) => put,
        other => panic!("{other:?}"),
    }
}

fn every_kind() -> Encoded {
    let (mut changes, key) = (Changes::default(), keys::meta(SHARD));
    changes.put(Family::Meta, &key, "v".into());
    changes.delete(Family::Orphans, &key);
    changes.delete_range(Family::Dedup, keys::only(&key));
    changes.apply_put(SHARD, 3, &plain_put());
    changes.change_log(SHARD, 3, LogChange::Append(Version(9), b"r"));
    changes.change_log(SHARD, 3, LogChange::Remove(Version(9)));
    changes.change_log(SHARD, 3, LogChange::Trim(Version(8)));
    changes.change_log(SHARD, 3, LogChange::Drop);
    changes.drop_logs(SHARD);
    changes.patch(&key, b"p");
    changes.finish()
}

#[test]
fn the_bytes_of_a_round_are_pinned() {
    let (shard, put) = (&keys::meta(SHARD)[..], plain_put());
    let record = &put.record().bytes[..];
    let put_head = [3, 2, put.key_range().start as u8, 3, record.len() as u8];
    let changes: [(u8, &[&[u8]]); 10] = [
        (0x14, &[&[0, 0, 0, 8], shard, b"v"]),
        (0x23, &[shard]),
        (0x32, &[&[8], shard, &[9], shard, &[0]]),
        (0x41, &[&put_head, record]),
        (0x51, &[&[3, 9, 1], b"r"]),
        (0x61, &[&[3, 9]]),
        (0x71, &[&[3, 8]]),
        (0x81, &[&[3]]),
        (0x91, &[]),
        (0xa0, &[&[0, 0, 0, 8], shard, b"p"]),
    ];
    let mut expected = vec![1];
    for (tag, body) in changes {
        let body = body.concat();
        expected.extend([&[tag], shard, &[0, 0, 0, body.len() as u8], &body].concat());
    }
    assert_eq!(every_kind().bytes()[..], expected);
    assert_eq!(Encoded::parse(expected).unwrap().entries().count(), 10);
}

#[test]
fn a_round_that_parses_can_be_read_completely() {
    let (intact, mut rng) = (every_kind(), ChaCha8Rng::seed_from_u64(1));
    let mut rejected = 0;
    for _ in 0..20_000 {
        let mut bytes = intact.bytes().to_vec();
        let at = rng.random_range(0..bytes.len());
        match rng.random_range(0..3) {
            0 => bytes.truncate(at),
            1 => bytes[at] ^= 1 << rng.random_range(0..8),
            _ => bytes[at] = rng.random(),
        }
        let Some(round) = Encoded::parse(bytes) else {
            rejected += 1;
            continue;
        };
        for entry in round.entries() {
            entry.deleted_range();
            if let Change::Put(put) = entry.change() {
                assert_eq!(view_of(put.record).key, put.key);
            }
        }
    }
    assert!(rejected > 5_000);
}
