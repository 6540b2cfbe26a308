//! Runs a checker against a search, or against written cases.

use crate::oracles::histories::{Call, Recorder, operations};
use std::io::Cursor;
use understudy_checker::history::{Format, InputError, Operations, read::read_from};
use understudy_checker::{CheckResult, Verdict};

type Checker = fn(&Operations) -> Result<CheckResult, InputError>;

/// The histories on which a checker may report "unknown".
#[derive(PartialEq)]
pub enum Unknown {
    OnlyIfLegal,
    /// The checker also leaves open some histories that the search rejects.
    AlsoIfIllegal,
}

/// Compares the verdicts on correct histories with up to three mutations.
pub fn compare(
    checker: Checker,
    generate: fn(&mut Recorder),
    is_legal: fn(&[Call]) -> bool,
    unknown: Unknown,
) {
    let seeds = std::env::var("ORACLE_SEEDS").map_or(20_000, |seeds| seeds.parse().unwrap());
    let (mut holds, mut violated, mut refused) = (0, 0, 0);
    for seed in 0..seeds {
        let mut recorder = Recorder::new(seed);
        generate(&mut recorder);
        let mutations = seed % 4;
        (0..mutations).for_each(|_| recorder.mutate());
        let calls = recorder.finish();
        let verdict = checker(&operations(&calls)).map(|result| result.verdict);
        let legal = verdict.is_ok() && is_legal(&calls);
        let agrees = match verdict {
            Ok(Verdict::Holds) => {
                holds += 1;
                legal
            }
            Ok(Verdict::Violated(_)) => {
                violated += 1;
                !legal
            }
            Ok(Verdict::Unknown(_)) => legal || unknown == Unknown::AlsoIfIllegal,
            Err(_) => {
                refused += 1;
                true
            }
        };
        assert!(
            agrees && (legal || mutations > 0),
            "seed {seed}, {mutations} mutations, legal: {legal}, checker: {verdict:?}\n{}",
            calls.iter().map(describe).collect::<String>()
        );
    }
    println!("{seeds} histories: {holds} hold, {violated} violated, {refused} refused");
    assert!(holds > seeds / 10 && violated > seeds / 10 && refused < seeds / 4);
}

fn describe(call: &Call) -> String {
    let Call {
        process,
        f,
        key,
        argument,
        result,
        outcome,
        begin_ms,
        end_ms,
    } = call;
    format!(
        "{begin_ms}..{end_ms} process {process}: {f} {key:?} {argument} -> {outcome:?} {result}\n"
    )
}

/// Checks cases of (expected, history). The expected result is `holds`, `unknown`, `line N` for a refusal, or the name
/// of the first finding.
///
/// A history is a list of calls `f@key argument -> result`, separated by semicolons, where the result may be `fail` or
/// `info`. Process 0 runs them in order, 10 ms apart. A call that starts with `&` has its own process, and completes at
/// the end of the history.
pub fn assert_cases(checker: Checker, cases: &[(&str, &str)]) {
    let wrong = cases.iter().filter_map(|(expected, history)| {
        let actual = match checker(&parse(history)).map(|result| result.verdict) {
            Ok(Verdict::Holds) => "holds".to_string(),
            Ok(Verdict::Unknown(_)) => "unknown".to_string(),
            Ok(Verdict::Violated(findings)) => findings[0].name.to_string(),
            Err(error) => format!("line {}", error.line),
        };
        (actual != *expected).then(|| format!("{actual} instead of {expected}: {history}\n"))
    });
    let wrong: String = wrong.collect();
    assert!(wrong.is_empty(), "{wrong}");
}

fn parse(history: &str) -> Operations {
    let (mut events, mut late) = (Vec::new(), Vec::new());
    for (index, call) in history.split(';').map(str::trim).enumerate() {
        let (process, call) = call
            .strip_prefix('&')
            .map_or((0, call), |call| (index + 1, call));
        let (request, result) = call.split_once(" -> ").unwrap();
        let (f, argument) = request.split_once(' ').unwrap_or((request, "nil"));
        let head = format!(":process {process} :f :{}", f.replace('@', " :key "));
        events.push(format!("{head} :type :invoke :value {argument}"));
        let completions = if process == 0 { &mut events } else { &mut late };
        completions.push(match result {
            "fail" | "info" => format!("{head} :type :{result} :value {argument}"),
            _ => format!("{head} :type :ok :value {result}"),
        });
    }
    let lines = (0..).zip(events.iter().chain(&late));
    let lines: Vec<_> = lines
        .map(|(index, event)| format!("{{{event} :time {}}}", index * 5_000_000))
        .collect();
    Operations::collect(
        read_from(Cursor::new(lines.join("\n")), Some(Format::Edn))
            .unwrap()
            .1,
    )
    .unwrap()
}

/// Returns whether `accept` is true for some order of some subset of the items.
pub fn any_sequence<T: Copy>(items: &[T], accept: &dyn Fn(&[T]) -> bool) -> bool {
    fn extend<T>(items: &mut [T], len: usize, accept: &dyn Fn(&[T]) -> bool) -> bool {
        accept(&items[..len])
            || (len..items.len()).any(|next| {
                items.swap(len, next);
                let found = extend(items, len + 1, accept);
                items.swap(len, next);
                found
            })
    }
    extend(&mut items.to_vec(), 0, accept)
}
