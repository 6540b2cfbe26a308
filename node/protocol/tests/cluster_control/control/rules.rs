//! Tests of the leader's rules, and their harness: one controller whose proposals are applied at once.

use crate::cluster_control::builders::create_namespace;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::control::message::*;
use understudy_protocol::control::{Action, ControlSettings, Controller, Input};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::*;
use understudy_protocol::time::{Duration, Instant};

mod agents;
mod assignment_requests;
mod balance;
mod behind;
mod clock;
mod damaged_replica;
mod damaged_store;
mod failovers;
mod features;
mod hand_overs;
mod leases;
mod links;
mod lost_stores;
mod mode_change;
mod near_writers;
mod old_replicas;
mod placement;
mod recovered_sites;
mod safety;
mod sessions;
mod stall;
mod stopping;
mod transactions;
mod witnesses;

pub(super) const S1: ShardId = ShardId(1);
pub(super) const S2: ShardId = ShardId(2);

pub(super) struct LeaderHarness {
    pub(super) now: Instant,
    pub(super) tables: Tables,
    pub(super) controller: Controller,
    /// The sequence number of each process's last heartbeat.
    pub(super) sequences: BTreeMap<ProcessId, u64>,
    /// The Raft index of the last applied command.
    pub(super) index: u64,
    pub(super) term: u64,
    /// The feature level that the processes support.
    pub(super) knows: FeatureLevel,
}

impl LeaderHarness {
    /// Three nodes, two placed shards, and a leader of term 1. All members support the current feature level.
    pub(super) fn new() -> LeaderHarness {
        LeaderHarness::served(FeatureLevel::KNOWN)
    }

    /// Like `new`, with the feature level that the members support.
    fn served(knows: FeatureLevel) -> LeaderHarness {
        let mut harness = LeaderHarness::empty(ControlSettings::default(), knows);
        (1..=3).for_each(|n| harness.register(n));
        harness.create("main", 2, NamespaceSettings::default());
        harness.elect();
        for n in 1..=3 {
            harness.beat(n);
        }
        harness.step(Input::TablesChanged);
        let placed = |s: ShardId| harness.tables.shard(s).unwrap().epoch == Epoch(1);
        assert!(placed(S1) && placed(S2));
        harness
    }

    /// Without nodes, and without a leader.
    fn empty(control: ControlSettings, knows: FeatureLevel) -> LeaderHarness {
        crate::choose_mutant();
        let mut harness = LeaderHarness {
            now: Instant::ZERO + Duration::from_millis(10_000),
            tables: Tables::default(),
            controller: Controller::new(control),
            sequences: BTreeMap::new(),
            index: 0,
            term: 0,
            knows,
        };
        if knows > FeatureLevel::RELEASED {
            let membership = harness.tables.membership_revision();
            let to = knows;
            harness.apply(Command::RaiseFeatureLevel { to, membership });
        }
        harness
    }

    pub(super) fn register(&mut self, n: u64) {
        self.register_as(Registration {
            name: format!("n{n}"),
            store: StoreId(n.into()),
            launch: LaunchId(format!("launch {n} {}", self.index)),
            ..Registration::default()
        });
    }

    /// Registers a process as the owner of the data directory would, retrying with the current revision.
    pub(super) fn register_as(&mut self, registration: Registration) {
        let registration = Registration {
            knows: self.knows,
            ..registration
        };
        let command = Command::RegisterNode(registration.clone());
        if let Err(Refusal::Changed { revision }) = self.apply(command).response {
            let revision = Some(revision);
            self.apply(Command::RegisterNode(Registration {
                revision,
                ..registration
            }));
        }
    }

    fn create(&mut self, name: &str, shards: u32, settings: NamespaceSettings) {
        self.apply(create_namespace(name, shards, settings));
    }

    pub(super) fn set_down(&mut self, n: u64) {
        let (node, state) = (NodeId(n), NodeState::Down);
        let revision = self.tables.node(node).unwrap().revision;
        self.apply(Command::SetNodeState {
            node,
            revision,
            state,
        });
    }

    /// Makes the controller leader of a new term.
    pub(super) fn elect(&mut self) {
        self.term += 1;
        let term = self.term;
        self.step(Input::Elected { term });
        self.step(Input::OwnTermApplied { term });
        self.step(Input::QuorumAcked { sent: self.now });
    }

    pub(super) fn apply(&mut self, command: Command) -> Applied {
        self.index += 1;
        let client = ClientId::from_parts(1, 0);
        let sequence = Sequence(self.index);
        let id = RequestId { client, sequence };
        self.tables.apply(self.index, &Envelope { id, command })
    }

    /// Steps the controller, applies its proposals, and returns all other actions.
    pub(super) fn step(&mut self, input: Input) -> Vec<Action> {
        let mut input = Some(input);
        let mut others = Vec::new();
        while let Some(next) = input.take() {
            let mut out = Vec::new();
            self.controller.step(self.now, &self.tables, next, &mut out);
            for action in out {
                match action {
                    Action::Propose(command) => {
                        self.apply(command);
                        input = Some(Input::TablesChanged);
                    }
                    other => others.push(other),
                }
            }
        }
        others
    }

