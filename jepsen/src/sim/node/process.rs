//! The life cycle of a data node's simulated process: start, registration and exit.
//!
//! All decisions are made in `protocol`. This module only connects them to the simulation.

use super::platform::Platform;
use super::running::{Running, Tenure};
use crate::rng::SeededRng;
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use crate::sim::releases::Releases;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{
    ClientId, ProcessId, ReplicaId, RequestId, Revision, Sequence, ShardId, StoreId,
};
use understudy_protocol::control::message::{AssignmentRequest, Condition, ExitReport};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::invariants::Holder;
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::store::DiskSpace;
use understudy_protocol::tables::{
    BootId, Command, CommandResponse, LaunchId, Refusal, Registration,
};
use understudy_protocol::time::Instant;

const POLL_US: u64 = 100_000;

#[derive(Debug)]
pub struct Process {
    pub run: u64,
    node: usize,
    store: StoreId,
    launch: LaunchId,
    registration: RequestId,
    /// The manager that gets the next request.
    target: usize,
    next_poll_us: u64,
    state: State,
    /// The revision of the node's row, as the managers reported it to this process.
    row_revision: Option<Revision>,
}

#[derive(Debug)]
enum State {
    Registering,
    Running(Box<Running>),
    /// The process is about to exit, for example because it was superseded or its disk failed.
    Ending,
}

impl State {
    fn end_if(&mut self, must_exit: bool) {
        if must_exit {
            *self = State::Ending;
        }
    }
}

impl Process {
    pub fn start(node: usize, run: u64, store: StoreId, env: &Env, rng: &mut SeededRng) -> Process {
        let client = ClientId::from_parts(wall_ms(env.now_us()), rng.next_u128() >> 54);
        Process {
            run,
            node,
            store,
            launch: LaunchId(format!("n{}-{run}", node + 1)),
            registration: RequestId {
                client,
                sequence: Sequence(run),
            },
            target: rng.index(env.world.cluster.managers),
            next_poll_us: 0,
            state: State::Registering,
            row_revision: None,
        }
    }

    pub fn id(&self) -> Option<ProcessId> {
        self.running().map(|running| running.id)
    }

    pub fn has_cluster_time(&self) -> bool {
        self.running()
            .is_some_and(|it| it.control.cluster_time(Default::default()).is_some())
    }

    fn running(&self) -> Option<&Running> {
        match &self.state {
            State::Running(running) => Some(running),
            _ => None,
        }
    }

    pub fn must_exit(&self) -> bool {
        match &self.state {
            State::Registering => false,
            State::Running(running) => running.failed,
            State::Ending => true,
        }
    }

    /// Returns what an agent knows of the process: its launch id and, if it has registered, its identity.
    pub fn exit_report(&self) -> ExitReport {
        let launch = self.launch.clone();
        let process = self.id().map(|id| (id.node, id.incarnation));
        ExitReport { launch, process }
    }

    pub fn launch(&self) -> &LaunchId {
        &self.launch
    }

    pub fn replica(&self, shard: ShardId) -> Option<&Replica> {
        self.running()?.copies.get(shard)
    }

    /// Returns whether the process is asking the managers to demote this replica from secondary to joining.
    pub fn is_demoting(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let mut requests = self
            .running()
            .into_iter()
            .flat_map(|it| it.control.requests());
        requests.any(|request| {
            request.shard() == shard
                && matches!(request, AssignmentRequest::MarkJoining { copy: it, .. } if *it == replica)
        })
    }

    /// Returns whether the process's replica of the shard was found corrupt.
    pub fn is_damaged(&self, shard: ShardId) -> bool {
        let damaged = |running: &Running| {
            let replica = running.copies.get(shard);
            running.damage.affects(shard) || replica.is_some_and(Replica::is_damaged)
        };
        self.running().is_some_and(damaged)
    }

    /// Returns whether that replica is corrupt, or has been since `since_us`.
    pub fn was_damaged(&self, shard: ShardId, since_us: u64) -> bool {
        let running = self.running();
        running.is_some_and(|running| running.damage.affected_since(shard, since_us))
    }

    /// Returns the lease that this process believes it holds for the shard.
    pub fn holder(&self, shard: ShardId, now: Instant) -> Option<Holder> {
        let running = self.running()?;
        let epoch = running.copies.claim(shard)?;
        let process = running.id;
        running
            .claims_lease(shard, epoch, now)
            .then_some(Holder { process, epoch })
    }

    /// Returns the time at which the process registered.
    pub fn registered_at(&self) -> Option<u64> {
        Some(self.running()?.began_us)
    }

    /// Returns whether the process may respond to lease requests (beacons). It may not until it has heard from a
    /// manager.
    pub fn knows_lease(&self) -> bool {
        let running = self.running();
        running.is_some_and(|running| running.control.knows_lease())
    }

    pub fn tenure(&self, shard: ShardId) -> Option<Tenure> {
        self.running()?.tenures.get(&shard).copied()
    }

    pub fn on_tick(&mut self, platform: &mut Platform) {
        self.poll_managers(platform);
        if let State::Running(running) = &mut self.state {
            let condition = match platform.disk.store.disk_space {
                _ if running.shutdown.has_begun() => Condition::Stopping,
                DiskSpace::Short { .. } => Condition::StoreUnwell,
                DiskSpace::Enough | DiskSpace::Tight => Condition::Serving,
            };
            running.control.set_condition(condition);
            running.on_tick(platform);
            let may_end = running.poll_shutdown(platform);
            self.state.end_if(may_end);
        }
    }

