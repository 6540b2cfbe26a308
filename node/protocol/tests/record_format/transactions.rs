//! Tests the formats of intents, decisions and the messages between shards.

use crate::record_format::{hex, id, op, outcome, pair, precondition};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use understudy_proto::{ClientId, Epoch, LogPosition, RequestId, Sequence};
use understudy_protocol::codec::Malformed;
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::object::{LastWrite, Object, Value};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::transaction::{
    AttemptId, Certainty, Commit, Decision, Intent, Kind, Prepare, RecordRole, Refusal, Route,
    Slot, Stored, TransactionMessage, Whole,
};

pub const ATTEMPT: AttemptId = AttemptId {
    coordinator: 2,
    epoch: Epoch(3),
    number: 300,
};
pub const ATTEMPT_HEX: &str = "0203ac02";
const REQUEST: RequestId = RequestId {
    client: ClientId(0x0102),
    sequence: Sequence(7),
};
pub const REQUEST_HEX: &str = "0000000000000000000000000000010207";
pub const PART_HEX: &str = concat!(
    "0000000000000000000000000000010207", // request id
    "1122334455667788",                   // fingerprint
    "01",                                 // one operation
    "05016b016e13",                       // add to k, component n, -10
    "01",                                 // one condition
    "04016b016e14",                       // k, component n, is at least 10
);

fn part_of(id: RequestId, fingerprint: u64, ops: Vec<Op>, tests: Vec<Precondition>) -> Request {
    Request {
        id,
        ops,
        preconditions: tests,
        answered_upto: Sequence(0),
        fingerprint,
        call: None,
    }
}

pub fn sample_part() -> Request {
    let op = Op::Add {
        key: "k".into(),
        name: "n".into(),
        delta: -10,
        no_result: false,
    };
    let condition = Precondition::AtLeast {
        key: "k".into(),
        name: "n".into(),
        bound: 10,
    };
    part_of(REQUEST, 0x1122_3344_5566_7788, vec![op], vec![condition])
}

fn encode(stored: &Stored) -> Bytes {
    match stored {
        Stored::Intent(intent) => {
            Intent::encode(intent.attempt, intent.time_ms, &intent.part, intent.parts)
        }
        Stored::Decision(decision) => decision.encode(),
    }
}

fn unhex(text: &str) -> Bytes {
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte).collect()
}

/// Returns a message from shard 1 about `ATTEMPT`, at the time 1,000.
fn message_hex(kind: &str) -> String {
    format!("01{ATTEMPT_HEX}e807{kind}")
}

#[test]
fn the_bytes_of_intents_and_decisions_are_pinned() {
    let intent = |parts| {
        Stored::Intent(Intent {
            parts,
            attempt: ATTEMPT,
            time_ms: 1_000,
            part: sample_part(),
        })
    };
    let decision = Stored::Decision(Decision {
        attempt: ATTEMPT,
        request: REQUEST,
        writers: vec![(0, LogPosition::new(4, 5)), (128, LogPosition::new(6, 129))],
    });
    for (stored, expected) in [
        (
            intent(Some(3)),
            ["03", ATTEMPT_HEX, "e807", PART_HEX, "03"].concat(),
        ),
        (intent(None), ["01", ATTEMPT_HEX, "e807", PART_HEX].concat()),
        (
            decision,
            ["02", ATTEMPT_HEX, REQUEST_HEX, "02", "000405", "8001068101"].concat(),
        ),
    ] {
        assert_eq!(hex(&encode(&stored)), expected);
        assert_eq!(Stored::decode(unhex(&expected)), Ok(stored));
    }
}

#[test]
fn the_bytes_of_a_participants_dedup_entry_are_pinned() {
    let entry = DedupEntry::of_part(LogPosition::new(4, 5), 0x1122_3344_5566_7788);
    let expected = "04040511223344556677880100";
    assert_eq!(hex(&entry.encode()), expected);
    assert_eq!(DedupEntry::decode(unhex(expected)), Ok(entry));
}

