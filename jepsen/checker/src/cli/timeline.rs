//! Renders the findings of a check as an HTML page: one lane per process, time running downwards by events, and the operations that
//! prove the violation highlighted. The page needs no network and no script.

use super::{ModelName, line_of};
use crate::Finding;
use crate::history::{NEVER, Operation, Operations, Outcome};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use std::path::Path;

/// The maximum number of operations drawn in addition to those of the finding.
const CONTEXT_MAX: usize = 400;
/// Sizes in pixels.
const LANE: u32 = 190;
const ROW: u32 = 18;
const TOP: u32 = 30;

pub fn page(
    path: &Path,
    model: ModelName,
    operations: &Operations,
    findings: &[Finding],
) -> String {
    let title = printable(&path.display().to_string());
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            title { (title) }
            style { (PreEscaped(STYLE)) }
            h1 { (title) }
            p {
                "Model " (model.name()) ": " (model.words().1) ". Time runs downwards, one row for each event; "
                "a bar with a torn end has an unknown outcome and may take effect at any time after it began."
            }
            @for finding in findings {
                h2 { (finding.name) }
                p { (printable(&finding.text)) }
                ul {
                    @for number in &finding.operations {
                        li { code { (printable(&line_of(operations, &operations.all[*number as usize]))) } }
                    }
                }
                (draw(operations, finding))
            }
        }
    };
    page.into_string() + "\n"
}

/// Returns the operations to draw: those of the finding (marked `true`), and those that overlap its time span.
fn select<'a>(operations: &'a Operations, finding: &Finding) -> Vec<(&'a Operation, bool)> {
    let by_number = |number: &u32| &operations.all[*number as usize];
    let from = finding
        .operations
        .iter()
        .map(|n| by_number(n).invoked)
        .min()
        .unwrap_or(0);
    let completed = finding
        .operations
        .iter()
        .map(by_number)
        .filter(|o| o.ended != NEVER);
    let until = completed.map(|o| o.ended).max().unwrap_or(from);
    let mut selected: Vec<(&Operation, bool)> = finding
        .operations
        .iter()
        .map(|n| (by_number(n), true))
        .collect();
    let around = operations
        .all
        .iter()
        .enumerate()
        .filter(|(number, operation)| {
            let overlaps = operation.invoked <= until && operation.ended >= from;
            overlaps
                && operation.outcome != Outcome::Failed
                && !finding.operations.contains(&(*number as u32))
        });
    // The operations that were invoked last are the most informative.
    let mut around: Vec<&Operation> = around.map(|(_, operation)| operation).collect();
    around.sort_by_key(|operation| std::cmp::Reverse(operation.invoked));
    selected.extend(
        around
            .into_iter()
            .take(CONTEXT_MAX)
            .map(|operation| (operation, false)),
    );
    selected.sort_by_key(|(operation, _)| operation.invoked);
    selected
}

fn draw(operations: &Operations, finding: &Finding) -> Markup {
    let selected = select(operations, finding);
    let mut events: Vec<u32> = selected
        .iter()
        .flat_map(|(operation, _)| [operation.invoked, operation.ended])
        .filter(|at| *at != NEVER)
        .collect();
    events.sort_unstable();
    events.dedup();
    let row = |at: u32| TOP + ROW * events.partition_point(|event| *event < at) as u32;
    let bottom = row(NEVER) + ROW;
    let mut processes: Vec<i64> = selected
        .iter()
        .map(|(operation, _)| operation.process)
        .collect();
    processes.sort_unstable();
    processes.dedup();
    html! {
        div.scroll { svg width=(LANE * processes.len() as u32) height=(bottom + 20) {
            @for (lane, process) in processes.iter().enumerate() {
                @let x = LANE * lane as u32;
                text.process x=(x + 8) y="18" { "process " (process) }
                line x1=(x + 4) y1=(TOP) x2=(x + 4) y2=(bottom) {}
            }
            @for (operation, marked) in selected {
                @let x = LANE * processes.partition_point(|process| *process < operation.process) as u32;
                @let begin = row(operation.invoked);
                @let end = if operation.ended == NEVER { bottom } else { row(operation.ended) + ROW };
                @let known = operation.outcome == Outcome::Ok;
                @let class = if marked { "shown" } else if known { "ok" } else { "unknown" };
                g {
                    title { (printable(&line_of(operations, operation))) }
                    rect class={ (class) @if !known { " torn" } }
                        x=(x + 6) y=(begin) width=(LANE - 12) height=((end - begin).max(ROW) - 3) rx="3" {}
                    text x=(x + 11) y=(begin + 12) { (printable(&label(operations, operation))) }
                }
            }
        } }
    }
}

/// Returns a description that is short enough for a bar.
fn label(operations: &Operations, operation: &Operation) -> String {
    let value = match operation.outcome {
        Outcome::Ok if !operation.answered.is_nil() => &operation.answered,
        _ => &operation.asked,
    };
    let key = operation
        .key
        .as_ref()
        .map_or(String::new(), |key| format!("{key} "));
    let text = format!("{} {key}{value}", operations.name(operation));
    match text.char_indices().nth(26) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text,
    }
}

/// Replaces control characters, which HTML does not allow.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

const STYLE: &str = "\
body{font:14px system-ui,sans-serif;margin:1.5em;color:#222;background:#fff}\
h1{font-size:1.3em}h2{font-size:1.1em}code{font-size:13px}\
.scroll{overflow:auto;max-height:85vh;border:1px solid #ccc}\
svg text{font:12px ui-monospace,monospace}svg .process{font-weight:bold}\
line{stroke:#ddd}rect{stroke:#888;fill:#dfe9f5}rect.unknown{fill:#f3efdc}\
rect.shown{fill:#f5c6c0;stroke:#a11;stroke-width:2}rect.torn{stroke-dasharray:4 3}";
