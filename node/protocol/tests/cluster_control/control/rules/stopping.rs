//! What the leader does while all nodes stop, and a secondary is slow.

use super::*;
use understudy_protocol::control::NodeControl;

/// A failover would seal it and its secondaries, and then they get nothing more.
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
            harness.pass(10, &[]);
        }
    };
    pass(&mut harness, &mut node, 4_000);
    assert_eq!(harness.entry(S1).begun, None);
    assert!(!node.holds(S1, Epoch(1), harness.now));

    node.fall_silent();
    pass(&mut harness, &mut node, 1_500);
    assert!(harness.entry(S1).begun.is_some());
}
