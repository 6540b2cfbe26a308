//! The search executes every order of every subset of the updates, and replays the notes against the resulting states.
//! Updates that no read of the log covers may get any later version.

use crate::oracles::compare::{Unknown, any_sequence, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder, items, list};
use std::collections::BTreeMap;
use understudy_checker::history::Value;
use understudy_checker::rollout;

type State = BTreeMap<Value, Value>;

/// An executed update with the resulting state.
#[derive(Clone)]
struct Commit<'a> {
    update: &'a Call,
    version: Value,
    record: &'a Value,
    state: State,
}

fn entries(map: &Value) -> &[(Value, Value)] {
    let Value::Map(entries) = map else {
        panic!("{map} is not a map")
    };
    entries
}

fn apply(mut state: State, changes: &Value) -> State {
    state.extend(entries(changes).iter().cloned());
    state.retain(|_, value| !value.is_nil());
    state
}

fn view(state: &State, scope: &[Value]) -> Value {
    Value::map(
        state
            .clone()
            .into_iter()
            .filter(|(key, _)| scope.contains(key))
            .collect(),
    )
}

fn generate(recorder: &mut Recorder) {
    let keys = ["a", "b"].map(Value::text);
    let scopes = [&keys[..1], &keys[..]];
    let (mut state, mut log, mut notes) = (State::new(), Vec::new(), [Vec::new(), Vec::new()]);
    for number in 1..3 + recorder.below(2) {
        let key = recorder.index(2);
        let mut changes = vec![(keys[key].clone(), Value::Int(number))];
        if recorder.below(2) == 0 {
            changes.push((keys[1 - key].clone(), Value::Nil));
        }
        let changes = Value::map(changes);
        let f = ["publish", "consent", "willing"][recorder.index(3)];
        let applied = recorder.call(f, None, changes.clone(), changes.clone());
        let next = apply(state.clone(), &changes);
        for (subscriber, scope) in scopes.iter().enumerate() {
            let mut note = |kind: &str, version| {
                notes[subscriber].push(Value::List(vec![
                    Value::Keyword(kind.into()),
                    list(&[1, version]),
                    view(&next, scope),
                ]))
            };
            let is_needed = applied && (f == "consent" || (f == "willing" && subscriber == 1));
            let accepts = is_needed || recorder.below(3) > 0;
            note(if accepts { "accepts" } else { "refuses" }, 2 * number - 1);
            if applied && accepts && recorder.below(4) > 0 {
                note("shows", 2 * number);
            }
        }
        if applied {
            state = next;
            log.push(Value::List(vec![list(&[1, 2 * number]), changes]));
        }
        if recorder.below(5) == 0 {
            recorder.call("log", None, Value::Nil, Value::List(log.clone()));
        }
    }
    recorder.final_read("log", None, Value::List(log));
    for (subscriber, notes) in notes.into_iter().enumerate() {
        let fields = [("scope", scopes[subscriber].to_vec()), ("told", notes)];
        let fields = fields.map(|(name, value)| (Value::text(name), Value::List(value)));
        recorder.final_read(
            "shown",
            Some(subscriber as i64),
            Value::map(fields.to_vec()),
        );
    }
}

fn reads<'a>(calls: &'a [Call], f: &'a str) -> impl DoubleEndedIterator<Item = &'a Call> {
    calls.iter().filter(move |call| call.f == f && call.is_ok())
}

fn field<'a>(read: &'a Call, name: &str) -> &'a [Value] {
    items(read.result.get(name).unwrap())
}

fn notes(read: &Call) -> Vec<(&str, &Value, &Value)> {
    field(read, "told")
        .iter()
        .map(items)
        .map(|note| (note[0].name().unwrap(), &note[1], &note[2]))
        .collect()
}

fn shows_at_least(read: &Call, version: &Value) -> bool {
    notes(read)
        .iter()
        .any(|(kind, at, _)| *kind == "shows" && *at >= version)
}

