//! Sorts the messages of one batch from a peer by data thread, and merges a shard's messages where possible.

use super::command::Command;
use super::threads::ShardThreads;
use std::sync::Arc;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::flow;
use understudy_protocol::shard::message::Message;

/// The maximum number of a thread's commands that are searched for the previous message of a shard.
const LOOKBACK: usize = 16;
/// The maximum capacity that a thread's list keeps between batches.
const KEPT_COMMANDS_MAX: usize = 32;

/// The messages of one batch, on their way to the mailboxes. A stream reuses it for all its batches.
pub struct Delivery {
    threads: Arc<ShardThreads>,
    by_thread: Vec<Vec<Command>>,
}

impl Delivery {
    pub(super) fn new(threads: Arc<ShardThreads>) -> Delivery {
        let by_thread = (0..threads.count()).map(|_| Vec::new()).collect();
        Delivery { threads, by_thread }
    }

    /// Adds a message. All messages of a batch are from the same node.
    #[inline]
    pub fn push(&mut self, from: NodeId, shard: ShardId, mut message: Message) {
        let thread = self.threads.of(shard);
        let commands = &mut self.by_thread[thread];
        let mut recent = commands.iter_mut().rev().take(LOOKBACK);
        let previous = recent.find_map(|command| match command {
            Command::Message {
                shard: other,
                message,
                ..
            } if *other == shard => Some(message),
            _ => None,
        });
        if !previous.is_some_and(|previous| flow::merge(previous, &mut message)) {
            commands.push(Command::Message {
                shard,
                from,
                message,
            });
        }
    }

    /// Passes the index and the commands of each thread that has any to `take`, and empties the lists.
    pub(super) fn drain(&mut self, mut take: impl FnMut(usize, &mut Vec<Command>)) {
        for (thread, commands) in self.by_thread.iter_mut().enumerate() {
            if !commands.is_empty() {
                take(thread, commands);
                commands.clear();
                commands.shrink_to(KEPT_COMMANDS_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{CopyId, Epoch, LogPosition, StoreId};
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
                copy: CopyId { node, store },
                position: LogPosition::new(1, version),
                sent: Instant::ZERO,
                beacon: None,
                revision: None,
            })
        };
        let reject = || Message::Reject(Reject { epoch: Epoch(2) });
        let mut delivery = Delivery::new(Arc::new(ShardThreads::new(2)));
        let sent = [ack(1), ack(2), ack(3), ack(4), reject(), ack(5)];
        for (shard, message) in [2, 4, 1, 2, 2, 2].into_iter().zip(sent) {
            delivery.push(node, ShardId(shard), message);
        }
        let mut delivered = Vec::new();
        delivery.drain(|thread, commands| {
            for command in commands {
                if let Command::Message { shard, message, .. } = command {
                    delivered.push((thread, shard.0, message.clone()));
                }
            }
        });
        let expected = [
            (0, 2, ack(4)),
            (0, 4, ack(2)),
            (0, 2, reject()),
            (0, 2, ack(5)),
            (1, 1, ack(3)),
        ];
        assert_eq!(delivered, expected);
        delivery.drain(|_, _| panic!("the lists are empty"));
    }
}
