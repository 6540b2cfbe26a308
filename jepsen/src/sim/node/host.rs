//! The machine of a data node: its clock, its disk, and its process if one runs.
//!
//! The process itself is in `process.rs`. This file starts and kills it, and queues its events while it is paused.

use super::disk::Disk;
use super::platform::Platform;
use super::process::Process;
use crate::rng::{Purpose, SeededRng};
use crate::sim::env::{Clock, Env};
use crate::sim::event::{Event, NodeEvent, Packet};
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use std::collections::VecDeque;
use understudy_proto::{ReplicaId, StoreId};
use understudy_protocol::control::message::ExitReport;
use understudy_protocol::store::DiskSpace;

/// The interval between the ticks of a process.
pub const TICK_US: u64 = 20_000;

/// The bytes that a full disk still accepts, so that space can be freed.
const LEFT_BYTES: u64 = 10;

#[derive(Debug)]
pub struct Host {
    pub number: usize,
    pub clock: Clock,
    pub disk: Disk,
    pub store: StoreId,
    pub process: Option<Process>,
    /// The store and disk from before the machine was replaced.
    old: Option<(StoreId, Disk)>,
    /// The exit report of the last process that ended.
    last_exit: Option<ExitReport>,
    runs: u64,
    /// The number of active faults that keep the process from starting.
    pub held_down: u32,
    /// False after a power loss, which drops the machine's packets in flight.
    pub has_power: bool,
    paused: u32,
    deferred: VecDeque<Event>,
    rng: SeededRng,
}

impl Host {
    pub fn new(seed: u64, number: usize) -> Host {
        let mut rng = SeededRng::new(seed, Purpose::Hosts, number as u64);
        let clock = Clock {
            offset_us: rng.below(1_000_000_000),
            // The protocol allows a drift of 1 % between two machines, so each drifts by less than half of that.
            drift_ppm: rng.below(9_000) as i64 - 4_500,
        };
        Host {
            number,
            clock,
            disk: Disk::new(seed, number),
            store: StoreId(rng.next_u128() | 1),
            process: None,
            old: None,
            last_exit: None,
            runs: 0,
            held_down: 0,
            has_power: true,
            paused: 0,
            deferred: VecDeque::new(),
            rng,
        }
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint::Node(self.number)
    }

    fn copy(&self) -> Option<ReplicaId> {
        let process = self.process.as_ref()?;
        process.id().map(|id| id.copy())
    }

    /// Starts a process, unless one is running or a fault holds it down.
    pub fn start(&mut self, env: &mut Env) {
        if self.process.is_some() || self.held_down > 0 {
            return;
        }
        self.runs += 1;
        self.has_power = true;
        let run = self.runs;
        env.note(format_args!("{} STARTS run {run}", self.endpoint()));
        let process = Process::start(self.number, run, self.store, env, &mut self.rng);
        self.process = Some(process);
        self.after(0, NodeEvent::Tick, env);
        env.trigger(Moment::Started, None, Some(self.number));
    }

    fn after(&self, delay_us: u64, what: NodeEvent, env: &mut Env) {
        let (node, run) = (self.number, self.runs);
        env.after(delay_us, Event::Node { node, run, what });
    }

    /// Requests a graceful shutdown. The process does not restart by itself.
    pub fn stop(&mut self, env: &mut Env) {
        self.held_down += 1;
        env.note(format_args!("{} IS TOLD TO STOP", self.endpoint()));
        self.with_process(env, |process, platform| process.stop(platform));
    }

    /// Lets the process, if one runs, handle an event.
    fn with_process(&mut self, env: &mut Env, handle: impl FnOnce(&mut Process, &mut Platform)) {
        let mut platform = Platform {
            node: self.number,
            clock: self.clock,
            disk: &mut self.disk,
            env,
        };
        if let Some(process) = &mut self.process {
            handle(process, &mut platform);
        }
    }

    /// Kills the process. Returns false if none was running.
    pub fn kill(&mut self, env: &mut Env) -> bool {
        let replica = self.copy();
        let Some(process) = self.process.take() else {
            return false;
        };
        env.note(format_args!("{} DIES", self.endpoint()));
        self.last_exit = Some(process.exit_report());
        self.disk.crash(replica, env);
        self.deferred.clear();
        true
    }

    /// Returns the agent's report about the last process that ended.
    pub fn exit_report(&self) -> Option<ExitReport> {
        self.last_exit.clone()
    }

    /// Returns whether a process is running whose predecessor had registered.
    pub fn has_predecessor(&self) -> bool {
        let previous = self.last_exit.as_ref().and_then(|report| report.process);
        self.process.is_some() && previous.is_some()
    }

