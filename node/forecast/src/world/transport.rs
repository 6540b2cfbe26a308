//! A message's path: the sender encodes it, a link transmits it, and the receiver decodes it.
//!
//! Each end at a server costs half of `message_us` in CPU time, on the data thread that serves the connection. HTTP and
//! the messages of a batch add their own costs. Clients cost CPU time only if they share a machine.

use super::Algorithm;
use super::cores::CoreSlot;
use super::network::Endpoint;
use super::outbox::{Envelope, Woken};
use super::step_context::{Outcome, Outgoing};
use super::{Event, Input, Server, World};
use crate::costs::Unit;
use crate::result::Component;
use crate::scenario::Protocol;
use crate::transaction::Transaction;
use std::rc::Rc;

/// Sending or receiving this many bytes takes as much CPU time as storing one.
const SENT_PER_STORED: u64 = 3;

/// A message in transit.
#[derive(Debug)]
pub(super) enum Frame<M> {
    Request(Server, Rc<Transaction>),
    Response(Server, Rc<Transaction>, Outcome),
    Envelope(Box<Envelope<M>>),
}

/// A message that a thread has to encode or decode.
#[derive(Debug)]
pub(super) enum Job<M> {
    Send(Frame<M>),
    Receive(Frame<M>),
}

impl<M> Frame<M> {
    /// Returns the sending server, or `None` if a client sends the message.
    fn sender(&self) -> Option<Server> {
        match self {
            Frame::Request(..) => None,
            Frame::Response(from, ..) => Some(*from),
            Frame::Envelope(envelope) => Some(envelope.from),
        }
    }

    fn receiver(&self) -> Option<Server> {
        match self {
            Frame::Request(to, _) => Some(*to),
            Frame::Response(..) => None,
            Frame::Envelope(envelope) => Some(envelope.to),
        }
    }
}

