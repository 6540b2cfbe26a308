//! Large messages on a stream between two nodes: the sender splits them into parts, and the receiver joins the parts again.
//!
//! Parts of different shards are interleaved. A shard has at most one incomplete message, and the beginning of its next message
//! discards that one.

use bytes::Bytes;
use prost::Message as _;
use std::collections::HashMap;
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, PEER_QUEUE_BYTES_MAX};
use understudy_proto::v1::peer_message::Kind;
use understudy_proto::v1::{MessagePart, PeerMessage};
use understudy_protocol::codec::Malformed;
use understudy_protocol::flow::Piece;

/// The sender's queue counts only unsent bytes, so its incomplete messages can add up to more than its limit.
const INCOMPLETE_BYTES_MAX: usize = 4 * PEER_QUEUE_BYTES_MAX;

/// The encoded messages of which the sender has sent a part, by shard.
#[derive(Default)]
pub struct Splitter(HashMap<u64, Bytes>);

/// The incomplete messages at the receiver, by shard.
#[derive(Default)]
pub struct Joiner {
    incomplete: HashMap<u64, Vec<u8>>,
    /// The sum of their lengths.
    bytes: usize,
}

impl Splitter {
    /// Converts a piece, which is the send queue's slice of a message, to its wire form: the whole message, or a part.
    /// The piece's range refers to the bytes of the encoded message.
    pub fn encode(&mut self, piece: Piece<PeerMessage>) -> PeerMessage {
        let shard = piece.shard.0;
        let in_progress = self.0.remove(&shard);
        let encoded = match piece.message {
            Some(message) if piece.range.len() == piece.message_bytes => return message,
            Some(message) => Bytes::from(message.encode_to_vec()),
            None => in_progress.expect("the first piece had the message"),
        };
        let part = MessagePart {
            offset: piece.range.start as u64,
            last: piece.range.end == piece.message_bytes,
            data: encoded.slice(piece.range),
            packed: false,
        };
        if !part.last {
            self.0.insert(shard, encoded);
        }
        let kind = Some(Kind::Part(part));
        PeerMessage { shard, kind }
    }
}

impl Joiner {
    /// Returns a complete message, or `None` if more parts have to arrive.
    pub fn join(&mut self, received: PeerMessage) -> Result<Option<PeerMessage>, Malformed> {
        let mut encoded = self.incomplete.remove(&received.shard).unwrap_or_default();
        self.bytes -= encoded.len();
        let Some(Kind::Part(part)) = &received.kind else {
            return Ok(Some(received));
        };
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
            self.incomplete.insert(received.shard, encoded);
            return Ok(None);
        }
        let message = PeerMessage::decode(Bytes::from(encoded));
        let message = message.map_err(|_| Malformed("parts that do not form a message"))?;
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ShardId, v1};

    fn message(shard: u64, bytes: usize) -> PeerMessage {
        let records = v1::Records {
            records: vec![(0..bytes).map(|at| (at % 251) as u8).collect()],
            ..v1::Records::default()
        };
        let kind = Some(Kind::Records(records));
        PeerMessage { shard, kind }
    }

    fn split(splitter: &mut Splitter, message: &PeerMessage, step: usize) -> Vec<PeerMessage> {
        let message_bytes = message.encoded_len();
        let pieces = (0..message_bytes).step_by(step).map(|start| Piece {
            shard: ShardId(message.shard),
            message: (start == 0).then(|| message.clone()),
            range: start..message_bytes.min(start + step),
            message_bytes,
        });
        pieces.map(|piece| splitter.encode(piece)).collect()
    }

    #[test]
    fn interleaved_parts_are_joined_and_a_withdrawn_message_is_discarded() {
        let (mut splitter, mut joiner) = (Splitter::default(), Joiner::default());
        let (one, other, small) = (message(1, 2_500), message(2, 2_600), message(1, 10));
        let [ones, others, smalls] =
            [&one, &other, &small].map(|it| split(&mut splitter, it, 1_000));
        let interleaved = ones.iter().zip(&others).flat_map(|(a, b)| [a, b]);
        let withdrawn = ones[..2]
            .iter()
            .chain(&smalls)
            .chain(&ones[..1])
            .chain(&ones);
        let joined = interleaved.chain(withdrawn).cloned();
        let joined: Vec<_> = joined.filter_map(|it| joiner.join(it).unwrap()).collect();
        assert_eq!(joined, [one.clone(), other, small, one]);
        assert!(splitter.0.is_empty() && joiner.incomplete.is_empty() && joiner.bytes == 0);
    }

    #[test]
    fn a_gap_and_an_oversized_message_are_refused() {
        let mut splitter = Splitter::default();
        let parts = split(&mut splitter, &message(1, 2_500), 1_000);
        assert!(Joiner::default().join(parts[1].clone()).is_err());
        let parts = split(
            &mut splitter,
            &message(1, INTERNAL_MESSAGE_BYTES_MAX),
            1 << 20,
        );
        let mut joiner = Joiner::default();
        assert!(parts.into_iter().any(|part| joiner.join(part).is_err()));
    }
}
