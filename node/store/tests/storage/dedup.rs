//! Dedup entries that are left to the log: a start finds all of them again.

use crate::world::{Disk, Killed, SHARD, Store, batch, contents, puts};
use understudy_proto::Version;
use understudy_protocol::store::StoreChange;
use understudy_protocol::testing::History;

/// The store has written its level, from which on entries are left to the log.
fn started() -> (Killed, History) {
    let (mut store, (history, batches)) = (Killed::new(), puts(SHARD, 0));
    batches.into_iter().for_each(|start| store.write(start));
    (store, history)
}

fn entries(store: &Disk) -> usize {
    contents(store.stored(), SHARD, 0).2
}

/// A secondary writes the records of a message with one batch. They are so many that the older ones' entries are flushed.
#[test]
fn a_start_finds_the_entries_of_batches_with_many_records() {
    let (mut store, mut history) = started();
    for number in 2..47 {
        let changes = (0..100).flat_map(|_| history.put("key", "value"));
        store.write(batch(SHARD, number, changes.collect()));
    }
    store.reopen();
    assert_eq!(entries(&store.0), 4_500);
}

#[test]
fn a_start_finds_the_entries_of_records_that_their_own_round_trimmed() {
    let (mut store, mut history) = started();
    let mut changes = Vec::from_iter((0..3).flat_map(|_| history.put("key", "value")));
    changes.push(StoreChange::TrimLog {
        generation: 0,
        upto: Version(3),
    });
    store.write(batch(SHARD, 2, changes));
    store.reopen();
    assert_eq!(entries(&store.0), 3);
}
