//! Tests the cluster time of a leader and three nodes whose wall clocks are wrong.

use super::*;
use crate::cluster_control::builders::raise_clock;
use understudy_protocol::control::NodeControl;
use understudy_protocol::tables::clock::request_reset;

const HOUR: i64 = 3_600_000;
const START_MS: u64 = 1_800_000_000_000;

struct Machines {
    harness: LeaderHarness,
    nodes: BTreeMap<u64, NodeControl>,
    /// How far each node's wall clock is ahead. The leader runs on the third machine.
    errors: [i64; 3],
}

impl Machines {
    fn start(errors: [i64; 3]) -> Machines {
        let mut machines = Machines {
            harness: LeaderHarness::new(),
            nodes: BTreeMap::new(),
            errors,
        };
        machines.restart_all(&[1, 2, 3], 0);
        machines
    }

    fn restart_nodes(&mut self, nodes: &[u64]) {
        let start = |n: &u64| {
            (
                *n,
                NodeControl::new(
                    self.harness.process(*n),
                    vec![NodeId(9)],
                    Duration::from_millis(100),
                ),
            )
        };
        self.nodes = nodes.iter().map(start).collect();
    }

    fn restart_manager(&mut self) {
        self.harness.controller = Controller::new(ControlSettings::default());
    }

    fn restart_all(&mut self, nodes: &[u64], after_ms: u64) {
        self.restart_nodes(nodes);
        self.restart_manager();
        self.elect_after(after_ms);
    }

    fn elect_after(&mut self, ms: u64) {
        self.harness.now = self.harness.now + Duration::from_millis(ms);
        self.harness.elect();
        self.run(6_000);
    }

    fn real_ms(&self) -> u64 {
        START_MS + self.harness.now.0 / 1_000
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            let now = self.harness.now + Duration::from_millis(100);
            self.harness.now = now;
            let walls = self
                .errors
                .map(|error| self.real_ms().saturating_add_signed(error));
            self.harness.step(Input::QuorumAcked { sent: now });
            for (n, node) in &mut self.nodes {
                let (to, request) = node
                    .next_heartbeat(now, walls[*n as usize - 1], true)
                    .unwrap();
                let (process, sequence) = (request.process, request.sequence);
                let outcome = self.harness.send(request).unwrap();
                node.on_response(
                    now,
                    to,
                    HeartbeatResponse {
                        process,
                        sequence,
                        outcome,
                    },
                );
            }
            self.harness.step(Input::Tick { wall_ms: walls[2] });
        }
    }

    #[track_caller]
    fn assert_ahead(&self, expected_ms: i64, tolerance_ms: u64) {
        let time = self.nodes[&3].cluster_time(self.harness.now).unwrap();
        for bound in [time.earliest_ms, time.latest_ms] {
            let ahead = bound as i64 - self.real_ms() as i64;
            assert!(
                ahead.abs_diff(expected_ms) <= tolerance_ms,
                "{ahead} ms ahead"
            );
        }
    }

    fn problems(&self) -> understudy_protocol::control::NodeProblems {
        self.harness
            .controller
            .node_problems(self.harness.now, &self.harness.tables)
            .unwrap()
    }
}

#[test]
fn the_tables_clock_keeps_time_while_one_manager_leads() {
    let mut machines = Machines::start([0; 3]);
    machines.run(600_000);
    machines.assert_ahead(0, 2);
    assert!(machines.real_ms() - machines.harness.tables.clock_ms() <= 1_000);
}

#[test]
fn one_wrong_clock_is_reported_and_does_not_move_the_time() {
    for error in [2 * HOUR, -2 * HOUR] {
        let mut machines = Machines::start([0, 0, error]);
        machines.nodes.remove(&1);
        machines.restart_manager();
        machines.elect_after(10_000);
        machines.run(100_000);
        machines.assert_ahead(0, 5);
        assert_eq!(
            Vec::from_iter(machines.problems().node_clocks.into_keys()),
            [NodeId(3)]
        );
    }
}

#[test]
fn corrected_clocks_are_approached_slowly_until_the_operator_resets_the_time() {
    for error in [HOUR, -HOUR] {
        let mut machines = Machines::start([error; 3]);
        machines.errors = [0; 3];
        machines.restart_manager();
        machines.elect_after(1_000);
        machines.assert_ahead(error, 50);
        machines.run(100_000);
        machines.assert_ahead(error - 400 * error.signum(), 50);
        assert_eq!(machines.problems().node_clocks.len(), 3);

        machines.harness.apply(request_reset());
        machines.run(5_000);
        machines.assert_ahead(0, 5);
        machines.restart_all(&[1, 2, 3], 1_000);
        machines.assert_ahead(0, 10);
    }
}

#[test]
fn a_manager_carries_the_time_while_no_node_runs() {
    let mut machines = Machines::start([0; 3]);
    machines.errors = [HOUR; 3];
    machines.restart_nodes(&[1, 2, 3]);
    machines.elect_after(20_000);
    machines.assert_ahead(0, 1_500);
}

#[test]
fn after_a_stop_of_the_whole_cluster_a_majority_of_all_nodes_sets_the_time() {
    let mut machines = Machines::start([0; 3]);
    machines.errors = [0, 0, 2 * HOUR];
    machines.restart_all(&[3], 600_000);
    assert_eq!(machines.nodes[&3].cluster_time(machines.harness.now), None);
    assert!(machines.problems().lacks_time);
    machines.restart_all(&[2, 3], 0);
    machines.assert_ahead(0, 10);

    machines.errors = [-HOUR; 3];
    machines.restart_all(&[1, 2, 3], 0);
    machines.assert_ahead(0, 1_500);
}

/// A recovery or a restore can advance the tables' clock.
#[test]
fn a_jump_of_the_tables_clock_does_not_reach_the_nodes() {
    for (jump_ms, lead_ms) in [(60_000, 0), (3_600_000, 3_600_000)] {
        let mut machines = Machines::start([0; 3]);
        let clock = machines.harness.tables.clock_ms();
        machines
            .harness
            .apply(raise_clock(clock, clock + jump_ms, true));
        machines.run(5_000);
        machines.restart_all(&[1, 2, 3], 1_000);
        machines.run(60_000);
        machines.assert_ahead(0, 5);
        assert!(
            machines
                .harness
                .tables
                .clock_ms()
                .abs_diff(machines.real_ms() + lead_ms)
                < 5_000
        );
    }
}
