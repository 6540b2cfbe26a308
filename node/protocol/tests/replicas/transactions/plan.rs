//! Tests that dividing a request among shards does not change its outcome or its effect.

use super::node::LAYOUT;
use super::requests::{id, key, request};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use std::collections::BTreeMap;
use std::convert::Infallible;
use understudy_proto::LogPosition;
use understudy_proto::shard_of_key::shard_index;
use understudy_protocol::evaluate::{Evaluated, evaluate};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::outcome::Outcome;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::transaction::Plan;

type Objects = BTreeMap<Bytes, Option<Object>>;

fn some_key() -> impl Strategy<Value = Bytes> {
    select(["a0", "b0", "c1", "d1", "e2"].map(key).to_vec())
}

fn text() -> impl Strategy<Value = Bytes> {
    select(["", "x", "y"].map(Bytes::from).to_vec())
}

fn op() -> impl Strategy<Value = Op> {
    let delta = select(vec![-1, 1, i64::MAX]);
    (0..8, some_key(), text(), text(), delta).prop_map(|(kind, key, name, value, delta)| match kind
    {
        0 => Op::Put { key, value },
        1 => Op::Delete { key },
        2 => Op::SetComponent { key, name, value },
        3 => Op::RemoveComponent { key, name },
        4 => Op::Add {
            key,
            name,
            delta,
            no_result: delta % 2 == 0,
        },
        5 => Op::Append {
            key,
            name,
            data: value,
        },
        6 => Op::Expire {
            key,
            after_ms: 0,
            at_ms: 5,
            only_if_unset: delta > 0,
        },
        _ => Op::Get { key },
    })
}

fn condition() -> impl Strategy<Value = Precondition> {
    let fields = (0..5, some_key(), text(), text(), -1..2i64);
    fields.prop_map(|(kind, key, name, value, bound)| match kind {
        0 => Precondition::AtLeast { key, name, bound },
        1 => Precondition::AtMost { key, name, bound },
        2 => Precondition::Absent {
            key,
            absent: bound > 0,
        },
        3 => Precondition::WrittenAt {
            key,
            position: LogPosition::new(1, 2),
        },
        _ => Precondition::ComponentValue {
            key,
            name,
            value: Value::Data(value),
        },
    })
}

fn run(request: &Request, version: u64, objects: &Objects) -> Evaluated {
    let lookup = |key: &Bytes| Ok::<_, Infallible>(objects.get(key).cloned().flatten());
    evaluate(request, LogPosition::new(1, version), lookup).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2_000,
        rng_seed: RngSeed::Fixed(77),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_merged_parts_equal_the_request_on_one_shard(
        history in vec(op(), 0..12),
        ops in vec(op(), 0..10),
        conditions in vec(condition(), 0..4),
        coordinator in 0..LAYOUT.shards,
    ) {
        let mut objects = Objects::new();
        for op in history {
            let written = run(&request(id(1), vec![op], vec![]), 2, &objects).written;
            objects.extend(written.after);
        }
        let whole = request(id(2), ops, conditions);
        let expected = run(&whole, 3, &objects);

        let plan = Plan::new(&whole, LAYOUT.shards, coordinator);
        prop_assert!(plan.find(coordinator).is_ok());
        prop_assert!(plan.parts.is_sorted_by(|a, b| a.index < b.index));
        for part in &plan.parts {
            let mut shards = part.request.keys().map(|key| shard_index(key, LAYOUT.shards));
            prop_assert!(shards.all(|shard| shard == part.index));
        }
        let parts = Vec::from_iter(plan.parts.iter().map(|it| run(&it.request, 3, &objects)));
        let merged = plan.merge(parts.iter().map(|it| &it.outcome));
        prop_assert_eq!(&merged, &expected.outcome);
        if let Outcome::Applied(_) = merged {
            let written = parts.into_iter().flat_map(|it| it.written.after);
            prop_assert_eq!(Objects::from_iter(written), Objects::from_iter(expected.written.after));
        }
    }
}
