//! The state of a scenario (machines, messages in flight, the shard's row, time) and the dispatch of its commands.
//!
//! This module makes no protocol decisions. A command is one input to one replica, or several in a fixed order, and the
//! trace records the effects of each. The invariants that apply to one shard are checked throughout, and a violation
//! fails the scenario whatever the file expects.

use super::command::{Args, Parsed, number, position, request_id, write};
use super::machine::{Machine, SHARD};
use super::machine_commands::feature_level;
use super::managers::ScenarioRow;
use super::{show, trace};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::failure::Failure;
use understudy_proto::limits::{DELTA_RECORDS_MIN, DELTA_SCANS_MAX};
use understudy_proto::{Epoch, LogPosition, NodeId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::invariants::{Checked, Commit, Holder, Invariants, Serving};
use understudy_protocol::request::Request;
use understudy_protocol::shard::effect::{self, Caller, Effect, Input};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Freshness, ReadLevel, Settings, ShardReadResponse};
use understudy_protocol::testing::Part;
use understudy_protocol::time::{Duration, Instant};

pub struct World {
    /// The feature level of new machines.
    pub level: FeatureLevel,
    /// The lowest level at which the scenario can run.
    pub level_min: FeatureLevel,
    pub(super) now: Instant,
    pub(super) settings: Settings,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) network: BTreeMap<(NodeId, NodeId), VecDeque<Message>>,
    pub(super) row: Option<ScenarioRow>,
    callers: Vec<Call>,
    pub(super) trace: Vec<Line>,
    pub(super) invariants: Invariants,
    violation: Option<String>,
    /// The epoch and lease state of the stepping replica before its step. Responses that it sends while stepping down
    /// are checked against this state.
    role_before: Option<(Epoch, bool)>,
}

/// A line of the trace, and whether it is addressed to a client or a manager rather than to a replica.
pub(super) struct Line {
    pub text: String,
    pub outside: bool,
}

/// A caller that waits for a response. `Caller` is an index into `World::callers`.
struct Call {
    name: String,
    request: Option<Request>,
    read: Option<PendingRead>,
}

/// A read that may wait.
struct PendingRead {
    key: Bytes,
    freshness: Freshness,
}

fn assignment_of(machine: &Machine) -> Option<&Assignment> {
    machine.replica.as_ref()?.assignment()
}

/// A kind of corruption of a stored object.
#[derive(Clone, Copy)]
enum Damage {
    Lost,
    /// The object has another value.
    Altered,
    /// The object cannot be read.
    Garbled,
}

impl World {
    pub fn new() -> World {
        World {
            level: FeatureLevel::KNOWN,
            level_min: FeatureLevel::RELEASED,
            now: Instant::ZERO,
            settings: Settings {
                interval: Duration::from_millis(100),
                log_bytes: 64 * 1024 * 1024,
                log_age: Duration::from_millis(3_600_000),
                delta_records_min: DELTA_RECORDS_MIN,
                delta_scans_max: DELTA_SCANS_MAX,
                buffers_records: false,
                steps: Default::default(),
            },
            machines: BTreeMap::new(),
            network: BTreeMap::new(),
            row: None,
            callers: Vec::new(),
            trace: Vec::new(),
            invariants: Invariants::default(),
            violation: None,
            role_before: None,
        }
    }

