//! A property test for the checkers other than Elle, which has its own: a store that executes operations one at a time
//! never causes a finding, whatever the schedule and the observed outcomes.

use super::{CheckResult, Verdict, bank::Rules};
use super::{bank, convergence, counter_bounds, exactly_once, sessions, set_full, unique_ids};
use crate::history::event::Type;
use crate::history::{Event, InputError, Operations, Value};
use proptest::prelude::*;

const PROCESSES: usize = 4;

/// Executes one operation. The `u8` selects which one, and the `i64` is a unique value.
type Workload = fn(&mut Store, u8, i64) -> (&'static str, Value, Value);

/// The state of all workloads, each of which uses its own fields.
#[derive(Default)]
struct Store {
    list: Vec<Value>,
    registers: [(Value, i64); 2],
    sum: i64,
    balances: [i64; 3],
}

/// Reads or adds. Like the workloads below, it returns the function, the argument and the result.
fn set(store: &mut Store, choice: u8, unique: i64) -> (&'static str, Value, Value) {
    if choice.is_multiple_of(2) {
        return ("read", Value::Nil, Value::set(store.list.clone()));
    }
    store.list.push(Value::Int(unique));
    ("add", Value::Int(unique), Value::Int(unique))
}

fn counter(store: &mut Store, choice: u8, _: i64) -> (&'static str, Value, Value) {
    if choice.is_multiple_of(2) {
        return ("read", Value::Nil, Value::Int(store.sum));
    }
    let by = i64::from(choice) - 100;
    store.sum += by;
    ("add", Value::Int(by), Value::Int(by))
}

fn requests(store: &mut Store, choice: u8, unique: i64) -> (&'static str, Value, Value) {
    if choice.is_multiple_of(2) {
        let replica = Value::Int(i64::from(choice) % 3);
        let seen = Value::List(store.list.clone());
        return ("seen", Value::Nil, Value::List(vec![replica, seen]));
    }
    store.list.push(Value::Int(unique));
    ("request", Value::Int(unique), Value::Int(unique))
}

fn registers(
    store: &mut Store,
    choice: u8,
    unique: i64,
    with_version: bool,
) -> (&'static str, Value, Value) {
    let key = usize::from(choice) % 2;
    let pair = |value| Value::List(vec![Value::Int(key as i64), value]);
    let reads = choice.is_multiple_of(3);
    if !reads {
        store.registers[key] = (Value::Int(unique), store.registers[key].1 + 1);
    }
    let (value, version) = store.registers[key].clone();
    let response = match (with_version, &value) {
        (true, Value::Int(_)) => Value::List(vec![value, Value::Int(version)]),
        _ => value,
    };
    match reads {
        true => ("read", pair(Value::Nil), pair(response)),
        false => ("write", pair(Value::Int(unique)), pair(response)),
    }
}

fn with_versions(store: &mut Store, choice: u8, unique: i64) -> (&'static str, Value, Value) {
    registers(store, choice, unique, true)
}

fn without_versions(store: &mut Store, choice: u8, unique: i64) -> (&'static str, Value, Value) {
    registers(store, choice, unique, false)
}

fn transfers(store: &mut Store, choice: u8, _: i64) -> (&'static str, Value, Value) {
    if choice.is_multiple_of(2) {
        let balances = (0..).map(Value::Int).zip(store.balances.map(Value::Int));
        return ("read", Value::Nil, Value::map(balances.collect()));
    }
    let (from, to) = (usize::from(choice / 2) % 3, usize::from(choice / 8) % 3);
    store.balances[from] -= 1;
    store.balances[to] += 1;
    let input = [from as i64, to as i64, 1].map(Value::Int).to_vec();
    ("transfer", Value::List(input.clone()), Value::List(input))
}

fn ids(store: &mut Store, _: u8, _: i64) -> (&'static str, Value, Value) {
    store.sum += 1;
    ("generate", Value::Nil, Value::Int(store.sum))
}

fn copies(store: &mut Store, choice: u8, _: i64) -> (&'static str, Value, Value) {
    let replica = Value::Int(i64::from(choice) % 3);
    let content = Value::List(store.list.clone());
    (
        "final-read",
        replica.clone(),
        Value::List(vec![replica, content]),
    )
}

/// The stage of a process's operation: invoked, or executed with this result.
enum Stage {
    Begun(u8, i64, &'static str),
    Done(&'static str, Value),
}

/// Builds a history. Each entry of `schedule` advances one process by one stage: invoke, execute, complete. One
/// completion in eight has an unknown outcome.
fn run(act: Workload, schedule: &[(usize, u8)]) -> Operations {
    let mut store = Store::default();
    let mut stages: Vec<Option<Stage>> = (0..PROCESSES).map(|_| None).collect();
    let mut names: Vec<i64> = (0..PROCESSES as i64).collect();
    let mut events: Vec<Event> = Vec::new();
    let mut push = |process, kind, f: &str, value| {
        let line = events.len() as u64 + 1;
        events.push(Event {
            process,
            kind,
            f: f.into(),
            key: None,
            value,
            time_ns: None,
            line,
        });
    };
    for (unique, (actor, choice)) in schedule.iter().enumerate() {
        let process = names[*actor];
        stages[*actor] = match stages[*actor].take() {
            None => {
                // The argument does not depend on the store's state.
                let (f, input, _) = act(&mut Store::default(), *choice, unique as i64);
                push(process, Type::Invoke, f, input);
                Some(Stage::Begun(*choice, unique as i64, f))
            }
            Some(Stage::Begun(chosen, unique, f)) => match choice % 9 {
                0 => {
                    push(process, Type::Fail, f, Value::Nil);
                    None
                }
                _ => {
                    let (f, _, answered) = act(&mut store, chosen, unique);
                    Some(Stage::Done(f, answered))
                }
            },
            Some(Stage::Done(f, answered)) => {
                if choice.is_multiple_of(8) {
                    push(process, Type::Info, f, Value::Nil);
                    names[*actor] += PROCESSES as i64;
                } else {
                    push(process, Type::Ok, f, answered);
                }
                None
            }
        };
    }
    Operations::collect(events.into_iter().map(Ok)).unwrap()
}

fn found(checked: Result<CheckResult, InputError>) -> Option<String> {
    match checked.unwrap().verdict {
        // The verdict is unknown if there was nothing to check.
        Verdict::Holds | Verdict::Unknown(_) => None,
        Verdict::Violated(findings) => Some(format!("{findings:?}")),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn a_sequential_store_has_no_findings(
        schedule in prop::collection::vec((0..PROCESSES, any::<u8>()), 0..300)
    ) {
        let rules = Rules { total: Some(0), negative_allowed: true };
        prop_assert_eq!(found(set_full(&run(set, &schedule), true)), None);
        prop_assert_eq!(found(counter_bounds(&run(counter, &schedule))), None);
        prop_assert_eq!(found(exactly_once(&run(requests, &schedule))), None);
        prop_assert_eq!(found(sessions(&run(with_versions, &schedule))), None);
        prop_assert_eq!(found(sessions(&run(without_versions, &schedule))), None);
        prop_assert_eq!(found(bank::bank_with_fresh_reads(&run(transfers, &schedule), rules)), None);
        prop_assert_eq!(found(unique_ids(&run(ids, &schedule))), None);
        prop_assert_eq!(found(convergence(&run(copies, &schedule))), None);
    }
}