    /// Advances time by `ms`. The leader keeps its quorum, and only the nodes in `alive` send heartbeats.
    pub(super) fn run(&mut self, ms: u64, alive: &[u64]) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..ms / 10 {
            self.now = self.now + Duration::from_millis(10);
            self.step(Input::QuorumAcked { sent: self.now });
            alive.iter().for_each(|n| {
                self.beat(*n);
            });
            actions.extend(self.step(Input::Tick { wall_ms: 0 }));
        }
        actions
    }

    pub(super) fn process(&self, n: u64) -> ProcessId {
        self.tables.node(NodeId(n)).unwrap().process()
    }

    /// Builds the next heartbeat of node `n`, which claims a lease for each shard that the node leads.
    pub(super) fn heartbeat(&mut self, n: u64) -> HeartbeatRequest {
        let process = self.process(n);
        let sequence = self.sequences.entry(process).or_default();
        *sequence += 1;
        let rows = self.tables.shards().iter();
        let named = rows.filter(|(_, e)| e.primary == Some(process));
        let claims = named.map(|(shard, e)| Claim {
            shard: *shard,
            epoch: e.epoch,
        });
        HeartbeatRequest {
            conflicts: Vec::new(),
            in_doubt: Vec::new(),
            process,
            sequence: *sequence,
            wall_ms: 0,
            time: None,
            condition: Condition::Serving,
            claims: claims.collect(),
            claim_list: None,
            term: 0,
            reports: Vec::new(),
            asks: Vec::new(),
            active: Vec::new(),
            writers: Vec::new(),
            knows: self.knows,
            follows: Revision::ZERO,
            links: None,
        }
    }

    pub(super) fn send(&mut self, request: HeartbeatRequest) -> Option<HeartbeatOutcome> {
        let actions = self.step(Input::Heartbeat(request));
        actions.into_iter().find_map(|a| match a {
            Action::RespondToHeartbeat(response) => Some(response.outcome),
            _ => None,
        })
    }

    /// Sends the next heartbeat of node `n`, and returns the leader's response.
    pub(super) fn beat(&mut self, n: u64) -> Option<HeartbeatOutcome> {
        let request = self.heartbeat(n);
        self.send(request)
    }

    pub(super) fn grants(&mut self, request: HeartbeatRequest) -> Option<Grants> {
        match self.send(request)? {
            HeartbeatOutcome::Taken(taken) => Some(taken.grants),
            HeartbeatOutcome::Refused(why) => panic!("{why:?}"),
        }
    }

    pub(super) fn row(&self, shard: ShardId) -> &ShardRow {
        self.tables.shard(shard).unwrap()
    }

    pub(super) fn primary(&self, shard: ShardId) -> u64 {
        self.row(shard).primary.unwrap().node.0
    }

    pub(super) fn secondaries(&self, shard: ShardId) -> Vec<u64> {
        self.row(shard)
            .secondaries
            .iter()
            .map(|c| c.node.0)
            .collect()
    }

    /// Delivers node `n`'s response to a seal: the replica has promised, and its log ends at `last`.
    pub(super) fn seal(&mut self, n: u64, shard: ShardId, last: LogPosition) -> Vec<Action> {
        let epoch = self.row(shard).begun.expect("a begun failover").epoch;
        let from = self.process(n);
        let seals = vec![(Claim { shard, epoch }, SealOutcome::Sealed { last })];
        self.step(Input::SealResponse(SealResponse { from, seals }))
    }

    pub(super) fn seal_secondaries(&mut self, shard: ShardId, last: LogPosition) {
        for n in self.secondaries(shard) {
            self.seal(n, shard, last);
        }
    }

    pub(super) fn request_new_epoch(&mut self, shard: ShardId) -> Option<HeartbeatOutcome> {
        let primary = self.primary(shard);
        let epoch = self.row(shard).epoch;
        let mut request = self.heartbeat(primary);
        let at_least = epoch.next();
        request.asks = vec![AssignmentRequest::NewEpoch {
            shard,
            epoch,
            at_least,
        }];
        self.send(request)
    }

    /// Sends node `n`'s report on its replica. `followed` is the epoch of the last primary that the replica followed.
    pub(super) fn report(
        &mut self,
        n: u64,
        shard: ShardId,
        followed: Epoch,
        promised: Epoch,
        orphans: u64,
    ) {
        let mut request = self.heartbeat(n);
        request.reports = vec![ReplicaReport {
            shard,
            present: true,
            last: LogPosition::ZERO,
            promised,
            followed,
            orphans,
            damaged: false,
            transfer_batches: 0,
            split: None,
        }];
        self.send(request);
        self.step(Input::TablesChanged);
    }
}

/// Returns the hand-over requests among the actions.
fn handed_over(actions: &[Action]) -> Vec<HandOver> {
    let requests = actions.iter().filter_map(|action| match action {
        Action::HandOver(request) => Some(request.hand_overs.clone()),
        _ => None,
    });
    requests.flatten().collect()
}
