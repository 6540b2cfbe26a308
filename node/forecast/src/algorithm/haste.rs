//! Who waits for what the product's copies write and send, as a node's data thread says it (`node/server/src/shard/driver/effects.rs`).

use std::collections::BTreeSet;
use understudy_proto::ShardId;
use understudy_protocol::copies::Copies;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::Message;

/// Of the copies of one server.
#[derive(Default, Debug)]
pub struct Haste {
    /// Copies whose primary waits for what it sent them last, and so for their acknowledgements.
    hurried: BTreeSet<ShardId>,
}

impl Haste {
    /// Whether somebody waits for what the copy writes upon this.
    pub fn is_write_awaited(&mut self, copies: &Copies, shard: ShardId, input: &Input) -> bool {
        match input {
            Input::Tick => false,
            Input::Persisted { .. } => copies.claim(shard).is_none(),
            Input::Message { message, .. } => {
                if let Message::Records(records) = message {
                    match records.may_wait {
                        true => self.hurried.remove(&shard),
                        false => self.hurried.insert(shard),
                    };
                }
                !message.is_usual()
            }
            _ => true,
        }
    }

    pub fn is_message_awaited(&self, shard: ShardId, message: &Message) -> bool {
        match message {
            Message::Ack(ack) => ack.beacon.is_none() && self.hurried.contains(&shard),
            message => !message.may_wait(),
        }
    }
}
