//! The simulated managers: the real tables and controllers on top of a modelled Raft log (`raft`). A *blank* entry is
//! the no-op entry with which a new leader begins its term.

mod former;
mod raft;
mod tables_check;

use crate::rng::{Purpose, SeededRng};
use crate::sim::env::{Clock, Env, wall_ms};
use crate::sim::event::{Event, Packet, TablesUpdate};
use crate::sim::network::Endpoint;
use crate::sim::setup::NAMESPACES;
use crate::sim::world::World;
use former::Former;
use raft::COMMIT_MAX_US;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tables_check::TablesCheck;
use understudy_proto::{ClientId, RequestId, Revision, ShardId};
use understudy_protocol::control::{Action, ControlSettings, Controller, Input, Warning};
use understudy_protocol::tables::{Command, Envelope, SessionState, Tables};
use understudy_protocol::time::{Duration, Instant};

const TICK_US: u64 = 25_000;

#[derive(Debug)]
pub struct Managers {
    members: Vec<Manager>,
    log: Vec<Envelope>,
    term: u64,
    /// The actual leader, which won the newest term and has not restarted since.
    leader: Option<usize>,
    election_after_us: u64,
    next_acked_us: u64,
    rng: SeededRng,
    tables_check: TablesCheck,
    client: ClientId,
    sequence: u64,
    /// Commands that wait for a leader.
    queued: Vec<Command>,
    control: ControlSettings,
    /// The chance, in permille, that a follower applies entries in a Raft step.
    apply_permille: u32,
    /// The maximum time until a new leader's blank entry commits.
    blank_max_us: u64,
    /// The last time at which a leader reached a quorum.
    last_quorum_us: u64,
    /// The managers from before a recovery, while they still run.
    former: Option<Former>,
    /// The clients that any node was told to have ended.
    once_ended: BTreeSet<ClientId>,
}

#[derive(Debug)]
struct Manager {
    number: usize,
    clock: Clock,
    up: bool,
    /// The number of starts so far. Events of earlier runs are ignored.
    run: u64,
    /// The number of active faults that keep the manager down.
    held_down: u32,
    /// The number of active faults that pause the manager.
    paused: u32,
    /// The events that arrived during a pause.
    deferred: VecDeque<Event>,
    tables: Tables,
    controller: Controller,
    /// The term in which this manager believes that it leads.
    leading: Option<u64>,
    blank_applied: bool,
    proposals: VecDeque<Envelope>,
    /// True while a commit of this manager's term is in progress.
    committing: bool,
    /// The leader that this manager last learned of.
    known_leader: Option<usize>,
    /// The endpoints that wait for the results of commands.
    callers: BTreeMap<RequestId, (Endpoint, RequestId)>,
}

impl Manager {
    fn endpoint(&self) -> Endpoint {
        Endpoint::Manager(self.number)
    }

    fn is_running(&self) -> bool {
        self.up && self.paused == 0
    }
}

impl Managers {
    pub fn new(world: &World, log: Vec<Envelope>, queued: Vec<Command>) -> Managers {
        let mut rng = SeededRng::new(world.seed, Purpose::Managers, 0);
        let control = control_settings(world);
        let apply_permille = *rng.pick(&[30, 150, 600]);
        let blank_max_us = *rng.pick(&[COMMIT_MAX_US, 150_000, 1_000_000]);
        let members = (0..world.cluster.managers)
            .map(|number| Manager {
                number,
                clock: Clock {
                    offset_us: rng.below(1_000_000_000),
                    drift_ppm: rng.below(9_000) as i64 - 4_500,
                },
                up: true,
                run: 1,
                held_down: 0,
                paused: 0,
                deferred: VecDeque::new(),
                tables: Tables::default(),
                controller: Controller::new(control.clone()),
                leading: None,
                blank_applied: false,
                proposals: VecDeque::new(),
                committing: false,
                known_leader: None,
                callers: BTreeMap::new(),
            })
            .collect();
        Managers {
            members,
            log,
            term: 0,
            leader: None,
            election_after_us: 0,
            next_acked_us: 0,
            client: ClientId::from_parts(wall_ms(0), rng.next_u128() >> 54),
            rng,
            tables_check: TablesCheck::default(),
            sequence: 0,
            queued,
            control,
            apply_permille,
            blank_max_us,
            last_quorum_us: 0,
            former: None,
            once_ended: BTreeSet::new(),
        }
    }