fn is_legal(calls: &[Call]) -> bool {
    let updates: Vec<_> = calls
        .iter()
        .filter(|call| !call.argument.is_nil() && call.may_have_run())
        .collect();
    let acknowledged = |updates: &[&Call]| updates.iter().filter(|call| call.is_ok()).count();
    any_sequence(&updates, &|order| {
        acknowledged(order) == acknowledged(&updates) && execute(order, &[], calls)
    })
}

fn execute(order: &[&Call], log: &[Commit], calls: &[Call]) -> bool {
    let mut records = reads(calls, "log").filter_map(|read| items(&read.result).get(log.len()));
    let record = records.next();
    let Some((update, rest)) = order.split_first() else {
        return record.is_none() && explains(log, calls);
    };
    if records.any(|other| Some(other) != record) {
        return false;
    }
    let (versions, record) = match record.map(items) {
        Some(record) => (vec![record[0].clone()], &record[1]),
        // The generator's versions, and one that is beyond all mutations.
        None => (
            (1..=6)
                .map(|index| list(&[1, index]))
                .chain([list(&[99, log.len() as i64])])
                .collect(),
            &update.argument,
        ),
    };
    let before = log
        .last()
        .map_or(State::new(), |commit| commit.state.clone());
    let state = apply(before.clone(), &update.argument);
    apply(before, record) == state
        && entries(record)
            .iter()
            .all(|change| entries(&update.argument).contains(change))
        && versions
            .into_iter()
            .filter(|version| log.iter().all(|commit| commit.version < *version))
            .any(|version| {
                let commit = Commit {
                    update,
                    version,
                    record,
                    state: state.clone(),
                };
                execute(rest, &[log, &[commit]].concat(), calls)
            })
}

fn explains(log: &[Commit], calls: &[Call]) -> bool {
    reads(calls, "shown").all(|read| shows_the_log(read, log))
        && log.iter().enumerate().all(|(index, commit)| {
            let contains = |read: &&Call| items(&read.result).len() > index;
            let witnesses: Vec<_> = reads(calls, "log")
                .filter(contains)
                .chain(reads(calls, "shown").filter(|read| shows_at_least(read, &commit.version)))
                .chain(log[index..].iter().map(|later| later.update))
                .collect();
            let committed_before =
                |call: &Call| witnesses.iter().any(|witness| witness.precedes(call));
            let is_lost = reads(calls, "log")
                .next_back()
                .is_some_and(|read| commit.update.precedes(read) && !contains(&read));
            let affected = reads(calls, "shown").filter(|read| {
                entries(commit.record)
                    .iter()
                    .any(|(key, _)| field(read, "scope").contains(key))
            });
            let votes: Vec<_> = affected
                .map(|read| {
                    let may_vote_later =
                        !committed_before(read) && !shows_at_least(read, &commit.version);
                    may_vote_later || consents(read, commit, log)
                })
                .collect();
            let has_unread_voter = calls.iter().any(|call| {
                call.f == "shown" && reads(calls, "shown").all(|read| read.key != call.key)
            });
            !committed_before(commit.update)
                && !is_lost
                && match commit.update.f {
                    "consent" => !votes.contains(&false),
                    "willing" => votes.is_empty() || votes.contains(&true) || has_unread_voter,
                    _ => true,
                }
        })
}

fn view_at(log: &[Commit], version: &Value, read: &Call) -> Value {
    let commit = log.iter().rfind(|commit| commit.version <= *version);
    view(
        commit.map_or(&State::new(), |commit| &commit.state),
        field(read, "scope"),
    )
}

fn shows_the_log(read: &Call, log: &[Commit]) -> bool {
    let notes = notes(read);
    notes
        .iter()
        .enumerate()
        .filter(|(_, note)| note.0 == "shows")
        .all(|(index, (_, version, state))| {
            let newest = notes[..=index]
                .iter()
                .filter(|note| note.0 == "shows")
                .map(|note| note.1)
                .max()
                .unwrap();
            let decision = notes[..index]
                .iter()
                .rfind(|note| note.0 != "shows" && note.2 == *state);
            [version, newest]
                .iter()
                .all(|at| view_at(log, at, read) == **state)
                && decision.is_none_or(|note| note.0 == "accepts")
        })
}

