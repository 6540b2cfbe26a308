//! Builds small seeded histories, and mutates them without knowing their model.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use understudy_checker::history::event::Type;
use understudy_checker::history::{Event, Operations, Value};

/// The time between the effects of consecutive calls.
pub const STEP_MS: i64 = 1_000;
/// Times are multiples of this, plus an offset that makes them unique. It leaves room for 50 calls.
const GRID_MS: i64 = 100;

#[derive(Clone)]
pub struct Call {
    pub process: i64,
    pub f: &'static str,
    pub key: Option<i64>,
    pub argument: Value,
    pub result: Value,
    pub outcome: Type,
    pub begin_ms: i64,
    pub end_ms: i64,
}

impl Call {
    pub fn is_ok(&self) -> bool {
        self.outcome == Type::Ok
    }

    pub fn may_have_run(&self) -> bool {
        self.outcome != Type::Fail
    }

    /// Whether this call was acknowledged before the other began.
    pub fn precedes(&self, other: &Call) -> bool {
        self.is_ok() && self.end_ms < other.begin_ms
    }
}

pub struct Recorder {
    rng: ChaCha8Rng,
    pub calls: Vec<Call>,
    /// The time at which the next call takes effect.
    pub now_ms: i64,
    /// The maximum distance between a call's effect and its events, in units of the grid.
    spread: i64,
}

impl Recorder {
    pub fn new(seed: u64) -> Recorder {
        Recorder {
            rng: ChaCha8Rng::seed_from_u64(seed),
            calls: Vec::new(),
            now_ms: 100 * STEP_MS,
            spread: [4, 15, 40][seed as usize % 3],
        }
    }

    pub fn below(&mut self, bound: i64) -> i64 {
        i64::from(self.rng.next_u32()) % bound
    }

    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as i64) as usize
    }

    /// Records a call with a random outcome, and returns whether it takes effect.
    pub fn call(
        &mut self,
        f: &'static str,
        key: Option<i64>,
        argument: Value,
        result: Value,
    ) -> bool {
        let (outcome, applied) = match self.below(12) {
            0 => (Type::Fail, false),
            1 | 2 => (Type::Info, self.below(4) > 0),
            _ => (Type::Ok, true),
        };
        let begin_ms = self.now_ms - (1 + self.below(self.spread)) * GRID_MS;
        // A call may time out before it takes effect.
        let earliest_end_ms = if outcome == Type::Ok {
            self.now_ms
        } else {
            begin_ms
        };
        let end_ms = earliest_end_ms + self.below(self.spread) * GRID_MS;
        self.calls.push(Call {
            process: 0,
            f,
            key,
            argument,
            result,
            outcome,
            begin_ms,
            end_ms,
        });
        self.now_ms += STEP_MS;
        applied
    }

    /// Records a read that follows all other calls. It is retried once.
    pub fn final_read(&mut self, f: &'static str, key: Option<i64>, result: Value) {
        self.now_ms += 2 * self.spread * GRID_MS;
        self.call(f, key, Value::Nil, result.clone());
        if !self.last().is_ok() {
            self.call(f, key, Value::Nil, result);
        }
    }

    pub fn last(&mut self) -> &mut Call {
        self.calls.last_mut().unwrap()
    }

    /// Changes the outcome, times or result of one call, or removes or repeats it.
    pub fn mutate(&mut self) {
        let (index, other) = (self.index(self.calls.len()), self.index(self.calls.len()));
        let (mut call, other) = (self.calls[index].clone(), self.calls[other].clone());
        match self.below(10) {
            0 if self.calls.len() > 1 => return drop(self.calls.remove(index)),
            1 => call.outcome = [Type::Ok, Type::Fail, Type::Info][self.index(3)],
            2 | 3 => {
                if self.below(4) == 0 {
                    self.calls.push(call.clone());
                }
                call.begin_ms = other.begin_ms + (self.below(30) - 10) * GRID_MS;
                call.end_ms = call.begin_ms + self.below(self.spread) * GRID_MS;
            }
            // The checkers refuse an update that echoes a different argument.
            _ if call.result == call.argument && !call.result.is_nil() => call.outcome = Type::Info,
            4 | 5 if call.f == other.f => call.result = other.result,
            _ => self.mutate_value(&mut call.result),
        }
        self.calls[index] = call;
    }

    fn mutate_value(&mut self, value: &mut Value) {
        match value {
            Value::Bool(flag) => *flag = !*flag,
            Value::Int(number) => *number = (*number + [-2, -1, 1, 2][self.index(4)]).abs(),
            Value::Keyword(kind) => *kind = ["shows", "accepts", "refuses"][self.index(3)].into(),
            Value::List(elements) if !elements.is_empty() => {
                let (one, other) = (self.index(elements.len()), self.index(elements.len()));
                match self.below(8) {
                    0 => drop(elements.remove(one)),
                    1 => elements.swap(one, other),
                    2 => elements.insert(other, elements[one].clone()),
                    _ => self.mutate_value(&mut elements[one.max(other)]),
                }
            }
            Value::Set(elements) => drop(elements.pop()),
            Value::Map(entries) if !entries.is_empty() => {
                let index = self.index(entries.len());
                match entries[index].1 {
                    Value::Nil => drop(entries.remove(index)),
                    _ => self.mutate_value(&mut entries[index].1),
                }
            }
            _ => {}
        }
    }

    /// Returns the calls in invocation order. A call whose process is busy gets a process of its own.
    pub fn finish(mut self) -> Vec<Call> {
        self.calls.sort_by_key(|call| call.begin_ms);
        let mut calls: Vec<Call> = Vec::new();
        for (index, mut call) in (0..).zip(self.calls) {
            call.begin_ms += 2 * index;
            call.end_ms += 2 * index + 1;
            if calls
                .iter()
                .any(|other| other.process == call.process && other.end_ms > call.begin_ms)
            {
                call.process = 100 + index;
            }
            calls.push(call);
        }
        calls
    }
}

pub fn operations(calls: &[Call]) -> Operations {
    let events = calls.iter().flat_map(|call| {
        [
            (call.begin_ms, Type::Invoke, call),
            (call.end_ms, call.outcome, call),
        ]
    });
    let mut events: Vec<_> = events.collect();
    events.sort_by_key(|event| event.0);
    let events = (1..)
        .zip(events)
        .map(|(line, (time_ms, kind, call))| Event {
            process: call.process,
            kind,
            f: call.f.into(),
            key: call.key.map(Value::Int),
            value: match kind {
                Type::Ok => call.result.clone(),
                _ => call.argument.clone(),
            },
            time_ns: Some(time_ms * 1_000_000),
            line,
        });
    Operations::collect(events.map(Ok)).unwrap()
}

pub fn list(numbers: &[i64]) -> Value {
    Value::List(numbers.iter().copied().map(Value::Int).collect())
}

pub fn items(value: &Value) -> &[Value] {
    value.elements().unwrap_or_default()
}

pub fn int(value: &Value) -> i64 {
    value.as_int().unwrap()
}
