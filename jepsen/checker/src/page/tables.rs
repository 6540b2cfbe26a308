//! Renders the reference part below the drawings: files, the command that repeats the run, findings and faults.

use super::checked::{Checked, totals};
use super::clock::{lines, seconds};
use super::overview::shown_faults;
use super::text::{cut, grouped};
use super::{Effect, Run};
use crate::history::Outcome;
use maud::{Html, html};

const FILES_MAX: usize = 200;
const OPERATIONS_MAX: usize = 100;
const FINDINGS_PER_NAME_MAX: usize = 3;
const FINDINGS_MAX: usize = 40;

pub(super) fn files(run: &Run) -> Html {
    html! {
        @if let Some(repeat) = &run.repeat { section { h2 { "Repeat the run" } pre.command { (repeat) } } }
        @if !run.files.is_empty() {
            section {
                h2 { "History and logs" }
                p.files { @for file in run.files.iter().take(FILES_MAX) { a href=(link(file)) { (cut(file, 60)) } " " } }
                (omitted(run.files.len(), FILES_MAX))
            }
        }
    }
}

/// Percent-encodes a file name, so that a browser takes no part of it for a scheme, query or fragment.
fn link(file: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    file.bytes().map(encode).collect()
}

pub(super) fn findings(checked: &Checked) -> Html {
    let findings = checked.findings();
    let Some(first) = findings.first() else {
        return html! {};
    };
    let by_name = findings.chunk_by(|one, other| one.name == other.name);
    let examples = by_name.flat_map(|alike| alike.iter().take(FINDINGS_PER_NAME_MAX));
    html! {
        section #findings {
            h2 { "Findings: " (totals(findings, &checked.result.figures)) }
            ul { @for finding in examples.take(FINDINGS_MAX) { li { b { (finding.name) } ": " (cut(checked.resolve(&finding.text), 600)) } } }
            @if !first.operations.is_empty() {
                table {
                    tr { th { "History" } th { "Client" } th { "Operations of the first finding" } }
                    @for index in first.excerpt(checked.operations, OPERATIONS_MAX) {
                        @let operation = checked.operation(index);
                        tr {
                            td { (checked.resolve(&lines(operation))) }
                            td { (checked.client(operation)) }
                            td {
                                code { (checked.label(operation, 160)) }
                                @match operation.outcome {
                                    Outcome::Ok => {}
                                    Outcome::Failed => " (failed)",
                                    Outcome::Unknown => " (outcome unknown)",
                                }
                            }
                        }
                    }
                }
                (omitted(first.operations.len(), OPERATIONS_MAX))
            }
        }
    }
}

pub(super) fn faults(checked: &Checked, run: &Run) -> Html {
    let faults = shown_faults(checked, run);
    let time = |time_ns| seconds(checked.clock.position(time_ns), 1);
    html! {
        @if !faults.is_empty() {
            section {
                h2 { "Faults" }
                table {
                    tr { th { "Fault" } th { "Time" } th { "Effect" } }
                    @for (number, fault) in &faults {
                        tr {
                            td { b { (number) } " " (cut(&fault.name, 60)) }
                            td { (time(fault.began_ns)) " to " (time(fault.ended_ns)) }
                            td {
                                (cut(&fault.targets, 200))
                                @match &fault.effect {
                                    Effect::Installed => {}
                                    Effect::Indeterminate(why) => { " " b { "indeterminate: " } (cut(why, 200)) }
                                    Effect::Skipped(why) => { " " b { "skipped: " } (cut(why, 200)) }
                                }
                            }
                        }
                    }
                }
                (omitted(run.faults.len(), faults.len()))
            }
        }
    }
}

pub(super) fn omitted(total: usize, shown: usize) -> Html {
    html! { @if total > shown { p.caption { "Not listed: " (grouped(total - shown)) " more." } } }
}
