//! Tests the leader's rules for agents, which start node processes and report their exits. The tests cover when an exit
//! report ends the wait for a lease, when the leader requests a restart, and when it replaces the node.

use super::*;

impl LeaderHarness {
    fn node(&self, n: u64) -> &NodeRow {
        self.tables.node(NodeId(n)).expect("a registered node")
    }

    pub(super) fn report_exit(&mut self, launch: LaunchId, process: Option<(NodeId, Incarnation)>) {
        self.step(Input::ExitReport(ExitReport { launch, process }));
    }

    /// Registers a new process of the node, started by an agent.
    fn register_with_agent(&mut self, n: u64) {
        self.register_as(Registration {
            name: format!("n{n}"),
            store: StoreId(n.into()),
            launch: LaunchId(format!("launch {n} {}", self.index)),
            agent: format!("machine-{n}:7429"),
            ..Registration::default()
        });
    }
}

fn restarts(actions: &[Action]) -> Vec<RestartRequest> {
    let requests = actions.iter().filter_map(|action| match action {
        Action::Restart(request) => Some(request.clone()),
        _ => None,
    });
    requests.collect()
}

#[test]
fn a_launch_id_alone_names_the_process_that_ended() {
    let mut harness = LeaderHarness::new();
    harness.run(2_000, &[1, 2, 3]);
    let primary = harness.primary(S1);
    let launch = harness.node(primary).launch.clone();
    harness.report_exit(LaunchId::default(), None);
    harness.report_exit(LaunchId("of nobody".to_string()), None);
    assert_eq!(harness.row(S1).begun, None, "nobody was started so");
    harness.report_exit(launch, None);
    harness.seal_secondaries(S1, LogPosition::new(1, 5));
    assert_eq!(harness.row(S1).epoch, Epoch(2), "no wait is left");
}

#[test]
fn a_late_report_of_an_earlier_process_does_nothing_to_a_later_one() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let early = harness.node(primary).launch.clone();
    harness.register(primary);
    harness.run(10, &[1, 2, 3]);
    for n in 1..=3 {
        harness.seal(n, S1, LogPosition::new(1, if n == primary { 9 } else { 5 }));
    }
    assert_eq!(harness.row(S1).primary, Some(harness.process(primary)));
    let (node, later) = (NodeId(primary), Incarnation(2));
    for process in [None, Some((node, Incarnation(1))), Some((node, later))] {
        harness.report_exit(early.clone(), process);
        assert!(!harness.tables.has_ended(harness.process(primary)));
        assert_eq!(harness.row(S1).begun, None, "{process:?}");
    }
}

#[test]
fn a_repeated_report_changes_nothing_more() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let launch = harness.node(primary).launch.clone();
    harness.report_exit(launch.clone(), None);
    let after = harness.tables.revision();
    harness.report_exit(launch, None);
    assert_eq!(harness.tables.revision(), after);
}

#[test]
fn a_report_ends_the_wait_for_the_primary_and_for_no_sealed_replica() {
    let mut harness = LeaderHarness::new();
    harness.run(2_000, &[1, 2, 3]);
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    // An exit report for a secondary does not shorten the wait for the silent primary's lease.
    let launch = harness.node(others[0]).launch.clone();
    harness.report_exit(launch, None);
    harness.request_new_epoch(S1);
    harness.seal(others[1], S1, LogPosition::new(1, 5));
    assert_eq!(harness.primary(S1), primary);
    harness.run(980, &[others[1]]);
    assert_eq!(harness.primary(S1), primary);
    harness.run(40, &[others[1]]);
    assert_eq!(harness.primary(S1), others[1]);
}

#[test]
fn restart_requests_back_off_and_go_only_to_nodes_with_an_agent() {
    let mut harness = LeaderHarness::new();
    harness.register_with_agent(3);
    harness.run(100, &[1, 2, 3]);
    // Both fall silent; only one of them has an agent.
    let down = harness.run(1_100, &[1]);
    assert_eq!(restarts(&down), [], "down, not yet for long");
    assert_eq!(harness.node(3).state, NodeState::Down);
    let first = restarts(&harness.run(2_000, &[1]));
    let expected = RestartRequest {
        process: harness.process(3),
        launch: harness.node(3).launch.clone(),
        agent: "machine-3:7429".to_string(),
    };
    assert_eq!(first, std::slice::from_ref(&expected));
    assert_eq!(restarts(&harness.run(3_800, &[1])), []);
    assert_eq!(restarts(&harness.run(300, &[1])), [expected]);
    // The restarted process registers, and the restart requests stop.
    harness.register_with_agent(3);
    assert_eq!(restarts(&harness.run(20_000, &[1, 3])), []);
}

