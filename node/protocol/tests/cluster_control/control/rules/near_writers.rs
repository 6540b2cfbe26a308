//! Tests moving a primary to its writers' site: only after that site has led for long, not again soon, and with the
//! lowest priority.

use super::*;
use crate::cluster_control::builders::{alter_namespace, drop_request, in_sync_with_minimum};
use understudy_protocol::writers::WriterShares;

const ALL: [u64; 4] = [1, 2, 3, 4];
const AFTER: u64 = 3_000;
const CALM: u64 = 10_000;

/// Nodes 1 and 4 are at `a`, 2 at `b`, 3 at `c`.
fn site(n: u64) -> &'static str {
    match n {
        2 => "b",
        3 => "c",
        _ => "a",
    }
}

impl LeaderHarness {
    /// One shard whose primary follows its writers, with a replica at each site.
    fn near_writers() -> LeaderHarness {
        LeaderHarness::near_writers_with(NamespaceSettings::default())
    }

    fn near_writers_with(settings: NamespaceSettings) -> LeaderHarness {
        let control = ControlSettings {
            near_writers_after: Duration::from_millis(AFTER),
            near_writers_cooldown: Duration::from_millis(CALM),
            balance_after: Duration::ZERO,
            ..ControlSettings::default()
        };
        let mut harness = LeaderHarness::empty(control, FeatureLevel::KNOWN);
        for n in ALL {
            harness.register_as(Registration {
                name: format!("n{n}"),
                store: StoreId(n.into()),
                site: site(n).to_string(),
                launch: LaunchId(format!("launch {n}")),
                capacity: 1,
                ..Registration::default()
            });
        }
        let settings = NamespaceSettings {
            primary_near_writers: true,
            ..settings
        };
        harness.create("near", 1, settings);
        harness.elect();
        ALL.iter().for_each(|n| drop(harness.beat(*n)));
        harness.step(Input::TablesChanged);
        assert_eq!(harness.primary_site(), "a");
        harness.everyone_follows();
        harness
    }

    fn primary_site(&self) -> &'static str {
        site(self.primary(S1))
    }

    fn everyone_follows(&mut self) {
        let epoch = self.row(S1).epoch;
        for n in self.secondaries(S1) {
            self.report(n, S1, epoch, epoch, 0);
        }
    }

    /// Advances time while the sites have these shares of the writes. Stops at the first hand-over and returns it.
    fn write(&mut self, ms: u64, shares: &[(&str, u32)]) -> Vec<HandOver> {
        self.write_with(ms, shares, &ALL)
    }

    fn write_with(&mut self, ms: u64, shares: &[(&str, u32)], alive: &[u64]) -> Vec<HandOver> {
        for _ in 0..ms / 500 {
            let mut request = self.heartbeat(self.primary(S1));
            let sites = shares.iter().map(|(site, of)| (site.to_string(), *of));
            request.writers = vec![WriterShares {
                shard: S1,
                epoch: self.row(S1).epoch,
                sites: sites.collect(),
            }];
            self.send(request);
            let requests = handed_over(&self.run(500, alive));
            if !requests.is_empty() {
                return requests;
            }
        }
        Vec::new()
    }

    fn answer(&mut self, hand_over: HandOver, outcome: HandOverOutcome) {
        let from = self.row(S1).primary.unwrap();
        let hand_overs = vec![(hand_over, outcome)];
        self.step(Input::HandOverResponse(HandOverResponse {
            from,
            hand_overs,
        }));
    }

    fn carry_out(&mut self, hand_over: HandOver) {
        let last = LogPosition::new(hand_over.epoch.0, 5);
        let others = self.secondaries(S1);
        self.answer(hand_over, HandOverOutcome::Promised { last });
        for n in others {
            if self.row(S1).begun.is_some() {
                self.seal(n, S1, last);
            }
        }
        assert_eq!(self.primary(S1), hand_over.target.node.0);
        self.everyone_follows();
    }
}

