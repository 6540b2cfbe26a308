//! A server's disk with group commit: one sync (a *round*) covers all queued writes.
//!
//! The batching follows a node's writer thread (`node/store/src/storage/queue.rs`). After a round, the clients that got
//! a response have a moment to send their next write. Background writes, which no client waits for, are delayed to
//! share a later sync.
//!
//! The store writes the data of each round again in the background, as RocksDB's flushes and compactions do. The next
//! round on that machine waits for those writes, so they cost response time only if the disk is busy. Their CPU time is spent
//! by a background thread, in bursts.

use super::Algorithm;
use super::backlog::Backlog;
use super::cores::CoreSlot;
use super::machines::Work;
use super::{Event, Input, Server, World};
use crate::costs::Unit;
use crate::defaults::{
    BACKGROUND_MAX_MS, LINGER_MAX_MS, LOAD_ROUNDS, LOADED_BATCHES, heartbeat_interval,
};
use crate::result::Component;
use std::collections::VecDeque;

/// After a sync, the disk waits for the next writes of the clients that just got a response. The wait lasts as long as
/// that sync took, but at most this long.
const GATHER_MAX: u64 = LINGER_MAX_MS * 1_000_000;
/// The delay of a background write.
const BACKGROUND_DELAY: u64 = BACKGROUND_MAX_MS * 1_000_000;

/// The bytes that a store writes in the background for each byte of a round. By docs/internals/benchmarks.md, a put writes two
/// to three times the size of its record.
const REWRITES: u64 = 2;
/// The background thread starts when it has a `BURST` of work, and may lose its core after each `PIECE` of it.
const BURST: u64 = 10_000_000;
const PIECE: u64 = 100_000;

/// The writer's next action in a round. It sleeps between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    Write,
    /// Flushes the disk's cache.
    Flush,
    Report,
}

/// The writes that one thread queues together.
#[derive(Debug)]
pub(super) struct Writes {
    thread: usize,
    pub numbers: Vec<u64>,
    pub bytes: u64,
    /// True if a client waits for them.
    pub awaited: bool,
}

impl Writes {
    pub fn new(thread: usize) -> Writes {
        Writes {
            thread,
            numbers: Vec::new(),
            bytes: 0,
            awaited: false,
        }
    }
}

#[derive(Default, Debug)]
pub(super) struct Disk {
    /// The queued writes, and their total size.
    waiting: VecDeque<Writes>,
    bytes: u64,
    pub backlog: Backlog,
    /// The writes that the running sync covers.
    writing: Vec<Writes>,
    /// A moving sum of `expected` over about `LOAD_ROUNDS` rounds, and the time of its last term.
    load: usize,
    load_at: u64,
    /// The number of awaited writes, which a client waits for, that have arrived since the last round began.
    arrived: usize,
    /// The expected number of concurrent writers: those in the last round, plus those that arrived during it.
    expected: usize,
    /// The duration of the last sync, and the time until which the next round may wait for more writes.
    took: u64,
    gathers_until: u64,
    /// The CPU time that the background thread has yet to spend, and whether that thread is awake.
    deferred: u64,
    is_draining: bool,
    deferred_total: u64,
    /// Whether the next round is due even without writes, and the number of such probes so far.
    must_probe: bool,
    probes: u64,
    state: State,
    /// A counter that identifies the current wait, so that the timer of a wait that ended early is ignored.
    wait_id: u64,
    /// The server's restart count.
    restarts: u32,
    pub busy: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum State {
    #[default]
    Idle,
    /// Only background writes are queued.
    Deferring,
    /// An awaited write is queued, and more are expected.
    Gathering,
    Writing,
}

/// The disk's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    Nothing,
    Wait(u64),
    Write,
}

impl Disk {
    pub fn on_crash(&mut self) {
        *self = Disk {
            wait_id: self.wait_id,
            restarts: self.restarts + 1,
            busy: self.busy,
            is_draining: self.is_draining,
            ..Disk::default()
        };
    }

    fn push(&mut self, writes: Writes) {
        let in_round: u64 = self.writing.iter().map(|writes| writes.bytes).sum();
        self.backlog.on_arrival(self.bytes + in_round, writes.bytes);
        self.bytes += writes.bytes;
        self.waiting.push_back(writes);
    }

    /// Returns whether several clients have been writing at once. An idle writer forgets that.
    pub fn is_under_load(&mut self, now: u64) -> bool {
        while self.state == State::Idle && self.load > 0 && now >= self.load_at + BACKGROUND_DELAY {
            self.record_load(0, self.load_at + BACKGROUND_DELAY);
        }
        self.load >= LOADED_BATCHES * LOAD_ROUNDS
    }

    /// Returns whether the background thread is so far behind that it holds up new writes.
    pub fn is_behind(&self) -> bool {
        self.deferred > 4 * BURST
    }

    fn record_load(&mut self, writes: usize, now: u64) {
        self.load -= self.load.div_ceil(LOAD_ROUNDS);
        self.load += writes.min(2 * LOADED_BATCHES);
        self.load_at = now;
    }