#[test]
fn crash_looping_node_has_its_replicas_replaced_at_once() {
    let mut harness = LeaderHarness::new();
    harness.register(4);
    harness.run(100, &[1, 2, 3, 4]);
    let spare: Vec<u64> = (1..=4)
        .filter(|n| !has_replica_on(harness.row(S1), *n))
        .collect();
    let secondary = harness.row(S1).secondaries[0].node.0;
    let alive: Vec<u64> = (1..=4).filter(|n| *n != secondary).collect();
    for attempt in 1..=5 {
        assert!(
            !has_replica_on(harness.row(S1), spare[0]),
            "given up after {attempt}"
        );
        let launch = harness.node(secondary).launch.clone();
        harness.run(1_000, &[1, 2, 3, 4]);
        harness.report_exit(launch, None);
        harness.run(100, &alive);
        if attempt < 5 {
            harness.register_with_agent(secondary);
        }
    }
    let joining = &harness.row(S1).joining;
    assert!(joining.iter().any(|c| c.node.0 == spare[0]), "{joining:?}");
}

/// Returns a secondary's node, registered with an agent, and a node without a replica of the shard.
fn with_spare(harness: &mut LeaderHarness) -> (u64, u64) {
    harness.register(4);
    harness.run(100, &[1, 2, 3, 4]);
    let spare = (1..=4)
        .find(|n| !has_replica_on(harness.row(S1), *n))
        .unwrap();
    let secondary = harness.row(S1).secondaries[0].node.0;
    harness.register_with_agent(secondary);
    harness.run(100, &[1, 2, 3, 4]);
    (secondary, spare)
}

#[test]
fn unanswered_restart_requests_continue_and_do_not_replace_the_node() {
    let mut harness = LeaderHarness::new();
    harness.apply(Command::SetSettings(SettingsChange {
        replace_after: Some(Duration::from_millis(600_000)),
        ..SettingsChange::default()
    }));
    let (away, spare) = with_spare(&mut harness);
    let alive: Vec<u64> = (1..=4).filter(|n| *n != away).collect();
    let requests = restarts(&harness.run(70_000, &alive)).len();
    assert!(requests >= 5, "{requests}");
    let requests = restarts(&harness.run(200_000, &alive)).len();
    assert!(requests >= 2, "it is asked on and on: {requests}");
    assert!(
        !has_replica_on(harness.row(S1), spare),
        "the node may come back"
    );
}

#[test]
fn an_exit_counts_once_however_often_it_is_reported_before_it_is_in_the_tables() {
    let mut harness = LeaderHarness::new();
    let (ended, spare) = with_spare(&mut harness);
    let launch = harness.node(ended).launch.clone();
    for _ in 0..6 {
        harness.run(600, &[1, 2, 3, 4]);
        let report = ExitReport {
            launch: launch.clone(),
            process: None,
        };
        // Step the controller directly, so that its proposals are not committed.
        let (now, input) = (harness.now, Input::ExitReport(report));
        let mut proposed = Vec::new();
        let tables = &harness.tables;
        harness.controller.step(now, tables, input, &mut proposed);
        assert!(!proposed.is_empty());
    }
    harness.report_exit(launch, None);
    let alive: Vec<u64> = (1..=4).filter(|n| *n != ended).collect();
    harness.run(1_000, &alive);
    assert!(
        !has_replica_on(harness.row(S1), spare),
        "one exit is no reason"
    );
}

#[test]
fn a_restart_counts_when_its_successor_registers() {
    let mut harness = LeaderHarness::new();
    let (hung, spare) = with_spare(&mut harness);
    let alive: Vec<u64> = (1..=4).filter(|n| *n != hung).collect();
    for attempt in 1..=5 {
        harness.run(1_000, &[1, 2, 3, 4]);
        assert!(
            !has_replica_on(harness.row(S1), spare),
            "given up after {attempt}"
        );
        assert_eq!(restarts(&harness.run(4_000, &alive)).len(), 1);
        harness.register_with_agent(hung);
    }
    harness.run(100, &[1, 2, 3, 4]);
    harness.run(2_000, &alive);
    assert!(
        has_replica_on(harness.row(S1), spare),
        "it hangs again and again"
    );
}

fn has_replica_on(row: &ShardRow, n: u64) -> bool {
    row.copies().any(|c| c.node.0 == n)
}