#[test]
fn the_keys_of_slots_and_of_roles_are_pinned() {
    let finish = |has_entry| RecordRole::Finish {
        intent: LogPosition::new(4, 5),
        has_entry,
    };
    for (role, keys) in [
        (RecordRole::Whole, &[][..]),
        (RecordRole::Decision, &["ffff70"]),
        (finish(true), &["ffff7000000102"]),
        (finish(false), &["ffff70", "ffff7000000102"]),
    ] {
        let mut conditions = Vec::new();
        role.encode(Slot(0x0102), &mut conditions);
        assert_eq!(
            Vec::from_iter(conditions.iter().map(|it| hex(it.key()))),
            keys
        );
        assert_eq!(RecordRole::of(&conditions), role);
    }
    assert_eq!(hex(&Slot(0x0102).key()), "ffff7000000102");
    assert_eq!(Slot::of_key(&unhex("ffff7000000102")), Ok(Slot(0x0102)));
    for key in [
        "",
        "ffff70",
        "ffff70000001",
        "ffff700000010203",
        "ffff6300000102",
    ] {
        assert!(Slot::of_key(&unhex(key)).is_err(), "{key}");
    }
}

#[test]
fn the_bytes_of_messages_are_pinned() {
    let (request, receipt) = (REQUEST, LogPosition::new(4, 5));
    let prepare = |may_wait, needs_intent, whole| {
        Kind::Prepare(Prepare {
            part: sample_part(),
            may_wait,
            needs_intent,
            whole,
        })
    };
    let outcome = Outcome::Applied(OpResult::Counter(90).into());
    let commit = Commit {
        request,
        receipt,
        is_doubtful: true,
        fingerprint: None,
    };
    for (kind, expected) in [
        (
            prepare(
                true,
                true,
                Some(Whole {
                    parts: 3,
                    time_left_ms: 1_000,
                }),
            ),
            &*format!("0a0101{PART_HEX}03e807"),
        ),
        (prepare(true, false, None), &*format!("010100{PART_HEX}")),
        (prepare(false, true, None), &*format!("010001{PART_HEX}")),
        (Kind::Vote { receipt, outcome }, "020405010103b401"),
        (Kind::Refuse(Refusal::Busy), "0300"),
        (Kind::Refuse(Refusal::Overloaded), "0301"),
        (Kind::Refuse(Refusal::DiskFull), "0302"),
        (Kind::Refuse(Refusal::TooFewInSync), "0303"),
        (Kind::Refuse(Refusal::MayHaveRun), "0304"),
        (Kind::Refuse(Refusal::Reused), "0305"),
        (Kind::Refuse(Refusal::Fenced), "0306"),
        (Kind::Refuse(Refusal::Later), "0307"),
        (Kind::Ask, "04"),
        (Kind::Commit(commit), &*format!("05{REQUEST_HEX}040501")),
        (
            Kind::Commit(Commit {
                fingerprint: Some(0x0707_0707_0707_0707),
                ..commit
            }),
            &*format!("0b{REQUEST_HEX}0405010707070707070707"),
        ),
        (Kind::Done, "06"),
        (Kind::Abort(Certainty::Known), "0700"),
        (Kind::Abort(Certainty::Presumed), "0701"),
        (Kind::Abort(Certainty::Doubtful), "0702"),
        (Kind::Release { receipt }, "080405"),
        (Kind::Released { was_held: false }, "0900"),
        (Kind::Released { was_held: true }, "0901"),
    ] {
        let message = TransactionMessage {
            route: Route::Direct,
            from: 1,
            attempt: ATTEMPT,
            time_ms: 1_000,
            kind,
        };
        let expected = message_hex(expected);
        let relay = understudy_proto::NodeId(7);
        for (route, end) in [
            (Route::Direct, ""),
            (Route::Via(relay), "0007"),
            (Route::RelayedBy(relay), "0107"),
        ] {
            let (message, bytes) = (
                TransactionMessage {
                    route,
                    ..message.clone()
                },
                unhex(&format!("{expected}{end}")),
            );
            assert_eq!(message.encode(), bytes);
            assert_eq!(TransactionMessage::decode(bytes), Ok(message));
        }
    }
}

#[test]
fn unknown_tags_and_numbers_out_of_range_are_rejected() {
    let wide_sender = format!("8080808010{ATTEMPT_HEX}e80704");
    let kinds = ["00", "0c", "0308", "040207", "0703", "0902"].map(message_hex);
    for text in kinds.iter().chain([&wide_sender]) {
        assert!(TransactionMessage::decode(unhex(text)).is_err(), "{text}");
    }
    for tag in ["00", "04"] {
        let text = [tag, ATTEMPT_HEX, REQUEST_HEX, "00"].concat();
        assert!(Stored::decode(unhex(&text)).is_err(), "{text}");
    }
}

