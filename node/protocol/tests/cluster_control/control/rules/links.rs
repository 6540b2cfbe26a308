//! Tests broken links between nodes that all reach the managers: which replicas are degraded, and when a primary is
//! replaced.

use super::*;
use crate::cluster_control::builders::{complete_request, drop_request, lease_change, with_mode};
use understudy_protocol::control::DegradationCause::{self, LinkBroken, NoProgress};
use understudy_protocol::policy::ConflictPolicy;

/// A leader, and nodes whose reports follow from the state of the links between them.
struct Cluster {
    harness: LeaderHarness,
    nodes: Vec<u64>,
    /// The broken links, as (from, to).
    broken: BTreeSet<(u64, u64)>,
    /// Links that a large message occupies.
    slow: BTreeSet<(u64, u64)>,
    /// Nodes whose internal port the leader does not reach.
    unsealable: BTreeSet<u64>,
    /// Nodes whose seals take two seconds, like those of a witness that has just confirmed a lease.
    slow_to_seal: BTreeSet<u64>,
    delayed_seals: Vec<(Instant, SealRequest)>,
    /// Nodes that replicate, but whose heartbeats do not reach the leader.
    mute: BTreeSet<u64>,
    /// Nodes of a version without link reports.
    old: BTreeSet<u64>,
    /// Nodes that store nothing from their primaries, although messages arrive.
    stuck: BTreeSet<u64>,
    /// Nodes that store chunks of a snapshot.
    staging: BTreeSet<u64>,
    writes: bool,
    logs: BTreeMap<(u64, ShardId), LogPosition>,
    /// The broken links of each node, from the leader's last response.
    notified: BTreeMap<u64, Vec<Link>>,
    hand_overs: Vec<HandOver>,
}

impl Cluster {
    fn new(nodes: u64, shards: u32, copies: u32) -> Cluster {
        let settings = NamespaceSettings {
            copies,
            ..NamespaceSettings::default()
        };
        Cluster::with(nodes, shards, settings)
    }

    fn with(nodes: u64, shards: u32, settings: NamespaceSettings) -> Cluster {
        let mut harness = LeaderHarness::empty(ControlSettings::default(), FeatureLevel::KNOWN);
        (1..=nodes).for_each(|n| harness.register(n));
        harness.elect();
        let mut cluster = Cluster {
            harness,
            nodes: (1..=nodes).collect(),
            broken: BTreeSet::new(),
            slow: BTreeSet::new(),
            unsealable: BTreeSet::new(),
            slow_to_seal: BTreeSet::new(),
            delayed_seals: Vec::new(),
            mute: BTreeSet::new(),
            old: BTreeSet::new(),
            stuck: BTreeSet::new(),
            staging: BTreeSet::new(),
            writes: false,
            logs: BTreeMap::new(),
            notified: BTreeMap::new(),
            hand_overs: Vec::new(),
        };
        cluster.run(1);
        cluster.harness.create("main", shards, settings);
        cluster.run(3);
        assert_eq!(cluster.degraded(), []);
        cluster
    }

    /// A firewall in front of the node's internal port.
    fn block_port(&mut self, node: u64) {
        let others = self.nodes.iter().filter(|other| **other != node);
        self.broken.extend(others.map(|other| (*other, node)));
        self.unsealable.insert(node);
    }

    fn block_outgoing(&mut self, node: u64) {
        let others = self.nodes.iter().filter(|other| **other != node);
        self.broken.extend(others.map(|other| (node, *other)));
    }

    fn set_lease(&mut self, ms: u64) {
        self.harness.apply(Command::SetSettings(lease_change(ms)));
        self.run(1);
    }

