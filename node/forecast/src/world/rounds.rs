//! Ends the iterations of a data thread as a node does (`node/server/src/shard/rounds.rs`).
//!
//! With few writes, a thread sends its messages and starts its sync at once. Under load, the threads of a server share a
//! *round*. They queue messages and writes, and the last thread that runs out of writes sends the messages. That thread then
//! offers its core to other threads, and starts the sync unless more writes have arrived.

use super::disk::Writes;
use super::machines::Phase;
use super::step_context::StepOutput;
use super::transport::Frame;
use super::{Algorithm, Server, World};
use crate::defaults::{ROUND_BATCHES_ENOUGH, ROUND_WAIT_MAX_MS};

/// The messages and writes that the threads of a server have queued.
#[derive(Default, Debug)]
pub(super) struct Round {
    /// The servers for which messages are queued.
    pub receivers: Vec<Server>,
    /// The number of writes that a client waits for, and the time of the first.
    writes: usize,
    began: u64,
}

impl<A: Algorithm> World<'_, A> {
    /// Releases the step's writes and messages, unless the server has crashed since the step began.
    pub(super) fn on_step_done(&mut self, number: usize, start: u32) {
        let thread = &mut self.machines.threads[number];
        let mut output = std::mem::take(&mut thread.output);
        let server = thread.server;
        if thread.restarts == start {
            self.release(number, server, &mut output);
        }
        output.clear();
        if !self.is_under_load(server) {
            self.send_queued(server);
        }
        let has_queued = !self.machines.rounds[server.0].receivers.is_empty();
        let thread = &mut self.machines.threads[number];
        thread.output = output;
        let is_awaited = thread.unflushed.as_ref().is_some_and(|it| it.awaited);
        if thread.phase == Phase::Serving && (is_awaited || has_queued) {
            thread.phase = Phase::Gathering;
            return self.resume(number);
        }
        self.flush(number);
    }

    fn release(&mut self, thread: usize, at: Server, output: &mut StepOutput<A::Message>) {
        if !output.writes.is_empty() {
            let unflushed = &mut self.machines.threads[thread].unflushed;
            let writes = unflushed.get_or_insert_with(|| Writes::new(thread));
            writes.numbers.append(&mut output.writes);
            writes.bytes += output.written_bytes;
            writes.awaited |= output.awaited;
            self.defer(at, output.background_cpu);
        }
        for (transaction, outcome) in output.answers.drain(..) {
            self.send(Frame::Response(at, transaction, outcome));
        }
        for sent in output.sends.drain(..) {
            self.post(at, thread, sent);
        }
    }

    /// Ends an iteration: passes the thread's writes to the disk, and begins to close the round.
    pub(super) fn flush(&mut self, number: usize) {
        let now = self.environment.now;
        let thread = &mut self.machines.threads[number];
        thread.phase = Phase::Serving;
        thread.has_writes &= !thread.mailbox.is_empty();
        let server = thread.server;
        if let Some(writes) = thread.unflushed.take() {
            let round = &mut self.machines.rounds[server.0];
            if round.writes == 0 {
                round.began = now;
            }
            round.writes += usize::from(writes.awaited) * writes.numbers.len();
            self.queue_writes(server, writes);
        }
        let round = &self.machines.rounds[server.0];
        let is_open = round.writes > 0;
        let is_due = round.writes >= ROUND_BATCHES_ENOUGH
            || is_open && now >= round.began + ROUND_WAIT_MAX_MS * 1_000_000;
        if is_due || !self.is_under_load(server) {
            self.end_round(server);
        } else if !self.machines.has_writes(server) {
            self.send_queued(server);
            if is_open {
                self.machines.threads[number].phase = Phase::Sending;
            }
        }
        self.resume(number);
    }

    /// Ends the round, unless a write has arrived. The thread with that write then closes the round.
    pub(super) fn close_round(&mut self, number: usize) {
        let server = self.machines.threads[number].server;
        if !self.machines.has_writes(server) {
            self.end_round(server);
        }
        self.resume(number);
    }

    fn end_round(&mut self, server: Server) {
        self.send_queued(server);
        let writes = std::mem::take(&mut self.machines.rounds[server.0].writes);
        self.await_writes(server, writes);
    }

    fn is_under_load(&mut self, server: Server) -> bool {
        self.machines.disks[server.0].is_under_load(self.environment.now)
    }
}
