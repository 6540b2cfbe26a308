//! Sorts a batch of messages by data thread, merges a shard's messages where possible, and queues them.

use super::command::Command;
use super::mailbox::Mailbox;
use super::threads::ShardThreads;
use std::sync::Arc;
use understudy_proto::limits::SHARD_MAILBOX_MAX;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::flow;
use understudy_protocol::shard::message::Message;

/// The maximum number of a thread's messages that are searched for the previous message of a shard.
const LOOKBACK: usize = 16;
/// The most messages for which a thread's list allocates in advance.
const EXPECTED_MAX: usize = 64;

/// The messages of one batch, on their way to the mailboxes. A sender reuses it for all its batches.
pub struct Delivery {
    threads: Arc<ShardThreads>,
    mailboxes: Vec<Arc<Mailbox<Command>>>,
    by_thread: Vec<Vec<(ShardId, Message)>>,
}

impl Delivery {
    pub(super) fn new(
        threads: Arc<ShardThreads>,
        mailboxes: Vec<Arc<Mailbox<Command>>>,
    ) -> Delivery {
        let by_thread = vec![Vec::new(); threads.count()];
        Delivery {
            threads,
            mailboxes,
            by_thread,
        }
    }

    /// Adds a message. All messages of a batch are from the same node.
    #[inline]
    pub fn push(&mut self, shard: ShardId, mut message: Message) {
        let messages = &mut self.by_thread[self.threads.of(shard)];
        let first = messages.len().saturating_sub(LOOKBACK);
        let previous = messages[first..]
            .iter_mut()
            .rfind(|(other, _)| *other == shard);
        if !previous.is_some_and(|(_, previous)| flow::merge(previous, &mut message)) {
            messages.push((shard, message));
        }
    }

    /// Queues the messages, so that each thread handles its share in one iteration.
    pub fn deliver(&mut self, from: NodeId) {
        for (mailbox, messages) in self.mailboxes.iter().zip(&mut self.by_thread) {
            if !messages.is_empty() {
                let next = Vec::with_capacity(EXPECTED_MAX.min(messages.len() + 4));
                let (count, messages) = (messages.len(), std::mem::replace(messages, next));
                // A full mailbox drops messages, as a network may. A replica that waits for one retries.
                let command = Command::Messages { from, messages };
                mailbox.mark_busy();
                let _ = mailbox.push_counted(command, count, SHARD_MAILBOX_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{Epoch, LogPosition, ReplicaId, StoreId};
    use understudy_protocol::shard::message::{Ack, Reject};
    use understudy_protocol::time::Instant;

    #[test]
    fn messages_are_merged_across_other_shards_but_not_across_their_own() {
        let node = NodeId(2);
        let ack = |version| {
            let store = StoreId(9);
            Message::Ack(Ack {
                low_space: false,
                epoch: Epoch(1),
                stream: 1,
                copy: ReplicaId { node, store },
                position: LogPosition::new(1, version),
                sent: Instant::ZERO,
                beacon: None,
                revision: None,
            })
        };
        let reject = || Message::Reject(Reject { epoch: Epoch(2) });
        let mailboxes = [(); 2].map(|()| Arc::new(Mailbox::new()));
        let mut delivery = Delivery::new(Arc::new(ShardThreads::new(2)), mailboxes.to_vec());
        let sent = [ack(1), ack(2), ack(3), ack(4), reject(), ack(5)];
        for (shard, message) in [2, 4, 1, 2, 2, 2].into_iter().zip(sent) {
            delivery.push(ShardId(shard), message);
        }
        delivery.deliver(node);
        // The lists are empty now, so this adds no command.
        delivery.deliver(node);
        let mut delivered = Vec::new();
        for (thread, mailbox) in mailboxes.iter().enumerate() {
            let mut commands = Vec::new();
            mailbox.take(&mut commands);
            let [Command::Messages { messages, .. }] = &commands[..] else {
                panic!("thread {thread} has {} commands", commands.len());
            };
            let messages = messages.iter().cloned();
            delivered.extend(messages.map(|(shard, message)| (thread, shard.0, message)));
        }
        let expected = [
            (0, 2, ack(4)),
            (0, 4, ack(2)),
            (0, 2, reject()),
            (0, 2, ack(5)),
            (1, 1, ack(3)),
        ];
        assert_eq!(delivered, expected);
    }
}
