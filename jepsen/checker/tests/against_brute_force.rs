//! Compares the linearizability search with a brute-force checker that tries every order, on small random histories of
//! every model. The two verdicts must agree, and the explanation of a violation must be correct.

use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use understudy_checker::history::event::Type;
use understudy_checker::history::{Event, NEVER, Operations, Value};
use understudy_checker::linearizable::{self, Linearizability, ModelKind, Settings, Violation};

const SETTINGS: Settings = Settings {
    threads: 1,
    memory_bytes: 1 << 28,
    explain: true,
};
const OPERATIONS_MAX: usize = 7;

/// Applies an operation and returns whether it is legal. Shares no code with the models of the search.
fn apply(kind: ModelKind, state: &mut BTreeMap<i64, Vec<i64>>, operation: &Op) -> bool {
    let known = operation.has_result;
    match kind {
        ModelKind::Register | ModelKind::CasRegister | ModelKind::CasRegisterKv => {
            let register = state.entry(operation.key).or_insert_with(|| initial(kind));
            match operation.f {
                "read" => !known || register[0] == operation.result[0],
                "write" => {
                    register[0] = operation.args[0];
                    true
                }
                _ => {
                    let held = register[0] == operation.args[0];
                    if held {
                        register[0] = operation.args[1];
                    }
                    held
                }
            }
        }
        ModelKind::Mutex => {
            let held = state.entry(0).or_default();
            let legal = held.is_empty() == (operation.f == "acquire");
            match operation.f {
                "acquire" => held.push(1),
                _ => held.clear(),
            }
            legal
        }
        ModelKind::Set | ModelKind::Counter => {
            let now = state.entry(0).or_default();
            if operation.f == "add" {
                now.push(operation.args[0]);
                return true;
            }
            if !known {
                return true;
            }
            if kind == ModelKind::Counter {
                return now.iter().sum::<i64>() == operation.result[0];
            }
            let mut seen = operation.result.clone();
            seen.sort_unstable();
            sorted_distinct(now) == seen
        }
        ModelKind::Queue => {
            let now = state.entry(0).or_default();
            if operation.f == "enqueue" {
                now.push(operation.args[0]);
                return true;
            }
            let first = if now.is_empty() { -1 } else { now.remove(0) };
            !known || first == operation.result[0]
        }
        ModelKind::Kv => {
            let now = state.entry(operation.key).or_default();
            match operation.f {
                "get" => !known || *now == operation.result,
                "put" => {
                    *now = operation.args.clone();
                    true
                }
                _ => {
                    now.extend(&operation.args);
                    true
                }
            }
        }
        ModelKind::MultiRegister | ModelKind::Transactions => {
            let first = state.entry(0).or_insert_with(|| initial(kind))[0];
            let second = state.entry(1).or_insert_with(|| initial(kind))[0];
            match operation.f {
                "read" => !known || [first, second] == operation.result[..],
                "write" => {
                    state.insert(operation.key, vec![operation.args[0]]);
                    true
                }
                // A swap: reads both, writes both.
                _ => {
                    state.insert(0, vec![operation.args[0]]);
                    state.insert(1, vec![operation.args[1]]);
                    !known || [first, second] == operation.result[..]
                }
            }
        }
    }
}

fn sorted_distinct(numbers: &[i64]) -> Vec<i64> {
    BTreeSet::from_iter(numbers).into_iter().copied().collect()
}

/// The initial value of a register; -1 is nil.
fn initial(kind: ModelKind) -> Vec<i64> {
    match kind {
        ModelKind::Register
        | ModelKind::CasRegister
        | ModelKind::CasRegisterKv
        | ModelKind::Transactions => vec![-1],
        ModelKind::MultiRegister => vec![0],
        _ => vec![],
    }
}

/// An operation as the brute-force checker sees it.
#[derive(Clone, Debug)]
struct Op {
    f: &'static str,
    key: i64,
    args: Vec<i64>,
    result: Vec<i64>,
    /// The operation is known to have taken effect.
    known: bool,
    /// The operation's `result` must match the model.
    has_result: bool,
    invoked: u32,
    ended: u32,
}

fn has_order(
    kind: ModelKind,
    ops: &[Op],
    placed: &mut Vec<bool>,
    state: &BTreeMap<i64, Vec<i64>>,
) -> bool {
    let open = |i: usize| !placed[i];
    let must = (0..ops.len()).filter(|i| open(*i) && ops[*i].known);
    let Some(first_end) = must.map(|i| ops[i].ended).min() else {
        return true;
    };
    for next in 0..ops.len() {
        if placed[next] || ops[next].invoked > first_end {
            continue;
        }
        let mut after = state.clone();
        if !apply(kind, &mut after, &ops[next]) {
            continue;
        }
        placed[next] = true;
        let found = has_order(kind, ops, placed, &after);
        placed[next] = false;
        if found {
            return true;
        }
    }
    false
}

