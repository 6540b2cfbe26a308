//! Tests the measuring of a shard that is larger than one page.

use crate::world::{batch, open};
use bytes::Bytes;
use understudy_proto::ShardId;
use understudy_protocol::testing::History;
use understudy_store::storage::{ObjectRange, SizePass};

#[test]
fn a_size_is_extrapolated_after_the_first_page_and_exact_after_the_last() {
    const OBJECTS: u64 = 200;
    const VALUE_BYTES: u64 = 64 * 1024;
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    // The second shard must not be counted.
    for (shard, objects) in [(ShardId(1), OBJECTS), (ShardId(2), 50)] {
        let mut history = History::new(shard);
        let mut changes = history.start_epoch();
        // Extrapolation deliberately underestimates data that compresses extremely well, so the value has no repeats.
        let words = (0..VALUE_BYTES / 8).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let value: Bytes = words.flat_map(u64::to_le_bytes).collect();
        changes.extend((0..objects).flat_map(|n| history.put(format!("k{n}"), value.clone())));
        database.repair(&batch(shard, 1, changes)).unwrap();
    }
    database.flush_all().unwrap();

    let advance = |pass| {
        database
            .measure(ShardId(1), &ObjectRange::default(), pass)
            .unwrap()
    };
    let mut pass = advance(SizePass::default());
    assert!(!pass.is_complete);
    assert!(pass.total.objects.abs_diff(OBJECTS) <= 10, "{pass:?}");
    while !pass.is_complete {
        pass = advance(pass);
    }
    assert_eq!(pass.total.objects, OBJECTS);
    assert!(pass.total.bytes / OBJECTS - VALUE_BYTES < 100, "{pass:?}");
}
