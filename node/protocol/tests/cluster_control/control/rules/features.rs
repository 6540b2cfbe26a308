//! Tests when the feature level rises, and which members it waits for.

use super::*;

const OLD: FeatureLevel = FeatureLevel::RELEASED;
const NEW: FeatureLevel = FeatureLevel(2);

impl LeaderHarness {
    fn beats_with(&mut self, n: u64, knows: FeatureLevel) -> Option<HeartbeatOutcome> {
        let request = HeartbeatRequest {
            knows,
            ..self.heartbeat(n)
        };
        self.send(request)
    }

    /// Reports the feature levels of three managers, and returns the cluster's level afterwards.
    fn report_managers(&mut self, levels: [Option<FeatureLevel>; 3]) -> FeatureLevel {
        let levels = (101..).map(NodeId).zip(levels).collect();
        self.step(Input::ManagerLevels(levels));
        self.tables.feature_level()
    }
}

#[test]
fn one_process_after_the_other_is_upgraded_and_then_the_level_rises() {
    let mut harness = LeaderHarness::served(OLD);
    let (old, new) = (Some(OLD), Some(NEW));
    assert_eq!(harness.report_managers([new, old, old]), OLD);
    assert_eq!(harness.report_managers([new, new, old]), OLD);
    for n in 1..=3 {
        assert_eq!(harness.report_managers([new; 3]), OLD, "before node {n}");
        let known = harness.controller.member_levels(&harness.tables).unwrap();
        assert_eq!((known.common(), known.newest()), (old, new));
        harness.beats_with(n, NEW);
    }
    assert_eq!(
        harness.report_managers([new, None, new]),
        OLD,
        "one does not answer"
    );
    assert_eq!(harness.report_managers([new; 3]), NEW);
}

#[test]
fn the_level_rises_to_what_all_know_and_not_to_what_some_know() {
    let mut harness = LeaderHarness::served(OLD);
    harness.beats_with(1, FeatureLevel(4));
    harness.beats_with(2, FeatureLevel(3));
    harness.beats_with(3, NEW);
    let newest = Some(FeatureLevel(4));
    assert_eq!(harness.report_managers([newest; 3]), NEW);
}

#[test]
fn operator_can_hold_and_release_the_level() {
    let mut harness = LeaderHarness::served(OLD);
    (1..=3).for_each(|n| drop(harness.beats_with(n, NEW)));
    harness.apply(hold_feature_level(Some(OLD)));
    assert_eq!(harness.report_managers([Some(NEW); 3]), OLD);
    harness.apply(hold_feature_level(None));
    assert_eq!(harness.report_managers([Some(NEW); 3]), NEW);
}

#[test]
fn a_node_that_is_down_is_waited_for_while_it_may_be_needed() {
    let mut harness = LeaderHarness::served(OLD);
    harness.register(4);
    (1..=3).for_each(|n| drop(harness.beats_with(n, NEW)));
    assert_eq!(
        harness.report_managers([Some(NEW); 3]),
        OLD,
        "it registered, and may be of any version"
    );
    harness.set_down(4);
    harness.set_down(3);
    assert_eq!(
        harness.report_managers([Some(NEW); 3]),
        OLD,
        "shards name copies of node 3"
    );
    let known = harness.controller.member_levels(&harness.tables).unwrap();
    let nodes: Vec<_> = known.nodes.into_iter().collect();
    let new = Some(NEW);
    assert_eq!(
        nodes,
        [(NodeId(1), new), (NodeId(2), new), (NodeId(3), None)]
    );
    harness.apply(Command::DeleteNamespace {
        name: "main".to_string(),
    });
    assert_eq!(harness.report_managers([Some(NEW); 3]), NEW);
}

#[test]
fn old_node_that_missed_a_level_rise_is_refused() {
    let mut harness = LeaderHarness::served(OLD);
    harness.register(4);
    harness.set_down(4);
    (1..=3).for_each(|n| drop(harness.beats_with(n, NEW)));
    assert_eq!(harness.report_managers([Some(NEW); 3]), NEW);
    let refused = HeartbeatOutcome::Refused(HeartbeatRefusal::Superseded);
    assert_eq!(harness.beats_with(4, OLD), Some(refused));
    assert!(matches!(
        harness.beats_with(4, NEW),
        Some(HeartbeatOutcome::Taken(_))
    ));
}