#[test]
fn the_primary_goes_to_the_site_that_led_for_long_once() {
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    let b = [("a", 200), ("b", 800)];
    assert!(harness.write(AFTER - 500, &b).is_empty(), "not at once");
    let requests = harness.write(1_000, &b);
    assert_eq!(requests[0].target.node, NodeId(2));
    harness.carry_out(requests[0]);
    assert!(harness.write(3 * CALM, &b).is_empty(), "it is there");
    // The primary follows the writers again when they move.
    let requests = harness.write(2 * AFTER, &[("b", 100), ("c", 900)]);
    assert_eq!(requests[0].target.node, NodeId(3));
}

#[test]
fn neither_a_burst_nor_an_even_load_nor_too_small_a_margin_moves_it() {
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    for _ in 0..10 {
        assert!(
            harness
                .write(AFTER - 500, &[("a", 100), ("b", 900)])
                .is_empty()
        );
        assert!(harness.write(500, &[("a", 500), ("b", 500)]).is_empty());
    }
    assert!(
        harness
            .write(3 * AFTER, &[("a", 450), ("b", 550)])
            .is_empty()
    );
    // The share is large enough, but the margin is not.
    assert!(
        harness
            .write(3 * AFTER, &[("a", 410), ("b", 590)])
            .is_empty()
    );
    assert!(
        harness
            .write(3 * AFTER, &[("a", 600), ("b", 400)])
            .is_empty()
    );
    // Two sites alternate. A site must lead without interruption.
    for _ in 0..10 {
        assert!(harness.write(AFTER - 1_000, &[("b", 900)]).is_empty());
        assert!(harness.write(AFTER - 1_000, &[("c", 900)]).is_empty());
    }
}

#[test]
fn primary_stays_for_the_calm_time_after_any_move() {
    let mut harness = LeaderHarness::near_writers();
    let b = [("b", 950)];
    // A new leader does not know of earlier moves, so it waits.
    assert!(harness.write(CALM - 1_000, &b).is_empty());
    let requests = harness.write(2_000, &b);
    harness.carry_out(requests[0]);
    // The operator moves the primary away from its writers.
    let row = harness.row(S1).clone();
    let target = *row.secondaries.iter().find(|c| c.node.0 == 3).unwrap();
    let transfer = Input::TransferRequested { shard: S1, target };
    let requests = handed_over(&harness.step(transfer));
    assert_eq!(requests[0].target, target);
    harness.carry_out(requests[0]);
    assert!(harness.write(CALM - 1_000, &b).is_empty());
    let requests = harness.write(2_000, &b);
    assert_eq!(requests[0].target.node, NodeId(2));
    // And the next leader waits again.
    harness.elect();
    ALL.iter().for_each(|n| drop(harness.beat(*n)));
    harness.everyone_follows();
    assert!(harness.write(CALM - 1_000, &b).is_empty());
    assert!(!harness.write(2_000, &b).is_empty());
}

#[test]
fn primary_does_not_move_to_a_site_without_a_replica() {
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    assert!(harness.write(3 * AFTER, &[("d", 1_000)]).is_empty());
    assert_eq!(harness.row(S1).copies().count(), 3);
}

#[test]
fn draining_silent_or_orphan_holding_replica_is_not_a_target() {
    let b = [("b", 1_000)];
    let drain = |drain| Command::DrainNode {
        node: NodeId(2),
        drain,
    };
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    harness.apply(drain(true));
    assert!(harness.write(3 * AFTER, &b).is_empty(), "it drains");
    harness.apply(drain(false));
    assert_eq!(harness.write(1_000, &b)[0].target.node, NodeId(2));

    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    assert!(harness.write(AFTER - 1_000, &b).is_empty());
    let silent = harness.write_with(2_000, &b, &[1, 3, 4]);
    assert!(silent.is_empty(), "it is silent");
    assert_eq!(harness.write(2_000, &b)[0].target.node, NodeId(2));

    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    let epoch = harness.row(S1).epoch;
    harness.report(2, S1, epoch, epoch, 7);
    assert!(harness.write(2 * AFTER, &b).is_empty(), "it has orphans");
    harness.report(2, S1, epoch, epoch, 0);
    assert_eq!(harness.write(1_000, &b)[0].target.node, NodeId(2));
}

