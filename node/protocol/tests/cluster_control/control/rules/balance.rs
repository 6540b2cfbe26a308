//! Tests rebalancing of replicas and primaries: only after a long quiet period, slow moves one at a time, and never
//! reducing redundancy.

use super::*;
use crate::cluster_control::builders::complete_request;

const ALL: [u64; 4] = [1, 2, 3, 4];
/// The quiet period before rebalancing starts, in milliseconds.
const CALM: u64 = 60_000;

impl LeaderHarness {
    /// Ten shards on three nodes, and a fourth that came later.
    fn with_a_new_node() -> LeaderHarness {
        let mut harness = LeaderHarness::new();
        harness.create("more", 8, NamespaceSettings::default());
        harness.step(Input::TablesChanged);
        harness.register(4);
        harness.run(100, &ALL);
        harness
    }

    fn copies(&self, n: u64) -> usize {
        let rows = self.tables.shards().values();
        rows.filter(|row| row.copies().any(|replica| replica.node.0 == n))
            .count()
    }

    /// The shards with a joining or leaving replica.
    fn moving(&self) -> Vec<ShardId> {
        let rows = self.tables.shards().iter();
        let moving = rows.filter(|(_, row)| !row.joining.is_empty());
        moving.map(|(shard, _)| *shard).collect()
    }

    /// Completes the shard's joining replicas, and reports that its leaving ones have no orphans.
    fn finish(&mut self, shard: ShardId) {
        let row = self.row(shard).clone();
        for replica in &row.joining {
            if row.leaving.contains(replica) {
                self.report(replica.node.0, shard, row.epoch, row.epoch, 0);
                continue;
            }
            let request = complete_request(shard, row.epoch, Revision::ZERO, *replica);
            self.send_request(shard, request);
        }
    }
}

/// The nodes never respond to hand-overs here, so this also shows that failed hand-overs do not stop replica moves.
#[test]
fn a_new_node_gets_its_share_after_long_calm() {
    let mut harness = LeaderHarness::with_a_new_node();
    harness.run(CALM - 1_000, &ALL);
    assert_eq!(harness.copies(4), 0, "not at once");
    harness.run(1_000, &ALL);
    assert_eq!(harness.moving().len(), 1);
    harness.run(5_000, &ALL);
    let moving = harness.moving();
    assert_eq!(moving.len(), 1, "the next one waits for this one");
    let row = harness.row(moving[0]);
    assert_eq!((row.complete_replicas().count(), row.joining.len()), (3, 1));
    for _ in 0..40 {
        for shard in harness.moving() {
            harness.finish(shard);
        }
        harness.run(600, &ALL);
        let rows = harness.tables.shards().values();
        assert!(rows.clone().all(|row| row.complete_replicas().count() >= 3));
    }
    let counts = ALL.map(|n| harness.copies(n));
    assert_eq!(counts.iter().sum::<usize>(), 30, "{counts:?}");
    let (most, fewest) = (counts.iter().max(), counts.iter().min());
    assert!(most.unwrap() - fewest.unwrap() <= 2, "{counts:?}");
}

#[test]
fn a_move_is_cancelled_only_when_it_makes_no_progress() {
    let mut harness = LeaderHarness::with_a_new_node();
    harness.run(CALM + 100, &ALL);
    let shard = harness.moving()[0];
    let revision = harness.row(shard).revision;
    for transfer_batches in 1..=10 {
        let mut request = harness.heartbeat(4);
        request.reports = vec![ReplicaReport {
            shard,
            present: true,
            last: LogPosition::ZERO,
            promised: Epoch::ZERO,
            followed: Epoch::ZERO,
            orphans: 0,
            damaged: false,
            transfer_batches,
            split: None,
        }];
        harness.send(request);
        if transfer_batches == 2 {
            harness.elect();
        }
        harness.run(4 * 60_000, &ALL);
        assert_eq!(harness.row(shard).revision, revision);
    }
    harness.run(61_000, &ALL);
    let row = harness.row(shard);
    assert_eq!((row.complete_replicas().count(), row.leaving.len()), (3, 1));
}

#[test]
fn node_outage_restarts_the_quiet_period() {
    let mut harness = LeaderHarness::with_a_new_node();
    harness.run(CALM - 5_000, &ALL);
    harness.run(3_000, &[1, 2, 3]);
    harness.run(CALM - 1_000, &ALL);
    assert_eq!(harness.copies(4), 0);
    harness.run(3_000, &ALL);
    assert_eq!(harness.copies(4), 1);
}

