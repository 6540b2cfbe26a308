//! Tests sites whose managers were recovered independently and that meet again. The later recovery wins.

use super::*;
use crate::cluster_control::builders::create_namespace;
use understudy_protocol::tables::recovery::{HeldReplica, Inventory, recover};

const NOW: u64 = 1_795_365_000_000;
const LAST: LogPosition = LogPosition {
    epoch: Epoch(1),
    version: Version(9),
};

/// Recovers the tables with only node `n` responding.
fn recovered_at(n: u64, dir: &Tables, now_ms: u64) -> Tables {
    let found = Inventory {
        node: Some(NodeId(n)),
        store: StoreId(n.into()),
        copies: vec![HeldReplica {
            shard: S1,
            promise: LAST.epoch,
            last: LAST,
            complete: true,
            present: true,
            ..HeldReplica::default()
        }],
        ..Inventory::default()
    };
    let recovered = recover(dir.clone(), &[found], "managers", now_ms);
    recovered.unwrap().tables
}

fn begun(tables: &Tables) -> Epoch {
    tables.shard(S1).unwrap().begun.unwrap().epoch
}

fn founded() -> LeaderHarness {
    let mut harness = LeaderHarness::new();
    let cluster = ClusterId(7);
    harness.apply(Command::Found { cluster });
    harness
}

/// The operator ran the recovery twice at n1's site, whose primary then wrote in the epoch `theirs`.
#[test]
fn later_recovery_reuses_no_epoch_of_two_earlier_ones() {
    let mut harness = founded();
    let once = recovered_at(1, &harness.tables, NOW);
    let twice = recovered_at(1, &once, NOW + 60_000);
    let theirs = begun(&twice);
    assert!(theirs.0 >= begun(&once).0 + 60);

    harness.tables = recovered_at(2, &harness.tables, NOW + 3_600_000);
    assert!(harness.tables.version() > twice.version());
    harness.controller = Controller::new(ControlSettings::default());
    harness.register(2);
    harness.elect();
    harness.run(100, &[2]);
    harness.seal(2, S1, LAST);
    harness.run(2_000, &[2]);
    let ours = harness.row(S1).epoch;
    assert_eq!((harness.primary(S1), harness.row(S1).begun), (2, None));

    harness.register(1);
    harness.report(1, S1, theirs, theirs, 0);
    if harness.row(S1).begun.is_some() {
        harness.seal(2, S1, LogPosition::new(ours.0, 10));
        harness.run(2_000, &[1, 2]);
    }
    assert_ne!(harness.row(S1).epoch, theirs, "it has two primaries");
    assert!(ours.0 > theirs.0 + 3_000, "{ours} after {theirs}");
}

#[test]
fn recovery_with_a_slow_clock_starts_far_above_the_previous_one() {
    let once = recovered_at(1, &founded().tables, NOW);
    let twice = recovered_at(1, &once, NOW - 3_600_000);
    assert!(begun(&twice).0 > begun(&once).0 + 1_000_000);
}

/// Three recoveries, with clocks that disagree in every way. Whichever site wins, its epochs are the higher ones.
#[test]
fn winning_recovery_has_the_higher_epochs_despite_clock_skew() {
    let dir = founded().tables;
    let first = recovered_at(1, &dir, NOW);
    let times = [NOW - 7_000_000, NOW - 60_000, NOW + 500, NOW + 600_000];
    for (here, there) in times.iter().flat_map(|a| times.map(|b| (*a, b + 20_000))) {
        let ours = recovered_at(1, &first, here);
        for known_there in [&dir, &first] {
            let theirs = recovered_at(2, known_there, there);
            let order = ours.version().recovery.cmp(&theirs.version().recovery);
            assert!(order.is_ne(), "one number at {here} and {there}");
            assert_eq!(begun(&ours).cmp(&begun(&theirs)), order, "{here} {there}");
        }
    }
}

/// A shard runs no new request under tables older than those by which it dropped a session, and its replica may be the
/// only one.
#[test]
fn a_later_recovery_begins_above_the_revisions_that_earlier_ones_led_to() {
    let dir = founded().tables;
    let once = recovered_at(1, &dir, NOW);
    let twice = recovered_at(1, &once, NOW + 60_000);
    let later = recovered_at(2, &dir, NOW + 600_000);
    // Allow for the earlier managers having used a thousand revisions a second.
    assert!(twice.revision().0 > once.revision().0 + 60_000);
    assert!(later.revision().0 > twice.revision().0 + 540_000);
}

/// Otherwise replicas of two namespaces would be mistaken for replicas of one shard.
#[test]
fn the_largest_namespaces_of_two_sites_have_no_shard_in_common() {
    let mut harness = founded();
    let dir = harness.tables.clone();
    let [earlier, later] = [(1, NOW), (2, NOW + 60_000)].map(|(n, now_ms)| {
        harness.tables = recovered_at(n, &dir, now_ms);
        harness.apply(create_namespace(
            &format!("of{n}"),
            understudy_proto::limits::SHARDS_PER_NAMESPACE_MAX,
            NamespaceSettings::default(),
        ));
        let made = harness.tables.namespace_by_name(&format!("of{n}"));
        made.unwrap().clone()
    });
    assert!(earlier.shard_ids().all(|shard| shard < later.first_shard));
}
