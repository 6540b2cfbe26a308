//! Sites whose managers were recovered without each other, and that meet again: the later recovery goes on.

use super::*;
use understudy_protocol::tables::recovery::{HeldCopy, Inventory, recover};

const NOW: u64 = 1_795_365_000_000;
const LAST: LogPosition = LogPosition {
    epoch: Epoch(1),
    version: Version(9),
};

/// Only that node answers.
fn recovered_at(n: u64, folder: &Tables, now_ms: u64) -> Tables {
    let found = Inventory {
        node: Some(NodeId(n)),
        store: StoreId(n.into()),
        copies: vec![HeldCopy {
            shard: S1,
            promise: LAST.epoch,
            last: LAST,
            complete: true,
            present: true,
            ..HeldCopy::default()
        }],
        ..Inventory::default()
    };
    let recovered = recover(folder.clone(), &[found], "managers", now_ms);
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

/// Somebody ran the command twice at the site of n1, whose primary then wrote in the epoch `theirs`.
#[test]
fn a_later_recovery_gives_no_epoch_that_two_earlier_ones_led_to() {
    let mut harness = founded();
    let once = recovered_at(1, &harness.tables, NOW);
    let twice = recovered_at(1, &once, NOW + 60_000);
    let theirs = begun(&twice);
    assert!(theirs.0 >= begun(&once).0 + 60);

    harness.tables = recovered_at(2, &harness.tables, NOW + 3_600_000);
    assert!(harness.tables.version() > twice.version());
    harness.controller = Controller::new(ControlSettings::default());
    harness.register(2);
    harness.lead();
    harness.pass(100, &[2]);
    harness.seal(2, S1, LAST);
    harness.pass(2_000, &[2]);
    let ours = harness.entry(S1).epoch;
    assert_eq!((harness.primary(S1), harness.entry(S1).begun), (2, None));

    harness.register(1);
    harness.report(1, S1, theirs, theirs, 0);
    if harness.entry(S1).begun.is_some() {
        harness.seal(2, S1, LogPosition::new(ours.0, 10));
        harness.pass(2_000, &[1, 2]);
    }
    assert_ne!(harness.entry(S1).epoch, theirs, "it has two primaries");
    assert!(ours.0 > theirs.0 + 3_000, "{ours} after {theirs}");
}

#[test]
fn a_recovery_whose_clock_is_behind_goes_on_far_above_the_one_before() {
    let once = recovered_at(1, &founded().tables, NOW);
    let twice = recovered_at(1, &once, NOW - 3_600_000);
    assert!(begun(&twice).0 > begun(&once).0 + 1_000_000);
}

/// Three recoveries, with clocks that disagree in every way. Whichever site wins, its epochs are the higher ones.
#[test]
fn the_recovery_that_wins_has_the_higher_epochs_whatever_the_clocks_say() {
    let folder = founded().tables;
    let first = recovered_at(1, &folder, NOW);
    let times = [NOW - 7_000_000, NOW - 60_000, NOW + 500, NOW + 600_000];
    for (here, there) in times.iter().flat_map(|a| times.map(|b| (*a, b + 20_000))) {
        let ours = recovered_at(1, &first, here);
        for known_there in [&folder, &first] {
            let theirs = recovered_at(2, known_there, there);
            let order = ours.version().recovery.cmp(&theirs.version().recovery);
            assert!(order.is_ne(), "one number at {here} and {there}");
            assert_eq!(begun(&ours).cmp(&begun(&theirs)), order, "{here} {there}");
        }
    }
}

/// A shard runs no new request by tables of a lower revision than those by which it forgot a session. It may have the only copy.
#[test]
fn a_later_recovery_begins_above_the_revisions_that_earlier_ones_led_to() {
    let folder = founded().tables;
    let once = recovered_at(1, &folder, NOW);
    let twice = recovered_at(1, &once, NOW + 60_000);
    let later = recovered_at(2, &folder, NOW + 600_000);
    // The managers gave a thousand a second meanwhile.
    assert!(twice.revision().0 > once.revision().0 + 60_000);
    assert!(later.revision().0 > twice.revision().0 + 540_000);
}

/// Copies of two namespaces would pass for copies of one shard.
#[test]
fn the_largest_namespaces_of_two_sites_have_no_shard_in_common() {
    let mut harness = founded();
    let folder = harness.tables.clone();
    let [earlier, later] = [(1, NOW), (2, NOW + 60_000)].map(|(n, now_ms)| {
        harness.tables = recovered_at(n, &folder, now_ms);
        harness.apply(Command::CreateNamespace {
            name: format!("of{n}"),
            shards: understudy_proto::limits::SHARDS_PER_NAMESPACE_MAX,
            settings: NamespaceSettings::default(),
        });
        let made = harness.tables.namespace_by_name(&format!("of{n}"));
        made.unwrap().clone()
    });
    assert!(earlier.shard_ids().all(|shard| shard < later.first_shard));
}
