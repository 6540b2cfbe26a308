//! Tests which nodes count as possibly still using older tables.

use super::*;

#[test]
fn node_is_behind_until_it_reports_the_revision_or_exits() {
    let mut harness = LeaderHarness::new();
    let revision = harness.tables.revision();
    let follows = |harness: &mut LeaderHarness, n, follows| {
        let request = HeartbeatRequest {
            follows,
            ..harness.heartbeat(n)
        };
        harness.send(request);
    };
    let behind = |harness: &LeaderHarness| {
        let behind = harness.controller.behind(&harness.tables, revision);
        behind
            .unwrap()
            .iter()
            .map(|node| node.0)
            .collect::<Vec<_>>()
    };
    for n in 1..=3 {
        follows(&mut harness, n, Revision(revision.0 - 1));
    }
    assert_eq!(behind(&harness), [1, 2, 3]);
    follows(&mut harness, 1, revision);
    follows(&mut harness, 2, Revision(revision.0 + 7));
    assert_eq!(behind(&harness), [3]);
    // A silent node may still be running. Only an agent's exit report rules that out.
    let ended = harness.process(3);
    harness.apply(Command::ReportExit {
        node: ended.node,
        incarnation: ended.incarnation,
        launch: harness.tables.node(ended.node).unwrap().launch.clone(),
    });
    assert!(behind(&harness).is_empty());
}
