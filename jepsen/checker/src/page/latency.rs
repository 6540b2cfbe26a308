//! Draws the latency of every operation as a dot on a logarithmic scale. Each outcome has its own colour and shape.
//!
//! Operations with the same outcome share a dot if they fall into the same cell of a grid. That limits the size of the
//! page, and unlike sampling it never drops an outlier.

use super::checked::Checked;
use super::overview::Axis;
use super::text::{duration, grouped};
use crate::history::{Operation, Outcome};
use maud::{Html, html};
use std::collections::BTreeMap;

/// The columns and rows of the grid for successful operations, and for the larger marks of the others.
const FINE: (f64, f64) = (400.0, 40.0);
const COARSE: (f64, f64) = (120.0, 14.0);
const LABELS_MAX: usize = 6;
const OUTCOMES: [(Outcome, &str); 3] = [
    (Outcome::Ok, "ok"),
    (Outcome::Failed, "failed"),
    (Outcome::Unknown, "unknown"),
];

pub(super) fn legend(checked: &Checked) -> Html {
    html! {
        p.legend {
            @for (outcome, name) in OUTCOMES {
                @let count = checked.operations.all.iter().filter(|operation| operation.outcome == outcome).count();
                span {
                    svg viewBox="-5 -5 10 10" aria-hidden="true" {
                        @match outcome {
                            Outcome::Ok => { circle id=(name) r="2.5" {} }
                            Outcome::Failed => { path id=(name) d="M-2-2l4 4m0-4l-4 4" {} }
                            Outcome::Unknown => { path id=(name) d="M0-4l4 7h-8z" {} }
                        }
                    }
                    (grouped(count)) " " (name)
                }
            }
        }
    }
}

pub(super) fn draw(checked: &Checked, axis: Axis) -> Html {
    let clock = checked.clock;
    let magnitude = |operation: &Operation| {
        // Without times, only the lines say how long an unsuccessful operation took.
        let lines = operation
            .end_line
            .checked_sub(operation.line)
            .filter(|_| !clock.has_times());
        let length = clock.end(operation).map(|end| end - clock.start(operation));
        length
            .or(lines.map(|lines| lines as f64))
            .map(|length| length.max(1.0).log10())
    };
    let magnitudes = || checked.operations.all.iter().filter_map(magnitude);
    let low = magnitudes().reduce(f64::min).unwrap_or(0.0).floor();
    let high = magnitudes().fold(low + 1.0, f64::max).ceil();
    // The margins keep dots and labels inside the row.
    let y = |magnitude: f64| 92.0 - 84.0 * (magnitude - low) / (high - low);
    let dots = |outcome: Outcome, (columns, rows): (f64, f64)| {
        let mut cells = BTreeMap::new();
        for operation in checked
            .operations
            .all
            .iter()
            .filter(|operation| operation.outcome == outcome)
        {
            // An operation that never completed is drawn at the top.
            let dot = (
                axis.percent(clock.start(operation)),
                y(magnitude(operation).unwrap_or(high)),
            );
            cells
                .entry(((dot.0 * columns) as u32 / 100, (dot.1 * rows) as u32 / 100))
                .or_insert(dot);
        }
        cells.into_values()
    };
    let stride = ((high - low) as usize + 1).div_ceil(LABELS_MAX);
    html! {
        div.row.latency {
            @for decade in (low as i32..=high as i32).step_by(stride) {
                @let value = 10_f64.powi(decade);
                div.level style=(format!("top:{:.1}%", y(f64::from(decade)))) {
                    span.name { @if clock.has_times() { (duration(value)) } @else { (grouped(value as usize)) } }
                }
            }
            svg role="img" aria-label="The latency of each operation" {
                svg viewBox="0 0 1000 100" preserveAspectRatio="none" {
                    path.dots.few[checked.operations.all.len() < 200] d={ @for (x, y) in dots(Outcome::Ok, FINE) { (format!("M{:.0} {y:.0}h0", x * 10.0)) } } {}
                }
                @for (outcome, name) in &OUTCOMES[1..] {
                    @for (x, y) in dots(*outcome, COARSE) {
                        use href={ "#" (name) } x=(format!("{x:.1}%")) y=(format!("{y:.0}%")) {}
                    }
                }
            }
        }
    }
}
