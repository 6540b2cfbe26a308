//! Decodes the messages of the batches on one incoming stream, whether they are packed, protobuf or cut into parts.

use super::parts::{Joined, Joiner};
use bytes::Bytes;
use prost::Message as _;
use understudy_proto::v1::peer_message::Kind;
use understudy_proto::{ReplicaId, ShardId, v1};
use understudy_protocol::codec::Malformed;
use understudy_protocol::shard::message::Message;
use understudy_wire::peer;
use understudy_wire::peer::packed::{RunReader, Unpacked};

const NOT_A_MESSAGE: Malformed = Malformed("parts that do not form a message");

#[derive(Default)]
pub struct BatchDecoder {
    joiner: Joiner,
}

impl BatchDecoder {
    /// Passes the batch's complete messages to `deliver` in order, up to the first malformed one.
    pub fn decode(
        &mut self,
        from: ReplicaId,
        batch: v1::PeerBatch,
        mut deliver: impl FnMut(ShardId, Message),
    ) -> Result<(), Malformed> {
        for message in batch.messages {
            if let Some((shard, message)) = self.decode_protobuf(from, message)? {
                deliver(shard, message);
            }
        }
        let mut run = RunReader::new(from, &batch.packed);
        while !run.is_empty() {
            match run.read()? {
                Unpacked::Message(shard, message) => {
                    self.on_whole(shard, &message);
                    deliver(shard, message);
                }
                Unpacked::Protobuf(encoded) => {
                    let message = v1::PeerMessage::decode(encoded)
                        .map_err(|_| Malformed("invalid protobuf in a packed message"))?;
                    if let Some((shard, message)) = self.decode_protobuf(from, message)? {
                        deliver(shard, message);
                    }
                }
            }
        }
        Ok(())
    }

    /// Discards the shard's incomplete message, which the sender has withdrawn. A message of a transaction proves no such
    /// thing, because it may come from another queue of the sender.
    #[inline]
    fn on_whole(&mut self, shard: ShardId, message: &Message) {
        if !matches!(message, Message::Transaction(_)) {
            self.joiner.discard(shard);
        }
    }

    /// Returns `None` for a part that does not complete its message.
    fn decode_protobuf(
        &mut self,
        from: ReplicaId,
        message: v1::PeerMessage,
    ) -> Result<Option<(ShardId, Message)>, Malformed> {
        let shard = ShardId(message.shard);
        let Some(Kind::Part(part)) = &message.kind else {
            let (shard, message) = peer::decode(from, message)?;
            self.on_whole(shard, &message);
            return Ok(Some((shard, message)));
        };
        let decode = |joined| match joined {
            Joined::Packed(encoded) => decode_packed(from, &encoded),
            Joined::Protobuf(encoded) => {
                let message = v1::PeerMessage::decode(encoded).map_err(|_| NOT_A_MESSAGE)?;
                peer::decode(from, message)
            }
        };
        self.joiner.join(shard, part)?.map(decode).transpose()
    }
}

/// Decodes exactly one packed message.
fn decode_packed(from: ReplicaId, encoded: &Bytes) -> Result<(ShardId, Message), Malformed> {
    let mut run = RunReader::new(from, encoded);
    match run.read()? {
        Unpacked::Message(shard, message) if run.is_empty() => Ok((shard, message)),
        _ => Err(NOT_A_MESSAGE),
    }
}

#[cfg(test)]
mod tests {
    use super::super::encoder::write_batch;
    use super::super::outgoing::Outgoing;
    use super::super::parts::Splitter;
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use understudy_proto::{Epoch, LogPosition, NodeId, StoreId};
    use understudy_protocol::flow::{Label, SendQueue};
    use understudy_protocol::record::replication_format::SentRecord;
    use understudy_protocol::record::{Body, Format, Record};
    use understudy_protocol::request::{Op, internal_request};
    use understudy_protocol::shard::message::{Records, Reject};
    use understudy_protocol::time::Instant;
    use understudy_protocol::transaction::{self, AttemptId, Prepare, TransactionMessage};

    const SENDER: ReplicaId = ReplicaId {
        node: NodeId(2),
        store: StoreId(9),
    };

    /// Returns a message that has no packed form, or records. Some records need several pieces.
    fn message(shard: ShardId, rng: &mut StdRng) -> Message {
        let epoch = Epoch(rng.random());
        let record = Record {
            format: Format::default(),
            shard,
            position: LogPosition::new(epoch.0, 1),
            previous: LogPosition::ZERO,
            previous_epoch_start: LogPosition::ZERO,
            previous_checksum: 0,
            time_ms: 0,
            body: Body::EpochStart,
        };
        let count = match rng.random_range(0..10) {
            0..3 => return Message::Reject(Reject { epoch }),
            3 => 1_000,
            _ => 2,
        };
        Message::Records(Records {
            epoch,
            stream: 1,
            records: vec![SentRecord::Record(record.encode()); count],
            commit: LogPosition::ZERO,
            may_wait: rng.random(),
            catches_up: false,
        })
    }