    fn next(&mut self, now: u64) -> Next {
        let (is_awaited, all_arrived) = (self.arrived > 0, self.arrived >= self.expected);
        let next = match self.state {
            State::Writing => Next::Nothing,
            _ if self.must_probe => Next::Write,
            _ if self.waiting.is_empty() => Next::Nothing,
            State::Idle if !is_awaited => Next::Wait(BACKGROUND_DELAY),
            State::Deferring if !is_awaited => Next::Nothing,
            _ if all_arrived || now >= self.gathers_until => Next::Write,
            State::Gathering => Next::Nothing,
            State::Idle | State::Deferring => Next::Wait(self.gathers_until - now),
        };
        match next {
            Next::Nothing => {}
            Next::Wait(_) if is_awaited => self.state = State::Gathering,
            Next::Wait(_) => self.state = State::Deferring,
            Next::Write => self.state = State::Writing,
        }
        self.wait_id += u64::from(next != Next::Nothing);
        next
    }

    /// Ends the wait with this number. Returns false if it is not the current wait.
    fn end_wait(&mut self, wait: u64) -> bool {
        let ends =
            self.wait_id == wait && matches!(self.state, State::Deferring | State::Gathering);
        if ends {
            self.state = State::Writing;
        }
        ends
    }

    /// Moves the oldest writes that fit into a round, and at least one. Returns their size.
    fn take_round(&mut self, bytes_max: u64) -> u64 {
        self.must_probe = false;
        let mut bytes = 0;
        while let Some(next) = self.waiting.front()
            && (self.writing.is_empty() || bytes + next.bytes <= bytes_max)
        {
            bytes += next.bytes;
            self.writing.extend(self.waiting.pop_front());
        }
        self.bytes -= bytes;
        self.expected = std::mem::take(&mut self.arrived);
        // The remaining writes have waited long enough, so the next round starts at once.
        if !self.waiting.is_empty() {
            (self.arrived, self.expected) = (1, 0);
        }
        bytes
    }

    fn finish_round(&mut self, now: u64) -> Vec<Writes> {
        if !self.writing.is_empty() {
            self.gathers_until = now + self.took.min(GATHER_MAX);
            self.expected += self.arrived;
            self.record_load(self.expected, now);
        }
        self.state = State::Idle;
        std::mem::take(&mut self.writing)
    }
}

