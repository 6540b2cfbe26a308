//! Batches the messages between servers as a node does (`node/server/src/peers/outbox.rs`). An awaited message, which a client
//! waits for, is sent at once. A background message is delayed briefly, so that it can travel with others.

use super::step_context::{Outgoing, ServerMessage};
use crate::ids::Server;
use std::collections::BTreeMap;

/// The longest delay of a background message.
const DELAY_MAX: u64 = crate::defaults::BATCH_DELAY_MS * 1_000_000;

#[derive(Debug)]
pub(super) struct Outboxes<M> {
    /// By sender and receiver.
    all: BTreeMap<(Server, Server), Outbox<M>>,
}

/// Messages that are sent together.
#[derive(Debug)]
pub(super) struct Envelope<M> {
    pub from: Server,
    pub to: Server,
    pub bytes: u64,
    /// The messages, grouped by the receiver's thread.
    pub parts: Vec<(usize, Vec<ServerMessage<M>>)>,
}

impl<M> Envelope<M> {
    /// Returns the number of messages.
    pub fn items(&self) -> usize {
        self.parts.iter().map(|(_, messages)| messages.len()).sum()
    }
}

#[derive(Debug)]
struct Outbox<M> {
    waiting: Option<Envelope<M>>,
    /// True if a client waits for one of the waiting messages.
    is_awaited: bool,
    /// True if a timer runs for the waiting messages.
    is_delayed: bool,
    /// The time at which the last envelope was sent, and the number sent so far.
    last_sent: Option<u64>,
    sent: u64,
}

/// The result of waking an outbox.
#[derive(Debug)]
pub(super) enum Woken<M> {
    SendNow(Envelope<M>),
    /// The messages are delayed. The caller must [flush](Outboxes::flush) with `number` after `length`.
    Delayed {
        length: u64,
        number: u64,
    },
    /// The messages were already delayed or sent.
    Unchanged,
}

impl<M> Outboxes<M> {
    pub fn new() -> Outboxes<M> {
        Outboxes {
            all: BTreeMap::new(),
        }
    }

    /// Queues a message for a thread of its receiver.
    pub fn push(&mut self, from: Server, thread: usize, sent: Outgoing<M>) {
        let to = sent.to;
        let outbox = self.all.entry((from, to)).or_default();
        outbox.is_awaited |= sent.awaited;
        let envelope = outbox.waiting.get_or_insert_with(|| Envelope {
            from,
            to,
            bytes: 0,
            parts: Vec::new(),
        });
        envelope.bytes += sent.bytes;
        match envelope.parts.iter_mut().find(|(it, _)| *it == thread) {
            Some((_, messages)) => messages.push(sent.message),
            None => envelope.parts.push((thread, vec![sent.message])),
        }
    }

    /// Decides when the queued messages are sent.
    pub fn wake(&mut self, route: (Server, Server), now: u64) -> Woken<M> {
        let outbox = self.all.entry(route).or_default();
        // A message after an idle period is not delayed.
        let was_idle = outbox
            .last_sent
            .is_none_or(|sent_at| now - sent_at >= DELAY_MAX);
        if let Some(envelope) = outbox.waiting.take_if(|_| outbox.is_awaited || was_idle) {
            outbox.on_sent(now);
            return Woken::SendNow(envelope);
        }
        if outbox.waiting.is_none() || std::mem::replace(&mut outbox.is_delayed, true) {
            return Woken::Unchanged;
        }
        Woken::Delayed {
            length: DELAY_MAX,
            number: outbox.sent,
        }
    }

    /// Returns the delayed messages, unless they were sent before their timer expired.
    pub fn flush(
        &mut self,
        (from, to): (Server, Server),
        number: u64,
        now: u64,
    ) -> Option<Envelope<M>> {
        let outbox = self.all.get_mut(&(from, to))?;
        let envelope = outbox.waiting.take_if(|_| outbox.sent == number)?;
        outbox.on_sent(now);
        Some(envelope)
    }

    /// Discards the unsent messages of a crashed server.
    pub fn on_crash(&mut self, server: Server) {
        let outboxes = self.all.iter_mut();
        let own = outboxes.filter(|((from, _), _)| *from == server);
        own.for_each(|(_, outbox)| *outbox = Outbox::default());
    }
}

impl<M> Outbox<M> {
    fn on_sent(&mut self, now: u64) {
        self.last_sent = Some(now);
        (self.is_awaited, self.is_delayed) = (false, false);
        self.sent += 1;
    }
}

impl<M> Default for Outbox<M> {
    fn default() -> Outbox<M> {
        Outbox {
            waiting: None,
            is_awaited: false,
            is_delayed: false,
            last_sent: None,
            sent: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_messages_are_batched() {
        let mut outboxes = Outboxes::new();
        let (a, b) = (Server(0), Server(1));
        let mut post = |bytes: u64, awaited: bool, now: u64| {
            let sent = Outgoing {
                to: b,
                shard: None,
                bytes,
                awaited,
                message: ServerMessage::Message(bytes),
            };
            outboxes.push(a, 0, sent);
            outboxes.wake((a, b), now)
        };
        assert!(matches!(post(1, false, 0), Woken::SendNow(_)), "alone");
        let Woken::Delayed { length, number } = post(2, false, 10) else {
            panic!("one left just now");
        };
        assert!(matches!(post(4, false, 20), Woken::Unchanged));
        let Woken::SendNow(envelope) = post(8, true, 30) else {
            panic!("an awaited message is sent at once");
        };
        assert_eq!((envelope.bytes, envelope.items()), (14, 3));
        let Woken::Delayed { number: next, .. } = post(16, false, 40) else {
            panic!("one left just now");
        };
        let ended = outboxes.flush((a, b), number, 10 + length);
        assert!(ended.is_none(), "they left before");
        let envelope = outboxes.flush((a, b), next, 40 + length);
        assert_eq!(envelope.map(|envelope| envelope.bytes), Some(16));
    }
}
