//! A server's disk, which writes all that waits with one sync, and for how long the server waits before it does.
//!
//! It waits as the thread of a node's writer does (`node/store/src/storage/queue.rs`): after a round, those who were answered have a moment
//! to ask again, and what nobody waits for is kept for others. That a data thread syncs at once on a quick disk is left out.

use super::Algorithm;
use super::machines::Work;
use super::{Event, Input, Server, World};

/// A round waits at most so long for those who were just answered, and else as long as the last sync took.
const GATHER_MAX: u64 = 5_000_000;
/// So long waits what nobody waits for.
const BACKGROUND: u64 = 5_000_000;

#[derive(Default, Debug)]
pub(super) struct Disk {
    /// The thread and the number of each write, and the bytes of all.
    waiting: Vec<(usize, u64)>,
    bytes: u64,
    /// What a sync covers that is under way.
    writing: Vec<(usize, u64)>,
    /// How many came since the last round and are waited for.
    came: usize,
    /// So many may be under way at once: those of the last round, and who came while it was written.
    crowd: usize,
    /// When the last sync began, and how long a round waits because of it.
    began: u64,
    gather: u64,
    state: State,
    /// Counts how often it waited, so that a wait that ended early ends nothing else.
    waits: u64,
    /// Counts its server's starts.
    start: u32,
    pub busy: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum State {
    #[default]
    Rests,
    /// There is something for which nobody waits.
    Keeps,
    /// There is somebody who waits, and others may come.
    Gathers,
    Writes,
}

/// What is to be done now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    Nothing,
    Wait(u64),
    Write,
}

impl Disk {
    pub fn goes_down(&mut self) {
        *self = Disk {
            waits: self.waits,
            start: self.start + 1,
            busy: self.busy,
            ..Disk::default()
        };
    }

    fn next(&mut self) -> Next {
        let (is_awaited, all_came) = (self.came > 0, self.came >= self.crowd);
        let next = match self.state {
            State::Writes => Next::Nothing,
            _ if self.waiting.is_empty() => Next::Nothing,
            State::Rests if !is_awaited => Next::Wait(BACKGROUND),
            State::Keeps if !is_awaited => Next::Nothing,
            _ if all_came => Next::Write,
            State::Gathers => Next::Nothing,
            State::Rests | State::Keeps => Next::Wait(self.gather),
        };
        match next {
            Next::Nothing => {}
            Next::Wait(_) if is_awaited => self.state = State::Gathers,
            Next::Wait(_) => self.state = State::Keeps,
            Next::Write => self.state = State::Writes,
        }
        self.waits += u64::from(next != Next::Nothing);
        next
    }

    /// Whether that wait is the one that it is in.
    fn waited(&mut self, wait: u64) -> bool {
        let ends = self.waits == wait && matches!(self.state, State::Keeps | State::Gathers);
        if ends {
            self.state = State::Writes;
        }
        ends
    }

    /// All that waits; gives its bytes.
    fn take_round(&mut self) -> u64 {
        std::mem::swap(&mut self.writing, &mut self.waiting);
        self.crowd = std::mem::take(&mut self.came);
        std::mem::take(&mut self.bytes)
    }

    fn written(&mut self, now: u64) -> Vec<(usize, u64)> {
        self.gather = (now - self.began).min(GATHER_MAX);
        self.crowd += self.came;
        self.state = State::Rests;
        std::mem::take(&mut self.writing)
    }
}

impl<A: Algorithm> World<'_, A> {
    /// `awaited`: somebody waits for it.
    pub(super) fn write(
        &mut self,
        server: Server,
        writes: impl ExactSizeIterator<Item = (usize, u64)>,
        bytes: u64,
        awaited: bool,
    ) {
        let disk = &mut self.machines.disks[server.0];
        disk.came += if awaited { writes.len() } else { 0 };
        disk.waiting.extend(writes);
        disk.bytes += bytes;
        self.look_at_disk(server);
    }

    fn look_at_disk(&mut self, server: Server) {
        let disk = &mut self.machines.disks[server.0];
        match disk.next() {
            Next::Nothing => {}
            Next::Wait(length) => {
                let wait = disk.waits;
                self.after(length, Event::Waited { server, wait });
            }
            Next::Write => self.begin_round(server),
        }
    }

    pub(super) fn on_waited(&mut self, server: Server, wait: u64) {
        if self.machines.disks[server.0].waited(wait) {
            self.begin_round(server);
        }
    }

    /// The writer's thread wakes.
    fn begin_round(&mut self, server: Server) {
        let start = self.machines.disks[server.0].start;
        let work = Work::Round { server, start };
        self.machines.writer_needs_core(server, work);
    }

    pub(super) fn sync(&mut self, server: Server, start: u32) {
        let disk = &mut self.machines.disks[server.0];
        if disk.start != start {
            return;
        }
        let takes = self.environment.costs.of_sync(disk.take_round());
        disk.busy += takes;
        disk.began = self.environment.now;
        self.after(takes, Event::Synced { server, start });
    }

    /// The writer wakes again.
    pub(super) fn on_synced(&mut self, server: Server, start: u32) {
        let work = Work::Written { server, start };
        self.machines.writer_needs_core(server, work);
    }

    pub(super) fn on_written(&mut self, server: Server, start: u32) {
        let disk = &mut self.machines.disks[server.0];
        if disk.start != start {
            return;
        }
        let written = disk.written(self.environment.now);
        for thread in self.machines.threads_of(server) {
            let own = written.iter().filter(|(of, _)| *of == thread);
            let own: Vec<u64> = own.map(|(_, number)| *number).collect();
            if !own.is_empty() {
                self.machines.deliver(thread, Input::Durable(own));
            }
        }
        self.look_at_disk(server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(disk: &mut Disk, awaited: bool) -> Next {
        disk.waiting.push((0, 0));
        disk.came += usize::from(awaited);
        disk.next()
    }

    #[test]
    fn who_was_answered_has_time_to_ask_again_and_who_is_alone_waits_for_nobody() {
        let mut disk = Disk::default();
        for _ in 0..2 {
            assert_eq!(push(&mut disk, true), Next::Write);
            disk.take_round();
            assert_eq!(disk.written(7).len(), 1);
        }
        assert_eq!(push(&mut disk, true), Next::Write);
        disk.take_round();
        // Another one comes while that is written: there are two.
        assert_eq!(push(&mut disk, true), Next::Nothing);
        disk.written(7);
        assert_eq!(disk.next(), Next::Wait(7));
        let wait = disk.waits;
        assert_eq!(push(&mut disk, true), Next::Write);
        assert!(!disk.waited(wait), "it ended early");
        disk.take_round();
        assert_eq!(disk.written(7).len(), 2);
    }

    #[test]
    fn what_nobody_waits_for_is_written_all_the_same() {
        let mut disk = Disk::default();
        assert_eq!(push(&mut disk, false), Next::Wait(BACKGROUND));
        assert_eq!(push(&mut disk, false), Next::Nothing);
        assert!(disk.waited(disk.waits));
        disk.take_round();
        assert_eq!(disk.written(7).len(), 2);
        push(&mut disk, false);
        assert_eq!(push(&mut disk, true), Next::Write);
    }
}
