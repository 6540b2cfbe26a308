//! Tests format 3, which the records of transactions across shards have.

use super::transactions::{ATTEMPT, ATTEMPT_HEX, PART_HEX, REQUEST_HEX, part, sample_part};
use crate::record_format::{hex, put};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_protocol::evaluate::perform;
use understudy_protocol::record::replication_format::EncodedOperation;
use understudy_protocol::record::{Body, Format, Record};
use understudy_protocol::request::{Op, Request, internal_request};
use understudy_protocol::transaction::{Decision, Intent, RecordRole, Slot};

/// Returns the intent, the decision, the finish and the deletion of the decision, as if one shard had logged them all.
fn records(part: &Request, has_entry: bool) -> [Record; 4] {
    let (intent_slot, decision_slot) = (Slot(300), Slot(1));
    let at = |version| LogPosition::new(4, version);
    let put_into = |slot: Slot, value| Op::Put {
        key: slot.key(),
        value,
    };
    let delete = |slot: Slot| Op::Delete { key: slot.key() };
    let with = |op, role: RecordRole, slot| {
        let mut request = part.clone();
        request.ops.push(op);
        role.encode(slot, &mut request.preconditions);
        request
    };
    let intent = Intent::encode(ATTEMPT, 1_000, part, Some(2));
    let decision = Decision {
        attempt: ATTEMPT,
        request: part.id,
        writers: vec![(0, at(5))],
    };
    let (decision, finish) = (
        put_into(decision_slot, decision.encode()),
        RecordRole::Finish {
            intent: at(5),
            has_entry,
        },
    );
    let requests = [
        (
            5,
            internal_request(at(5), vec![put_into(intent_slot, intent)]),
        ),
        (6, with(decision, RecordRole::Decision, decision_slot)),
        (7, with(delete(intent_slot), finish, intent_slot)),
        (8, internal_request(at(8), vec![delete(decision_slot)])),
    ];
    let mut objects = BTreeMap::new();
    requests.map(|(version, request)| {
        let lookup = |key: &Bytes| Ok::<_, ()>(objects.get(key).cloned().flatten());
        let (body, written) = perform(request, at(version), lookup).unwrap();
        objects.extend(written.after);
        Record {
            format: Format::Slots,
            body: Body::Request(Box::new(body)),
            ..put()
        }
    })
}

#[test]
fn the_bytes_of_slots_are_pinned_and_repeat_no_request() {
    let mut part = sample_part();
    part.preconditions.clear();
    let part_hex = PART_HEX.replace("0104016b016e14", "00");
    let decided = format!("0502{ATTEMPT_HEX}110401000405");
    let ends = [
        format!("01050000 0100 00 01ac0200 2903{ATTEMPT_HEX}e807{part_hex}02 0000"),
        format!("010100 {decided}"),
        format!("01ac02010405 0703{ATTEMPT_HEX}e807 21 0102"),
        format!("01080000 0100 00 0101020406{REQUEST_HEX} {decided}"),
    ];
    for (record, end) in records(&part, true).iter().zip(ends) {
        let encoded = record.encode();
        let stored = hex(&encoded.bytes[..encoded.bytes.len() - 4]);
        assert!(stored.ends_with(&end.replace(' ', "")), "{stored}");
        assert_eq!(EncodedOperation::of(&encoded), None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(78),
        ..ProptestConfig::default()
    })]

    #[test]
    fn records_of_transactions_round_trip(mut part in part(), keeps: (bool, bool), mask in 1..=u8::MAX) {
        // Random conditions rarely hold.
        part.preconditions.retain(|_| keeps.0);
        for record in records(&part, keeps.1) {
            let bytes = record.encode().bytes;
            prop_assert_eq!(&Record::decode(&bytes).unwrap().0, &record);
            let end = bytes.len() - 4;
            for at in 4..end {
                let mut changed = bytes[..end].to_vec();
                changed[at] ^= mask;
                changed.extend(crc32c::crc32c(&changed).to_be_bytes());
                // Must not panic.
                let _ = Record::decode(&changed.into());
            }
        }
    }
}