    /// Returns the trace lines since the last call.
    pub fn take_trace(&mut self) -> Vec<String> {
        self.trace.drain(..).map(|line| line.text).collect()
    }

    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Runs one command. Fails if the command is invalid, or impossible in the current state.
    pub fn run(&mut self, line: &str) -> Parsed<()> {
        if let Some(command) = line.strip_prefix("quietly ") {
            self.run(command)?;
            self.trace.retain(|line| line.outside);
            return Ok(());
        }
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        if name == "write" {
            return self.write(rest);
        }
        let mut args = Args::new(rest);
        match name {
            "copies" => self.copies(&mut args)?,
            "cluster" => self.cluster(&mut args)?,
            "row" => self.new_row(&mut args)?,
            "tell" => self.send_assignment(args.next_node()?)?,
            "lease" => self.lease(&mut args)?,
            "clients" => self.set_clients(&mut args)?,
            "beacons" => self.beacons(&mut args)?,
            "pace" => self.set_pace(&mut args)?,
            "read" => self.read(&mut args)?,
            "scrub" => self.scrub(&mut args)?,
            "lose" => self.damage(&mut args, Damage::Lost)?,
            "alter" => self.damage(&mut args, Damage::Altered)?,
            "garble" => self.damage(&mut args, Damage::Garbled)?,
            "persist" => {
                let node = args.next_node()?;
                self.sync(node, args.next_number()?)?;
                self.report(node)?;
            }
            "sync" => self.sync(args.next_node()?, args.next_number()?)?,
            "report" => self.report(args.next_node()?)?,
            "deliver" => self.deliver(&mut args)?,
            "drop" => self.drop_messages(&mut args)?,
            "repeat" => self.repeat(&mut args)?,
            "defer" => self.defer(&mut args)?,
            "network" => self.show_network(),
            "settle" => self.settle()?,
            "time" => {
                self.now = self.now + Duration::from_millis(number(args.next("milliseconds")?)?)
            }
            "tick" => self.tick(args.all_nodes()?)?,
            "seal" => self.seal(&mut args)?,
            "delete" => self.delete(&mut args)?,
            "subscribe" => self.subscribe(&mut args)?,
            "renew" => self.renew(&mut args)?,
            "leave" => self.leave(&mut args)?,
            "consent" => self.consent(&mut args)?,
            "cancel" => self.cancel(&mut args)?,
            "crash" => self.crash(&mut args)?,
            "start" => self.start(args.next_node()?)?,
            "again" => self.open_again(args.next_node()?)?,
            "room" => self.set_room(&mut args)?,
            "clock" => self.set_clock(&mut args)?,
            "needs-level" => self.level_min = feature_level(&mut args)?,
            "level" => self.set_level(&mut args)?,
            "show" => {
                let machine = self.machine(args.next_node()?)?;
                let lines = match args.next("what to show")? {
                    "age" => vec![show::age(machine, self.now)?],
                    what => show::show(machine, what)?,
                };
                lines.into_iter().for_each(|line| self.log(line));
            }
            "find" => {
                let machine = self.machine(args.next_node()?)?;
                let id = request_id(args.next("a request id, such as c1:5,")?)?;
                let line = show::request(machine, id, self.now)?;
                self.log(line);
            }
            "compare" => self.compare(&args.all_nodes()?)?,
            _ => return Err(format!("no command is called '{name}'")),
        }
        args.finish()?;
        self.check_holders();
        Ok(())
    }

    // ---- clients

    fn write(&mut self, text: &str) -> Parsed<()> {
        let write = write(text)?;
        let id = trace::request_id(write.request.id);
        let attempts = self.callers.iter().filter(|call| {
            call.request
                .as_ref()
                .is_some_and(|request| request.id == write.request.id)
        });
        let name = match attempts.count() {
            0 => id,
            before => format!("{id} (call {})", before + 1),
        };
        self.log(format!("n{} is asked {name}", write.node));
        let caller = self.call(name, Some(write.request.clone()));
        let deadline = self.now + Duration::from_millis(write.within_ms);
        let (request, copies, consent) = (write.request, write.copies, write.consent);
        self.step(
            write.node,
            Input::Write(effect::Write {
                caller,
                request,
                copies,
                deadline,
                consent,
            }),
        )
    }

    pub(super) fn call(&mut self, name: String, request: Option<Request>) -> Caller {
        self.callers.push(Call {
            name,
            request,
            read: None,
        });
        Caller(self.callers.len() as u64 - 1)
    }