/// The functions of a model.
fn functions(kind: ModelKind) -> &'static [&'static str] {
    match kind {
        ModelKind::Register => &["read", "write"],
        ModelKind::CasRegister | ModelKind::CasRegisterKv => &["read", "write", "cas"],
        ModelKind::Mutex => &["acquire", "release"],
        ModelKind::Set | ModelKind::Counter => &["read", "add"],
        ModelKind::Queue => &["dequeue", "enqueue"],
        ModelKind::Kv => &["get", "put", "append"],
        ModelKind::MultiRegister | ModelKind::Transactions => &["read", "write", "swap"],
    }
}

const KINDS: [ModelKind; 10] = [
    ModelKind::Register,
    ModelKind::CasRegister,
    ModelKind::CasRegisterKv,
    ModelKind::Kv,
    ModelKind::MultiRegister,
    ModelKind::Mutex,
    ModelKind::Set,
    ModelKind::Counter,
    ModelKind::Queue,
    ModelKind::Transactions,
];

/// A randomly generated operation: function, key, two arguments, result, outcome, start time and duration.
type RandomOp = (usize, i64, [i64; 2], Vec<i64>, u8, u16, u16);

fn build_ops(kind: ModelKind, random: &[RandomOp]) -> Vec<Op> {
    let mut times: Vec<(u16, usize, bool)> = Vec::new();
    for (index, (.., begin, length)) in random.iter().enumerate() {
        times.push((*begin, index, false));
        times.push((begin.saturating_add(*length), index, true));
    }
    times.sort();
    let event_index = |index: usize, end: bool| {
        times
            .iter()
            .position(|t| t.1 == index && t.2 == end)
            .unwrap() as u32
    };
    // Half of the histories of strings write each text once.
    let distinct = random[0].5.is_multiple_of(2);
    let names = functions(kind);
    let build_op = |(index, d): (usize, &RandomOp)| {
        let (f, key, args, result, outcome, ..) = d;
        let mut f = names[f % names.len()];
        let key = if matches!(
            kind,
            ModelKind::Kv
                | ModelKind::CasRegisterKv
                | ModelKind::MultiRegister
                | ModelKind::Transactions
        ) {
            *key
        } else {
            0
        };
        let known = *outcome > 0;
        let result = match (kind, f) {
            (ModelKind::Kv, _) => result.clone(),
            (ModelKind::Set, _) => sorted_distinct(result),
            (ModelKind::MultiRegister | ModelKind::Transactions, _) => {
                let min = initial(kind)[0];
                vec![
                    args[1].max(min),
                    result.first().map_or(min, |n| n - 1).max(min),
                ]
            }
            (ModelKind::Counter, _) => vec![result.iter().sum::<i64>() - 1],
            _ => vec![result.first().copied().unwrap_or(-1)],
        };
        if f == "cas" && args[0] < 0 {
            f = "write";
        }
        let min = if kind == ModelKind::Counter { -1 } else { 0 };
        let args = args.map(|v| v.max(min)).to_vec();
        let args = match kind {
            ModelKind::Kv if distinct => vec![index as i64],
            // If one text is a prefix of another, a concatenation cannot be split unambiguously.
            ModelKind::Kv if args[0] == 2 && random[0].5 % 4 == 1 => vec![0, 1],
            ModelKind::Kv if random[0].5 % 8 == 3 && args[1] == 0 => vec![],
            ModelKind::Kv => args[..1].to_vec(),
            _ => args,
        };
        Op {
            f,
            key,
            args,
            result,
            known,
            has_result: known,
            invoked: event_index(index, false),
            ended: if known {
                event_index(index, true)
            } else {
                NEVER
            },
        }
    };
    random.iter().enumerate().map(build_op).collect()
}

fn value(number: i64) -> Value {
    if number < 0 {
        Value::Nil
    } else {
        Value::Int(number)
    }
}

fn letters(numbers: &[i64]) -> Value {
    let letters: String = numbers
        .iter()
        .map(|n| char::from(b'a' + (*n).max(0) as u8))
        .collect();
    Value::text(&letters)
}

