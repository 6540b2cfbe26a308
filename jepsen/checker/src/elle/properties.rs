//! Property tests that the checker reports no false anomalies. Random histories come from correct and from faulty
//! stores, and small ones are cross-checked by trying every order.

use super::{Consistency, list_append};
use crate::Verdict;
use crate::history::event::Type;
use crate::history::{Event, NEVER, Operation, Operations, Outcome, Value};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeMap;

const PROCESSES: usize = 3;

type Store = BTreeMap<i64, Vec<i64>>;

/// A transaction's steps: the key, and whether the step appends.
type Steps = Vec<(i64, bool)>;

/// The store's misbehaviour for one transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    /// The transaction reads a snapshot from its start.
    Snapshot,
    /// The transaction's reads miss the last element.
    Short,
    /// The transaction's appends go to the front of the list.
    Front,
    /// The transaction's appends are lost.
    Forgotten,
}

#[derive(Clone, Debug)]
struct Plan {
    steps: Steps,
    fault: Fault,
    /// The outcome that the client observes. A failed transaction has no effect.
    outcome: Outcome,
}

/// The stage of a process's transaction.
enum Stage {
    Idle,
    /// Holds the store's state at the start, and the transaction's first unique value.
    Begun(Plan, Store, i64),
    Done(Plan, Value),
}

/// Builds a history. Each entry of `schedule` advances one process by one stage: invoke, take effect, complete.
fn run(plans: &[Plan], schedule: &[usize]) -> Operations {
    let mut store: Store = BTreeMap::new();
    let mut stages: Vec<Stage> = (0..PROCESSES).map(|_| Stage::Idle).collect();
    let mut names: Vec<i64> = (0..PROCESSES as i64).collect();
    let (mut plans, mut next_value) = (plans.iter(), 0);
    let mut events = Vec::new();
    for actor in schedule {
        let process = names[*actor];
        let stage = std::mem::replace(&mut stages[*actor], Stage::Idle);
        stages[*actor] = match stage {
            Stage::Idle => match plans.next() {
                None => Stage::Idle,
                Some(plan) => {
                    let input = steps(plan, None, next_value).0;
                    events.push(event(process, Type::Invoke, input, events.len()));
                    let begun = Stage::Begun(plan.clone(), store.clone(), next_value);
                    next_value += plan.steps.len() as i64;
                    begun
                }
            },
            Stage::Begun(plan, began, first_value) => {
                let base = match plan.fault {
                    Fault::Snapshot => &began,
                    _ => &store,
                };
                let (answer, after) = steps(&plan, Some(base), first_value);
                if plan.outcome != Outcome::Failed {
                    apply(&plan, &mut store, after);
                }
                Stage::Done(plan, answer)
            }
            Stage::Done(plan, answer) => {
                let kind = match plan.outcome {
                    Outcome::Ok => Type::Ok,
                    Outcome::Failed => Type::Fail,
                    Outcome::Unknown => Type::Info,
                };
                events.push(event(process, kind, answer, events.len()));
                if kind == Type::Info {
                    names[*actor] += PROCESSES as i64;
                }
                Stage::Idle
            }
        };
    }
    Operations::collect(events.into_iter().map(Ok)).unwrap()
}

fn event(process: i64, kind: Type, value: Value, line: usize) -> Event {
    Event {
        process,
        kind,
        f: "txn".into(),
        key: None,
        value,
        time_ns: None,
        line: line as u64 + 1,
    }
}

/// Returns the steps, with the results of reads if a store is given, and the values appended to each key.
fn steps(plan: &Plan, store: Option<&Store>, first_value: i64) -> (Value, Store) {
    let mut own = Store::new();
    let mut steps_done = Vec::new();
    for ((key, appends), value) in plan.steps.iter().zip(first_value..) {
        let (name, what) = match store {
            _ if *appends => {
                own.entry(*key).or_default().push(value);
                ("append", Value::Int(value))
            }
            None => ("r", Value::Nil),
            Some(store) => {
                let mut list = store.get(key).cloned().unwrap_or_default();
                if plan.fault == Fault::Short {
                    list.pop();
                }
                list.extend(own.get(key).into_iter().flatten());
                ("r", Value::List(list.into_iter().map(Value::Int).collect()))
            }
        };
        let name = Value::Keyword(name.into());
        steps_done.push(Value::List(vec![name, Value::Int(*key), what]));
    }
    (Value::List(steps_done), own)
}

fn apply(plan: &Plan, store: &mut Store, own: Store) {
    for (key, values) in own {
        let list = store.entry(key).or_default();
        match plan.fault {
            Fault::Front => drop(list.splice(0..0, values)),
            Fault::Forgotten => {}
            _ => list.extend(values),
        }
    }
}