    fn read(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let key = Bytes::copy_from_slice(args.next("a key")?.as_bytes());
        let level = args.option("level");
        let freshness = match level {
            Some("session") => Some(Freshness::Session(args.positions_option("token")?)),
            Some("bounded") => {
                let staleness = args.number_option("staleness")?.unwrap_or(0);
                Some(Freshness::Bounded(Duration::from_millis(staleness)))
            }
            _ => None,
        };
        if let Some(freshness) = freshness {
            let within_ms = args.number_option("within")?.unwrap_or(10_000);
            return self.fresh_read(node, key, freshness, within_ms);
        }
        let level = match level {
            None => ReadLevel::Primary,
            Some("any") => ReadLevel::Any,
            Some(other) => return Err(format!("no read level is called '{other}'")),
        };
        let now = self.now;
        let machine = self.machine(node)?;
        let process = machine.process();
        match machine.read(now, std::slice::from_ref(&key), level)? {
            Ok(response)
                if level == ReadLevel::Primary && machine.has_due_object(now, &response) =>
            {
                return self.fresh_read(node, key, Freshness::Unexpired, 10_000);
            }
            Ok(response) => {
                let object = trace::object(&key, response.objects[0].as_ref());
                self.log_outside(format!(
                    "n{node} answers: {object}, token {}",
                    response.token
                ));
                let read = self.invariants.on_read(process, SHARD, response.token);
                self.check(read);
                let assignment = assignment_of(self.machine(node)?);
                if assignment.is_some_and(|row| row.in_sync.is_some()) {
                    let objects = [(key.clone(), response.objects[0].clone())];
                    let newest = level == ReadLevel::Primary;
                    let read = self.invariants.on_committed_read(
                        process,
                        SHARD,
                        newest,
                        response.token,
                        &objects,
                    );
                    self.check(read);
                }
                if level == ReadLevel::Primary {
                    self.check_served(node)?;
                }
            }
            Err(failure) => {
                self.log_outside(format!("n{node} refuses: {}", trace::failed(&failure)))
            }
        }
        Ok(())
    }

    /// Submits a read of level session or bounded, which may have to wait.
    fn fresh_read(
        &mut self,
        node: NodeId,
        key: Bytes,
        freshness: Freshness,
        within_ms: u64,
    ) -> Parsed<()> {
        let reads = self.callers.iter().filter(|call| call.read.is_some());
        let name = format!("read {}", reads.count() + 1);
        self.log(format!("n{node} is asked {name}"));
        let caller = self.call(name, None);
        self.callers[caller.0 as usize].read = Some(PendingRead {
            key: key.clone(),
            freshness: freshness.clone(),
        });
        let deadline = self.now + Duration::from_millis(within_ms);
        let keys = vec![key];
        self.step(
            node,
            Input::Read(effect::Read {
                range: None,
                caller,
                keys,
                freshness,
                deadline,
            }),
        )
    }

    fn on_read_response(
        &mut self,
        node: NodeId,
        caller: Caller,
        response: Result<ShardReadResponse, Failure>,
        as_primary: bool,
    ) -> Parsed<()> {
        let call = &self.callers[caller.0 as usize];
        let name = call.name.clone();
        let read = call.read.as_ref().ok_or("an answer to no read")?;
        let (key, freshness) = (read.key.clone(), read.freshness.clone());
        let response = match response {
            Ok(response) => response,
            Err(failure) => {
                let why = trace::failed(&failure);
                self.log_outside(format!("  n{node} refuses {name}: {why}"));
                return Ok(());
            }
        };
        let object = trace::object(&key, response.objects[0].as_ref());
        let token = response.token;
        let age = match response.age {
            Some(age) => format!("{} ms old at most", age.as_millis()),
            None => "of unknown age".to_string(),
        };
        self.log_outside(format!(
            "  n{node} answers {name}: {object}, token {token}, {age}"
        ));
        if as_primary {
            self.check_served(node)?;
        }
        let (upto_us, tokens_seen) = match &freshness {
            Freshness::Bounded(staleness) => {
                (Some(self.now.0.saturating_sub(staleness.0)), &[][..])
            }
            Freshness::Session(tokens) => (None, tokens.as_slice()),
            Freshness::Unexpired | Freshness::PrimaryAt(_) => (None, &[][..]),
        };
        let process = self.machine(node)?.process();
        let keys = [key];
        let checked = self
            .invariants
            .on_fresh_read(process, SHARD, &keys, &response, upto_us);
        self.check(checked);
        let session = self.invariants.on_session_read(SHARD, tokens_seen, token);
        self.check(session);
        Ok(())
    }

