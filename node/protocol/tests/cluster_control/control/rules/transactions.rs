//! Tests how the leader sums up the transactions in doubt that the nodes report.

use super::*;

#[test]
fn transactions_in_doubt_are_summed_from_the_latest_heartbeats() {
    let mut harness = LeaderHarness::new();
    let namespace = NamespaceId(1);
    let mut report = |n, in_doubt: Option<(u64, u64)>| {
        let in_doubt = in_doubt.map(|(count, oldest_ms)| (namespace, InDoubt { count, oldest_ms }));
        let request = HeartbeatRequest {
            in_doubt: Vec::from_iter(in_doubt),
            ..harness.heartbeat(n)
        };
        harness.send(request);
        let (now, tables) = (harness.now, &harness.tables);
        let problems = harness.controller.node_problems(now, tables).unwrap();
        let sum = problems.in_doubt.unwrap().remove(&namespace);
        sum.map(|it| (it.count, it.oldest_ms))
    };
    assert_eq!(report(1, Some((2, 40_000))), Some((2, 40_000)));
    assert_eq!(report(2, Some((3, 5))), Some((5, 40_000)));
    assert_eq!(report(1, None), Some((3, 5)));
    assert_eq!(report(2, None), None);
}
