//! A message in the form in which it waits in a send queue.

use prost::Message as _;
use understudy_proto::{ShardId, v1};
use understudy_protocol::flow::Piece;
use understudy_protocol::shard::message::Message;
use understudy_wire::peer::{self, packed::PackedMessage};

#[derive(Debug)]
pub enum Outgoing {
    Packed(PackedMessage),
    Protobuf(Box<v1::PeerMessage>),
}

// A piece is moved several times on its way through the queue. The compiler moves up to 128 bytes without a call.
const _: () = assert!(size_of::<Piece<Outgoing>>() <= 128);

impl Outgoing {
    /// Uses the packed form if `may_pack` is set and the message has one.
    #[inline]
    pub fn new(shard: ShardId, mut message: Message, may_pack: bool) -> Outgoing {
        if may_pack && let Some(packed) = PackedMessage::take(shard, &mut message) {
            return Outgoing::Packed(packed);
        }
        Outgoing::Protobuf(Box::new(peer::encode(shard, message)))
    }

    #[inline]
    pub fn encoded_len(&self) -> usize {
        match self {
            Outgoing::Packed(message) => message.encoded_len(),
            Outgoing::Protobuf(message) => message.encoded_len(),
        }
    }

    pub fn encode_to_vec(&self) -> Vec<u8> {
        match self {
            Outgoing::Packed(message) => {
                let mut encoded = Vec::with_capacity(message.encoded_len());
                message.encode(&mut encoded);
                encoded
            }
            Outgoing::Protobuf(message) => message.encode_to_vec(),
        }
    }
}
