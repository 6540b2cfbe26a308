//! Tests which intents an export applies, and that the result does not depend on when a shard was copied.

use super::*;
use understudy_proto::{Epoch, ShardId};
use understudy_protocol::request::{Op, internal_request};
use understudy_protocol::testing::History;
use understudy_protocol::transaction::{AttemptId, Decision, Intent};

fn add(key: &'static str, delta: i64) -> Op {
    Op::Add {
        key: key.into(),
        name: Bytes::new(),
        delta,
        no_result: true,
    }
}

fn attempt(number: u32) -> AttemptId {
    AttemptId {
        coordinator: 0,
        epoch: Epoch(1),
        number: number.into(),
    }
}

fn intent(number: u32, ops: Vec<Op>) -> Op {
    let part = internal_request(LogPosition::ZERO, ops);
    Op::Put {
        key: Slot(number).key(),
        value: Intent::encode(attempt(number), 0, &part, Some(2)),
    }
}

fn decision(number: u32, shard: u32, version: u64) -> Op {
    let decision = Decision {
        attempt: attempt(number),
        request: internal_request(LogPosition::ZERO, Vec::new()).id,
        writers: vec![(shard, LogPosition::new(1, version))],
    };
    Op::Put {
        key: Slot(number).key(),
        value: decision.encode(),
    }
}

/// Logs one record for each operation, from version 2 on.
fn history(ops: &[Op]) -> History {
    let mut history = History::new(ShardId(1));
    history.start_epoch();
    for op in ops {
        history.run(vec![op.clone()], Vec::new());
    }
    history
}

/// Copies a shard after `copied` operations. The later records arrive before the objects.
fn copy(copies: &mut Copies, shard: u32, ops: &[Op], copied: usize) -> CopyId {
    let (early, all) = (history(&ops[..copied]), history(ops));
    let id = copies.begin(SavedShard {
        shard,
        ..SavedShard::default()
    });
    let mut tail = Tail::new(v1::ShardHead::default(), all.position(), u64::MAX);
    let records = all.records[1 + copied..].iter().map(|it| it.bytes.clone());
    copies
        .add_records(id, &mut tail, records.collect())
        .unwrap();
    let objects = early.objects.into_iter().map(|(key, it)| v1::CopiedObject {
        key,
        object: it.encode(),
    });
    copies.add_objects(id, objects.collect()).unwrap();
    id
}

#[test]
fn exactly_the_intents_that_decisions_name_are_applied() {
    let delete = |key| Op::Delete { key };
    let expire = Op::Expire {
        key: "a/new".into(),
        after_ms: 5,
        at_ms: 77,
        only_if_unset: false,
    };
    let participant = [
        intent(0, vec![add("a/fee", 1), add("other", 1)]),
        intent(1, vec![add("a/fee", 2)]),
        add("a/fee", 4),
        add("a/gone", 1),
        intent(
            2,
            vec![
                add("a/new", 3),
                delete("a/gone".into()),
                add("a/fee", 8),
                expire,
            ],
        ),
        intent(3, vec![add("a/fee", 16)]),
        intent(4, vec![add("a/fee", 32)]),
        intent(5, vec![add("a/fee", 64)]),
        add("a/fee", 64),
        delete(Slot(5).key()),
    ];
    // Attempt 1 is undecided, and 5 is finished. The decisions of 3 and 4 name another position and another shard.
    let coordinator = [(0, 1, 2), (2, 1, 6), (3, 1, 1), (4, 2, 8), (5, 1, 9)];
    let coordinator = coordinator.map(|(number, shard, version)| decision(number, shard, version));
    for copied in 0..=participant.len() {
        let mut copies = Copies::new("a/".into());
        let abandoned = copy(&mut copies, 1, &[add("a/lost", 1), add("a/fee", 128)], 1);
        copies.discard(abandoned);
        copy(&mut copies, 1, &participant, copied);
        copy(&mut copies, 0, &coordinator, copied / 2);
        let mut objects = copies.into_objects().unwrap();
        for (key, count, expiry) in [("a/fee", 1 + 4 + 8 + 64, None), ("a/new", 3, Some(77))] {
            let (found, object) = objects.next_object().unwrap().unwrap();
            assert_eq!((found, object.expires_at_ms()), (key.into(), expiry));
            assert_eq!(object.components[0].value, Value::Counter(count));
            assert_eq!(object.last.pair, LogPosition::ZERO);
        }
        assert_eq!(objects.next_object(), Ok(None));
    }
}

#[test]
fn a_committed_intent_that_cannot_be_applied_fails_the_export() {
    let mut copies = Copies::default();
    let participant = [intent(0, vec![add("a", 1)]), add("a", i64::MAX)];
    copy(&mut copies, 1, &participant, 0);
    copy(&mut copies, 0, &[decision(0, 1, 2)], 0);
    assert!(copies.into_objects().unwrap().next_object().is_err());
}