    pub fn start(&mut self, env: &mut Env) {
        env.after(0, Event::Raft);
        for number in 0..self.members.len() {
            self.apply(number, usize::MAX, env);
        }
        for member in &self.members {
            let (manager, run) = (member.number, member.run);
            env.after(0, Event::ManagerTick { manager, run });
        }
    }

    pub fn count(&self) -> usize {
        self.members.len()
    }

    /// Returns the committed tables.
    pub fn tables(&self) -> &Tables {
        let newest = self.members.iter().max_by_key(|m| m.tables.applied());
        &newest.expect("there are managers").tables
    }

    /// Returns the number of commands in the log.
    pub fn commands(&self) -> usize {
        self.log.len()
    }

    pub fn last_quorum_us(&self) -> u64 {
        self.last_quorum_us
    }

    pub fn leader(&self) -> Option<usize> {
        self.leader
    }

    fn step_controller(&mut self, number: usize, input: Input, env: &mut Env) {
        let member = &mut self.members[number];
        let now: Instant = member.clock.read(env.now_us());
        let mut actions = Vec::new();
        member
            .controller
            .step(now, &member.tables, input, &mut actions);
        for action in actions {
            self.execute(number, action, env);
        }
    }

    fn execute(&mut self, number: usize, action: Action, env: &mut Env) {
        let from = Endpoint::Manager(number);
        let (node, packet) = match action {
            Action::Propose(command) => return self.propose(number, None, command, env),
            Action::Warn(warning) => {
                env.clock_was_set |= matches!(warning, Warning::ClockSet { .. });
                return env.note(format_args!("{from} warns {warning:?}"));
            }
            Action::RespondToHeartbeat(it) => (it.process.node, Packet::HeartbeatResponse(it)),
            Action::Seal(it) => (it.to.node, Packet::Seal(it)),
            Action::HandOver(it) => (it.to.node, Packet::HandOver(it)),
            Action::Restart(it) => (it.process.node, Packet::Restart(it.launch)),
        };
        if let Some(to) = env.endpoint(node) {
            env.send(from, to, packet);
        }
    }

    pub fn on_tick(&mut self, manager: usize, run: u64, env: &mut Env) {
        let member = &self.members[manager];
        if member.run != run || !member.up {
            return;
        }
        env.after(
            TICK_US * env.tick_factor,
            Event::ManagerTick { manager, run },
        );
        let machine = member.endpoint();

        let wall_ms = env.wall_ms_of(machine);
        self.step_controller(manager, Input::Tick { wall_ms }, env);
    }

    pub fn on_packet(&mut self, manager: usize, from: Endpoint, packet: Packet, env: &mut Env) {
        if !self.members[manager].up {
            return;
        }
        match packet {
            Packet::Heartbeat(request) => {
                self.step_controller(manager, Input::Heartbeat(request), env)
            }
            Packet::SealResponse(response) => {
                self.step_controller(manager, Input::SealResponse(response), env)
            }
            Packet::HandOverResponse(response) => {
                self.step_controller(manager, Input::HandOverResponse(response), env);
            }
            Packet::Exit(report) => self.step_controller(manager, Input::ExitReport(report), env),
            Packet::Propose { id, command } => self.on_propose(manager, from, id, command, env),
            Packet::Fetch { after } => {
                if let Some(update) = self.tables_after(manager, after, env) {
                    env.send(Endpoint::Manager(manager), from, Packet::Tables(update));
                }
            }
            Packet::Locate { call, shard } => {
                let copies = self.locate(manager, shard, env);
                let located = Packet::Located {
                    call,
                    shard,
                    copies,
                };
                env.send(Endpoint::Manager(manager), from, located);
            }
            _ => {}
        }
    }

