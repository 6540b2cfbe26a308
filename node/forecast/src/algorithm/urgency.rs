//! Decides which writes and messages of Understudy's own replicas are urgent, which means that a client or primary is
//! waiting for them. This mirrors a node's data thread (`node/server/src/shard/driver/effects.rs` and `router.rs`).

use std::collections::BTreeSet;
use understudy_proto::ShardId;
use understudy_protocol::replicas::Replicas;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Batch;
use understudy_protocol::transaction::Kind;

/// The urgency state of one server's replicas.
#[derive(Default, Debug)]
pub struct Urgency {
    /// The shards whose primary is waiting for the acknowledgement of the records that it sent last.
    urgent: BTreeSet<ShardId>,
}

impl Urgency {
    /// Returns whether the writes that this input causes are urgent. Also records whether received records are urgent.
    pub fn track_awaited_write(
        &mut self,
        replicas: &Replicas,
        shard: ShardId,
        input: &Input,
    ) -> bool {
        match input {
            Input::Tick => false,
            Input::Persisted { .. } => replicas.claim(shard).is_none(),
            Input::Message { message, .. } => {
                if let Message::Records(records) = message {
                    match records.may_wait {
                        true => self.urgent.remove(&shard),
                        false => self.urgent.insert(shard),
                    };
                }
                !message.is_periodic()
            }
            _ => true,
        }
    }

    pub fn is_message_awaited(&self, shard: ShardId, message: &Message) -> bool {
        match message {
            Message::Ack(ack) => ack.beacon.is_none() && self.urgent.contains(&shard),
            // `Done` only lets the coordinator delete its decision.
            Message::Transaction(message) => message.kind != Kind::Done,
            message => !message.may_wait(),
        }
    }
}

/// Returns whether the batch has a log record. Transactions across shards may wait for any record, whatever input caused
/// it, because any input can release a lock.
pub fn has_record(batch: &Batch) -> bool {
    batch.changes.iter().any(|it| it.appended().is_some())
}