    /// Lets the primary compare a page of objects with the other replicas.
    fn scrub(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let after = args.option("after").map(|key| match key {
            "outcomes" => Bytes::from_static(&[0xff; 3]),
            key => Bytes::copy_from_slice(key.as_bytes()),
        });
        let within_ms = args.number_option("within")?.unwrap_or(1_000);
        let bytes_max = args.number_option("bytes")?.unwrap_or(65_536);
        let primary_wins = args.option("primary-wins").is_some();
        self.log(format!("n{node} is to compare objects"));
        let caller = self.call("the scrub".to_string(), None);
        let deadline = self.now + Duration::from_millis(within_ms);
        self.step(
            node,
            Input::Scrub(effect::ScrubPage {
                primary_wins,
                caller,
                after,
                bytes_max,
                deadline,
            }),
        )
    }

    /// Corrupts the store without the replica's knowledge.
    fn damage(&mut self, args: &mut Args, how: Damage) -> Parsed<()> {
        let node = args.next_node()?;
        let key = match args.option("subscriber") {
            Some(name) => super::subscribers::key_of(name)?,
            None => Bytes::copy_from_slice(args.next("a key")?.as_bytes()),
        };
        let machine = self.machine_mut(node)?;
        let generation = machine.generation()?;
        let generation = generation + args.number_option("staged")?.unwrap_or(0);
        let part = match position(&String::from_utf8_lossy(&key)) {
            Ok(record) => Part::Record(generation, record.version),
            Err(_) => match request_id(&String::from_utf8_lossy(&key)) {
                Ok(id) => Part::Dedup(generation, id),
                Err(_) => Part::Object(generation, key.clone()),
            },
        };
        let flip = |bytes: &mut Vec<u8>| *bytes.last_mut().expect("no object is empty") ^= 1;
        let done = match how {
            Damage::Lost => machine.store.lose_object(SHARD, generation, &key),
            Damage::Altered => machine.store.damage(SHARD, &part, flip),
            Damage::Garbled => machine
                .store
                .damage(SHARD, &part, |bytes| bytes.truncate(1)),
        };
        match done {
            true => Ok(()),
            false => Err(format!("n{node} has no such object on its disk")),
        }
    }

    fn tick(&mut self, nodes: Vec<NodeId>) -> Parsed<()> {
        let nodes = if nodes.is_empty() {
            self.running()
        } else {
            nodes
        };
        for node in nodes {
            let (before, now) = (self.trace.len(), self.now);
            let replica = self.machine(node)?.replica.as_ref();
            let is_idle = replica.is_some_and(|it| it.next_tick().is_none_or(|at| at > now));
            self.log(format!("n{node} ticks"));
            self.step(node, Input::Tick)?;
            if self.trace.len() == before + 1 {
                self.trace.pop();
            } else if is_idle {
                // A real node would not have sent this tick.
                return Err(format!("n{node} needed a tick that it did not want"));
            }
        }
        Ok(())
    }

    // ---- one step and its effects

    pub(super) fn step(&mut self, node: NodeId, input: Input) -> Parsed<()> {
        let now = self.now;
        let before = self.commit_point(node)?;
        let (serving, has_lease) = self.serving_state(node)?;
        self.role_before = serving.map(|epoch| (epoch, has_lease));
        let effects = self.machine_mut(node)?.step(now, input)?;
        self.check_commit(node, before)?;
        for effect in effects {
            self.carry_out(node, effect)?;
        }
        self.role_before = None;
        if let (Some(epoch), _) = self.serving_state(node)? {
            let serves = self
                .invariants
                .on_serving(self.machine(node)?.process(), SHARD, epoch);
            self.check(serves);
        }
        Ok(())
    }

    /// Returns the epoch in which the replica acts as primary of an `in_sync` shard, and its commit point.
    fn commit_point(&self, node: NodeId) -> Parsed<(Option<Epoch>, Option<LogPosition>)> {
        let replica = self.machine(node)?.replica.as_ref();
        Ok(replica.map_or((None, None), |it| (it.primary_epoch(), it.committed())))
    }