#[test]
fn only_an_object_with_a_plain_value_is_an_intent_or_a_decision() {
    let last = LastWrite {
        pair: LogPosition::new(1, 2),
        request: REQUEST,
    };
    let mut object = Object::plain(Intent::encode(ATTEMPT, 0, &sample_part(), None), last);
    assert!(matches!(Stored::of_object(&object), Ok(Stored::Intent(_))));
    object.components[0].value = Value::Counter(1);
    assert!(Stored::of_object(&object).is_err());
}

fn attempt() -> impl Strategy<Value = AttemptId> {
    any::<(u32, u64, u64)>().prop_map(|(coordinator, epoch, number)| AttemptId {
        coordinator,
        epoch: Epoch(epoch),
        number,
    })
}

pub fn part() -> impl Strategy<Value = Request> {
    (
        id(),
        any::<u64>(),
        vec(op(), 0..4),
        vec(precondition(), 0..3),
    )
        .prop_map(|(id, fingerprint, ops, conditions)| part_of(id, fingerprint, ops, conditions))
}

fn stored() -> impl Strategy<Value = Stored> {
    let intent = (attempt(), any::<u64>(), part());
    let decision = (attempt(), id(), vec((any::<u32>(), pair()), 0..4));
    prop_oneof![
        intent.prop_map(|(attempt, time_ms, part)| Stored::Intent(Intent {
            attempt,
            time_ms,
            part,
            parts: (time_ms % 2 == 0).then_some(attempt.coordinator)
        })),
        decision.prop_map(|(attempt, request, writers)| Stored::Decision(Decision {
            attempt,
            request,
            writers
        })),
    ]
}

/// Generates the messages that have fields of variable length.
fn message() -> impl Strategy<Value = TransactionMessage> {
    let prepare = (part(), any::<bool>(), any::<bool>());
    let kind = prop_oneof![
        prepare.prop_map(|(part, may_wait, needs_intent)| Kind::Prepare(Prepare {
            part,
            may_wait,
            needs_intent,
            whole: None
        })),
        (pair(), outcome()).prop_map(|(receipt, outcome)| Kind::Vote { receipt, outcome }),
        (id(), pair(), any::<(bool, Option<u64>)>()).prop_map(
            |(request, receipt, (is_doubtful, fingerprint))| Kind::Commit(Commit {
                request,
                receipt,
                is_doubtful,
                fingerprint,
            })
        ),
        pair().prop_map(|receipt| Kind::Release { receipt }),
    ];
    let fields = (any::<u32>(), attempt(), any::<u64>(), kind);
    fields.prop_map(|(from, attempt, time_ms, kind)| TransactionMessage {
        route: Route::Direct,
        from,
        attempt,
        time_ms,
        kind,
    })
}

/// Checks that truncated or extended bytes are rejected, and that a changed byte neither panics nor goes unnoticed.
fn assert_decodes_only_whole<T: PartialEq + std::fmt::Debug>(
    value: &T,
    bytes: &Bytes,
    mask: u8,
    decode: fn(Bytes) -> Result<T, Malformed>,
) {
    assert_eq!(decode(bytes.clone()).as_ref(), Ok(value));
    assert!(decode([&bytes[..], &[0]].concat().into()).is_err());
    for at in 0..bytes.len() {
        assert!(decode(bytes.slice(..at)).is_err(), "cut at {at}");
        let mut changed = bytes.to_vec();
        changed[at] ^= mask;
        assert_ne!(
            decode(changed.into()).as_ref(),
            Ok(value),
            "changed at {at}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(77),
        ..ProptestConfig::default()
    })]

    #[test]
    fn intents_and_decisions_round_trip(stored in stored(), mask in 1..=u8::MAX) {
        assert_decodes_only_whole(&stored, &encode(&stored), mask, Stored::decode);
    }

    #[test]
    fn messages_round_trip(message in message(), mask in 1..=u8::MAX) {
        assert_decodes_only_whole(&message, &message.encode(), mask, TransactionMessage::decode);
    }
}
