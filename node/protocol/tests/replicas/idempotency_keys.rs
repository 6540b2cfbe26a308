//! Tests that the removal of idempotency keys keeps up with a steady rate of new ones.

use crate::replicas::process::{Process, SHARD, assignment, in_sync_set, process, put, settings};
use understudy_proto::{ClientId, NamespaceId, RequestId, Sequence};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::request::Request;
use understudy_protocol::shard::Settings;
use understudy_protocol::store::Stored;
use understudy_protocol::time::Duration;

const AGE_SECONDS: u64 = 6;
/// More than one step of a sweep in each heartbeat interval can remove.
const KEYS_PER_SECOND: u64 = 4_000;

fn key(number: u64) -> RequestId {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8;
    RequestId {
        client: ClientId(ClientId::FIRST_KEYED.0 | u128::from(hash)),
        sequence: Sequence(1),
    }
}

#[test]
fn a_busy_shard_keeps_all_promised_keys_and_few_others() {
    check_keys(None);
}

#[test]
fn the_removal_of_keys_keeps_up_with_slow_commits() {
    check_keys(Some(KEYS_PER_SECOND / 2));
}

/// With `keys_per_commit`, the shard is `in_sync`, and its secondary responds after that many keys.
fn check_keys(keys_per_commit: Option<u64>) {
    let (me, other) = (process(1, 1), process(2, 1));
    let settings = Settings {
        interval: Duration::from_millis(500),
        ..settings()
    };
    let [mut primary, mut secondary] = [me, other].map(|id| Process::with(id, settings.clone()));
    primary.store.feature_level = FeatureLevel::KNOWN;
    primary.clients.dedup_retention.age = Duration::from_millis(AGE_SECONDS * 1_000);
    let mut row = assignment(1, 1, me, &[]);
    if keys_per_commit.is_some() {
        row.secondaries.push(other.copy());
        row.in_sync = Some(in_sync_set(&row));
        secondary.assign(row.clone());
    }
    primary.assign(row);
    let mut round_trip = |primary: &mut Process| {
        primary.deliver(me.node, &mut secondary);
        secondary.deliver(other.node, primary);
    };
    (0..3).for_each(|_| round_trip(&mut primary));
    let generation = primary.copies.get(SHARD).unwrap().log_view().generation;
    let promised = AGE_SECONDS * KEYS_PER_SECOND;
    for number in 1..=4 * promised {
        let request = Request::new(
            key(number),
            NamespaceId(1),
            vec![put(1)],
            vec![],
            Sequence(0),
        );
        primary.submit(SHARD, request);
        if number > promised {
            let oldest = primary
                .store
                .dedup(SHARD, generation, key(number - promised));
            assert!(
                oldest.unwrap().is_some(),
                "key {} expired early",
                number - promised
            );
        }
        if number % (KEYS_PER_SECOND / 100) == 0 {
            primary.pass_10_ms();
        }
        if keys_per_commit.is_some_and(|keys| number % keys == 0) {
            round_trip(&mut primary);
        }
    }
    let stored = primary
        .store
        .dedup_after(SHARD, generation, None, usize::MAX);
    let stored = stored.unwrap().items.len() as u64;
    assert!(
        stored < promised * 3 / 2,
        "{stored} keys, of which {promised} are promised"
    );
}