    fn check_commit(
        &mut self,
        node: NodeId,
        before: (Option<Epoch>, Option<LogPosition>),
    ) -> Parsed<()> {
        let after = self.commit_point(node)?;
        let machine = self.machine(node)?;
        let assignment = machine.replica.as_ref().and_then(|it| it.assignment());
        let set = assignment.and_then(|assignment| assignment.in_sync.clone());
        if let (Some(epoch), Some(position), Some(set)) = (before.0.or(after.0), after.1, set)
            && before.1 != after.1
            && before.1.is_some()
        {
            let replica = machine.copy();
            let commit = Commit {
                copy: replica,
                epoch,
                position,
                set,
            };
            let checked = self.invariants.on_committed(SHARD, &commit);
            self.check(checked);
        }
        Ok(())
    }

    fn carry_out(&mut self, node: NodeId, effect: Effect) -> Parsed<()> {
        match effect {
            Effect::Persist(batch) => {
                let mut lines = trace::batch(&batch).into_iter();
                let head = lines.next().unwrap_or_default();
                self.log(format!("  n{node} {head}"));
                lines.for_each(|line| self.log(format!("  {line}")));
                let machine = self.machines.get_mut(&node).ok_or_else(|| unknown(node))?;
                let formed = self.invariants.on_formed(machine.copy(), &batch);
                machine.unsynced.push_back(batch.clone());
                machine
                    .store
                    .write(batch)
                    .map_err(|reason| reason.to_string())?;
                self.check(formed);
            }
            Effect::Send { to, message } => {
                self.log(format!("  n{node} -> n{to}: {}", trace::message(&message)));
                if let Message::Submit(submit) = &message {
                    let positions: Vec<_> =
                        submit.orphans.iter().map(|o| o.record.position).collect();
                    let replica = self.machine(node)?.copy();
                    let submitted =
                        self.invariants
                            .on_submit(replica, SHARD, submit.epoch, &positions);
                    self.check(submitted);
                }
                self.network
                    .entry((node, to))
                    .or_default()
                    .push_back(message);
            }
            Effect::Reply { caller, response } => {
                let call = &self.callers[caller.0 as usize];
                let (name, request) = (call.name.clone(), call.request.clone());
                let verb = if response.is_ok() {
                    "answers"
                } else {
                    "refuses"
                };
                self.log_outside(format!(
                    "  n{node} {verb} {name}: {}",
                    trace::answer(&response)
                ));
                if let (Err(failure), Some(request)) = (&response, &request)
                    && !understudy_protocol::fence::is_fence(request)
                {
                    let replica = self.machine(node)?.copy();
                    let refused = self.invariants.on_failure(replica, SHARD, request, failure);
                    self.check(refused);
                }
                if let (Ok(response), Some(request)) = (&response, request) {
                    self.check_served(node)?;
                    let process = self.machine(node)?.process();
                    let answered = self
                        .invariants
                        .on_response(process, SHARD, &request, response);
                    self.check(answered);
                    let now = self.now.0;
                    self.invariants.on_acknowledged(SHARD, response.pair, now);
                }
            }
            Effect::Sealed { response, .. } => {
                self.log_outside(format!(
                    "  n{node} tells the managers: {}",
                    trace::sealed(&response)
                ));
            }
            Effect::Request(request) => {
                self.log_outside(format!(
                    "  n{node} asks the managers {}",
                    trace::assignment_request(&request)
                ));
            }
            Effect::Withdraw(request) => {
                let what = trace::assignment_request(&request);
                self.log_outside(format!("  n{node} no longer asks the managers {what}"));
            }
            Effect::SendToShard { .. } => unreachable!("a scenario has only one shard"),
            Effect::Expired(_) | Effect::Prefetch(_) => {}
            Effect::Dropped {
                pair: position,
                request,
            } => {
                let id = trace::request_id(request);
                self.log(format!(
                    "  n{node} drops {position} ({id}), never acknowledged"
                ));
            }
            Effect::Differs {
                pair: position,
                difference: what,
            } => {
                let what = trace::difference(position, &what);
                self.log(format!("  n{node} {what}"));
            }
            // The trace of the record already shows this.
            Effect::Reconciled(_) => {}
            Effect::Scrubbed { response, .. } => {
                let text = match &response {
                    Ok(page) => trace::scrubbed(page),
                    Err(failure) => trace::failed(failure),
                };
                self.log_outside(format!("  n{node} compared: {text}"));
            }
            Effect::SubscriberResponse { caller, response } => {
                let name = &self.callers[caller.0 as usize].name;
                let reply = trace::subscriber_reply(&response);
                self.log_outside(format!("  n{node} tells {name}: {reply}"));
            }
            Effect::Broken(error) => self.log_outside(format!("  n{node} IS BROKEN: {error}")),
            Effect::Read {
                caller,
                response,
                as_primary,
            } => self.on_read_response(node, caller, response, as_primary)?,
        }
        Ok(())
    }

