//! Seeded random histories, for the tests that compare checkers with exhaustive searches.

use crate::history::event::Type;
use crate::history::{Event, Operations, Value};

/// A linear congruential generator, so that a seed keeps its history when dependencies are updated.
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29))
    }

    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) as usize % bound
    }

    pub fn one_in(&mut self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    /// Returns the type of a completion, and whether a correct store applies the operation.
    pub fn outcome(&mut self) -> (Type, bool) {
        match self.below(10) {
            0 => (Type::Fail, false),
            1 => (Type::Info, !self.one_in(3)),
            _ => (Type::Ok, true),
        }
    }
}

/// An operation without times.
#[derive(Debug)]
pub struct Call {
    pub f: &'static str,
    pub argument: Value,
    pub result: Value,
    pub completion: Type,
    /// The event times, which [`schedule`] sets.
    pub interval: (usize, usize),
}

impl Call {
    pub fn new(f: &'static str, argument: Value, result: Value, completion: Type) -> Call {
        Call {
            f,
            argument,
            result,
            completion,
            interval: (0, 0),
        }
    }

    /// Returns whether this call was acknowledged before the other began.
    pub fn precedes(&self, other: &Call) -> bool {
        self.completion == Type::Ok && self.interval.1 < other.interval.0
    }
}

/// Gives the calls random intervals that allow their order. A call with an unknown outcome may time out before it
/// takes effect. Processes are reused.
pub fn schedule(calls: &mut [Call], rng: &mut Rng) -> Operations {
    let spread = 1 + rng.below(8);
    let mut times = Vec::new();
    for (index, call) in calls.iter().enumerate() {
        let effect = 2 * index + spread;
        let begin = effect - rng.below(spread);
        let earliest_end = if call.completion == Type::Info {
            begin
        } else {
            effect
        };
        times.extend([
            (begin, false, index),
            (earliest_end + rng.below(spread), true, index),
        ]);
    }
    times.sort_unstable();
    let mut idle: Vec<i64> = (0..calls.len() as i64).collect();
    let mut processes = vec![0; calls.len()];
    let events = times
        .into_iter()
        .enumerate()
        .map(|(time, (_, ends, index))| {
            let call = &mut calls[index];
            let (kind, value) = if ends {
                call.interval.1 = time;
                idle.push(processes[index]);
                let value = if call.completion == Type::Ok {
                    &call.result
                } else {
                    &call.argument
                };
                (call.completion, value.clone())
            } else {
                call.interval.0 = time;
                processes[index] = idle.pop().unwrap();
                (Type::Invoke, call.argument.clone())
            };
            Ok(Event {
                process: processes[index],
                kind,
                f: call.f.into(),
                key: None,
                value,
                time_ns: None,
                line: time as u64 + 1,
            })
        });
    Operations::collect(events).unwrap()
}

pub fn list(numbers: &[i64]) -> Value {
    Value::List(numbers.iter().copied().map(Value::Int).collect())
}