impl<A: Algorithm> World<'_, A> {
    /// Queues writes, at first as background writes.
    pub(super) fn queue_writes(&mut self, server: Server, writes: Writes) {
        let is_awaited = writes.awaited;
        self.machines.disks[server.0].push(writes);
        if !is_awaited {
            self.poll_disk(server);
        }
    }

    /// Tells the writer that clients wait for this many more of the queued writes.
    pub(super) fn await_writes(&mut self, server: Server, count: usize) {
        let disk = &mut self.machines.disks[server.0];
        if count > 0 && !disk.waiting.is_empty() {
            disk.arrived += count;
            self.poll_disk(server);
        }
    }

    /// Checks the disk as a node does with each heartbeat. On a slow disk, writes may have to wait for that sync.
    pub(super) fn probe_if_due(&mut self, server: Server) {
        let interval = heartbeat_interval().as_millis() * 1_000_000;
        // The servers' heartbeats are not aligned.
        let offset = server.0 as u64 * interval * 2 / 7;
        let probes = (self.environment.now + offset) / interval;
        let disk = &mut self.machines.disks[server.0];
        disk.must_probe |= std::mem::replace(&mut disk.probes, probes) < probes;
        if disk.must_probe {
            self.poll_disk(server);
        }
    }

    fn poll_disk(&mut self, server: Server) {
        let disk = &mut self.machines.disks[server.0];
        match disk.next(self.environment.now) {
            Next::Nothing => {}
            Next::Wait(length) => {
                let wait = disk.wait_id;
                self.after(length, Event::DiskWaitOver { server, wait });
            }
            Next::Write => self.begin_round(server),
        }
    }

    pub(super) fn on_waited(&mut self, server: Server, wait: u64) {
        if self.machines.disks[server.0].end_wait(wait) {
            self.begin_round(server);
        }
    }

    /// Wakes the writer thread to start a sync.
    fn begin_round(&mut self, server: Server) {
        let (start, stage) = (self.machines.disks[server.0].restarts, Stage::Write);
        self.machines.wake_helper(
            server,
            Work::Writer {
                server,
                start,
                stage,
            },
        );
    }

    /// Adds work for the server's background thread.
    pub(super) fn defer(&mut self, server: Server, cpu: u64) {
        let disk = &mut self.machines.disks[server.0];
        disk.deferred += cpu;
        disk.deferred_total += cpu;
        // The first bursts are shorter, so that a short run includes nearly all background work.
        let burst = (disk.deferred_total / 6).clamp(PIECE, BURST);
        if disk.deferred >= burst && !std::mem::replace(&mut disk.is_draining, true) {
            self.machines.wake_helper(server, Work::Background(server));
        }
    }

    /// Starts the next piece of work of a writer or background thread, and returns its CPU time.
    pub(super) fn begin_store_work(&mut self, work: Work) -> u64 {
        let (server, cpu) = match work {
            Work::Writer { server, .. } => {
                (server, self.environment.costs.charge(Unit::Sync, 1.0 / 3.0))
            }
            Work::Background(server) => {
                let disk = &mut self.machines.disks[server.0];
                let cpu = disk.deferred.min(PIECE);
                disk.deferred -= cpu;
                (server, cpu)
            }
            Work::Thread(_) | Work::Clients => unreachable!("this is no work of a store"),
        };
        self.charge_cpu(Some(server), Component::Store, cpu);
        cpu
    }

    pub(super) fn on_store_work_done(&mut self, work: Work, slot: CoreSlot) {
        match work {
            Work::Writer {
                server,
                start,
                stage,
            } if self.machines.disks[server.0].restarts == start => {
                let wait_for = |stage| {
                    Event::Completed(
                        server,
                        Work::Writer {
                            server,
                            start,
                            stage,
                        },
                    )
                };
                let half = self.environment.costs.sync / 2;
                match stage {
                    Stage::Write => {
                        let writing = self.write_round(server);
                        self.after(half + writing, wait_for(Stage::Flush));
                    }
                    Stage::Flush => self.after(half, wait_for(Stage::Report)),
                    Stage::Report => self.on_written(server),
                }
            }
            Work::Background(server) if self.machines.disks[server.0].deferred >= PIECE => {
                if !self.machines.preempt(slot, false) {
                    let cpu = self.begin_store_work(work);
                    self.after(cpu, Event::Done(work, slot));
                }
                return;
            }
            Work::Background(server) => self.machines.disks[server.0].is_draining = false,
            _ => {}
        }
        self.machines.release(work, slot);
    }

    /// Takes a round, and returns the time until its bytes are written.
    fn write_round(&mut self, server: Server) -> u64 {
        let costs = &self.environment.costs;
        let bytes = self.machines.disks[server.0].take_round(costs.round_bytes());
        let (write, rewrite) = (costs.of_writing(bytes), costs.of_writing(REWRITES * bytes));
        let queued = self.machines.occupy_disk(server, write + rewrite);
        let disk = &mut self.machines.disks[server.0];
        // The rewrites overlap with the sync's fixed time.
        disk.busy += write + rewrite.max(costs.sync);
        disk.took = costs.whole_sync + write;
        queued + write
    }

    fn on_written(&mut self, server: Server) {
        let disk = &mut self.machines.disks[server.0];
        let written = disk.finish_round(self.environment.now);
        for writes in written {
            let durable = Input::Durable(writes.numbers);
            self.machines.deliver(writes.thread, durable);
        }
        self.poll_disk(server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes(awaited: bool) -> Writes {
        Writes {
            numbers: vec![0],
            bytes: 10,
            awaited,
            ..Writes::new(0)
        }
    }

    fn push(disk: &mut Disk, awaited: bool) -> Next {
        disk.push(writes(awaited));
        disk.arrived += usize::from(awaited);
        disk.next(7)
    }

    #[test]
    fn writes_that_do_not_fit_into_a_round_follow_at_once() {
        let mut disk = Disk::default();
        assert_eq!(push(&mut disk, true), Next::Write);
        for _ in 0..2 {
            assert_eq!(push(&mut disk, true), Next::Nothing, "a round is running");
        }
        assert_eq!(disk.take_round(25), 20);
        disk.finish_round(7);
        assert_eq!(disk.next(7), Next::Write);
    }

    #[test]
    fn a_round_waits_for_recent_writers_but_a_lone_writer_is_not_delayed() {
        let mut disk = Disk {
            took: 7,
            ..Disk::default()
        };
        for _ in 0..2 {
            assert_eq!(push(&mut disk, true), Next::Write);
            disk.take_round(u64::MAX);
            assert_eq!(disk.finish_round(7).len(), 1);
        }
        assert_eq!(push(&mut disk, true), Next::Write);
        disk.take_round(u64::MAX);
        // A second write arrives during the sync, so two writers are expected from now on.
        assert_eq!(push(&mut disk, true), Next::Nothing);
        disk.finish_round(7);
        assert_eq!(disk.next(7), Next::Wait(7));
        let wait = disk.wait_id;
        assert_eq!(push(&mut disk, true), Next::Write);
        assert!(!disk.end_wait(wait), "it ended early");
        disk.take_round(u64::MAX);
        assert_eq!(disk.finish_round(7).len(), 2);
    }

    #[test]
    fn background_writes_are_synced_after_a_delay() {
        let mut disk = Disk::default();
        assert_eq!(push(&mut disk, false), Next::Wait(BACKGROUND_DELAY));
        assert_eq!(push(&mut disk, false), Next::Nothing);
        assert!(disk.end_wait(disk.wait_id));
        disk.take_round(u64::MAX);
        assert_eq!(disk.finish_round(7).len(), 2);
        push(&mut disk, false);
        assert_eq!(push(&mut disk, true), Next::Write);
    }
}
