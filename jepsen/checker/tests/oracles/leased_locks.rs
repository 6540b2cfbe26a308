//! The search runs a lock through every order of the calls. Between calls, the lease may end and the lock become free.

use crate::oracles::compare::{Unknown, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder, STEP_MS, int, items, list, operations};
use rustc_hash::FxHashSet;
use understudy_checker::history::Value;
use understudy_checker::history::event::Type;
use understudy_checker::{Verdict, leased_locks};

fn generate(recorder: &mut Recorder) {
    let (mut holder, mut live, mut expiry_ms, mut newest) = (None, false, 0, 0);
    let ttl_ms = (1 + recorder.below(4)) * STEP_MS;
    for _ in 0..4 + recorder.below(7) {
        let now_ms = recorder.now_ms;
        live &= now_ms < expiry_ms || recorder.below(4) == 0;
        holder = holder.filter(|_| live || recorder.below(4) == 0);
        let id = newest - recorder.below(4) / 3;
        let holds = holder == Some(id);
        match recorder.below(6) {
            0..4 if holder.is_none() => {
                newest += 1;
                if recorder.call("acquire", None, Value::Nil, list(&[newest, newest, ttl_ms])) {
                    (holder, live, expiry_ms) = (Some(newest), true, now_ms + ttl_ms);
                }
            }
            0 | 4 if recorder.below(2) == 0 => {
                if recorder.call("release", None, Value::Int(id), Value::Bool(holds)) && holds {
                    holder = None;
                }
            }
            0 | 4 => {
                if recorder.call("renew", None, Value::Int(id), Value::Bool(holds && live)) && holds
                {
                    expiry_ms = now_ms + ttl_ms;
                }
            }
            _ => {
                recorder.call(
                    "read",
                    None,
                    Value::Nil,
                    holder.map_or(Value::Nil, Value::Int),
                );
            }
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Lock {
    /// One bit for each call that has run.
    done: u32,
    now_ms: i64,
    holder: Option<i64>,
    /// The lease's start and duration, until it ends.
    lease: Option<(i64, i64)>,
    token: Option<i64>,
    /// The ids that an acquisition with an unknown outcome may still get.
    spare_ids: Vec<i64>,
}

fn shown_holder(call: &Call) -> Option<i64> {
    match &call.result {
        _ if !call.is_ok() => None,
        Value::List(grant) => grant[0].as_int(),
        Value::Bool(true) => call.argument.as_int(),
        other => other.as_int(),
    }
}

fn is_legal(calls: &[Call]) -> bool {
    let is_granted = |id| {
        calls
            .iter()
            .any(|call| call.f == "acquire" && shown_holder(call) == Some(id))
    };
    let spare_ids = calls
        .iter()
        .filter_map(shown_holder)
        .filter(|id| !is_granted(*id))
        .collect();
    let (mut stack, mut visited) = (
        vec![Lock {
            spare_ids,
            ..Lock::default()
        }],
        FxHashSet::default(),
    );
    while let Some(lock) = stack.pop() {
        let left = || {
            calls
                .iter()
                .enumerate()
                .filter(|(index, _)| lock.done & (1 << index) == 0)
        };
        let Some(deadline_ms) = left()
            .filter(|(_, call)| call.is_ok())
            .map(|(_, call)| call.end_ms)
            .min()
        else {
            return true;
        };
        if lock.now_ms > deadline_ms || !visited.insert(lock.clone()) {
            continue;
        }
        stack.push(lock.clone().expire(calls));
        for (index, call) in
            left().filter(|(_, call)| call.may_have_run() && call.begin_ms < deadline_ms)
        {
            let next = Lock {
                done: lock.done | (1 << index),
                now_ms: lock.now_ms.max(call.begin_ms),
                ..lock.clone()
            };
            if call.is_ok() {
                stack.extend(next.run(call, calls));
            } else if call.f == "acquire" && lock.holder.is_none() {
                for id in &lock.spare_ids {
                    let spare_ids = lock
                        .spare_ids
                        .iter()
                        .copied()
                        .filter(|other| other != id)
                        .collect();
                    stack.push(Lock {
                        holder: Some(*id),
                        lease: Some((0, 0)),
                        spare_ids,
                        ..next.clone()
                    });
                }
            }
        }
    }
    false
}

impl Lock {
    /// Waits until the lease may end and ends it. Frees the lock if the lease has ended already.
    fn expire(mut self, calls: &[Call]) -> Lock {
        let Some((start_ms, ttl_ms)) = self.lease.take() else {
            return Lock {
                holder: None,
                ..self
            };
        };
        let releases = calls
            .iter()
            .filter(|call| call.f == "release" && call.argument.as_int() == self.holder);
        let releases = releases.filter(|call| {
            call.may_have_run() && (!call.is_ok() || call.result == Value::Bool(true))
        });
        self.now_ms = releases
            .map(|call| call.begin_ms)
            .fold(start_ms + ttl_ms, i64::min)
            .max(self.now_ms);
        self
    }

    /// Runs an acknowledged call. Returns `None` if the lock would give a different result.
    fn run(mut self, call: &Call, calls: &[Call]) -> Option<Lock> {
        let id = call.argument.as_int();
        match (call.f, &call.result) {
            ("read", seen) if seen.as_int() == self.holder => {}
            ("acquire", grant)
                if self.holder.is_none() && items(grant)[1].as_int() > self.token =>
            {
                let grant = items(grant);
                (self.holder, self.token) = (grant[0].as_int(), grant[1].as_int());
                self.lease = Some((call.begin_ms, int(&grant[2])));
            }
            ("renew", Value::Bool(true)) if id == self.holder => {
                let (start_ms, _) = self.lease.as_mut()?;
                *start_ms = call.begin_ms.max(*start_ms);
            }
            ("release", Value::Bool(true)) if id == self.holder => {
                (self.holder, self.lease) = (None, None)
            }
            ("renew", Value::Bool(false)) if self.lease.is_none() => {}
            (_, Value::Bool(false)) if id != self.holder => {}
            (_, Value::Bool(false))
                if !calls
                    .iter()
                    .any(|other| shown_holder(other) == id && other.precedes(call)) => {}
            _ => return None,
        }
        Some(self)
    }
}

#[test]
fn concurrent_and_unacknowledged_holders_are_checked() {
    assert_cases(
        leased_locks,
        &[
            ("two-holders", "&acquire -> [1 1 900]; acquire -> [2 2 900]"),
            (
                "ended-early",
                "&acquire -> [1 1 900]; read -> 1; read -> nil",
            ),
            (
                "token-not-rising",
                "&acquire -> [2 2 1]; acquire -> [3 3 1]; acquire -> [1 1 1]",
            ),
            (
                "unexpected",
                "acquire -> [1 1 1]; acquire -> fail; read -> 2",
            ),
            ("unexpected", "read -> 1; acquire -> [1 1 1]"),
            (
                "unexpected",
                "acquire -> [1 1 1]; acquire -> info; read -> 2; read -> 3",
            ),
            (
                "came-back",
                "acquire -> [1 1 1]; acquire -> info; read -> 2; read -> nil; read -> 2",
            ),
            (
                "ended-early",
                "acquire -> [1 1 1]; renew 1 -> false; renew 1 -> true",
            ),
            (
                "came-back",
                "acquire -> [1 1 900]; &release 1 -> true; release 1 -> true",
            ),
        ],
    );
}

#[test]
fn unchecked_input_does_not_pass() {
    assert_cases(
        leased_locks,
        &[
            ("unknown", "acquire -> [1 1 900]; read -> fail"),
            ("line 4", "acquire -> [1 1 1]; acquire -> [1 2 1]"),
            ("line 2", "acquire -> [1 1 -900]; read -> nil"),
            ("line 1", "acquire :a -> [1 1 900]; acquire :b -> [2 2 900]"),
            ("line 3", "acquire@1 -> [1 1 900]; read -> nil"),
        ],
    );
}

#[test]
fn a_holder_without_a_token_orders_the_tokens_around_it() {
    let call = |f, result: Value, begin_ms, end_ms| {
        let outcome = if result.is_nil() {
            Type::Info
        } else {
            Type::Ok
        };
        Call {
            process: begin_ms,
            f,
            key: None,
            argument: Value::Nil,
            result,
            outcome,
            begin_ms,
            end_ms,
        }
    };
    for (token, legal) in [(4, false), (6, true)] {
        let calls = [
            call("acquire", Value::Nil, 0, 5),
            call("acquire", list(&[1, 5, 1]), 10, 50),
            call("read", Value::Int(2), 20, 30),
            call("acquire", list(&[3, token, 1]), 40, 80),
            call("read", Value::Int(2), 60, 70),
        ];
        let verdict = leased_locks(&operations(&calls)).unwrap().verdict;
        assert_eq!(
            (is_legal(&calls), matches!(verdict, Verdict::Holds)),
            (legal, legal)
        );
    }
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(leased_locks, generate, is_legal, Unknown::OnlyIfLegal);
}