    // ---- invariant checks

    pub(super) fn check(&mut self, checked: Checked) {
        if let Err(violation) = checked {
            self.violation.get_or_insert_with(|| violation.to_string());
        }
    }

    /// Returns the epoch in which the node serves as primary, and whether it holds a lease.
    fn serving_state(&self, node: NodeId) -> Parsed<(Option<Epoch>, bool)> {
        let machine = self.machine(node)?;
        let replica = machine.replica.as_ref();
        let serving = replica.and_then(|replica| replica.report().serving);
        Ok((serving, machine.leased_epoch(self.now).is_some()))
    }

    /// Checks that a node that responded as primary was serving with a lease. If it has just stepped down, its state
    /// before the step counts.
    pub(super) fn check_served(&mut self, node: NodeId) -> Parsed<()> {
        let (serving, has_lease) = match (self.serving_state(node)?, self.role_before) {
            ((None, _), Some((epoch, held))) => (Some(epoch), held),
            (state, _) => state,
        };
        let process = self.machine(node)?.process();
        let serving = Serving {
            epoch: serving,
            has_lease,
        };
        let served = self.invariants.on_served(process, SHARD, serving);
        self.check(served);
        Ok(())
    }

    /// Checks that at most one process holds a lease, and that each lease from witnesses is valid.
    fn check_holders(&mut self) {
        let holders = self.machines.values().filter_map(|machine| {
            let epoch = machine.leased_epoch(self.now)?;
            Some(Holder {
                process: machine.process(),
                epoch,
            })
        });
        let holders: Vec<Holder> = holders.collect();
        let checked = self.invariants.on_holders(SHARD, &holders);
        self.check(checked);
        let witnessed: Vec<Checked> = self
            .machines
            .values()
            .filter_map(|machine| {
                let replica = machine.replica.as_ref()?;
                let required = replica.required_witnesses();
                let check = || {
                    self.invariants
                        .on_witnessed(SHARD, machine.process(), &required)
                };
                replica.has_witness_lease(self.now).then(check)
            })
            .collect();
        witnessed
            .into_iter()
            .for_each(|checked| self.check(checked));
    }

    fn compare(&mut self, nodes: &[NodeId]) -> Parsed<()> {
        let machines = nodes
            .iter()
            .map(|node| self.machine(*node))
            .collect::<Parsed<Vec<_>>>()?;
        let checked: Vec<Checked> = machines
            .iter()
            .map(|machine| {
                self.invariants
                    .check_replica(machine.copy(), SHARD, &machine.store)
            })
            .collect();
        let summary = show::compare(&machines)?;
        self.log(format!(
            "{}: {summary}",
            trace::nodes(nodes.iter().copied())
        ));
        checked.into_iter().for_each(|checked| self.check(checked));
        let checked = self.invariants.check_acknowledged(SHARD);
        self.check(checked);
        Ok(())
    }

    // ---- helpers

    pub(super) fn log(&mut self, text: String) {
        self.trace.push(Line {
            text,
            outside: false,
        });
    }

    pub(super) fn log_outside(&mut self, text: String) {
        self.trace.push(Line {
            text,
            outside: true,
        });
    }

    pub(super) fn running(&self) -> Vec<NodeId> {
        let running = self
            .machines
            .values()
            .filter(|machine| machine.replica.is_some());
        running.map(|machine| machine.node).collect()
    }

    pub(super) fn machine(&self, node: NodeId) -> Parsed<&Machine> {
        self.machines.get(&node).ok_or_else(|| unknown(node))
    }

    pub(super) fn machine_mut(&mut self, node: NodeId) -> Parsed<&mut Machine> {
        self.machines.get_mut(&node).ok_or_else(|| unknown(node))
    }
}

pub fn unknown(node: NodeId) -> String {
    format!("there is no n{node}")
}
