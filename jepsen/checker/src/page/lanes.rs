//! Draws the operations of a proof, with one lane for each client and time running to the right.
//!
//! The drawing is a CSS grid with a column between every two events. So it keeps the order of the events but not their
//! distances, and the browser widens each bar until its label fits. On a narrow screen the bars become a list.

use super::checked::Checked;
use super::proof::{Bar, Proof};
use super::text::{duration, plural};
use crate::history::{NEVER, Operation, Outcome};
use maud::{Html, html};

/// A gap is drawn as a fold if it is this many times longer than the shorter of the operations next to it.
const FOLD_RATIO: f64 = 5.0;

/// A bar with its place. `from` and `to` are twice an event index, which leaves room between two events.
struct Placed<'a> {
    bar: &'a Bar,
    operation: &'a Operation,
    from: u64,
    to: u64,
    lane: usize,
    /// The length of the idle time before the bar, if it is long.
    fold: Option<String>,
}

pub(super) fn draw(checked: &Checked, proof: &Proof) -> Html {
    if proof.bars.is_empty() {
        return html! {};
    }
    let (placed, lanes) = place(checked, proof);
    let mut events: Vec<u64> = placed.iter().flat_map(|bar| [bar.from, bar.to]).collect();
    events.sort_unstable();
    events.dedup();
    // The first column has the names of the lanes.
    let line = |event: u64| events.partition_point(|other| *other < event) + 2;
    let width = |end: &u64| {
        if placed.iter().any(|bar| bar.from < *end && *end <= bar.to) {
            " minmax(14px,auto)"
        } else if placed
            .iter()
            .any(|bar| bar.from == *end && bar.fold.is_some())
        {
            " 72px"
        } else {
            " 14px"
        }
    };
    let columns: String = events[1..].iter().map(width).collect();
    html! {
        section #proof {
            div.heading {
                h2 { "The operations that prove it" @if let Some(key) = &proof.key { ", on key " (key) } }
                p { "In order of time, not to scale" }
            }
            div.lanes.dense[lanes.len() > 4] style={ "grid-template-columns:var(--gutter)" (columns) } {
                @for (row, name) in (1..).zip(&lanes) {
                    div.rail style={ "grid-row:" (row) } {}
                    div.lane style={ "grid-row:" (row) } { (name) }
                }
                @for bar in &placed {
                    @if let Some(gap) = &bar.fold {
                        div.fold style={ "grid-area:1/" (line(bar.from) - 1) "/span " (lanes.len()) } { span { (gap) " later" } }
                    }
                    div.shown style={ "grid-area:" (bar.lane + 1) "/" (line(bar.from)) "/auto/" (line(bar.to)) } {
                        (draw_bar(checked, bar, proof.is_located && proof.culprit == Some(bar.bar.operation)))
                    }
                }
            }
            @if let Some(caption) = &proof.caption { p.caption { (caption) } }
            @if proof.omitted > 0 {
                @let noun = if proof.omits_earlier { "earlier operation" } else { "more operation" };
                p.caption { "The proof includes " a href="#findings" { (plural(proof.omitted, noun)) } "." }
            }
        }
    }
}

fn draw_bar(checked: &Checked, placed: &Placed, is_culprit: bool) -> Html {
    let operation = placed.operation;
    html! {
        div.bar.culprit[is_culprit].unacknowledged[operation.outcome != Outcome::Ok] title=(checked.label(operation, 300)) {
            code { @if is_culprit { "✕ " } (placed.bar.label) }
            @if let Some(role) = &placed.bar.role { " " em { (role) } }
            " "
            small {
                span.client { (checked.client(operation)) ", " }
                (checked.circumstances(operation))
                @match operation.outcome {
                    Outcome::Ok => {}
                    Outcome::Failed => { ", " b { "failed" } }
                    Outcome::Unknown => { ", " b { "outcome unknown" } ": may take effect later" }
                }
            }
        }
    }
}

/// Returns the bars in order of invocation, and the names of the lanes.
fn place<'a>(checked: &Checked<'a>, proof: &'a Proof) -> (Vec<Placed<'a>>, Vec<String>) {
    let mut bars: Vec<&Bar> = proof.bars.iter().collect();
    bars.sort_by_key(|bar| bar.operation);
    let (mut placed, mut lanes) = (Vec::<Placed>::new(), Vec::new());
    for bar in bars {
        let operation = checked.operation(bar.operation);
        let (client, from) = (checked.client(operation), 2 * u64::from(operation.invoked));
        // Operations of one client overlap if their times are equal. The later one then gets another lane.
        let is_free = |lane: usize| {
            placed
                .iter()
                .all(|other| other.lane != lane || other.to < from)
        };
        let lane = (0..lanes.len()).find(|lane| lanes[*lane] == client && is_free(*lane));
        let lane = lane.unwrap_or_else(|| {
            lanes.push(client);
            lanes.len() - 1
        });
        let previous = placed
            .iter()
            .max_by_key(|other| other.to)
            .filter(|other| other.to < from);
        let fold = previous.and_then(|previous| fold(checked, previous.operation, operation));
        placed.push(Placed {
            bar,
            operation,
            from,
            to: end_of(checked, proof, operation),
            lane,
            fold,
        });
    }
    (placed, lanes)
}

/// Returns the end of a bar. Only an `ok` has an event index, so any other completion is placed by its time or line.
fn end_of(checked: &Checked, proof: &Proof, operation: &Operation) -> u64 {
    if operation.ended != NEVER {
        return 2 * u64::from(operation.ended);
    }
    let others = proof
        .bars
        .iter()
        .map(|bar| checked.operation(bar.operation));
    let events = others.flat_map(|other| {
        [
            (other.invoked, other.time_ns, other.line),
            (other.ended, other.end_time_ns, other.end_line),
        ]
    });
    // Lines say nothing about time in a history that was merged or sorted.
    let lines_are_ordered = checked.operations.all.is_sorted_by_key(|other| other.line);
    let earlier = events.filter(|(event, time_ns, line)| {
        *event != NEVER
            && match checked.clock.has_times() {
                true => operation.end_time_ns.is_none() || *time_ns < operation.end_time_ns,
                false => {
                    operation.end_line == 0 || (lines_are_ordered && *line < operation.end_line)
                }
            }
    });
    2 * u64::from(
        earlier
            .map(|(event, ..)| event)
            .fold(operation.invoked, u32::max),
    ) + 1
}

fn fold(checked: &Checked, before: &Operation, after: &Operation) -> Option<String> {
    let clock = checked.clock;
    let length = |operation| clock.end_or_start(operation) - clock.start(operation);
    let gap = clock.start(after) - clock.end(before)?;
    (gap > FOLD_RATIO * length(before).min(length(after)).max(1.0)).then(|| {
        match clock.has_times() {
            true => duration(gap).replace(' ', "\u{a0}"),
            false => plural(gap as usize, "event"),
        }
    })
}
