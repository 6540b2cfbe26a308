//! Generates the history of a store that sometimes uses a stale state or loses an update, in the ways in which clients
//! record arguments and results.

use crate::against_brute_force::oracle::{Object, Op, State, outcomes};
use ModelKind::*;
use Object::{Bag, BuiltIn};
use understudy_checker::history::Value::{self, Bool, Int, List, Nil};
use understudy_checker::history::event::Type;
use understudy_checker::history::{Event, NEVER, Operations};
use understudy_checker::linearizable::ModelKind;

pub struct History {
    /// The initial value as the checker gets it, and as the oracle does.
    pub initial: Option<Value>,
    pub start: State,
    /// Both are in order of invocation.
    pub ops: Vec<Op>,
    pub operations: Operations,
}

impl History {
    pub fn random(object: Object, seed: u64) -> History {
        let mut generator = Generator::new(object, seed);
        let (initial, start) = generator.initial();
        let mut calls = generator.execute(&start);
        let operations = generator.schedule(&mut calls);
        let mut ops: Vec<Op> = calls.into_iter().map(|call| call.op).collect();
        ops.sort_by_key(|op| op.invoked);
        if object == BuiltIn(Counter) {
            forget_repeated_arguments(&mut ops);
        }
        History {
            initial,
            start,
            ops,
            operations,
        }
    }
}

/// Applies the counter's documented rule for a function whose results all equal its arguments.
fn forget_repeated_arguments(ops: &mut [Op]) {
    for f in ["add", "inc", "dec"] {
        if ops
            .iter()
            .all(|op| op.f != f || op.result.as_ref().is_none_or(|it| *it == op.argument))
        {
            ops.iter_mut()
                .filter(|op| op.f == f)
                .for_each(|op| op.result = None);
        }
    }
}

/// An operation with the type and value of its completion.
struct Call {
    op: Op,
    completion: Type,
    reported: Value,
}

struct Generator {
    object: Object,
    rng: u64,
    /// Every written value is new.
    distinct: bool,
    /// Updates report their results.
    with_results: bool,
    keys: usize,
    last_value: i64,
}

impl Generator {
    fn new(object: Object, seed: u64) -> Generator {
        let has_keys = matches!(
            object,
            Bag | BuiltIn(CasRegisterKv | Kv | MultiRegister | Transactions)
        );
        Generator {
            object,
            rng: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29),
            distinct: seed & 1 == 0,
            with_results: seed & 2 == 0,
            keys: 1 + usize::from(has_keys && seed & 4 == 0),
            last_value: 0,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.rng = self
            .rng
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.rng >> 33) as usize % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn value(&mut self) -> Value {
        self.last_value = if self.distinct {
            self.last_value + 1
        } else {
            self.pick(&[1, 2, 3])
        };
        match self.object {
            BuiltIn(Kv) if self.distinct => Value::text(&format!("<{}>", self.last_value)),
            BuiltIn(Kv) => Value::text(self.pick(&["a", "b", "a", "b", "ab", ""])),
            _ => Int(self.last_value),
        }
    }

    fn recent_value(&mut self) -> Value {
        self.pick(&[
            Nil,
            Int(self.last_value),
            Int(self.last_value),
            Int(self.last_value - 1),
        ])
    }

    fn initial(&mut self) -> (Option<Value>, State) {
        let (default, other) = match self.object {
            BuiltIn(Mutex) => (Bool(false), Bool(true)),
            BuiltIn(Counter | MultiRegister) => (Int(0), self.value()),
            BuiltIn(Set) => (Value::set(vec![]), Value::set(vec![self.value()])),
            BuiltIn(Queue) | Bag => (List(vec![]), List(vec![self.value(), self.value()])),
            BuiltIn(Transactions) if self.distinct => (Nil, List(vec![self.value()])),
            _ => (Nil, self.value()),
        };
        match (self.object, self.below(4)) {
            (BuiltIn(_), 0) => (Some(other.clone()), [other.clone(), other]),
            (BuiltIn(_), 1) if self.keys == 2 => (
                Some(Value::map(vec![(Value::text("1"), other.clone())])),
                [default, other],
            ),
            _ => (None, [default.clone(), default]),
        }
    }

    fn argument(&mut self, f: &str) -> Value {
        match f {
            "write" | "w" | "put" | "append" | "add" | "enqueue" => self.value(),
            "inc" | "dec" => self.pick(&[Nil, Nil, Int(2), Int(-1)]),
            "check" => self.recent_value(),
            "cas" => List(vec![self.recent_value(), self.value()]),
            "txn" => List((0..=self.below(3)).map(|_| self.step()).collect()),
            _ => Nil,
        }
    }

    fn step(&mut self) -> Value {
        let f = self.pick::<&str>(match self.object {
            BuiltIn(MultiRegister) => &["r", "w"],
            _ if self.distinct => &["r", "append"],
            _ => &["r", "r", "w", "w", "cas", "check"],
        });
        List(vec![
            Value::text(f),
            Int(self.below(self.keys) as i64),
            self.argument(f),
        ])
    }

