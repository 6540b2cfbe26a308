//! The sequential behaviour of each object, and a checker that tries every order. Neither shares code with the models
//! or the search.

use rustc_hash::FxHashSet;
use understudy_checker::history::NEVER;
use understudy_checker::history::Value::{self, Bool, Int, List, Nil};
use understudy_checker::linearizable::ModelKind;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Object {
    BuiltIn(ModelKind),
    /// One bag per key. `dequeue` returns any element, and `evict` removes one without returning it.
    Bag,
}

/// The values of the keys 0 and 1.
pub type State = [Value; 2];

#[derive(Clone, Debug)]
pub struct Op {
    pub f: &'static str,
    pub key: usize,
    pub argument: Value,
    /// The result, if the history reveals it.
    pub result: Option<Value>,
    pub failed: bool,
    pub invoked: u32,
    pub ended: u32,
}

pub fn has_order(object: Object, start: &State, ops: &[Op]) -> bool {
    let mut seen = FxHashSet::default();
    let mut pending = vec![(0u32, start.clone())];
    while let Some((placed, state)) = pending.pop() {
        let open = || {
            ops.iter()
                .enumerate()
                .filter(|(index, op)| placed >> index & 1 == 0 && !op.failed)
        };
        let first_end = open().map(|(_, op)| op.ended).min().unwrap_or(NEVER);
        if first_end == NEVER {
            return true;
        }
        for (index, op) in open().filter(|(_, op)| op.invoked < first_end) {
            for (after, result) in outcomes(object, &state, op) {
                let matches = |reported: &Value| {
                    *reported == result || (result == Nil && reported.name() == Some(""))
                };
                let next = (placed | 1 << index, after);
                if op.result.as_ref().is_none_or(matches) && seen.insert(next.clone()) {
                    pending.push(next);
                }
            }
        }
    }
    false
}

/// Returns the possible states after an operation, each with its result.
pub fn outcomes(object: Object, state: &State, op: &Op) -> Vec<(State, Value)> {
    if op.f == "txn" {
        return Vec::from_iter(transaction(state.clone(), &op.argument));
    }
    let now = &state[op.key];
    let choices = if object == Object::Bag {
        items(now).len().max(1)
    } else {
        1
    };
    let outcome = |choice| {
        let (mut after, result) = (state.clone(), apply(op.f, now, &op.argument, choice));
        after[op.key] = result.0;
        (after, result.1)
    };
    (0..choices).map(outcome).collect()
}

/// Returns the new value and the result. `position` is the element that a removal takes.
fn apply(f: &str, now: &Value, argument: &Value, position: usize) -> (Value, Value) {
    let counted = |value| (Int(value), Int(value));
    match (f, now) {
        ("read" | "get", _) => (now.clone(), now.clone()),
        ("write" | "put" | "delete", _) => (argument.clone(), Nil),
        ("cas", _) if items(argument)[0] == *now => (items(argument)[1].clone(), Bool(true)),
        ("cas", _) => (now.clone(), Bool(false)),
        ("acquire", Bool(held)) => (Bool(true), Bool(!held)),
        ("release", Bool(held)) => (Bool(false), Bool(*held)),
        ("append", _) => (
            Value::text(&[now.name().unwrap_or(""), argument.name().unwrap()].concat()),
            Nil,
        ),
        ("add" | "inc", Int(now)) => counted(now + argument.as_int().unwrap_or(1)),
        ("dec", Int(now)) => counted(now - argument.as_int().unwrap_or(1)),
        ("add", Value::Set(set)) => (
            Value::set(pushed(now, argument)),
            Bool(!set.contains(argument)),
        ),
        ("enqueue", _) => (List(pushed(now, argument)), Nil),
        ("dequeue" | "evict", List(list)) => {
            let mut rest = list.clone();
            let taken = (!rest.is_empty()).then(|| rest.remove(position));
            (List(rest), taken.filter(|_| f == "dequeue").unwrap_or(Nil))
        }
        _ => panic!("{f} on {now}"),
    }
}

fn transaction(mut state: State, steps: &Value) -> Option<(State, Value)> {
    let mut results = Vec::new();
    for step in items(steps) {
        let mut step = items(step).to_vec();
        let now = &mut state[step[1].as_int().unwrap() as usize];
        match step[0].name().unwrap() {
            "r" => step[2] = now.clone(),
            "w" => *now = step[2].clone(),
            "append" => *now = List(pushed(now, &step[2])),
            "cas" if items(&step[2])[0] == *now => *now = items(&step[2])[1].clone(),
            "check" if step[2] == *now => {}
            _ => return None,
        }
        results.push(List(step));
    }
    Some((state, List(results)))
}

fn items(value: &Value) -> &[Value] {
    value.elements().unwrap_or(&[])
}

fn pushed(list: &Value, element: &Value) -> Vec<Value> {
    items(list).iter().chain([element]).cloned().collect()
}