fn list(numbers: &[i64]) -> Value {
    Value::List(numbers.iter().map(|n| value(*n)).collect())
}

fn step(name: &str, key: i64, number: Value) -> Value {
    Value::List(vec![Value::Keyword(name.into()), Value::Int(key), number])
}

/// Returns the operation as it appears in a history: (function, argument, response).
fn to_history_values(kind: ModelKind, op: &Op) -> (&'static str, Value, Value) {
    let both = |name, numbers: &[i64]| {
        vec![
            step(name, 0, value(numbers[0])),
            step(name, 1, value(numbers[1])),
        ]
    };
    let (argument, response) = match (kind, op.f) {
        (ModelKind::Kv, "get") => (Value::Nil, letters(&op.result)),
        (ModelKind::Kv, _) => (letters(&op.args), letters(&op.args)),
        (ModelKind::MultiRegister | ModelKind::Transactions, f) => {
            let steps = match f {
                "read" => both("read", &op.result),
                "write" => vec![step("write", op.key, value(op.args[0]))],
                _ => [both("read", &op.result), both("write", &op.args)].concat(),
            };
            let blank = |step: &Value| match step.elements() {
                Some([name, key, _]) if name.name() == Some("read") => {
                    Value::List(vec![name.clone(), key.clone(), Value::Nil])
                }
                _ => step.clone(),
            };
            let argument = steps.iter().map(blank).collect();
            return ("txn", Value::List(argument), Value::List(steps));
        }
        (ModelKind::Counter, "add") => (Value::Int(op.args[0]), Value::Nil),
        (ModelKind::Counter, _) => (Value::Nil, Value::Int(op.result[0])),
        (_, "cas") => (list(&op.args), list(&op.args)),
        (_, "write" | "add" | "enqueue") => (value(op.args[0]), value(op.args[0])),
        (ModelKind::Set, _) => (Value::Nil, list(&op.result)),
        (ModelKind::Mutex, _) => (Value::Nil, Value::Nil),
        _ => (Value::Nil, value(op.result[0])),
    };
    match kind {
        ModelKind::CasRegisterKv => {
            let with_key = |v| Value::List(vec![Value::Int(op.key), v]);
            (op.f, with_key(argument), with_key(response))
        }
        _ => (op.f, argument, response),
    }
}

fn operations(kind_of: ModelKind, ops: &[Op]) -> Operations {
    let mut events: Vec<(u32, Event)> = Vec::new();
    for (index, one) in ops.iter().enumerate() {
        let (f, argument, response) = to_history_values(kind_of, one);
        let event = |kind, value| Event {
            process: index as i64,
            kind,
            f: f.into(),
            key: (kind_of == ModelKind::Kv).then_some(Value::Int(one.key)),
            value,
            time_ns: None,
            line: 0,
        };
        events.push((one.invoked, event(Type::Invoke, argument)));
        if one.known {
            events.push((one.ended, event(Type::Ok, response)));
        }
    }
    events.sort_by_key(|(at, _)| *at);
    Operations::collect(events.into_iter().map(|(_, event)| Ok(event))).unwrap()
}

fn random_ops() -> impl Strategy<Value = Vec<RandomOp>> {
    let one = (
        0usize..6,
        0i64..2,
        [-1i64..3, -1i64..3],
        proptest::collection::vec(0i64..3, 0..4),
        0u8..4,
        0u16..60,
        1u16..30,
    );
    proptest::collection::vec(one, 1..=OPERATIONS_MAX)
}

/// Makes the history linearizable by executing each operation at a point within its interval. If `spoil` is given, then
/// replaces that operation's result.
fn make_linearizable(kind: ModelKind, ops: &mut [Op], spoil: Option<usize>) {
    let spoiled = spoil.map(|index| ops[index % ops.len()].result.clone());
    let mut by_moment: Vec<usize> = (0..ops.len()).collect();
    by_moment
        .sort_by_key(|i| ops[*i].invoked + (ops[*i].ended.min(200) - ops[*i].invoked.min(200)) / 2);
    let mut state: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    for index in by_moment {
        let key = if kind == ModelKind::Kv || kind == ModelKind::CasRegisterKv {
            ops[index].key
        } else {
            0
        };
        let now = state.entry(key).or_insert(initial(kind)).clone();
        let other = state.entry(1).or_insert(initial(kind)).clone();
        ops[index].result = match kind {
            ModelKind::Counter => vec![now.iter().sum()],
            ModelKind::Queue => vec![now.first().copied().unwrap_or(-1)],
            ModelKind::MultiRegister | ModelKind::Transactions => vec![now[0], other[0]],
            ModelKind::Set => sorted_distinct(&now),
            _ => now,
        };
        let mut after = state.clone();
        if apply(kind, &mut after, &ops[index]) {
            state = after;
        } else {
            // The operation (a cas or an acquire) cannot take effect here, so give it an unknown outcome.
            (ops[index].known, ops[index].has_result) = (false, false);
            ops[index].ended = NEVER;
        }
    }
    if let (Some(index), Some(answered)) = (spoil, spoiled) {
        let index = index % ops.len();
        if answered.len() == ops[index].result.len()
            || matches!(kind, ModelKind::Kv | ModelKind::Set)
        {
            ops[index].result = answered;
        }
    }
}

