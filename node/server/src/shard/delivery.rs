//! Sorts the messages of one batch from a peer by data thread, and merges a shard's messages where possible.

use super::threads::ShardThreads;
use std::sync::Arc;
use understudy_proto::ShardId;
use understudy_protocol::flow;
use understudy_protocol::shard::message::Message;

/// The maximum number of a thread's messages that are searched for the previous message of a shard.
const LOOKBACK: usize = 16;
/// The most messages for which a thread's list allocates in advance.
const EXPECTED_MAX: usize = 64;

/// The messages of one batch, on their way to the mailboxes. A stream reuses it for all its batches.
pub struct Delivery {
    threads: Arc<ShardThreads>,
    by_thread: Vec<Vec<(ShardId, Message)>>,
}

impl Delivery {
    pub(super) fn new(threads: Arc<ShardThreads>) -> Delivery {
        let by_thread = vec![Vec::new(); threads.count()];
        Delivery { threads, by_thread }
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

    /// Passes the index and the messages of each thread that has any to `take`.
    pub(super) fn drain(&mut self, mut take: impl FnMut(usize, Vec<(ShardId, Message)>)) {
        for (thread, messages) in self.by_thread.iter_mut().enumerate() {
            if !messages.is_empty() {
                let next = Vec::with_capacity(EXPECTED_MAX.min(messages.len() + 4));
                take(thread, std::mem::replace(messages, next));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{CopyId, Epoch, LogPosition, NodeId, StoreId};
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
            delivery.push(ShardId(shard), message);
        }
        let mut delivered = Vec::new();
        delivery.drain(|thread, messages| {
            delivered.extend(
                messages
                    .into_iter()
                    .map(|(shard, message)| (thread, shard.0, message)),
            );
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
