//! Large messages on a stream between two nodes: the sender splits them into parts, and the receiver joins the parts again.
//!
//! Parts of different shards are interleaved. A shard has at most one incomplete message, and the beginning of its next message
//! discards that one.

use super::outgoing::Outgoing;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::ShardId;
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, PEER_QUEUE_BYTES_MAX};
use understudy_proto::v1::peer_message::Kind;
use understudy_proto::v1::{MessagePart, PeerMessage};
use understudy_protocol::codec::Malformed;
use understudy_protocol::flow::Piece;

/// The sender's queue counts only unsent bytes, so its incomplete messages can add up to more than its limit.
const INCOMPLETE_BYTES_MAX: usize = 4 * PEER_QUEUE_BYTES_MAX;

/// The encoded messages of which the sender has sent a part, by shard. The flag is set for a packed message.
#[derive(Default)]
pub struct Splitter(BTreeMap<ShardId, (Bytes, bool)>);

/// The incomplete messages at the receiver, by shard.
#[derive(Default)]
pub struct Joiner {
    incomplete: BTreeMap<ShardId, Vec<u8>>,
    /// The sum of their lengths.
    bytes: usize,
}

/// An encoded message whose parts have all arrived.
#[derive(PartialEq, Eq, Debug)]
pub enum Joined {
    Packed(Bytes),
    Protobuf(Bytes),
}

impl Splitter {
    /// Makes a piece, which is the send queue's slice of a message, hold its wire form: the whole message, or a part.
    /// The piece's range refers to the bytes of the encoded message.
    #[inline]
    pub fn cut(&mut self, piece: &mut Piece<Outgoing>) {
        if piece.range.len() < piece.message_bytes {
            piece.message = Some(self.part(piece));
        } else if !self.0.is_empty() {
            self.0.remove(&piece.shard);
        }
    }

    fn part(&mut self, piece: &Piece<Outgoing>) -> Outgoing {
        let in_progress = self.0.remove(&piece.shard);
        let (encoded, packed) = match &piece.message {
            Some(message) => (
                Bytes::from(message.encode_to_vec()),
                matches!(message, Outgoing::Packed(_)),
            ),
            None => in_progress.expect("the first piece had the message"),
        };
        let part = MessagePart {
            offset: piece.range.start as u64,
            last: piece.range.end == piece.message_bytes,
            data: encoded.slice(piece.range.clone()),
            packed,
        };
        if !part.last {
            self.0.insert(piece.shard, (encoded, packed));
        }
        let (shard, kind) = (piece.shard.0, Some(Kind::Part(part)));
        Outgoing::Protobuf(Box::new(PeerMessage {
            shard,
            kind,
            ..PeerMessage::default()
        }))
    }
}

impl Joiner {
    /// Discards the shard's incomplete message, because a whole one has arrived.
    #[inline]
    pub fn discard(&mut self, shard: ShardId) {
        if !self.incomplete.is_empty() {
            self.remove(shard);
        }
    }

    /// Returns a complete message, or `None` if more parts have to arrive.
    pub fn join(
        &mut self,
        shard: ShardId,
        part: &MessagePart,
    ) -> Result<Option<Joined>, Malformed> {
        let mut encoded = self.remove(shard);
        if part.offset == 0 {
            encoded.clear();
        }
        if part.offset != encoded.len() as u64 || part.data.is_empty() {
            return Err(Malformed("a part that does not continue its message"));
        }
        let length = encoded.len() + part.data.len();
        if length > INTERNAL_MESSAGE_BYTES_MAX || self.bytes + length > INCOMPLETE_BYTES_MAX {
            return Err(Malformed("parts that exceed the size limit"));
        }
        encoded.extend_from_slice(&part.data);
        if !part.last {
            self.bytes += length;
            self.incomplete.insert(shard, encoded);
            return Ok(None);
        }
        Ok(Some(match part.packed {
            true => Joined::Packed(encoded.into()),
            false => Joined::Protobuf(encoded.into()),
        }))
    }

    fn remove(&mut self, shard: ShardId) -> Vec<u8> {
        let encoded = self.incomplete.remove(&shard).unwrap_or_default();
        self.bytes -= encoded.len();
        encoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use understudy_proto::v1;

    fn message(shard: u64, bytes: usize) -> PeerMessage {
        let records = v1::Records {
            records: vec![(0..bytes).map(|at| (at % 251) as u8).collect()],
            ..v1::Records::default()
        };
        let kind = Some(Kind::Records(records));
        PeerMessage {
            shard,
            kind,
            ..PeerMessage::default()
        }
    }

    fn split(splitter: &mut Splitter, message: &PeerMessage, step: usize) -> Vec<PeerMessage> {
        let message_bytes = message.encoded_len();
        let pieces = (0..message_bytes).step_by(step).map(|start| Piece {
            shard: ShardId(message.shard),
            message: (start == 0).then(|| Outgoing::Protobuf(Box::new(message.clone()))),
            range: start..message_bytes.min(start + step),
            message_bytes,
        });
        let cut = |mut piece| {
            splitter.cut(&mut piece);
            match piece.message {
                Some(Outgoing::Protobuf(message)) => *message,
                other => panic!("{other:?}"),
            }
        };
        pieces.map(cut).collect()
    }

    fn join(joiner: &mut Joiner, received: &PeerMessage) -> Result<Option<Joined>, Malformed> {
        let shard = ShardId(received.shard);
        if let Some(Kind::Part(part)) = &received.kind {
            return joiner.join(shard, part);
        }
        joiner.discard(shard);
        Ok(Some(encoded(received)))
    }

    fn encoded(message: &PeerMessage) -> Joined {
        Joined::Protobuf(message.encode_to_vec().into())
    }

    #[test]
    fn interleaved_parts_are_joined_and_a_withdrawn_message_is_discarded() {
        let (mut splitter, mut joiner) = (Splitter::default(), Joiner::default());
        let (one, other, small) = (message(1, 2_500), message(2, 2_600), message(1, 10));
        let [ones, others, smalls] =
            [&one, &other, &small].map(|it| split(&mut splitter, it, 1_000));
        let interleaved = ones.iter().zip(&others).flat_map(|(a, b)| [a, b]);
        let withdrawn = ones[..1]
            .iter()
            .chain(&ones)
            .chain(&ones[..2])
            .chain(&smalls);
        let parts = interleaved.chain(withdrawn);
        let joined: Vec<_> = parts
            .filter_map(|it| join(&mut joiner, it).unwrap())
            .collect();
        assert_eq!(joined, [&one, &other, &one, &small].map(encoded));
        assert!(splitter.0.is_empty() && joiner.incomplete.is_empty() && joiner.bytes == 0);
    }

    #[test]
    fn a_gap_and_an_oversized_message_are_refused() {
        let mut splitter = Splitter::default();
        let parts = split(&mut splitter, &message(1, 2_500), 1_000);
        assert!(join(&mut Joiner::default(), &parts[1]).is_err());
        let parts = split(
            &mut splitter,
            &message(1, INTERNAL_MESSAGE_BYTES_MAX),
            1 << 20,
        );
        let mut joiner = Joiner::default();
        assert!(parts.iter().any(|part| join(&mut joiner, part).is_err()));
    }
}