    fn repair(&mut self) {
        self.broken.clear();
        self.unsealable.clear();
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            let now = self.harness.now + Duration::from_millis(100);
            self.harness.now = now;
            self.harness.step(Input::QuorumAcked { sent: now });
            let due = self.delayed_seals.extract_if(.., |(at, _)| *at <= now);
            for (_, request) in due.collect::<Vec<_>>() {
                self.seal(request);
            }
            let traffic = self.replicate();
            for node in self.nodes.clone() {
                if !self.mute.contains(&node) {
                    self.beat(node, &traffic);
                }
            }
            self.deliver(Input::Tick { wall_ms: 0 });
        }
    }

    /// Primaries send replication heartbeats (pulses) and records, and replicas respond. Returns the links that
    /// delivered something.
    fn replicate(&mut self) -> BTreeSet<(u64, u64)> {
        let mut traffic = BTreeSet::new();
        for (shard, row) in self.harness.tables.shards() {
            let Some(primary) = row.primary.map(|process| process.node.0) else {
                continue;
            };
            let head = self.logs.entry((primary, *shard)).or_default();
            if row.begun.is_none() && (self.writes || head.epoch < row.epoch) {
                *head = LogPosition::new(row.epoch.0, head.version.0 + 1);
            }
            let head = *head;
            for replica in row.copies().skip(1).map(|replica| replica.node.0) {
                // A node opens a replica as soon as the row names it.
                self.logs.entry((replica, *shard)).or_default();
                let (there, back) = ((primary, replica), (replica, primary));
                if self.broken.contains(&there) || !self.nodes.contains(&replica) {
                    continue;
                }
                traffic.insert(there);
                if self.slow.contains(&there) || self.broken.contains(&back) {
                    continue;
                }
                traffic.insert(back);
                if !self.stuck.contains(&replica) {
                    self.logs.insert((replica, *shard), head);
                }
            }
        }
        traffic
    }

    fn beat(&mut self, node: u64, traffic: &BTreeSet<(u64, u64)>) {
        let senders = |links: &BTreeSet<(u64, u64)>| -> BTreeSet<NodeId> {
            let incoming = links.iter().filter(|(_, to)| *to == node);
            incoming.map(|(from, _)| NodeId(*from)).collect()
        };
        let mut request = self.harness.heartbeat(node);
        request.links = (!self.old.contains(&node)).then(|| LinkReport {
            heard: senders(traffic),
            partial: senders(&self.slow),
        });
        let transfer_batches = request.sequence * u64::from(self.staging.contains(&node));
        let logs = self.logs.iter().filter(|((of, _), _)| *of == node);
        let reports = logs.map(|((_, shard), last)| ReplicaReport {
            shard: *shard,
            present: true,
            last: *last,
            promised: last.epoch,
            followed: last.epoch,
            orphans: 0,
            damaged: false,
            transfer_batches,
            split: None,
        });
        request.reports = reports.collect();
        request.asks = self.completions(node);
        self.deliver(Input::Heartbeat(request));
    }

    /// The node's requests to make secondaries of joining replicas that have caught up.
    fn completions(&self, node: u64) -> Vec<AssignmentRequest> {
        let mut requests = Vec::new();
        for (shard, row) in self.harness.tables.shards() {
            let has_all = |replica: &&ReplicaId| {
                self.logs.get(&(replica.node.0, *shard)) == self.logs.get(&(node, *shard))
            };
            let complete = row.joining.iter().filter(has_all);
            requests.extend(
                complete.map(|replica| complete_request(*shard, row.epoch, row.revision, *replica)),
            );
        }
        requests
    }

    fn deliver(&mut self, input: Input) {
        for action in self.harness.step(input) {
            match action {
                Action::Seal(request) if self.slow_to_seal.contains(&request.to.node.0) => {
                    let due = self.harness.now + Duration::from_millis(2_000);
                    self.delayed_seals.push((due, request));
                }
                Action::Seal(request) => self.seal(request),
                Action::HandOver(request) => self.hand_overs.extend(request.hand_overs),
                Action::RespondToHeartbeat(HeartbeatResponse {
                    process,
                    outcome: HeartbeatOutcome::Taken(taken),
                    ..
                }) => drop(self.notified.insert(process.node.0, taken.broken_links)),
                _ => {}
            }
        }
    }

    fn seal(&mut self, request: SealRequest) {
        let node = request.to.node.0;
        if self.unsealable.contains(&node) || !self.nodes.contains(&node) {
            return;
        }
        let sealed = |seal: &Seal| {
            let last = self.logs.get(&(node, seal.shard)).copied();
            let last = last.unwrap_or_default();
            (seal.claim(), SealOutcome::Sealed { last })
        };
        let seals = request.seals.iter().map(sealed).collect();
        let from = request.to;
        self.deliver(Input::SealResponse(SealResponse { from, seals }));
    }

    /// Returns the degraded links as (from, to, cause).
    fn degraded(&self) -> Vec<(u64, u64, DegradationCause)> {
        let harness = &self.harness;
        let found = harness
            .controller
            .degradations(harness.now, &harness.tables);
        let found = found.unwrap().into_iter();
        found
            .map(|it| (it.link.from.0, it.link.to.0, it.cause))
            .collect()
    }

    fn row(&self) -> &ShardRow {
        self.harness.row(S1)
    }

    fn primaries(&self) -> BTreeSet<u64> {
        let shards = self.harness.tables.shards().keys();
        shards.map(|shard| self.harness.primary(*shard)).collect()
    }

    fn assert_no_failover(&self) {
        assert_eq!((self.row().epoch, self.row().begun), (Epoch(1), None));
    }

    fn copies(&self) -> BTreeSet<u64> {
        self.row()
            .complete_replicas()
            .map(|replica| replica.node.0)
            .collect()
    }
}

