//! The client side of a transaction: choosing a server, retrying, and timing out.

use super::Algorithm;
use super::step_context::Outcome;
use super::transport::Frame;
use super::{Event, Server, World, ms};
use crate::defaults::{BACKOFF_FIRST_MS, BACKOFF_MAX_MS};
use crate::scenario::{Arrivals, Updates};
use crate::transaction::Transaction;
use std::rc::Rc;
use understudy_proto::limits::DEADLINE_MS_DEFAULT;

/// The time after which a client stops retrying.
const DEADLINE_MS: f64 = DEADLINE_MS_DEFAULT as f64;

impl<A: Algorithm> World<'_, A> {
    /// Starts the client's next transaction.
    pub(super) fn on_next(&mut self, client: usize) {
        if self.tally.is_finished() {
            return;
        }
        let transaction = Rc::new(self.clients.next(client, self.environment.now));
        if self.scenario.load.arrivals != Arrivals::Closed {
            let pause = self.clients.pause(client);
            self.queue.after(pause, Event::Next(client));
        }
        self.tally.on_sent(self.environment.now);
        if self.outages.on_sent(&transaction) {
            let timeout = Event::Timeout(transaction.clone());
            self.queue.after(ms(DEADLINE_MS), timeout);
        }
        self.send_request(transaction, None);
    }

    /// Sends the request. `to` is the target of a redirect, if there was one.
    pub(super) fn send_request(&mut self, transaction: Rc<Transaction>, to: Option<Server>) {
        let placement = &self.environment.placement;
        let entry = placement.entry_server(self.clients.server(transaction.client));
        let to = to.unwrap_or_else(|| match self.scenario.replication.updates {
            Updates::Direct => self.algorithm.runs_at(entry, &transaction, placement),
            Updates::Forward | Updates::Reject => entry,
        });
        if !placement.is_up(to) {
            return self.on_reply(transaction, Outcome::Retry);
        }
        transaction.entry_server.set(to);
        self.send(Frame::Request(to, transaction));
    }

    pub(super) fn on_reply(&mut self, transaction: Rc<Transaction>, outcome: Outcome) {
        let mut progress = transaction.progress.get();
        if progress.answered {
            return;
        }
        let now = self.environment.now;
        let timed_out = now - transaction.sent >= ms(DEADLINE_MS);
        match outcome {
            Outcome::Redirect(to) if !timed_out => return self.send_request(transaction, Some(to)),
            Outcome::Retry if !timed_out => {
                // As in the client library, the delay doubles with each retry, and half of it is random.
                progress.backoff_ms =
                    (2 * progress.backoff_ms).clamp(BACKOFF_FIRST_MS, BACKOFF_MAX_MS);
                transaction.progress.set(progress);
                let delay = progress.backoff_ms as f64 * (1.0 + self.backoff.fraction()) / 2.0;
                return self.after(ms(delay), Event::Retry(transaction));
            }
            _ => {}
        }
        progress.answered = true;
        transaction.progress.set(progress);
        let site = self.clients.site(transaction.client);
        if self.tally.on_reply(&transaction, site, outcome, now) {
            self.reset_stats();
        }
        self.outages.on_reply(&transaction, site, outcome, now);
        if self.scenario.load.arrivals == Arrivals::Closed && !self.tally.is_finished() {
            match self.clients.pause(transaction.client) {
                // The client's thread does not go to sleep in between.
                0 if self.machines.has_clients() => self.on_next(transaction.client),
                pause => self.queue.after(pause, Event::Next(transaction.client)),
            }
        }
    }
}