fn assert_checkers_agree(kind: ModelKind, ops: &[Op]) {
    let brute = has_order(kind, ops, &mut vec![false; ops.len()], &BTreeMap::new());
    let operations = operations(kind, ops);
    let judgement = linearizable::judge(&operations, kind, SETTINGS).unwrap();
    match judgement.verdict {
        Linearizability::Linearizable => assert!(brute, "{kind:?}: {ops:#?}"),
        Linearizability::Violation(violation) => {
            assert!(!brute, "{kind:?}: {ops:#?}");
            assert_explanation_is_correct(kind, ops, &operations, &violation);
        }
        Linearizability::Unknown(why) => panic!("{why}"),
    }
}

/// Asserts that the reported prefix is linearizable, that one more event breaks it, and that the core operations
/// violate linearizability regardless of the outcomes of the others.
fn assert_explanation_is_correct(
    kind: ModelKind,
    ops: &[Op],
    operations: &Operations,
    violation: &Violation,
) {
    let order = |ops: &[Op]| has_order(kind, ops, &mut vec![false; ops.len()], &BTreeMap::new());
    // The operations of the violating part that began before event `end`. Those still running then get an unknown
    // outcome.
    let prefix = |end: u32| -> Vec<(u32, Op)> {
        let of_part = violation.part.iter().copied();
        let begun = of_part.filter(|n| operations.all[*n as usize].invoked < end);
        let one = |number: u32| {
            let operation = &operations.all[number as usize];
            let mut one = ops[operation.process as usize].clone();
            (one.invoked, one.ended) = (operation.invoked, operation.ended);
            if operation.ended >= end {
                (one.known, one.has_result, one.ended) = (false, false, NEVER);
            }
            (number, one)
        };
        begun.map(one).collect()
    };
    let ops_of = |ops: Vec<(u32, Op)>| -> Vec<Op> { ops.into_iter().map(|(_, one)| one).collect() };
    assert!(violation.prefix_exact);
    assert!(
        order(&ops_of(prefix(violation.prefix))),
        "the beginning has an order: {ops:#?}"
    );
    let mut weakened = prefix(violation.prefix + 1);
    assert!(
        !order(&ops_of(weakened.clone())),
        "with one event more it has none: {ops:#?}"
    );
    if violation.reason.is_some() {
        weakened = prefix(NEVER);
    }
    for (number, one) in &mut weakened {
        if !violation.core.contains(number) {
            (one.known, one.has_result, one.ended) = (false, false, NEVER);
        }
    }
    assert!(
        !order(&ops_of(weakened)),
        "{:?} of {ops:#?}",
        violation.core
    );
}

/// The number of histories per property; `UNDERSTUDY_CASES=1000000` tries more.
fn cases() -> u32 {
    let configured = std::env::var("UNDERSTUDY_CASES").ok();
    configured.map_or(20_000, |text| {
        text.parse().expect("UNDERSTUDY_CASES is a number")
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn checkers_agree_on_random_histories(kind in proptest::sample::select(&KINDS[..]), drawn in random_ops()) {
        assert_checkers_agree(kind, &build_ops(kind, &drawn));
    }

    #[test]
    fn checkers_agree_on_linearizable_and_nearly_linearizable_histories(
        kind in proptest::sample::select(&KINDS[..]),
        drawn in random_ops(),
        spoil in proptest::option::of(0usize..8),
    ) {
        let mut ops = build_ops(kind, &drawn);
        make_linearizable(kind, &mut ops, spoil);
        if spoil.is_none() {
            let operations = operations(kind, &ops);
            let judgement = linearizable::judge(&operations, kind, SETTINGS).unwrap();
            prop_assert!(matches!(judgement.verdict, Linearizability::Linearizable), "{:#?}", ops);
        }
        assert_checkers_agree(kind, &ops);
    }
}