#[test]
fn in_sync_shard_moves_only_to_a_member_of_the_set() {
    let mut harness = LeaderHarness::near_writers_with(in_sync_with_minimum(1));
    let (revision, epoch) = (harness.row(S1).revision, harness.row(S1).epoch);
    let replica = ReplicaId {
        node: NodeId(2),
        store: StoreId(2),
    };
    let request = drop_request(S1, epoch, revision, replica);
    harness.send_request(S1, request);
    assert!(!harness.row(S1).in_sync.contains(&replica));
    harness.run(CALM, &ALL);
    assert!(harness.write(2 * AFTER, &[("b", 900)]).is_empty());
    let requests = harness.write(2 * AFTER, &[("c", 900)]);
    assert_eq!(requests[0].target.node, NodeId(3));
}

#[test]
fn a_hand_over_that_failed_waits_as_long_as_the_first() {
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    let b = [("b", 1_000)];
    let requests = harness.write(2 * AFTER, &b);
    harness.answer(requests[0], HandOverOutcome::Failed);
    assert!(harness.write(AFTER - 500, &b).is_empty());
    assert!(!harness.write(1_500, &b).is_empty());
}

#[test]
fn shares_expire_and_count_only_from_the_current_primary() {
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    let b = [("b", 1_000)];
    harness.write(AFTER - 1_000, &b);
    // The writes stop.
    assert!(harness.write(500, &[]).is_empty());
    assert!(harness.write(AFTER - 500, &b).is_empty());
    harness.write(500, &[]);
    // Shares from another process, and for another epoch.
    for (n, epoch) in [(2, Epoch(1)), (harness.primary(S1), Epoch(2))] {
        let mut request = harness.heartbeat(n);
        let sites = [("b".to_string(), 1_000)].into();
        let shard = S1;
        request.writers = vec![WriterShares {
            shard,
            epoch,
            sites,
        }];
        harness.send(request);
        assert!(handed_over(&harness.run(2 * AFTER, &ALL)).is_empty());
    }
}

#[test]
fn without_the_option_the_primary_does_not_move() {
    let mut harness = LeaderHarness::near_writers();
    harness.run(CALM, &ALL);
    let b = [("b", 1_000)];
    harness.write(AFTER - 1_000, &b);
    harness.apply(alter_namespace("near", NamespaceSettings::default()));
    assert!(harness.write(3 * AFTER, &b).is_empty());
}

/// Returns the hand-over target of a drained primary after the writers at `c` have paused for `pause` ms.
fn drained_after(pause: u64) -> NodeId {
    let mut harness = LeaderHarness::near_writers();
    harness.write(1_000, &[("a", 200), ("c", 800)]);
    if pause > 0 {
        harness.write(500, &[]);
        harness.run(pause, &ALL);
    }
    drained(harness)
}

fn drained(mut harness: LeaderHarness) -> NodeId {
    let node = NodeId(harness.primary(S1));
    harness.apply(Command::DrainNode { node, drain: true });
    let mut actions = harness.step(Input::TablesChanged);
    actions.extend(harness.run(300, &ALL));
    handed_over(&actions)[0].target.node
}

#[test]
fn drained_primary_moves_to_its_writers_site_even_while_they_pause() {
    assert_eq!(drained_after(0), NodeId(3));
    assert_eq!(drained_after(CALM / 2), NodeId(3));
    assert_eq!(drained_after(2 * CALM), NodeId(2), "they are forgotten");
}

#[test]
fn incomplete_shares_do_not_replace_the_known_writers() {
    let target_after = |shares: &[(&str, u32)]| {
        let mut harness = LeaderHarness::near_writers();
        harness.write(1_000, &[("a", 200), ("c", 800)]);
        harness.write(500, shares);
        drained(harness)
    };
    assert_eq!(target_after(&[("c", 250)]), NodeId(3));
    assert_eq!(
        target_after(&[("a", 480), ("c", 480)]),
        NodeId(2),
        "half each"
    );
}