#[test]
fn a_break_in_either_direction_is_reported_in_an_idle_shard_until_it_is_repaired() {
    for (from, to) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::new(3, 1, 3);
        assert_eq!(cluster.harness.primary(S1), 1);
        cluster.broken.insert((from, to));
        cluster.run(1);
        assert_eq!(cluster.degraded(), [], "a short interruption");
        cluster.run(60);
        assert_eq!(cluster.degraded(), [(from, to, LinkBroken)]);
        let link = Link {
            from: NodeId(from),
            to: NodeId(to),
        };
        let notified = [1, 2, 3].map(|node| cluster.notified[&node].clone());
        assert_eq!(notified, [vec![link], vec![link], vec![]]);
        cluster.assert_no_failover();
        cluster.repair();
        cluster.run(1);
        assert_eq!(cluster.degraded(), []);
        assert!(cluster.notified.values().all(Vec::is_empty));
    }
}

#[test]
fn an_isolated_primary_is_replaced_and_an_open_cut_waits_for_its_tail() {
    for block in [Cluster::block_port, Cluster::block_outgoing] {
        let mut cluster = Cluster::new(3, 1, 3);
        cluster.writes = true;
        block(&mut cluster, 1);
        cluster.run(4);
        cluster.assert_no_failover();
        cluster.run(120);
        assert_eq!(cluster.row().epoch, Epoch(2), "exactly one failover");
        assert_ne!(cluster.harness.primary(S1), 1);
        let old = cluster.harness.process(1).copy();
        assert!(cluster.row().is_in_open_cut(old) && cluster.row().has_replica(old));
        assert_eq!(cluster.degraded().len(), 1);
        cluster.repair();
        cluster.run(2);
        assert_eq!(cluster.degraded(), []);
        assert_eq!(cluster.row().open_cuts, []);
    }
}

#[test]
fn no_primary_moves_to_an_unreachable_node_until_it_is_reachable_again() {
    let mut cluster = Cluster::new(3, 6, 3);
    cluster.block_port(3);
    cluster.run(10);
    assert_eq!(cluster.primaries(), [1, 2].into());
    cluster
        .harness
        .create("later", 3, NamespaceSettings::default());
    cluster.run(1);
    assert_eq!(cluster.primaries(), [1, 2].into());
    let (shard, target) = (S1, cluster.harness.process(3).copy());
    cluster.deliver(Input::TransferRequested { shard, target });
    cluster.run(90);
    assert_eq!(cluster.hand_overs, []);
    cluster.repair();
    cluster.run(70);
    assert_eq!(cluster.hand_overs[0].target, target, "balancing");
}

#[test]
fn primaries_do_not_flap_when_no_node_reaches_another() {
    for (shards, epochs) in [(1, 2), (3, 1)] {
        let mut cluster = Cluster::new(3, shards, 3);
        (1..=3).for_each(|node| cluster.block_outgoing(node));
        cluster.run(200);
        // With one shard the link between the secondaries is unknown until it has been tried.
        assert_eq!(cluster.row().epoch, Epoch(epochs), "{shards} shards");
    }
}

