//! A data thread's part in the node's round ([`crate::shard::rounds`]).

use super::Driver;
use crate::shard::rounds;
use tokio::task::yield_now;
use understudy_runtime::clock;

/// Lets the thread's connections read what has arrived. The first yield polls the sockets, and the second runs their tasks.
pub(super) async fn read_connections() {
    yield_now().await;
    yield_now().await;
}

impl Driver {
    /// Begins an iteration. With few clients a round would only add latency, so the thread then sends and syncs at once.
    pub(super) fn join_round(&mut self) {
        self.shares_round = self.submitter.is_under_load();
        rounds::set_collecting(self.shares_round);
    }

    /// Called after the thread has queued its batches, of which clients wait for this many.
    pub(super) fn add_to_round(&mut self, awaited: usize) {
        if !self.shares_round {
            return;
        }
        self.rounds.add(awaited, self.slice_start);
        if self.rounds.end_if_due(clock::now()) {
            self.submitter.start_round();
        }
    }

    /// Ends an iteration, and the round if no thread has more writes.
    pub(super) async fn leave_round(&mut self) {
        self.mailbox.mark_idle_if_empty();
        if !self.shares_round {
            if std::mem::take(&mut self.is_round_open) {
                self.end_round();
            }
            return;
        }
        rounds::set_collecting(false);
        if !self.rounds.has_busy_thread() && self.rounds.send() {
            yield_now().await;
            // Other threads that wait for this processor may be about to send more writes. If there are none, this
            // returns at once, so the sync is delayed only while processor time is scarce.
            std::thread::yield_now();
            read_connections().await;
            if !self.rounds.has_busy_thread() {
                self.end_round();
            }
        }
        self.is_round_open = self.rounds.is_open();
    }

    pub(super) fn end_round(&self) {
        if self.rounds.end() {
            self.submitter.start_round();
        }
    }
}
