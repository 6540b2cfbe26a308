//! Seeded property tests of the packed form. The protobuf form of the same message is the reference.

use super::*;
use crate::peer;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proptest::{collection, option, sample};
use understudy_proto::{NodeId, StoreId};
use understudy_protocol::record::{Body, Format, Record};
use understudy_protocol::shard::message::Reject;
use understudy_protocol::time::Duration;
use understudy_protocol::transaction::{AttemptId, Kind};

const SENDER: ReplicaId = ReplicaId {
    node: NodeId(2),
    store: StoreId(9),
};

/// Numbers with varints of every length. Unless it is boxed, nested copies overflow the stack of an unoptimised test.
fn number() -> BoxedStrategy<u64> {
    let shifted = (any::<u64>(), 0..64).prop_map(|(value, shift)| value >> shift);
    prop_oneof![Just(0), Just(u64::MAX), shifted].boxed()
}

fn position() -> impl Strategy<Value = LogPosition> {
    (number(), number()).prop_map(|(epoch, version)| LogPosition::new(epoch, version))
}

fn record(shard: ShardId, position: LogPosition) -> EncodedRecord {
    let record = Record {
        format: Format::default(),
        shard,
        position,
        previous: position,
        previous_epoch_start: LogPosition::ZERO,
        previous_checksum: 9,
        time_ms: position.version.0,
        body: Body::EpochStart,
    };
    record.encode()
}

fn records(shard: ShardId) -> impl Strategy<Value = Message> {
    let record = position().prop_map(move |at| SentRecord::Record(record(shard, at)));
    let records = collection::vec(record, 0..4);
    let fields = (number(), number(), records, position(), any::<bool>());
    fields.prop_map(|(epoch, stream, records, commit, may_wait)| {
        Message::Records(Records {
            epoch: Epoch(epoch),
            stream,
            records,
            commit,
            may_wait,
            catches_up: false,
        })
    })
}

prop_compose! {
    fn ack()(
        (epoch, stream, sent) in (number(), number(), number()),
        position in position(),
        beacon in option::of((number(), number())),
        revision in option::of(number()),
    ) -> Message {
        Message::Ack(Ack {
low_space: false,            epoch: Epoch(epoch),
            stream,
            copy: SENDER,
            position,
            sent: Instant(sent),
            beacon: beacon.map(|(sent, lease)| BeaconResponse {
                sent: Instant(sent),
                lease: Duration(lease),
            }),
            revision: revision.map(Revision),
        })
    }
}

prop_compose! {
    fn pulse()(
        (epoch, stream) in (number(), number()),
        (position, base, commit) in (position(), position(), position()),
        echo in option::of((number(), number())),
        beacon in option::of((number(), number(), any::<bool>())),
        held_back_after in option::of(position()),
    ) -> Message {
        Message::Pulse(Pulse {
            epoch: Epoch(epoch),
            position,
            base,
            echo: echo.map(|(stream, sent)| Echo { stream, sent: Instant(sent) }),
            commit,
            stream,
            beacon: beacon.map(|(sent, lease, leased)| Beacon {
                sent: Instant(sent),
                lease: Duration(lease),
                leased,
            }),
            held_back_after,
        })
    }
}

fn transaction() -> BoxedStrategy<Message> {
    let fields = (any::<u32>(), number(), number(), position());
    let messages = fields.prop_map(|(from, number, time_ms, receipt)| {
        Message::Transaction(Box::new(TransactionMessage {
            route: Default::default(),
            from,
            attempt: AttemptId {
                coordinator: from,
                epoch: receipt.epoch,
                number,
            },
            time_ms,
            kind: Kind::Release { receipt },
        }))
    });
    messages.boxed()
}

fn message() -> impl Strategy<Value = (ShardId, Message)> {
    let of_shard = |shard| {
        let message = prop_oneof![records(shard), ack(), pulse(), transaction()];
        (Just(shard), message)
    };
    let fits = |(shard, message): &(ShardId, Message)| {
        PackedMessage::take(*shard, &mut message.clone()).is_some()
    };
    number()
        .prop_map(ShardId)
        .prop_flat_map(of_shard)
        .prop_filter("the head is too large", fits)
}

fn pack(messages: &[(ShardId, Message)]) -> Vec<u8> {
    let mut run = Vec::new();
    for (shard, message) in messages {
        let packed = PackedMessage::take(*shard, &mut message.clone()).unwrap();
        let start = run.len();
        packed.encode(&mut run);
        assert_eq!(run.len() - start, packed.encoded_len());
    }
    run
}