    /// Begins a graceful shutdown.
    pub fn stop(&mut self, platform: &Platform) {
        match &mut self.state {
            State::Running(running) => running.begin_shutdown(platform),
            other => *other = State::Ending,
        }
    }

    pub fn fail_store(&mut self) {
        if let State::Running(running) = &mut self.state {
            running.control.fail_store();
        }
    }

    /// Makes the replica's next reads find corrupt data, `times` times.
    pub fn break_replica(&mut self, shard: ShardId, times: u32) {
        if let State::Running(running) = &mut self.state {
            running.damage.schedule(shard, times);
        }
    }

    pub fn heal(&mut self) {
        if let State::Running(running) = &mut self.state {
            running.damage.heal();
        }
    }

    pub fn corrupt_checksum(&mut self, shard: ShardId) {
        if let State::Running(running) = &mut self.state {
            running.damage.corrupt_checksum(shard);
        }
    }

    /// Periodically sends the registration, or fetches changed rows once registered.
    fn poll_managers(&mut self, platform: &mut Platform) {
        if platform.env.now_us() < self.next_poll_us {
            return;
        }
        let packet = match &self.state {
            State::Registering => {
                let command = Command::RegisterNode(self.registration(platform.env));
                Packet::Propose {
                    id: self.registration,
                    command,
                }
            }
            State::Running(running) => Packet::Fetch {
                after: running.known_revision,
            },
            State::Ending => return,
        };
        self.next_poll_us = platform.env.now_us() + POLL_US;
        platform.send(Endpoint::Manager(self.target), packet);
        self.target = (self.target + 1) % platform.env.world.cluster.managers;
    }

    fn registration(&self, env: &Env) -> Registration {
        let tuning = &env.world.tuning;
        let agent = tuning
            .has_agents
            .then(|| format!("n{}:7429", self.node + 1));
        Registration {
            name: format!("n{}", self.node + 1),
            store: self.store,
            launch: self.launch.clone(),
            boot: BootId("boot".to_string()),
            agent: agent.unwrap_or_default(),
            capacity: 1,
            site: tuning
                .sites
                .map_or_else(String::new, |it| it.of_node(self.node)),
            knows: self.feature_level(env.releases),
            revision: self.row_revision,
            ..Registration::default()
        }
    }

    /// Returns the feature level of the process's release.
    fn feature_level(&self, releases: Option<Releases>) -> FeatureLevel {
        releases.map_or(FeatureLevel::KNOWN, |v| v.of_node(self.node, self.run))
    }

    pub fn on_persisted(&mut self, shard: ShardId, number: u64, platform: &mut Platform) {
        if let State::Running(running) = &mut self.state {
            running.step(shard, Input::Persisted { number }, platform);
        }
    }

    pub fn on_packet(&mut self, from: Endpoint, packet: Packet, platform: &mut Platform) {
        match (&mut self.state, packet) {
            (State::Registering, Packet::ProposeResponse { id, response })
                if id == self.registration =>
            {
                self.on_registered(response, platform);
            }
            (State::Running(running), Packet::HeartbeatResponse(response)) => {
                let must_exit = running.on_heartbeat_response(from, response, platform);
                self.state.end_if(must_exit);
            }
            (State::Running(running), packet) => running.on_packet(from, packet, platform),
            (_, Packet::Call { call, .. }) => {
                let response = Err(Failure::no(Reason::Starting, "the process registers"));
                platform.send(from, Packet::Answered { call, response });
            }
            _ => {}
        }
    }

    fn on_registered(
        &mut self,
        response: Result<CommandResponse, Refusal>,
        platform: &mut Platform,
    ) {
        let level = self.feature_level(platform.env.releases);
        let id = match response {
            Ok(CommandResponse::Registered { process }) => process,
            Ok(_) => return,
            // The cluster uses features that this release lacks, so the process restarts with a newer one.
            Err(Refusal::NotAllowed { .. }) if level < FeatureLevel::KNOWN => {
                self.state = State::Ending;
                return;
            }
            // The managers think that another process may be alive, but this one holds the data directory. It retries
            // with the row's revision.
            Err(Refusal::Changed { revision }) => {
                self.row_revision = Some(revision);
                self.registration.sequence = Sequence(self.registration.sequence.0 + 1_000);
                self.next_poll_us = platform.env.now_us();
                return;
            }
            // A process that counts as alive still has the node's name, so the registration is retried under a new
            // request id.
            Err(_) => {
                self.registration.sequence = Sequence(self.registration.sequence.0 + 1_000);
                return;
            }
        };
        platform.note(format_args!("n{} is {id}", self.node + 1));
        platform.env.hosts.insert(id.node, self.node);
        platform.env.registered.insert(self.node, id.copy());
        let mut running = Running::new(id, platform);
        running.control.set_feature_level(level);
        for shard in platform.disk.store.shards().unwrap_or_default() {
            running.open(shard, platform);
        }
        self.state = State::Running(Box::new(running));
        self.next_poll_us = platform.env.now_us();
        self.poll_managers(platform);
    }
}