    /// Returns the changes to the manager's tables after a revision, if there are any.
    fn tables_after(&mut self, manager: usize, after: Revision, env: &Env) -> Option<TablesUpdate> {
        if self.members[manager].tables.revision() <= after {
            return None;
        }
        let ended_clients = self.ended_clients(manager);
        let tables = &self.members[manager].tables;
        let rows = tables.shards().iter();
        let changed = rows.filter(|(_, row)| row.revision > after);
        let first = tables.namespace_by_name(NAMESPACES[0]);
        let growing = first.filter(|_| env.world.growth.is_some());
        Some(TablesUpdate {
            after,
            version: tables.version(),
            rows: changed.map(|(shard, row)| (*shard, row.clone())).collect(),
            ended_clients,
            feature_level: tables.feature_level(),
            layout: growing.map(|it| it.layout()),
        })
    }

    /// Returns the clients that a real node would refuse by this manager's tables. The tables drop a closed session when the
    /// registration floor has passed its id. Simulated clients do not register, so all others count as open.
    fn ended_clients(&mut self, manager: usize) -> BTreeSet<ClientId> {
        let tables = &self.members[manager].tables;
        let closed = tables
            .sessions()
            .iter()
            .filter(|(_, it)| it.state != SessionState::Open);
        self.once_ended.extend(closed.map(|(client, _)| *client));
        let has_ended = |client: &ClientId| match tables.session(*client) {
            Some(session) => session.state != SessionState::Open,
            None => client.unix_ms() <= tables.registration_floor_ms(),
        };
        self.once_ended.iter().copied().filter(has_ended).collect()
    }

    fn on_propose(
        &mut self,
        manager: usize,
        from: Endpoint,
        id: RequestId,
        command: Command,
        env: &mut Env,
    ) {
        let member = &mut self.members[manager];
        if member.leading.is_none() {
            env.send(Endpoint::Manager(manager), from, Packet::NotLeading { id });
            return;
        }
        // Like a real manager, this one gives a node's command an id that the tables accept.
        let (sent_id, mut id) = (id, id);
        if matches!(from, Endpoint::Node(_)) {
            id.client = member.tables.id_of_server(id.client);
        }
        member.callers.insert(id, (from, sent_id));
        if member.proposals.iter().all(|proposal| proposal.id != id) {
            self.propose(manager, Some(id), command, env);
        }
    }

    /// Returns the hosts of the shard's primary and secondaries, the primary first.
    fn locate(&self, manager: usize, shard: ShardId, env: &Env) -> Vec<usize> {
        let row = self.members[manager].tables.shard(shard);
        let nodes = row.into_iter().flat_map(|row| {
            let primary = row.primary.map(|p| p.node);
            primary
                .into_iter()
                .chain(row.secondaries.iter().map(|c| c.node))
        });
        nodes.filter_map(|id| env.host_of(id)).collect()
    }

    // ---- faults

    pub fn kill(&mut self, number: usize, env: &mut Env) {
        let member = &mut self.members[number];
        member.held_down += 1;
        if !member.up {
            return;
        }
        env.note(format_args!("m{} DIES", number + 1));
        member.up = false;
        member.leading = None;
        member.callers.clear();
        member.deferred.clear();
        // The actual leader's proposals are kept, because some of them may survive in its successor's log.
        if self.leader != Some(number) {
            self.members[number].proposals.clear();
        }
    }

    /// Restarts a manager, which rebuilds its tables from a snapshot or by replaying the log.
    pub fn restart(&mut self, number: usize, env: &mut Env) {
        let from_log = self.rng.permille(500);
        let member = &mut self.members[number];
        member.held_down = member.held_down.saturating_sub(1);
        if member.held_down > 0 || member.up {
            return;
        }
        member.tables = match from_log {
            true => self
                .tables_check
                .replay(&self.log[..member.tables.applied() as usize], env),
            false => self.tables_check.reload(&member.tables, env),
        };
        member.controller = Controller::new(self.control.clone());
        member.up = true;
        member.run += 1;
        member.known_leader = None;
        member.proposals.clear();
        if self.leader == Some(number) {
            self.leader = None;
        }
        let (manager, run) = (number, self.members[number].run);
        env.note(format_args!("m{} STARTS", number + 1));
        env.after(0, Event::ManagerTick { manager, run });
    }