impl<A: Algorithm> World<'_, A> {
    /// Hands a message to the sender's thread, or directly to the network if the sender has none.
    pub(super) fn send(&mut self, frame: Frame<A::Message>) {
        match frame.sender() {
            Some(server) => self.submit(server, Job::Send(frame)),
            None if self.machines.has_clients() => {
                self.machines.submit_to_clients(Job::Send(frame))
            }
            None => self.transmit(frame),
        }
    }

    /// Queues a job for the server's thread that serves the message's connection.
    fn submit(&mut self, server: Server, job: Job<A::Message>) {
        let (Job::Send(frame) | Job::Receive(frame)) = &job;
        let connection = match frame {
            Frame::Request(_, transaction) | Frame::Response(_, transaction, _) => {
                transaction.client
            }
            Frame::Envelope(envelope) if envelope.from == server => envelope.to.0,
            Frame::Envelope(envelope) => envelope.from.0,
        };
        let thread = self.machines.counterpart(connection, server);
        self.machines.submit(thread, job);
    }

    /// Queues a message for another server in its outbox.
    pub(super) fn post(&mut self, from: Server, thread: usize, sent: Outgoing<A::Message>) {
        let to = sent.to;
        let thread = match sent.shard {
            Some(shard) => self.machines.thread_of(to, shard),
            None => self.machines.counterpart(thread, to),
        };
        // Messages between the shards of one server go straight to the mailboxes.
        if to == from {
            let messages = vec![sent.message];
            return self
                .machines
                .deliver(thread, Input::Messages { from, messages });
        }
        self.outboxes.push(from, thread, sent);
        let receivers = &mut self.machines.rounds[from.0].receivers;
        if !receivers.contains(&to) {
            receivers.push(to);
        }
    }

    /// Lets the server's outboxes send the messages that were posted.
    pub(super) fn send_queued(&mut self, from: Server) {
        for to in std::mem::take(&mut self.machines.rounds[from.0].receivers) {
            let route = (from, to);
            match self.outboxes.wake(route, self.environment.now) {
                Woken::SendNow(envelope) => self.send(Frame::Envelope(Box::new(envelope))),
                Woken::Delayed { length, number } => {
                    self.after(length, Event::FlushOutbox { route, number });
                }
                Woken::Unchanged => {}
            }
        }
    }

    pub(super) fn on_flush_outbox(&mut self, route: (Server, Server), number: u64) {
        let now = self.environment.now;
        if let Some(envelope) = self.outboxes.flush(route, number, now) {
            self.send(Frame::Envelope(Box::new(envelope)));
        }
    }

    // ---- encoding and decoding

    /// Starts a worker of the clients that has been given a core. `wake_time` is the delay until the core runs.
    pub(super) fn begin_worker(&mut self, wake_time: u64, slot: CoreSlot) {
        if let Some(job) = self.machines.first_job(slot) {
            let wakeup = self.environment.costs.of(Unit::Turn, 1.0);
            self.charge_cpu(None, Component::Clients, wakeup);
            self.run_worker(slot, wake_time + wakeup, job);
        }
    }

    fn run_worker(&mut self, slot: CoreSlot, delay: u64, job: Job<A::Message>) {
        let cpu = self.environment.costs.client / 2;
        self.charge_cpu(None, Component::Clients, cpu);
        self.after(delay + cpu, Event::WorkerDone(slot, job));
    }

    pub(super) fn on_worker_done(&mut self, slot: CoreSlot, job: Job<A::Message>) {
        self.finish_job(job);
        if let Some(next) = self.machines.next_job(slot) {
            self.run_worker(slot, 0, next);
        }
    }

    /// Counts a server's work for the job, and returns its CPU time.
    pub(super) fn charge(&mut self, job: &Job<A::Message>) -> u64 {
        let (Job::Send(frame) | Job::Receive(frame)) = job;
        let bytes = self.bytes(frame);
        let costs = &mut self.environment.costs;
        let extra = match frame {
            Frame::Envelope(envelope) => costs.charge(Unit::Item, envelope.items() as f64 / 2.0),
            _ if self.scenario.load.protocol == Protocol::Http => costs.charge(Unit::Http, 0.5),
            _ => 0,
        };
        costs.charge(Unit::Message, 0.5) + costs.charge_bytes(bytes / SENT_PER_STORED) + extra
    }

    pub(super) fn finish_job(&mut self, job: Job<A::Message>) {
        match job {
            Job::Send(frame) => self.transmit(frame),
            Job::Receive(frame) => self.deliver(frame),
        }
    }

    // ---- transmission

    /// Transmits an encoded message.
    fn transmit(&mut self, frame: Frame<A::Message>) {
        let (from, to) = self.endpoints(&frame);
        let bytes = self.bytes(&frame);
        let mut delay = self.network.send(from, to, bytes, self.environment.now);
        if to.server.is_none() && !self.machines.has_clients() {
            // A client sleeps while it waits, so the response has to wake it.
            delay += self.environment.costs.wake;
        }
        self.after(delay, Event::Arrive(frame));
    }

    pub(super) fn on_arrive(&mut self, frame: Frame<A::Message>) {
        match frame.receiver() {
            Some(server) if self.is_receiver_up(&frame) => self.submit(server, Job::Receive(frame)),
            None if self.machines.has_clients() => {
                self.machines.submit_to_clients(Job::Receive(frame));
            }
            _ => self.deliver(frame),
        }
    }

    /// Delivers a decoded message.
    fn deliver(&mut self, frame: Frame<A::Message>) {
        let is_up = self.is_receiver_up(&frame);
        match frame {
            Frame::Response(_, transaction, outcome) => self.on_reply(transaction, outcome),
            // The connection is refused.
            Frame::Request(_, transaction) if !is_up => {
                self.on_reply(transaction, Outcome::Retry);
            }
            Frame::Request(to, transaction) => {
                let thread = self.machines.thread_of(to, transaction.shard);
                self.machines.deliver(thread, Input::Request(transaction));
            }
            Frame::Envelope(envelope) if is_up => {
                let from = envelope.from;
                for (thread, messages) in envelope.parts {
                    let input = Input::Messages { from, messages };
                    self.machines.deliver(thread, input);
                }
            }
            Frame::Envelope(_) => {}
        }
    }

    fn is_receiver_up(&self, frame: &Frame<A::Message>) -> bool {
        let placement = &self.environment.placement;
        frame.receiver().is_none_or(|to| placement.is_up(to))
    }

    fn bytes(&self, frame: &Frame<A::Message>) -> u64 {
        match frame {
            Frame::Request(_, transaction) => self.environment.sizes.request(transaction),
            Frame::Response(_, transaction, _) => self.environment.sizes.answer(transaction),
            Frame::Envelope(envelope) => envelope.bytes,
        }
    }

    fn endpoints(&self, frame: &Frame<A::Message>) -> (Endpoint, Endpoint) {
        let placement = &self.environment.placement;
        let server = |server: Server| Endpoint {
            site: placement.site(server),
            server: Some(server),
        };
        let client = |transaction: &Transaction| Endpoint {
            site: self.clients.site(transaction.client),
            server: None,
        };
        match frame {
            Frame::Request(to, transaction) => (client(transaction), server(*to)),
            Frame::Response(from, transaction, _) => (server(*from), client(transaction)),
            Frame::Envelope(envelope) => (server(envelope.from), server(envelope.to)),
        }
    }
}
