//! Dedup entries that are stored only in the log must be recovered at startup.

use crate::world::{Disk, Killed, SHARD, Store, batch, contents, puts, trim_log};
use understudy_proto::Version;
use understudy_protocol::testing::History;

/// Returns a store that has persisted the feature level from which dedup entries are stored only in the log.
fn started() -> (Killed, History) {
    let (mut store, (history, batches)) = (Killed::new(), puts(SHARD, 0));
    batches.into_iter().for_each(|start| store.write(start));
    (store, history)
}

fn entries(store: &Disk) -> usize {
    contents(store.stored(), SHARD, 0).2
}

/// A secondary writes all records of a message in one batch. With this many, the older records' entries are flushed.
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
    changes.push(trim_log(Version(3)));
    store.write(batch(SHARD, 2, changes));
    store.reopen();
    assert_eq!(entries(&store.0), 3);
}
