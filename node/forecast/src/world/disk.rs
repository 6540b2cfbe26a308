//! A server's disk with group commit: one sync (a *round*) covers all queued writes.
//!
//! The batching follows a node's writer thread (`node/store/src/storage/queue.rs`). After a round, the clients that got
//! a response have a moment to send their next write. Background writes, which no client waits for, are delayed to
//! share a later sync. The model omits that a data thread syncs immediately on a fast disk.

use super::Algorithm;
use super::machines::Work;
use super::{Event, Input, Server, World};

/// After a sync, the disk waits for the next writes of the clients that just got a response. The wait lasts as long as
/// that sync took, but at most this long.
const GATHER_MAX: u64 = 5_000_000;
/// The delay of a background write.
const BACKGROUND_DELAY: u64 = 5_000_000;

#[derive(Default, Debug)]
pub(super) struct Disk {
    /// The thread and number of each queued write, and their total size.
    waiting: Vec<(usize, u64)>,
    bytes: u64,
    /// The writes that the running sync covers.
    writing: Vec<(usize, u64)>,
    /// The number of awaited writes, which a client waits for, that have arrived since the last round began.
    arrived: usize,
    /// The expected number of concurrent writers: those in the last round, plus those that arrived during it.
    expected: usize,
    /// The start time of the last sync, and the wait that its duration allows the next round.
    began: u64,
    gather: u64,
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
            ..Disk::default()
        };
    }

    fn next(&mut self) -> Next {
        let (is_awaited, all_arrived) = (self.arrived > 0, self.arrived >= self.expected);
        let next = match self.state {
            State::Writing => Next::Nothing,
            _ if self.waiting.is_empty() => Next::Nothing,
            State::Idle if !is_awaited => Next::Wait(BACKGROUND_DELAY),
            State::Deferring if !is_awaited => Next::Nothing,
            _ if all_arrived => Next::Write,
            State::Gathering => Next::Nothing,
            State::Idle | State::Deferring => Next::Wait(self.gather),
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

    /// Moves all queued writes into a round and returns their size.
    fn take_round(&mut self) -> u64 {
        std::mem::swap(&mut self.writing, &mut self.waiting);
        self.expected = std::mem::take(&mut self.arrived);
        std::mem::take(&mut self.bytes)
    }

    fn finish_round(&mut self, now: u64) -> Vec<(usize, u64)> {
        self.gather = (now - self.began).min(GATHER_MAX);
        self.expected += self.arrived;
        self.state = State::Idle;
        std::mem::take(&mut self.writing)
    }
}

impl<A: Algorithm> World<'_, A> {
    /// Queues writes. `awaited` means that a client waits for them.
    pub(super) fn write(
        &mut self,
        server: Server,
        writes: impl ExactSizeIterator<Item = (usize, u64)>,
        bytes: u64,
        awaited: bool,
    ) {
        let disk = &mut self.machines.disks[server.0];
        disk.arrived += if awaited { writes.len() } else { 0 };
        disk.waiting.extend(writes);
        disk.bytes += bytes;
        self.poll_disk(server);
    }

    fn poll_disk(&mut self, server: Server) {
        let disk = &mut self.machines.disks[server.0];
        match disk.next() {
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
        let start = self.machines.disks[server.0].restarts;
        let work = Work::Round { server, start };
        self.machines.wake_writer(server, work);
    }

    pub(super) fn sync(&mut self, server: Server, start: u32) {
        let disk = &mut self.machines.disks[server.0];
        if disk.restarts != start {
            return;
        }
        let duration = self.environment.costs.of_sync(disk.take_round());
        disk.busy += duration;
        disk.began = self.environment.now;
        self.after(duration, Event::Synced { server, start });
    }

    /// Wakes the writer thread to report the finished sync.
    pub(super) fn on_synced(&mut self, server: Server, start: u32) {
        let work = Work::Written { server, start };
        self.machines.wake_writer(server, work);
    }

    pub(super) fn on_written(&mut self, server: Server, start: u32) {
        let disk = &mut self.machines.disks[server.0];
        if disk.restarts != start {
            return;
        }
        let written = disk.finish_round(self.environment.now);
        for thread in self.machines.threads_of(server) {
            let own = written.iter().filter(|(owner, _)| *owner == thread);
            let own: Vec<u64> = own.map(|(_, number)| *number).collect();
            if !own.is_empty() {
                self.machines.deliver(thread, Input::Durable(own));
            }
        }
        self.poll_disk(server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(disk: &mut Disk, awaited: bool) -> Next {
        disk.waiting.push((0, 0));
        disk.arrived += usize::from(awaited);
        disk.next()
    }

    #[test]
    fn a_round_waits_for_recent_writers_but_a_lone_writer_is_not_delayed() {
        let mut disk = Disk::default();
        for _ in 0..2 {
            assert_eq!(push(&mut disk, true), Next::Write);
            disk.take_round();
            assert_eq!(disk.finish_round(7).len(), 1);
        }
        assert_eq!(push(&mut disk, true), Next::Write);
        disk.take_round();
        // A second write arrives during the sync, so two writers are expected from now on.
        assert_eq!(push(&mut disk, true), Next::Nothing);
        disk.finish_round(7);
        assert_eq!(disk.next(), Next::Wait(7));
        let wait = disk.wait_id;
        assert_eq!(push(&mut disk, true), Next::Write);
        assert!(!disk.end_wait(wait), "it ended early");
        disk.take_round();
        assert_eq!(disk.finish_round(7).len(), 2);
    }

    #[test]
    fn background_writes_are_synced_after_a_delay() {
        let mut disk = Disk::default();
        assert_eq!(push(&mut disk, false), Next::Wait(BACKGROUND_DELAY));
        assert_eq!(push(&mut disk, false), Next::Nothing);
        assert!(disk.end_wait(disk.wait_id));
        disk.take_round();
        assert_eq!(disk.finish_round(7).len(), 2);
        push(&mut disk, false);
        assert_eq!(push(&mut disk, true), Next::Write);
    }
}
