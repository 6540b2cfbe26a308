//! Reconstructs faults from the nemesis events of a history.
//!
//! This harness writes `begin X`, `X` with the outcome, and `end X`. Jepsen's usual pairs are `start-X` and `stop-X`,
//! `start` and `stop`, `kill` and `start`, and `pause` and `resume`. Other events do not say when their effect ends, and
//! are not drawn.

use super::text::cut;
use super::{Effect, Fault};
use crate::history::{NemesisEvent, Operations};
use rustc_hash::FxHashMap;

pub(super) fn faults(events: &[NemesisEvent], operations: &Operations) -> Vec<Fault> {
    let has_kills = events.iter().any(|event| event.f == "kill");
    let last_ns = operations
        .all
        .iter()
        .filter_map(|operation| operation.end_time_ns)
        .max();
    let mut faults: Vec<Fault> = Vec::new();
    let mut open = FxHashMap::default();
    for event in events {
        let Some(time_ns) = event.time_ns else {
            continue;
        };
        let (name, step) = match (event.f.as_str(), event.f.split_once([' ', '-'])) {
            (_, Some(("begin" | "start", name))) | (name @ ("kill" | "pause"), _) => {
                (name, Step::Begin)
            }
            (_, Some(("end" | "stop", name))) => (name, Step::End),
            ("start", _) if has_kills => ("kill", Step::End),
            ("resume", _) => ("pause", Step::End),
            ("start", _) => ("nemesis", Step::Begin),
            ("stop", _) => ("nemesis", Step::End),
            (name, _) => (name, Step::Outcome),
        };
        // Jepsen logs each step twice, and only the second event may name the targets.
        if step == Step::Begin && !open.contains_key(name) {
            open.insert(name, faults.len());
            faults.push(Fault {
                name: name.to_string(),
                targets: String::new(),
                began_ns: time_ns,
                ended_ns: last_ns.unwrap_or(time_ns).max(time_ns),
                effect: Effect::Installed,
            });
        }
        let Some(fault) = open.get(name).map(|index| &mut faults[*index]) else {
            continue;
        };
        if step != Step::End && !event.value.is_nil() {
            let text = event
                .value
                .name()
                .map_or_else(|| cut(&event.value, 200), |text| cut(text, 200));
            match text.split_once(' ').unwrap_or((&text, "")) {
                ("installed", targets) => fault.targets = targets.to_string(),
                ("indeterminate", why) => fault.effect = Effect::Indeterminate(why.to_string()),
                ("skipped:", why) => fault.effect = Effect::Skipped(why.to_string()),
                _ => fault.targets = text,
            }
        }
        if step == Step::End || matches!(fault.effect, Effect::Skipped(_)) {
            fault.ended_ns = time_ns;
            open.remove(name);
        }
    }
    faults.sort_by_key(|fault| fault.began_ns);
    faults
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Begin,
    Outcome,
    End,
}
