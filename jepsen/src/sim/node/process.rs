//! A simulated process of a data node, from its start over its registration to its end.
//!
//! All decisions are made in `protocol`. This folder only connects them with the simulated world.

use super::platform::Platform;
use super::running::Running;
use crate::dice::Dice;
use crate::sim::env::wall_ms;
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use crate::sim::releases::Releases;
use crate::sim::sites::Sites;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{
    ClientId, CopyId, Epoch, ProcessId, RequestId, Revision, Sequence, ShardId, StoreId,
};
use understudy_protocol::control::message::{Ask, Condition, ExitReport};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::invariants::Holder;
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::store::Room;
use understudy_protocol::tables::{
    Answer as TablesAnswer, BootId, Command, LaunchId, Refusal, Registration,
};
use understudy_protocol::time::Instant;

const ASK_AGAIN_US: u64 = 100_000;

#[derive(Debug)]
pub struct Process {
    pub run: u64,
    node: usize,
    store: StoreId,
    launch: LaunchId,
    /// Where its machine's agent is; empty: there is none.
    agent: String,
    registration: RequestId,
    managers: usize,
    /// The manager that is asked next.
    target: usize,
    next_ask_us: u64,
    state: State,
    /// Of the node's row, as the managers told it to this process.
    row: Option<Revision>,
}

#[derive(Debug)]
enum State {
    Registering,
    Running(Box<Running>),
    /// It cannot go on: superseded, or its disk refused.
    Ending,
}

impl State {
    fn end_if(&mut self, has_to_end: bool) {
        if has_to_end {
            *self = State::Ending;
        }
    }
}

impl Process {
    pub fn start(
        node: usize,
        run: u64,
        store: StoreId,
        managers: usize,
        agent: String,
        now_us: u64,
        dice: &mut Dice,
    ) -> Process {
        let client = ClientId::from_parts(wall_ms(now_us), dice.wide() >> 54);
        Process {
            run,
            node,
            store,
            launch: LaunchId(format!("n{}-{run}", node + 1)),
            agent,
            registration: RequestId {
                client,
                sequence: Sequence(run),
            },
            managers,
            target: dice.index(managers),
            next_ask_us: 0,
            state: State::Registering,
            row: None,
        }
    }

    pub fn id(&self) -> Option<ProcessId> {
        self.running().map(|running| running.id)
    }

    fn running(&self) -> Option<&Running> {
        match &self.state {
            State::Running(running) => Some(running),
            _ => None,
        }
    }

    pub fn has_to_end(&self) -> bool {
        match &self.state {
            State::Registering => false,
            State::Running(running) => running.failed,
            State::Ending => true,
        }
    }

    /// What an agent knows of it: how it was launched, and how it registered, if it did.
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

    /// Whether it asks the managers that this copy of the shard is no secondary any more.
    pub fn gives_up(&self, shard: ShardId, copy: CopyId) -> bool {
        let mut asks = self.running().into_iter().flat_map(|it| it.control.asks());
        asks.any(|ask| {
            ask.shard() == shard && matches!(ask, Ask::MarkJoining { copy: it, .. } if *it == copy)
        })
    }

    /// Whether its copy has contents that were found damaged.
    pub fn is_damaged(&self, shard: ShardId) -> bool {
        let damaged = |running: &Running| {
            let copy = running.copies.get(shard);
            running.damage.is_in(shard) || copy.is_some_and(Replica::is_damaged)
        };
        self.running().is_some_and(damaged)
    }

    /// Whether it is, or was since then.
    pub fn was_damaged(&self, shard: ShardId, since_us: u64) -> bool {
        let running = self.running();
        running.is_some_and(|running| running.damage.was_in(shard, since_us))
    }

    /// The lease that this process believes to hold for the shard.
    pub fn holder(&self, shard: ShardId, now: Instant) -> Option<Holder> {
        let running = self.running()?;
        let epoch = running.copies.claim(shard)?;
        let process = running.id;
        running
            .holds(shard, epoch, now)
            .then_some(Holder { process, epoch })
    }

    /// Since when it runs as a registered one, and serves the shard as primary.
    pub fn runs_since(&self) -> Option<u64> {
        Some(self.running()?.began_us)
    }

    /// Whether it may answer beacons: who heard of no manager since its start does not.
    pub fn knows_lease(&self) -> bool {
        let running = self.running();
        running.is_some_and(|running| running.control.knows_lease())
    }

    pub fn serves_since(&self, shard: ShardId) -> Option<(Epoch, u64)> {
        self.running()?.serving.get(&shard).copied()
    }

    pub fn on_tick(&mut self, platform: &mut Platform) {
        self.ask_managers(platform);
        if let State::Running(running) = &mut self.state {
            let condition = match platform.disk.store.room {
                _ if running.stops.has_begun() => Condition::Stopping,
                Room::Short { .. } => Condition::StoreUnwell,
                Room::Enough | Room::Tight => Condition::Serving,
            };
            running.control.set_condition(condition);
            running.on_tick(platform);
            let may_end = running.stops_now(platform);
            self.state.end_if(may_end);
        }
    }