#[test]
fn no_failover_begins_whose_seals_would_not_arrive() {
    let mut cluster = Cluster::new(3, 1, 3);
    (1..=3).for_each(|node| cluster.block_port(node));
    cluster.run(60);
    cluster.assert_no_failover();
}

#[test]
fn a_primary_stays_when_its_secondaries_are_down() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.writes = true;
    cluster.nodes = vec![1];
    cluster.run(60);
    cluster.assert_no_failover();
    assert_eq!(cluster.degraded(), []);
}

#[test]
fn writes_that_a_secondary_has_are_not_cut_off_while_it_is_down() {
    let mut cluster = Cluster::new(4, 1, 4);
    cluster.writes = true;
    cluster.broken.extend([(1, 2), (1, 3)]);
    cluster.run(10);
    cluster.nodes = vec![1, 2, 3];
    cluster.run(60);
    cluster.assert_no_failover();
}

#[test]
fn a_new_leader_keeps_the_primary_while_the_position_of_a_secondary_is_unknown() {
    let mut cluster = Cluster::new(4, 1, 4);
    cluster.writes = true;
    cluster.broken.extend([(1, 2), (1, 3)]);
    cluster.run(10);
    cluster.nodes = vec![1, 2, 3];
    cluster.harness.elect();
    cluster.run(20);
    cluster.assert_no_failover();
}

#[test]
fn the_most_advanced_secondary_replaces_an_isolated_primary_although_it_is_slow_to_seal() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.writes = true;
    cluster.broken.insert((1, 2));
    cluster.run(5);
    cluster.slow_to_seal.insert(3);
    cluster.block_outgoing(1);
    cluster.run(20);
    assert_eq!(cluster.row().epoch, Epoch(2));
    assert_eq!(cluster.harness.primary(S1), 3);
}

#[test]
fn pulses_at_the_pace_of_a_lease_that_was_just_shortened_cause_no_failover() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.set_lease(20_000);
    cluster.set_lease(1_000);
    // The primary's next pulses are due in half of the old lease.
    cluster.block_outgoing(1);
    cluster.run(10);
    cluster.repair();
    cluster.run(20);
    cluster.assert_no_failover();
}

#[test]
fn a_primary_stays_while_it_replicates_to_a_node_that_has_lost_the_managers() {
    let mut cluster = Cluster::new(4, 1, 4);
    cluster.mute.insert(4);
    cluster.broken.extend([(1, 2), (1, 3)]);
    cluster.run(20);
    cluster.assert_no_failover();
}

#[test]
fn the_replaced_store_of_a_secondary_does_not_keep_an_isolated_primary() {
    let mut cluster = Cluster::new(4, 1, 4);
    cluster.block_outgoing(1);
    cluster.nodes = vec![1, 2, 3];
    cluster.run(2);
    cluster.harness.register_as(Registration {
        name: "n4".to_string(),
        store: StoreId(44),
        launch: LaunchId("with an empty disk".to_string()),
        ..Registration::default()
    });
    assert_eq!(cluster.harness.process(4).copy().store, StoreId(44));
    cluster.harness.elect();
    cluster.run(20);
    assert_eq!(cluster.row().epoch, Epoch(2));
}

#[test]
fn no_failover_begins_before_the_witnesses_have_run_for_the_longest_lease() {
    let mut cluster = Cluster::new(3, 1, 3);
    assert!(!cluster.row().witnesses.is_empty());
    cluster.set_lease(30_000);
    cluster.set_lease(1_000);
    cluster.run(40);
    cluster.block_port(1);
    cluster.run(30);
    cluster.assert_no_failover();
    cluster.run(15);
    assert_eq!(cluster.row().epoch, Epoch(2));
}

#[test]
fn an_isolated_primary_stays_if_a_failover_would_discard_its_writes() {
    let settings = NamespaceSettings {
        conflicts: ConflictPolicy::Discard,
        ..NamespaceSettings::default()
    };
    let mut cluster = Cluster::with(3, 1, settings);
    cluster.block_outgoing(1);
    cluster.run(60);
    assert_eq!(cluster.degraded().len(), 2);
    cluster.assert_no_failover();
}