    /// Kills the process and ends any pause, so that its successor runs.
    pub fn kill_even_if_paused(&mut self, env: &mut Env) -> bool {
        self.paused = 0;
        self.kill(env)
    }

    pub fn pause(&mut self) {
        self.paused += 1;
    }

    /// Ends one pause. After the last one, the queued events are delivered in order.
    pub fn resume(&mut self, env: &mut Env) {
        self.paused = self.paused.saturating_sub(1);
        if self.paused == 0 {
            for event in std::mem::take(&mut self.deferred) {
                env.after(0, event);
            }
        }
    }

    pub fn is_paused(&self) -> bool {
        self.paused > 0
    }

    pub fn defer(&mut self, event: Event) {
        self.deferred.push_back(event);
    }

    pub fn on_packet(&mut self, from: Endpoint, packet: Packet, env: &mut Env) {
        if self.process.is_some() {
            self.with_process(env, |it, platform| it.on_packet(from, packet, platform));
            self.after_event(env);
        }
    }

    pub fn on_event(&mut self, run: u64, what: NodeEvent, env: &mut Env) {
        if self.process.as_ref().is_none_or(|it| it.run != run) {
            return;
        }
        match what {
            NodeEvent::Tick => {
                self.with_process(env, Process::on_tick);
                self.after(TICK_US * env.tick_factor, NodeEvent::Tick, env);
            }
            NodeEvent::Persisted { shard, number } => {
                self.disk.unreported -= 1;
                self.with_process(env, |it, platform| it.on_persisted(shard, number, platform));
            }
            NodeEvent::Synced { batches } => self.on_synced(batches, env),
        }
        self.after_event(env);
    }

    fn on_synced(&mut self, batches: usize, env: &mut Env) {
        let Some(replica) = self.copy() else { return };
        for batch in self.disk.end_sync(replica, batches, env) {
            let (node, shard, number) = (self.endpoint(), batch.shard, batch.number);
            env.note(format_args!("{node} durable s{shard} batch {number}"));
            // The data threads are notified slightly later, in order.
            self.after(20, NodeEvent::Persisted { shard, number }, env);
        }
    }

    /// Runs after each event: starts one sync for all writes, and restarts a process that has to exit.
    fn after_event(&mut self, env: &mut Env) {
        // A seal writes the promise and the children in two batches of one step, which a real store may sync separately.
        let may_be_partial = env.world.growth.is_some();
        if let Some((delay, batches)) = self.disk.begin_sync(may_be_partial) {
            self.after(delay, NodeEvent::Synced { batches }, env);
        }
        if self.process.as_ref().is_some_and(Process::must_exit) {
            self.kill(env);
            env.after(500_000, Event::StartNode { node: self.number });
        }
    }

    /// Lets a hung disk resume.
    pub fn unhang(&mut self, env: &mut Env) {
        self.disk.unhang();
        self.after_event(env);
    }

    /// Leaves almost no free space on the disk.
    pub fn fill_disk(&mut self) {
        self.disk.store.disk_space = DiskSpace::Short { left: LEFT_BYTES };
    }

    pub fn free_space(&mut self) {
        self.disk.store.disk_space = DiskSpace::Enough;
    }

    /// Makes the disk stop taking writes, and the process report that.
    pub fn fail_store(&mut self) {
        self.disk.hang();
        if let Some(process) = &mut self.process {
            process.fail_store();
        }
    }

    /// Restarts the process on a working disk.
    pub fn reopen(&mut self, env: &mut Env) {
        self.kill(env);
        self.disk.unhang();
        self.start(env);
    }

    /// Replaces the data directory with an empty one, which has a new store id.
    pub fn lose_store(&mut self, seed: u64, env: &mut Env) {
        self.kill(env);
        let disk = Disk::new(seed.wrapping_add(self.runs), self.number);
        let store = StoreId(self.rng.next_u128() | 1);
        let mut old = std::mem::replace(&mut self.disk, disk);
        // The end of a fault affects only the disk in use, so the old disk is repaired now.
        old.repair();
        self.old = Some((std::mem::replace(&mut self.store, store), old));
        env.note(format_args!("{} LOSES ITS STORE", self.endpoint()));
    }

    /// Starts the old machine in place of the one that replaced it.
    pub fn start_old_machine(&mut self, env: &mut Env) {
        self.kill(env);
        if let Some((store, disk)) = self.old.take() {
            (self.store, self.disk) = (store, disk);
            env.note(format_args!("{} IS THE OLD MACHINE", self.endpoint()));
        }
        self.start(env);
    }
}