    /// It is told to.
    pub fn stop(&mut self, platform: &Platform) {
        match &mut self.state {
            State::Running(running) => running.begin_to_stop(platform),
            other => *other = State::Ending,
        }
    }

    pub fn fail_store(&mut self) {
        if let State::Running(running) = &mut self.state {
            running.control.fail_store();
        }
    }

    /// The next reads of that copy find what nobody wrote, so many times.
    pub fn break_copy(&mut self, shard: ShardId, times: u32) {
        if let State::Running(running) = &mut self.state {
            running.damage.schedule(shard, times);
        }
    }

    pub fn heal(&mut self) {
        if let State::Running(running) = &mut self.state {
            running.damage.heal();
        }
    }

    pub fn let_log_differ(&mut self, shard: ShardId) {
        if let State::Running(running) = &mut self.state {
            running.damage.let_differ(shard);
        }
    }

    /// Registers, or fetches rows that are known to have changed.
    fn ask_managers(&mut self, platform: &mut Platform) {
        if platform.env.now_us() < self.next_ask_us {
            return;
        }
        let packet = match &self.state {
            State::Registering => {
                let registration = self.registration(platform.env.sites, platform.env.releases);
                let command = Command::RegisterNode(registration);
                Packet::Propose {
                    id: self.registration,
                    command,
                }
            }
            State::Running(running) => Packet::Fetch {
                after: running.known,
            },
            State::Ending => return,
        };
        self.next_ask_us = platform.env.now_us() + ASK_AGAIN_US;
        platform.send(Endpoint::Manager(self.target), packet);
        self.target = (self.target + 1) % self.managers;
    }

    fn registration(&self, sites: Option<Sites>, releases: Option<Releases>) -> Registration {
        Registration {
            name: format!("n{}", self.node + 1),
            store: self.store,
            launch: self.launch.clone(),
            boot: BootId("boot".to_string()),
            agent: self.agent.clone(),
            capacity: 1,
            site: sites.map_or_else(String::new, |sites| sites.of_node(self.node)),
            knows: self.knows(releases),
            revision: self.row,
            ..Registration::default()
        }
    }

    /// What its version knows.
    fn knows(&self, releases: Option<Releases>) -> FeatureLevel {
        releases.map_or(FeatureLevel::KNOWN, |v| v.of_node(self.node, self.run))
    }

    pub fn on_persisted(&mut self, shard: ShardId, number: u64, platform: &mut Platform) {
        if let State::Running(running) = &mut self.state {
            running.step(shard, Input::Persisted { number }, platform);
        }
    }

    pub fn on_packet(&mut self, from: Endpoint, packet: Packet, platform: &mut Platform) {
        match (&mut self.state, packet) {
            (State::Registering, Packet::ProposeAnswer { id, answer })
                if id == self.registration =>
            {
                self.on_registered(answer, platform);
            }
            (State::Running(running), Packet::HeartbeatAnswer(answer)) => {
                let has_to_end = running.on_heartbeat_answer(from, answer, platform);
                self.state.end_if(has_to_end);
            }
            (State::Running(running), packet) => running.on_packet(from, packet, platform),
            (
                _,
                Packet::Execute { call, .. }
                | Packet::Read { call, .. }
                | Packet::QueryOutcome { call, .. },
            ) => {
                let failure = Failure::no(Reason::Starting, "the process registers");
                platform.send(
                    from,
                    Packet::Answered {
                        call,
                        answer: Err(failure),
                    },
                );
            }
            _ => {}
        }
    }

    fn on_registered(&mut self, answer: Result<TablesAnswer, Refusal>, platform: &mut Platform) {
        let knows = self.knows(platform.env.releases);
        let id = match answer {
            Ok(TablesAnswer::Registered { process }) => process,
            Ok(_) => return,
            // The others use what this version does not know: it is started again with a newer one.
            Err(Refusal::NotAllowed { .. }) if knows < FeatureLevel::KNOWN => {
                self.state = State::Ending;
                return;
            }
            // Another process may live, as far as the managers know: this one has its folder.
            Err(Refusal::Changed { revision }) => {
                self.row = Some(revision);
                self.registration.sequence = Sequence(self.registration.sequence.0 + 1_000);
                self.next_ask_us = platform.env.now_us();
                return;
            }
            // The name is still borne by a process that counts as living: asked again under a new id.
            Err(_) => {
                self.registration.sequence = Sequence(self.registration.sequence.0 + 1_000);
                return;
            }
        };
        platform
            .env
            .note(format_args!("n{} is {id}", self.node + 1));
        platform.env.hosts.insert(id.node, self.node);
        platform.env.registered.insert(self.node, id.copy());
        let mut running = Running::new(id, self.managers, platform);
        running.control.pretend_to_know(knows);
        for shard in platform.disk.store.shards().unwrap_or_default() {
            running.open(shard, platform);
        }
        self.state = State::Running(Box::new(running));
        self.next_ask_us = platform.env.now_us();
        self.ask_managers(platform);
    }
}
