//! Sends messages to the primaries of other shards, and holds back those that reflect the log until it is committed.

use super::contacts::Contacts;
use crate::shard::effect::{Context, Effect, Read};
use crate::shard::local::LocalReplica;
use crate::shard::message::Message;
use crate::shard::primary::locks::Ticket;
use crate::shard::step::Step;
use crate::transaction::{AttemptId, Kind, Layout, Route, TransactionMessage};
use std::collections::VecDeque;
use understudy_proto::LogPosition;
use understudy_proto::limits::LOCK_REQUESTS_MAX;

/// Beyond this length of the outbox, incoming messages are dropped. Their senders repeat them.
const OUTBOX_MAX: usize = 4 * LOCK_REQUESTS_MAX;

/// The other shard in an exchange of messages about an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The shard's index in the namespace.
    pub shard: u32,
    pub attempt: AttemptId,
}

impl Peer {
    pub fn coordinator(attempt: AttemptId) -> Peer {
        let shard = attempt.coordinator;
        Peer { shard, attempt }
    }
}

#[derive(Debug)]
pub enum Outgoing {
    Message(Peer, Kind),
    /// A vote. The part is evaluated when the vote leaves, so that its results take no memory meanwhile.
    Vote(AttemptId, Ticket),
    /// The response to a read, and the locks that the read holds until then.
    Read(Read, Option<Ticket>),
    ProbeResponse(AttemptId, Route),
}

#[derive(Debug, Default)]
pub struct Outbox {
    /// The namespace's shards, once the node's tables have shown them.
    layout: Option<Layout>,
    pub contacts: Contacts,
    /// What waits for the log to be committed, each with the batch and the position to wait for.
    queue: VecDeque<(u64, LogPosition, Outgoing)>,
}

impl Outbox {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.queue.len() < OUTBOX_MAX
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&Outgoing) -> bool) {
        self.queue.retain(|(_, _, outgoing)| keep(outgoing));
    }

    /// Returns this shard's index in the namespace, once `learn_layout` has found it.
    pub fn own_index(&self, step: &Step<'_>) -> Option<u32> {
        self.layout.map(|it| it.index(step.shard()))
    }

    pub fn layout(&self, local: &LocalReplica, context: &Context<'_>) -> Option<Layout> {
        let known = self.layout;
        known.or_else(|| context.clients.layout(local.shard()))
    }

    /// Like `layout`, and keeps the result for the messages that follow.
    pub fn learn_layout(&mut self, step: &Step<'_>) -> Option<Layout> {
        self.layout = self.layout(step.local, step.context);
        self.layout
    }

    /// Sends a message at once.
    pub fn send(&self, step: &mut Step<'_>, to: Peer, kind: Kind) {
        self.send_on(step, self.contacts.route(to.shard), to, kind);
    }

    pub fn send_on(&self, step: &mut Step<'_>, route: Route, to: Peer, kind: Kind) {
        let Some(layout) = self.layout(step.local, step.context) else {
            return;
        };
        let message = TransactionMessage {
            from: layout.index(step.shard()),
            attempt: to.attempt,
            time_ms: step.local.record_time(step.context),
            kind,
            route,
        };
        step.out.push(Effect::SendToShard {
            shard: layout.shard(to.shard),
            message: Message::Transaction(Box::new(message)),
        });
    }

    /// Sends a message once the log so far is committed.
    pub fn send_committed(&mut self, local: &LocalReplica, to: Peer, kind: Kind) {
        self.after_commit(local, Outgoing::Message(to, kind));
    }

    pub fn after_commit(&mut self, local: &LocalReplica, outgoing: Outgoing) {
        let entry = (local.last_log_batch(), local.position(), outgoing);
        self.queue.push_back(entry);
    }

    pub fn next_committed(&mut self, local: &LocalReplica) -> Option<Outgoing> {
        let (batch, position, _) = self.queue.front()?;
        if !local.is_settled(*batch, *position) {
            return None;
        }
        self.queue.pop_front().map(|(_, _, outgoing)| outgoing)
    }
}