    pub fn pause(&mut self, number: usize) {
        self.members[number].paused += 1;
    }

    pub fn resume(&mut self, number: usize, env: &mut Env) {
        let member = &mut self.members[number];
        member.paused = member.paused.saturating_sub(1);
        if member.paused == 0 {
            for event in std::mem::take(&mut member.deferred) {
                env.after(0, event);
            }
        }
    }

    /// Queues the event if the manager is paused, and returns whether it did.
    pub fn defer_if_paused(&mut self, number: usize, event: &Event) -> bool {
        let member = &mut self.members[number];
        let paused = member.paused > 0;
        if paused {
            member.deferred.push_back(event.clone());
        }
        paused
    }

    /// Transfers the leadership to another manager that reaches a quorum.
    pub fn transfer_leadership(&mut self, env: &mut Env) {
        let Some(old) = self.leader.filter(|l| self.has_quorum(*l, env)) else {
            return;
        };
        self.step_controller(old, Input::TransferringLeadership, env);
        let candidates: Vec<usize> = (0..self.members.len())
            .filter(|m| *m != old && self.has_quorum(*m, env))
            .collect();
        // Without a successor, the old leader stays silent until it is elected again.
        let winner = if candidates.is_empty() {
            old
        } else {
            *self.rng.pick(&candidates)
        };
        self.elect(winner, env);
    }

    /// Elects this manager, if it reaches a quorum.
    pub fn make_leader(&mut self, manager: usize, env: &mut Env) {
        if self.leader != Some(manager) && self.has_quorum(manager, env) {
            let blank_us = self.rng.between(200_000, 1_000_000);
            self.elect_with(manager, blank_us, env);
        }
    }

    /// Requests a move of the shard's primary, as the operator would.
    pub fn transfer(&mut self, shard: ShardId, env: &mut Env) {
        let Some(leader) = self.leader else { return };
        let row = self.members[leader].tables.shard(shard);
        let targets: Vec<_> = row.map(|row| row.secondaries.clone()).unwrap_or_default();
        if !targets.is_empty() {
            let target = *self.rng.pick(&targets);
            self.step_controller(leader, Input::TransferRequested { shard, target }, env);
        }
    }

    /// Submits an operator's command to the leader, or queues it for the next leader.
    pub fn command(&mut self, command: Command, env: &mut Env) {
        match self
            .leader
            .filter(|leader| self.members[*leader].leading == Some(self.term))
        {
            Some(leader) => self.propose(leader, None, command, env),
            None => self.queued.push(command),
        }
    }

    /// Submits a command under the caller's request id. The command is lost if there is no leader.
    pub fn submit(&mut self, id: RequestId, command: Command, env: &mut Env) {
        if let Some(leader) = self.leader {
            self.propose(leader, Some(id), command, env);
        }
    }
}

fn control_settings(world: &World) -> ControlSettings {
    let ms = Duration::from_millis;
    let mut settings = ControlSettings {
        election_timeout_max: world.cluster.election_timeout_max,
        ..ControlSettings::default()
    };
    if world.tuning.avoids_broken_links_early {
        settings.degraded_after = Duration::ZERO;
        settings.isolation_max = Duration::ZERO;
    }
    if world.tuning.rebalances_eagerly {
        settings.balance_after = ms(600);
        settings.balance_pause = ms(50);
    }
    if world.cluster.near_writers {
        // Primaries follow their writers within seconds instead of minutes.
        settings.near_writers_share = 20;
        settings.near_writers_margin = 5;
        settings.near_writers_after = ms(200);
        settings.near_writers_cooldown = ms(600);
    }
    settings
}
