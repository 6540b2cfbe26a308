//! Tests the leader while all nodes are stopping and a secondary is slow.

use super::*;
use understudy_protocol::control::NodeControl;

/// A failover would seal the primary and its secondaries, which would then receive no more records.
#[test]
fn a_primary_that_writes_no_more_is_not_sealed_while_it_sends_its_log() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let process = harness.process(primary);
    let mut node = NodeControl::new(process, vec![NodeId(9)], Duration::from_millis(100));
    node.claim(S1, Epoch(1));
    node.set_condition(Condition::Stopping);
    node.retire();
    let pass = |harness: &mut LeaderHarness, node: &mut NodeControl, ms: u64| {
        for _ in 0..ms / 10 {
            if let Some((_, request)) = node.next_heartbeat(harness.now, 0, true) {
                harness.send(request);
            }
            harness.run(10, &[]);
        }
    };
    pass(&mut harness, &mut node, 4_000);
    assert_eq!(harness.row(S1).begun, None);
    assert!(!node.holds(S1, Epoch(1), harness.now));

    node.stop_heartbeats();
    pass(&mut harness, &mut node, 1_500);
    assert!(harness.row(S1).begun.is_some());
}