#[test]
fn the_leader_does_not_wait_for_a_successor_that_has_stopped_responding() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.writes = true;
    cluster.broken.insert((1, 2));
    cluster.run(5);
    cluster.slow_to_seal.insert(3);
    cluster.block_outgoing(1);
    for _ in 0..20 {
        if cluster.row().begun.is_none() {
            cluster.run(1);
        }
    }
    cluster.unsealable.insert(3);
    cluster.run(2);
    assert_eq!(cluster.harness.primary(S1), 2);
}

#[test]
fn a_slow_link_is_neither_degraded_nor_a_reason_for_a_failover() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.writes = true;
    cluster.slow.extend([(1, 2), (1, 3)]);
    cluster.run(60);
    assert_eq!(cluster.degraded(), []);
    cluster.assert_no_failover();
}

#[test]
fn a_replica_that_does_not_advance_over_a_working_link_is_degraded_unless_it_takes_a_snapshot() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.stuck.extend([2, 3]);
    cluster.staging.insert(3);
    cluster.run(20);
    assert_eq!(cluster.degraded(), [], "no copy lacks anything");
    cluster.writes = true;
    cluster.run(20);
    assert_eq!(cluster.degraded(), [(1, 2, NoProgress)]);
    cluster.assert_no_failover();
    cluster.stuck.clear();
    cluster.run(1);
    assert_eq!(cluster.degraded(), []);
}

#[test]
fn a_link_that_keeps_failing_for_a_moment_does_not_hide_a_stuck_replica() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.writes = true;
    cluster.stuck.insert(2);
    for _ in 0..10 {
        cluster.broken.insert((1, 2));
        cluster.run(1);
        cluster.repair();
        cluster.run(1);
    }
    assert_eq!(cluster.degraded(), [(1, 2, NoProgress)]);
}

#[test]
fn nothing_is_concluded_from_nodes_of_an_earlier_version() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.old.extend([2, 3]);
    cluster.writes = true;
    cluster.run(60);
    assert_eq!(cluster.degraded(), []);
    cluster.assert_no_failover();
}

#[test]
fn with_two_nodes_the_break_is_reported_and_the_primary_stays() {
    let mut cluster = Cluster::new(2, 1, 2);
    cluster.block_port(1);
    cluster.run(60);
    assert_eq!(cluster.degraded(), [(2, 1, LinkBroken)]);
    cluster.assert_no_failover();
}

#[test]
fn two_replicas_end_up_on_the_two_nodes_that_reach_each_other() {
    for (blocked, left, epoch) in [(1, [2, 3], 2), (2, [1, 3], 1)] {
        let mut cluster = Cluster::new(3, 1, 2);
        assert_eq!(cluster.copies(), [1, 2].into());
        cluster.block_port(blocked);
        cluster.run(25);
        assert_eq!(cluster.copies(), left.into());
        assert_eq!(cluster.row().epoch, Epoch(epoch));
    }
}

#[test]
fn an_unreachable_replica_is_replaced_as_late_as_one_whose_node_is_down() {
    let mut cluster = Cluster::new(4, 1, 3);
    cluster.block_port(3);
    cluster.run(25);
    assert!(!cluster.row().has_replica(cluster.harness.process(4).copy()));
    cluster.run(10);
    assert_eq!(cluster.copies(), [1, 2, 4].into());
}

#[test]
fn an_in_sync_primary_that_commits_nothing_stays_while_its_replicas_catch_up() {
    let settings = with_mode(ReplicationMode::InSync);
    let mut cluster = Cluster::with(3, 1, settings);
    cluster.writes = true;
    cluster.slow.extend([(1, 2), (1, 3)]);
    for node in [2, 3] {
        let mut request = cluster.harness.heartbeat(1);
        request.asks = vec![drop_request(
            S1,
            Epoch(1),
            cluster.row().revision,
            cluster.harness.process(node).copy(),
        )];
        cluster.deliver(Input::Heartbeat(request));
    }
    assert!(!cluster.row().can_commit());
    cluster.run(30);
    cluster.assert_no_failover();
    cluster.slow.clear();
    cluster.block_port(1);
    cluster.run(8);
    assert_ne!(cluster.harness.primary(S1), 1);
}