fn consents(read: &Call, commit: &Commit, log: &[Commit]) -> bool {
    let (notes, result) = (notes(read), view_at(log, &commit.version, read));
    notes
        .iter()
        .enumerate()
        .filter(|(_, note)| note.0 == "accepts" && *note.2 == result)
        .any(|(index, note)| {
            let had = notes[..index]
                .iter()
                .filter(|note| note.0 == "shows")
                .map(|note| note.1)
                .fold(note.1, Ord::max);
            let mut between = notes
                .iter()
                .filter(|note| note.0 == "shows" && had < note.1 && *note.1 < commit.version);
            *had < commit.version
                && between.all(|note| *note.2 == result || *note.2 == view_at(log, had, read))
        })
}

/// Returns a read of a subscriber of the key `a`.
fn shown(notes: &str) -> String {
    format!("shown@1 -> {{:scope [:a] :told [{notes}]}}")
}

const PUBLISH: &str = "publish {:a 1} -> nil";
const LOG: &str = "log -> [[[1 1] {:a 1}]]";

#[test]
fn the_log_has_complete_updates_in_real_time_order() {
    let shown = shown("[:shows [1 1] {:a 1}]");
    assert_cases(
        rollout,
        &[
            (
                "holds",
                &format!("{PUBLISH}; publish {{:a 1}} -> fail; {LOG}; {shown}"),
            ),
            ("reordered", &format!("{LOG}; {PUBLISH}; {shown}")),
            ("reordered", &format!("{shown}; {PUBLISH}; {LOG}")),
            (
                "not-the-log",
                &format!("{PUBLISH}; log -> [[[1 1] {{:a 9}}]]; {LOG}; {shown}"),
            ),
            (
                "unexpected",
                &format!(
                    "{PUBLISH}; publish {{:a nil :b 2}} -> nil; log -> [[[1 1] {{:a 1}}] [[1 2] {{:b 2}}]]; {shown}"
                ),
            ),
        ],
    );
}

#[test]
fn an_old_acceptance_is_no_consent_to_a_deletion() {
    let updates = "consent {:a nil :b 2} -> nil; log -> [[[1 1] {:a 1}] [[1 2] {:a nil :b 2}]]";
    let shown = shown("[:accepts [1 0] {}] [:shows [1 1] {:a 1}]");
    assert_cases(
        rollout,
        &[("passed-over", &format!("{PUBLISH}; {updates}; {shown}"))],
    );
}

#[test]
fn unchecked_input_does_not_pass() {
    let [nothing, right, wrong] = ["", "[:shows [1 1] {:a 1}]", "[:shows [1 1] {:a 9}]"].map(shown);
    assert_cases(
        rollout,
        &[
            ("unknown", &format!("{PUBLISH}; {LOG}; {nothing}")),
            (
                "unknown",
                &format!("{PUBLISH}; {LOG}; {right}; shown@2 -> fail"),
            ),
            (
                "unknown",
                &format!("{PUBLISH}; {LOG}; {right}; publish {{:a 2}} -> nil"),
            ),
            (
                "unknown",
                &format!("publish {{:a 1}} -> info; log -> []; {right}"),
            ),
            (
                "unknown",
                &format!("{nothing}; consent {{:a 1}} -> nil; {LOG}"),
            ),
            ("line 8", &format!("{PUBLISH}; {LOG}; {wrong}; {right}")),
            ("line 3", &format!("{PUBLISH}; {PUBLISH}")),
            (
                "line 1",
                "publish {:a nil} -> nil; log -> [[[1 1] {:a nil}]]",
            ),
            ("line 2", "publish {:a 1} -> false"),
            ("line 1", "publish@1 {:a 1} -> nil"),
        ],
    );
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(rollout, generate, is_legal, Unknown::AlsoIfIllegal);
}