/// Returns whether some order of all successful transactions, and any of the unknown ones, explains all reads.
fn has_order(operations: &Operations, real_time: bool) -> bool {
    let txns = operations
        .all
        .iter()
        .filter(|o| o.outcome != Outcome::Failed);
    let txns: Vec<&Operation> = txns.collect();
    extend_order(&txns, real_time, 0, &BTreeMap::new())
}

fn extend_order(
    txns: &[&Operation],
    real_time: bool,
    placed: u32,
    store: &BTreeMap<Value, Vec<Value>>,
) -> bool {
    let unplaced = |at: usize| placed & 1 << at == 0;
    if (0..txns.len()).all(|at| !unplaced(at) || txns[at].outcome != Outcome::Ok) {
        return true;
    }
    (0..txns.len()).filter(|at| unplaced(*at)).any(|at| {
        let precedes = |other: usize| unplaced(other) && txns[other].ended < txns[at].invoked;
        if real_time && (0..txns.len()).any(precedes) {
            return false;
        }
        let mut store = store.clone();
        replay(txns[at], &mut store) && extend_order(txns, real_time, placed | 1 << at, &store)
    })
}

/// Applies the transaction to `store`. Returns whether its reads match the store.
fn replay(operation: &Operation, store: &mut BTreeMap<Value, Vec<Value>>) -> bool {
    let known = operation.ended != NEVER;
    let txn = if known {
        &operation.answered
    } else {
        &operation.asked
    };
    txn.elements().unwrap().iter().all(|step| {
        let parts = step.elements().unwrap();
        let list = store.entry(parts[1].clone()).or_default();
        if parts[0].name() == Some("append") {
            list.push(parts[2].clone());
            return true;
        }
        !known || parts[2].elements().unwrap_or(&[]) == list.as_slice()
    })
}

fn plan(faults: &'static [Fault]) -> impl Strategy<Value = Plan> {
    let outcome = prop_oneof![
        6 => Just(Outcome::Ok),
        1 => Just(Outcome::Unknown),
        1 => Just(Outcome::Failed),
    ];
    let steps = prop::collection::vec((0..3_i64, any::<bool>()), 1..4);
    (steps, prop::sample::select(faults), outcome).prop_map(|(steps, fault, outcome)| Plan {
        steps,
        fault,
        outcome,
    })
}

fn histories(
    faults: &'static [Fault],
    transactions: usize,
) -> impl Strategy<Value = (Vec<Plan>, Vec<usize>)> {
    let plans = prop::collection::vec(plan(faults), 1..=transactions);
    let schedule = prop::collection::vec(0..PROCESSES, 3 * transactions..5 * transactions);
    (plans, schedule)
}

fn findings(operations: &Operations, consistency: Consistency) -> Option<String> {
    match list_append(operations, consistency).unwrap().verdict {
        Verdict::Holds => None,
        other => Some(format!("{other:?}")),
    }
}

const FAULTS: &[Fault] = &[
    Fault::None,
    Fault::None,
    Fault::Snapshot,
    Fault::Short,
    Fault::Front,
    Fault::Forgotten,
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn a_correct_store_has_no_findings(
        (plans, schedule) in histories(&[Fault::None], 30)
    ) {
        let operations = run(&plans, &schedule);
        for consistency in [Consistency::Serializable, Consistency::StrictSerializable] {
            prop_assert_eq!(findings(&operations, consistency), None);
        }
    }

    #[test]
    fn a_finding_implies_that_no_order_exists((plans, schedule) in histories(FAULTS, 6)) {
        let operations = run(&plans, &schedule);
        for (consistency, real_time) in [
            (Consistency::Serializable, false),
            (Consistency::StrictSerializable, true),
        ] {
            if let Some(found) = findings(&operations, consistency) {
                prop_assert!(!has_order(&operations, real_time), "{}", found);
            }
        }
    }
}

/// Guards against the property above holding only because nothing is ever found.
#[test]
fn most_invalid_histories_have_a_finding() {
    let mut runner = TestRunner::deterministic();
    let (mut unexplained, mut found) = (0, 0);
    for _ in 0..3_000 {
        let (plans, schedule) = histories(FAULTS, 6)
            .new_tree(&mut runner)
            .unwrap()
            .current();
        let operations = run(&plans, &schedule);
        if !has_order(&operations, true) {
            unexplained += 1;
            found += usize::from(findings(&operations, Consistency::default()).is_some());
        }
    }
    println!("{found} of {unexplained}");
    assert!(
        unexplained > 300 && found * 10 > unexplained * 9,
        "{found} of {unexplained}"
    );
}