    fn op(&mut self) -> Op {
        let f = self.pick::<&str>(match self.object {
            BuiltIn(Register) => &["read", "write"],
            BuiltIn(CasRegister | CasRegisterKv) => &["read", "write", "cas"],
            BuiltIn(Kv) => &["get", "get", "get", "put", "append", "append", "delete"],
            BuiltIn(Mutex) => &["acquire", "release"],
            BuiltIn(Set) => &["read", "add"],
            BuiltIn(Counter) => &["read", "read", "add", "inc", "dec"],
            BuiltIn(Queue) => &["enqueue", "dequeue"],
            BuiltIn(MultiRegister | Transactions) => &["txn"],
            Bag => &[
                "enqueue", "enqueue", "enqueue", "dequeue", "dequeue", "evict",
            ],
        });
        Op {
            f,
            key: self.below(self.keys),
            argument: self.argument(f),
            result: None,
            failed: false,
            invoked: 0,
            ended: NEVER,
        }
    }

    /// Runs operations one after another.
    fn execute(&mut self, start: &State) -> Vec<Call> {
        let (fault_percent, unknown_percent) = (self.pick(&[10, 40, 70]), self.pick(&[0, 10, 30]));
        let mut states = vec![start.clone()];
        let mut calls = Vec::new();
        for _ in 0..4 + self.below(10) {
            let op = self.op();
            let current = states[states.len() - 1].clone();
            let (object, before) = match self.below(100) < fault_percent {
                // A faulty queue may also return its values out of order.
                true if op.f == "dequeue" && self.below(3) > 0 => (Bag, current),
                true => (self.object, self.pick(&states)),
                false => (self.object, current),
            };
            let outcomes = outcomes(object, &before, &op);
            let outcome = (!outcomes.is_empty()).then(|| self.pick(&outcomes));
            let (after, result) = outcome.unzip();
            let is_unknown = self.below(100) < unknown_percent;
            let is_lost = self.below(100) < if is_unknown { 30 } else { fault_percent / 4 };
            states.extend(after.filter(|after| *after != before && !is_lost));
            let result = result.filter(|_| self.below(1_000) >= fault_percent);
            calls.push(match is_unknown {
                true => Call {
                    op,
                    completion: Type::Info,
                    reported: Nil,
                },
                false => self.complete(op, result),
            });
        }
        calls
    }

    /// Records a result as a client might. `None` is a failure.
    fn complete(&mut self, mut op: Op, result: Option<Value>) -> Call {
        let is_conditional = matches!(op.f, "cas" | "acquire" | "release");
        op.result = result.filter(|it| self.with_results || !is_conditional || *it == Bool(true));
        op.failed = op.result.is_none();
        if op.f == "get" && op.result == Some(Nil) {
            op.result = Some(self.pick(&[Nil, Value::text("")]));
        }
        let reveals = match op.f {
            "read" | "get" | "dequeue" | "txn" => true,
            _ => self.with_results,
        };
        let reported = match reveals {
            true => op.result.clone().unwrap_or(Nil),
            false => self.pick(&[Nil, Value::text("ok"), op.argument.clone()]),
        };
        op.result = op.result.filter(|_| reveals || is_conditional);
        let completion = if op.failed { Type::Fail } else { Type::Ok };
        Call {
            op,
            completion,
            reported,
        }
    }

    /// Gives each call an interval around its execution. An unknown call may time out before it runs.
    fn schedule(&mut self, calls: &mut [Call]) -> Operations {
        let mut times = Vec::new();
        for (index, call) in calls.iter().enumerate() {
            let (runs, spread) = (2 * index + 16, self.pick(&[1, 2, 4, 4, 12]));
            let begins = runs - self.below(spread);
            let earliest_end = if call.completion == Type::Info {
                begins
            } else {
                runs
            };
            times.extend([
                (begins, false, index),
                (earliest_end + self.below(spread), true, index),
            ]);
        }
        times.sort_unstable();
        let has_keys = matches!(self.object, Bag | BuiltIn(CasRegisterKv | Kv));
        let in_pairs = has_keys && self.object != Bag && self.below(2) == 0;
        let events = (0..).zip(times).map(|(at, (_, ends, index))| {
            let Call {
                op,
                completion,
                reported,
            } = &mut calls[index];
            let omits_argument = self.object != Bag
                && *completion == Type::Ok
                && (op.f == "txn"
                    || (*reported == op.argument
                        && matches!(op.f, "write" | "cas" | "put" | "enqueue")))
                && self.below(4) == 0;
            let (kind, value) = match ends {
                true => (*completion, reported.clone()),
                false if omits_argument => (Type::Invoke, Nil),
                false => (Type::Invoke, op.argument.clone()),
            };
            match kind {
                Type::Invoke => op.invoked = at,
                Type::Ok => op.ended = at,
                Type::Fail | Type::Info => {}
            }
            let key = Int(op.key as i64);
            let (key, value) = if in_pairs {
                (None, List(vec![key, value]))
            } else {
                (has_keys.then_some(key), value)
            };
            Ok(Event {
                process: index as i64,
                kind,
                f: op.f.into(),
                key,
                value,
                time_ns: None,
                line: u64::from(at) + 1,
            })
        });
        Operations::collect(events).unwrap()
    }
}
