//! Tests how the leader tracks open cuts (failovers after which a store may still have orphans) and counts orphans.

use super::rules::{LeaderHarness, S1, S2};
use std::collections::BTreeMap;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// Longer than `replace_after` and every other timeout of the leader.
const VERY_LONG_MS: u64 = 40_000;

/// Fails over from a primary that went silent and may have an unreplicated tail. Returns its replica and the surviving
/// nodes.
fn with_an_open_cut() -> (LeaderHarness, ReplicaId, Vec<u64>) {
    let mut harness = LeaderHarness::new();
    let gone = harness.process(harness.primary(S1)).copy();
    let others = harness.secondaries(S1);
    harness.run(4_000, &others);
    for n in &others {
        harness.seal(*n, S1, LogPosition::new(1, 5));
    }
    assert_eq!(harness.row(S1).epoch, Epoch(2));
    (harness, gone, others)
}

#[test]
fn absent_store_stays_in_the_open_cut_until_it_is_declared_lost() {
    let (mut harness, gone, others) = with_an_open_cut();
    harness.run(VERY_LONG_MS, &others);
    harness.elect();
    harness.run(VERY_LONG_MS, &others);
    let is_listed = |harness: &LeaderHarness| harness.row(S1).is_in_open_cut(gone);
    assert!(is_listed(&harness), "also after another leader");
    let declared = harness.apply(Command::DeclareStoreLost { copy: gone });
    assert!(declared.response.is_ok());
    assert!(!is_listed(&harness) && harness.row(S1).open_cuts.is_empty());
}

#[test]
fn orphans_are_counted_as_their_nodes_report_them() {
    let (mut harness, gone, others) = with_an_open_cut();
    let n = gone.node.0;
    harness.report(n, S1, Epoch(1), Epoch(2), 7);
    harness.report(n, S2, Epoch(1), Epoch(1), 2);
    harness.report(others[0], S1, Epoch(2), Epoch(2), 1);
    let orphan_counts = |harness: &LeaderHarness| harness.controller.orphans().expect("it leads");
    let nodes = |list: &[(u64, u64)]| -> BTreeMap<NodeId, u64> {
        let each = list.iter();
        each.map(|(node, count)| (NodeId(*node), *count)).collect()
    };
    let mut expected = nodes(&[(n, 9), (others[0], 1)]);
    let reported = orphan_counts(&harness);
    expected.retain(|node, count| reported.get(node) != Some(count));
    assert!(expected.is_empty(), "{expected:?} of {reported:?}");
    // Some orphans are resubmitted. The cut stays open for the rest.
    harness.report(n, S1, Epoch(2), Epoch(2), 3);
    assert_eq!(orphan_counts(&harness)[&NodeId(n)], 5);
    assert!(harness.row(S1).is_in_open_cut(gone));
    harness.report(n, S1, Epoch(2), Epoch(2), 0);
    assert_eq!(orphan_counts(&harness)[&NodeId(n)], 2);
    assert!(!harness.row(S1).is_in_open_cut(gone));
    // A new leader knows of no orphans until the nodes report them.
    harness.elect();
    assert!(!orphan_counts(&harness).contains_key(&NodeId(n)));
}