fn unpack(run: impl Into<Bytes>) -> Result<Vec<Unpacked>, Malformed> {
    let run = run.into();
    let (mut reader, mut messages) = (RunReader::new(SENDER, &run), Vec::new());
    while !reader.is_empty() {
        messages.push(reader.read()?);
    }
    Ok(messages)
}

fn records_message(records: Vec<SentRecord>) -> Message {
    Message::Records(Records {
        epoch: Epoch(1),
        stream: 1,
        records,
        commit: LogPosition::ZERO,
        may_wait: true,
        catches_up: false,
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(13),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_run_decodes_to_the_same_messages_as_protobuf(messages in collection::vec(message(), 0..6)) {
        let run = pack(&messages);
        let expected = messages.into_iter().map(|(shard, message)| {
            let (shard, message) = peer::decode(SENDER, peer::encode(shard, message)).unwrap();
            Unpacked::Message(shard, message)
        });
        prop_assert_eq!(unpack(run), Ok(expected.collect()));
    }

    #[test]
    fn a_truncated_message_is_refused(message in message()) {
        let run = Bytes::from(pack(&[message]));
        for length in 1..run.len() {
            prop_assert!(unpack(run.slice(..length)).is_err());
        }
    }

    #[test]
    fn corrupt_bytes_never_panic(
        messages in collection::vec(message(), 1..4),
        changes in collection::vec(any::<(sample::Index, u8)>(), 1..4),
    ) {
        let mut run = pack(&messages);
        for (at, byte) in changes {
            *at.get_mut(&mut run) = byte;
        }
        let _ = unpack(run);
    }

    #[test]
    fn random_bytes_never_panic(kind in 0..5u8, flags in 0..16u8, rest: Vec<u8>) {
        let _ = unpack([vec![kind, flags], rest].concat());
    }
}

#[test]
fn a_pulse_is_packed_unless_its_numbers_are_unusually_large() {
    let is_packed = |small: u64, large: u64| {
        let position = LogPosition::new(small, large);
        let (stream, sent) = (u64::MAX, Instant(large));
        let pulse = Message::Pulse(Pulse {
            epoch: Epoch(small),
            position,
            base: position,
            echo: Some(Echo { stream, sent }),
            commit: position,
            stream,
            beacon: Some(Beacon {
                sent,
                lease: Duration(large),
                leased: true,
            }),
            held_back_after: Some(position),
        });
        let mut taken = pulse.clone();
        let packed = PackedMessage::take(ShardId(small), &mut taken);
        assert_eq!(taken, pulse);
        packed.is_some()
    };
    assert!(is_packed(100, 10_000_000_000));
    assert!(!is_packed(u64::MAX, u64::MAX));
}

#[test]
fn the_format_is_stable_and_records_are_not_copied() {
    let logged = record(ShardId(6), LogPosition::new(1, 1));
    let message = records_message(vec![SentRecord::Record(logged.clone())]);
    let run = Bytes::from(pack(&[(ShardId(6), message)]));
    let head = [1, 1, 6, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 1];
    assert_eq!(run, [&head[..], &logged.bytes].concat());
    let messages = unpack(run.clone()).unwrap();
    let [Unpacked::Message(_, Message::Records(received))] = &messages[..] else {
        panic!("{messages:?}");
    };
    let [SentRecord::Record(received)] = &received.records[..] else {
        panic!("{received:?}");
    };
    assert_eq!(received.bytes.as_ptr(), run[head.len()..].as_ptr());
}

#[test]
fn corrupt_or_foreign_records_and_unknown_kinds_or_flags_are_refused() {
    let logged = record(ShardId(6), LogPosition::new(1, 1));
    let record_bytes = logged.bytes.len();
    let message = records_message(vec![SentRecord::Record(logged)]);
    let run = pack(&[(ShardId(6), message)]);
    let (kind, flags, shard) = (0, 1, 2);
    let in_record = run.len() - record_bytes..run.len();
    for at in in_record.chain([kind, flags, shard]) {
        let mut changed = run.clone();
        changed[at] ^= 16;
        assert!(unpack(changed).is_err(), "{at}");
    }
}

#[test]
fn other_messages_are_left_to_protobuf() {
    let logged = record(ShardId(6), LogPosition::new(1, 1));
    let with_objects = records_message(vec![SentRecord::WithObjects(logged, Vec::new())]);
    for message in [with_objects, Message::Reject(Reject { epoch: Epoch(1) })] {
        let mut taken = message.clone();
        assert!(PackedMessage::take(ShardId(6), &mut taken).is_none());
        assert_eq!(taken, message);
    }
    let embedded = Unpacked::Protobuf(Bytes::from_static(b"ab"));
    assert_eq!(unpack(&b"\x00\x02ab"[..]), Ok(vec![embedded]));
}