#[test]
fn primaries_go_where_there_are_fewer() {
    let mut harness = LeaderHarness::with_a_new_node();
    // All primaries of one node fail over.
    let emptied = harness.primary(S1);
    let shards: Vec<ShardId> = harness.tables.shards().keys().copied().collect();
    for shard in shards {
        if harness.primary(shard) != emptied {
            continue;
        }
        harness.request_new_epoch(shard);
        harness.seal_secondaries(shard, LogPosition::new(1, 5));
        harness.seal(emptied, shard, LogPosition::new(1, 4));
        assert_ne!(harness.primary(shard), emptied);
    }
    // Without the new node there are no replicas to move.
    harness.apply(Command::DrainNode {
        node: NodeId(4),
        drain: true,
    });
    harness.apply(Command::RemoveNode { node: NodeId(4) });
    let alive = [1, 2, 3];
    assert!(handed_over(&harness.run(CALM - 1_000, &alive)).is_empty());
    let requests = handed_over(&harness.run(2_000, &alive));
    let targets: BTreeSet<u64> = requests.iter().map(|it| it.target.node.0).collect();
    assert_eq!(targets, BTreeSet::from([emptied]));
    let shards: BTreeSet<ShardId> = requests.iter().map(|it| it.shard).collect();
    assert_eq!(shards.len(), 1, "one at a time");
}

#[test]
fn a_hand_over_that_failed_is_not_tried_again_at_once() {
    let mut harness = LeaderHarness::with_a_new_node();
    harness.apply(Command::RemoveNode { node: NodeId(4) });
    let emptied = harness.primary(S1);
    let shards: Vec<ShardId> = harness.tables.shards().keys().copied().collect();
    for shard in shards {
        if harness.primary(shard) != emptied {
            continue;
        }
        harness.request_new_epoch(shard);
        harness.seal_secondaries(shard, LogPosition::new(1, 5));
        harness.seal(emptied, shard, LogPosition::new(1, 4));
    }
    let alive = [1, 2, 3];
    let requests = handed_over(&harness.run(CALM + 100, &alive));
    let hand_over = requests[0];
    let from = harness.row(hand_over.shard).primary.unwrap();
    let hand_overs = vec![(hand_over, HandOverOutcome::Failed)];
    harness.step(Input::HandOverResponse(HandOverResponse {
        from,
        hand_overs,
    }));
    let retries = handed_over(&harness.run(CALM - 1_000, &alive));
    assert!(retries.is_empty(), "{retries:?}");
}

#[test]
fn a_drained_node_that_is_down_for_long_is_replaced_like_any_other() {
    let mut harness = LeaderHarness::with_a_new_node();
    let away = harness.secondaries(S1)[0];
    harness.apply(Command::DrainNode {
        node: NodeId(away),
        drain: true,
    });
    let alive: Vec<u64> = ALL.into_iter().filter(|n| *n != away).collect();
    harness.run(33_000, &alive);
    for _ in 0..4 {
        for shard in harness.moving() {
            if harness.primary(shard) != away {
                harness.finish(shard);
            }
        }
        harness.run(600, &alive);
    }
    assert!(!harness.row(S1).has_replica(ReplicaId {
        node: NodeId(away),
        store: StoreId(away.into())
    }));
}

#[test]
fn a_move_whose_hand_overs_fail_is_retried_ever_less_often_and_then_cancelled() {
    let mut harness = LeaderHarness::new();
    let settings = NamespaceSettings {
        copies: 1,
        ..NamespaceSettings::default()
    };
    harness.create("single", 8, settings);
    harness.step(Input::TablesChanged);
    harness.register(4);
    harness.run(CALM + 200, &ALL);
    let shard = loop {
        let shard = harness.moving()[0];
        harness.finish(shard);
        if harness.row(shard).copies().count() == 2 {
            break shard;
        }
        harness.run(600, &ALL);
    };
    let mut attempts = 0;
    for _ in 0..305 {
        let requests = handed_over(&harness.run(1_000, &ALL));
        if let Some(request) = requests.iter().find(|it| it.shard == shard) {
            attempts += 1;
            harness.step(Input::HandOverResponse(HandOverResponse {
                from: harness.row(shard).primary.unwrap(),
                hand_overs: vec![(*request, HandOverOutcome::Failed)],
            }));
        }
    }
    assert!((3..12).contains(&attempts), "{attempts}");
    assert_eq!(harness.row(shard).leaving.len(), 1);
}
