//! Tests when a node may discard its corrupt store. However stale the nodes' tables are, they never discard all
//! replicas of a shard.

use super::*;
use understudy_protocol::control::damaged_store::{StillNeeded, still_needed};

impl LeaderHarness {
    /// Registers a new process of the node that reports its store as corrupt.
    fn register_damaged(&mut self, n: u64) {
        self.register_as(Registration {
            name: format!("n{n}"),
            store: StoreId(n.into()),
            launch: LaunchId(format!("damaged {n}")),
            store_damaged: true,
            ..Registration::default()
        });
        self.beat(n);
    }
}

/// Returns the reason why node `n` must keep its store, considering only the first shard.
fn reason_to_keep(tables: &Tables, n: u64, row: &ShardRow) -> Option<StillNeeded> {
    let me = tables.node(NodeId(n)).unwrap().process();
    still_needed(me, [(S1, row)], |node| tables.node(node))
}

/// Returns the first shard's row with this node as primary.
fn led_by(tables: &Tables, primary: u64) -> ShardRow {
    let mut row = tables.shard(S1).unwrap().clone();
    let process = tables.node(NodeId(primary)).unwrap().process();
    let others = row
        .complete_replicas()
        .filter(|replica| *replica != process.copy());
    row.secondaries = others.collect();
    row.primary = Some(process);
    row.witnesses.clear();
    row.begun = None;
    row
}

#[test]
fn store_is_discarded_only_if_a_healthy_replica_has_all_its_data() {
    let mut harness = LeaderHarness::new();
    let row = |harness: &LeaderHarness| led_by(&harness.tables, 1);
    assert_eq!(
        reason_to_keep(&harness.tables, 2, &row(&harness)),
        Some(StillNeeded::NotMarked)
    );
    harness.register_damaged(2);
    let (tables, sound) = (&harness.tables, row(&harness));
    assert_eq!(reason_to_keep(tables, 2, &sound), None);
    let led = led_by(tables, 2);
    assert_eq!(
        reason_to_keep(tables, 2, &led),
        Some(StillNeeded::Primary(S1))
    );

    let me = tables.node(NodeId(2)).unwrap().copy();
    let third = tables.node(NodeId(3)).unwrap().copy();
    let mut cut = sound.clone();
    cut.open_cuts.push(OpenCut {
        old_epoch: Epoch(1),
        new_epoch: Epoch(2),
        cut: LogPosition::new(1, 1),
        stores: BTreeSet::from([me]),
    });
    assert_eq!(
        reason_to_keep(tables, 2, &cut),
        Some(StillNeeded::Unsettled(S1))
    );
    let mut fills = sound.clone();
    fills.secondaries.retain(|replica| *replica != third);
    fills.joining.insert(third);
    assert_eq!(
        reason_to_keep(tables, 2, &fills),
        Some(StillNeeded::Filling(S1))
    );

    let mut in_sync = sound.clone();
    in_sync.min_in_sync = Some(1);
    in_sync.in_sync = BTreeSet::from([me]);
    assert_eq!(
        reason_to_keep(tables, 2, &in_sync),
        Some(StillNeeded::Alone(S1)),
        "the others may lack what was committed"
    );
    harness.run(3_000, &[2]);
    let (tables, row) = (&harness.tables, row(&harness));
    assert_eq!(
        reason_to_keep(tables, 2, &row),
        Some(StillNeeded::Alone(S1))
    );
}

#[test]
fn corrupt_stores_are_never_all_discarded_despite_stale_tables() {
    let orders = [
        [1, 2, 3],
        [1, 3, 2],
        [2, 1, 3],
        [2, 3, 1],
        [3, 1, 2],
        [3, 2, 1],
    ];
    for order in orders {
        let mut harness = LeaderHarness::new();
        let mut seen: Vec<Tables> = Vec::new();
        for n in order {
            harness.register_damaged(n);
            seen.push(harness.tables.clone());
        }
        // Each node may use any version of the tables that marks its own store as corrupt, with any other node as
        // primary.
        let may_go = |index: usize| {
            let others = |n: &u64| *n != order[index];
            let spared = |tables: &Tables| {
                let mut primaries = (1..=3).filter(others);
                primaries.any(|primary| {
                    reason_to_keep(tables, order[index], &led_by(tables, primary)).is_none()
                })
            };
            seen[index..].iter().any(spared)
        };
        let going = [0, 1, 2].map(may_go);
        assert_eq!(going, [true, true, false], "{order:?}");
    }
}