    /// Returns random messages, and the batches that carry them. Each message is packed with this probability.
    fn send(rng: &mut StdRng, packed: f64) -> (Vec<(ShardId, Message)>, Vec<v1::PeerBatch>) {
        let (mut queue, mut splitter) = (SendQueue::default(), Splitter::default());
        let (mut sent, mut batches) = (Vec::new(), Vec::new());
        while sent.len() < 40 || !queue.is_empty() {
            if sent.len() < 40 && rng.random_bool(0.7) {
                let shard = ShardId(rng.random_range(1..4));
                let message = message(shard, rng);
                let outgoing = Outgoing::new(shard, message.clone(), rng.random_bool(packed));
                queue.push(shard, Label::of(&message), outgoing.encoded_len(), outgoing);
                sent.push((shard, message));
                continue;
            }
            let mut batch = queue.take(Instant::ZERO);
            batch.pieces.iter_mut().for_each(|it| splitter.cut(it));
            let (mut encoded, mut reserved) = (Vec::new(), 0);
            let header = v1::PeerBatch::default();
            write_batch(header, batch.pieces, &mut encoded, |_, bytes| {
                reserved = bytes
            });
            assert_eq!(encoded.len(), reserved);
            batches.push(v1::PeerBatch::decode(Bytes::from(encoded)).unwrap());
            if let Some(number) = batch.receipt {
                queue.on_receipt(number, Instant::ZERO);
            }
        }
        (sent, batches)
    }

    #[test]
    fn the_messages_of_a_shard_arrive_in_order_in_any_mix_of_forms() {
        for (seed, packed) in (0..30).zip([0.0, 0.5, 1.0].into_iter().cycle()) {
            let (mut sent, batches) = send(&mut StdRng::seed_from_u64(seed), packed);
            let (mut decoder, mut received) = (BatchDecoder::default(), Vec::new());
            for batch in batches {
                assert!(packed > 0.0 || batch.packed.is_empty());
                let deliver = |shard, message| received.push((shard, message));
                decoder.decode(SENDER, batch, deliver).unwrap();
            }
            sent.sort_by_key(|(shard, _)| *shard);
            received.sort_by_key(|(shard, _)| *shard);
            assert!(sent == received, "seed {seed}");
        }
    }

    fn prepare(bytes: usize) -> Message {
        let (key, value) = ("key".into(), vec![7; bytes].into());
        let part = internal_request(LogPosition::new(1, 1), vec![Op::Put { key, value }]);
        Message::Transaction(Box::new(TransactionMessage {
            route: Default::default(),
            from: 1,
            attempt: AttemptId {
                coordinator: 1,
                epoch: Epoch(2),
                number: 3,
            },
            time_ms: 4,
            kind: transaction::Kind::Prepare(Prepare {
                part,
                may_wait: true,
                needs_intent: true,
                whole: None,
            }),
        }))
    }

    #[test]
    fn a_large_message_of_a_transaction_does_not_hold_up_its_shard() {
        let (shard, reject) = (ShardId(5), Message::Reject(Reject { epoch: Epoch(1) }));
        for may_pack in [false, true] {
            let (mut queue, mut splitter) = (SendQueue::default(), Splitter::default());
            for message in [prepare(1_000_000), reject.clone(), prepare(10)] {
                let label = Label::of(&message);
                let outgoing = Outgoing::new(shard, message, may_pack);
                queue.push(label.queue(shard), label, outgoing.encoded_len(), outgoing);
            }
            let (mut decoder, mut received) = (BatchDecoder::default(), Vec::new());
            while !queue.is_empty() {
                let (mut batch, mut encoded) = (queue.take(Instant::ZERO), Vec::new());
                batch.pieces.iter_mut().for_each(|it| splitter.cut(it));
                let header = v1::PeerBatch::default();
                write_batch(header, batch.pieces, &mut encoded, |_, _| ());
                let arrived = v1::PeerBatch::decode(Bytes::from(encoded)).unwrap();
                let deliver = |shard, message| received.push((shard, message));
                decoder.decode(SENDER, arrived, deliver).unwrap();
                if let Some(number) = batch.receipt {
                    queue.on_receipt(number, Instant::ZERO);
                }
            }
            let expected = [reject.clone(), prepare(10), prepare(1_000_000)];
            assert!(received == expected.map(|message| (shard, message)));
        }
    }

    #[test]
    fn corrupt_runs_never_panic() {
        for seed in 0..30 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let mut decoder = BatchDecoder::default();
            for mut batch in send(rng, 0.7).1 {
                let mut run = batch.packed.to_vec();
                if let Some(byte) = run.get_mut(rng.random_range(0..200)) {
                    *byte = rng.random();
                }
                batch.packed = run.into();
                let _ = decoder.decode(SENDER, batch, |_, _| ());
            }
        }
    }

    #[test]
    fn messages_before_a_malformed_one_are_delivered() {
        let reject = Message::Reject(Reject { epoch: Epoch(1) });
        let batch = v1::PeerBatch {
            messages: vec![peer::encode(ShardId(1), reject)],
            packed: Bytes::from_static(b"\x09"),
            ..v1::PeerBatch::default()
        };
        let mut delivered = 0;
        let result = BatchDecoder::default().decode(SENDER, batch, |_, _| delivered += 1);
        assert!(result.is_err() && delivered == 1);
    }
}
