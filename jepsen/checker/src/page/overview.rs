//! Draws the whole run on one axis: faults, latency, primaries, lost writes and the violation.
//!
//! Positions are percentages and labels are HTML, so the drawing fits any width without shrinking its text.

use super::checked::Checked;
use super::clock::{digits, seconds};
use super::proof::Proof;
use super::text::{cut, duration, grouped, plural};
use super::{Curve, Effect, Fault, Run, curves, latency};
use maud::{Html, html};
use std::collections::BTreeMap;

/// More bands would be narrower than a few pixels.
const FAULTS_MAX: usize = 200;
const FAULT_ROWS_MAX: usize = 4;
const PRIMARIES_MAX: usize = 7;
const LABEL_CHARACTERS: usize = 80;
/// The resolution of the rows for primaries and lost writes.
const CELLS: usize = 1_000;

/// The horizontal axis, from 0 to the end of the run.
#[derive(Clone, Copy)]
pub(super) struct Axis {
    end: f64,
}

impl Axis {
    pub fn percent(self, position: f64) -> f64 {
        (100.0 * position / self.end).clamp(0.0, 100.0)
    }

    fn cell(self, position: f64) -> usize {
        ((position / self.end * CELLS as f64) as usize).min(CELLS - 1)
    }

    fn style(self, from: f64, to: f64) -> String {
        let (from, to) = (self.percent(from), self.percent(to));
        format!("left:{from:.2}%;width:{:.2}%", (to - from).max(0.0))
    }
}

pub(super) fn draw(checked: &Checked, run: &Run, curves: &[Curve]) -> Html {
    if checked.operations.all.is_empty() {
        return html! {};
    }
    let clock = checked.clock;
    let mut faults = shown_faults(checked, run);
    faults.retain(|(_, fault)| !matches!(fault.effect, Effect::Skipped(_)));
    let ends = checked
        .operations
        .all
        .iter()
        .map(|operation| clock.end_or_start(operation));
    let ends = ends.chain(
        faults
            .iter()
            .map(|(_, fault)| clock.position(fault.ended_ns)),
    );
    let axis = Axis {
        end: ends.fold(1.0, f64::max) * 1.01,
    };
    let primaries = primaries(checked, run, axis);
    html! {
        section #run {
            div.heading {
                h2 { @if clock.has_times() { "The run, with the latency of each operation" } @else { "The history by event number, with the events that each operation spans" } }
                (latency::legend(checked))
            }
            div.chart {
                (violation(checked, axis))
                div.plot {
                    (bands(checked, &faults, axis))
                    (latency::draw(checked, axis))
                    @for (name, cells) in primaries.iter().take(PRIMARIES_MAX) { (strip(name, "primary", cells)) }
                    (lost_writes(checked, axis))
                    (curves::draw(checked, curves, axis))
                }
                (ticks(checked, axis))
            }
            @if run.faults.len() > FAULTS_MAX { p.caption { "Only " (FAULTS_MAX) " of " (plural(run.faults.len(), "fault")) " are drawn." } }
            @if primaries.len() > PRIMARIES_MAX { p.caption { "Only " (PRIMARIES_MAX) " of " (primaries.len()) " primaries are drawn." } }
        }
    }
}

/// Returns the faults with their numbers. Of too many, those that lead up to the violation are kept.
pub(super) fn shown_faults<'a>(checked: &Checked, run: &'a Run) -> Vec<(usize, &'a Fault)> {
    let culprit = checked
        .proof
        .as_ref()
        .and_then(|proof| proof.lost.first().copied().or(proof.culprit));
    let violation_ns = culprit.and_then(|index| checked.operation(index).end_time_ns);
    let before = run
        .faults
        .partition_point(|fault| Some(fault.began_ns) <= violation_ns);
    (1..)
        .zip(&run.faults)
        .skip(before.saturating_sub(FAULTS_MAX))
        .take(FAULTS_MAX)
        .collect()
}

/// Returns the CSS that hides an element of class `nN` unless its container has room for N characters.
pub(super) fn label_rules() -> String {
    let rule = |length| format!("@container (width<{length}.5ch){{.n{length}{{display:none}}}}");
    (1..=LABEL_CHARACTERS).map(rule).collect()
}

/// Returns a label that shows as many of its parts as fit.
fn label(parts: &[&str], style: &str) -> Html {
    let lengths = parts.iter().scan(0, |length, part| {
        // Other characters than ASCII may be twice as wide.
        *length += 1 + part
            .chars()
            .map(|character| character.len_utf8().min(2))
            .sum::<usize>();
        (*length <= LABEL_CHARACTERS).then_some(*length)
    });
    html! {
        div.label style=(style) {
            @for (part, length) in parts.iter().zip(lengths) { span class={ "n" (length) } { (part) " " } }
        }
    }
}

fn bands(checked: &Checked, faults: &[(usize, &Fault)], axis: Axis) -> Html {
    let at = |time_ns| checked.clock.position(time_ns);
    let span = |fault: &Fault| axis.style(at(fault.began_ns), at(fault.ended_ns));
    let mut rows: Vec<Vec<(usize, &Fault)>> = Vec::new();
    for &(number, fault) in faults {
        let free = rows.iter().position(|row| {
            row.iter()
                .all(|(_, other)| other.ended_ns <= fault.began_ns)
        });
        match free {
            None if rows.len() < FAULT_ROWS_MAX => rows.push(vec![(number, fault)]),
            _ => rows[free.unwrap_or(number % FAULT_ROWS_MAX)].push((number, fault)),
        }
    }
    html! {
        @for (_, fault) in faults { div.band style=(span(fault)) {} }
        @for (index, row) in rows.iter().enumerate() {
            div.row.faults {
                @if index == 0 { span.name { "faults" } }
                @for (index, (number, fault)) in row.iter().enumerate() {
                    @let uncertain = fault.effect != Effect::Installed;
                    @let name = cut(&fault.name, 24) + if uncertain { "?" } else { "" };
                    @let targets = cut(&fault.targets, 120);
                    // A label may be longer than its band, up to the next band.
                    @let limit = row.get(index + 1).map_or(axis.end, |(_, next)| at(next.began_ns));
                    div.fault.uncertain[uncertain] style=(span(fault)) title={ (name) " " (targets) } {}
                    (label(&[&number.to_string(), &name, &targets], &axis.style(at(fault.began_ns), limit)))
                }
            }
        }
    }
}

/// Returns for each member the cells of the axis in which it was a primary.
fn primaries<'a>(checked: &Checked, run: &'a Run, axis: Axis) -> BTreeMap<&'a str, Vec<bool>> {
    let cell = |time_ns: i64| axis.cell(checked.clock.position(time_ns));
    let mut members = BTreeMap::new();
    for (index, (time_ns, names)) in run.primaries.iter().enumerate() {
        let from = cell(*time_ns);
        let to = run
            .primaries
            .get(index + 1)
            .map_or(CELLS, |(next_ns, _)| cell(*next_ns));
        for name in names {
            let cells = members
                .entry(name.as_str())
                .or_insert_with(|| vec![false; CELLS]);
            cells[from..to.max(from + 1)].fill(true);
        }
    }
    members
}

fn lost_writes(checked: &Checked, axis: Axis) -> Html {
    let mut cells = [false; CELLS];
    for index in checked.proof.iter().flat_map(|proof| &proof.lost) {
        cells[axis.cell(checked.clock.end_or_start(checked.operation(*index)))] = true;
    }
    html! { @if cells.contains(&true) { (strip("lost adds", "lost", &cells)) } }
}

/// Draws a row in which the given cells are filled, and labelled as `kind` where there is room.
fn strip(name: &str, kind: &str, cells: &[bool]) -> Html {
    let mut spans = Vec::new();
    let mut from = 0;
    for run in cells.chunk_by(|one, other| one == other) {
        if run[0] {
            spans.push((from, run.len()));
        }
        from += run.len();
    }
    // Members differ in the end of their names.
    let shown = match name.char_indices().nth_back(9) {
        Some((tail, _)) if name.chars().count() > 11 => format!("…{}", &name[tail..]),
        _ => name.to_string(),
    };
    let axis = Axis { end: CELLS as f64 };
    html! {
        div class={ "row strip " (kind) } {
            span.name title=(cut(name, 100)) { (cut(shown, 11)) }
            svg viewBox={ "0 0 " (CELLS) " 1" } preserveAspectRatio="none" {
                path d={ @for (from, length) in &spans { "M" (from) " 0h" (length) "v1H" (from) "z" } } {}
            }
            @for (from, length) in spans.iter().filter(|(_, length)| *length > CELLS / 30) {
                (label(&[kind], &axis.style(*from as f64, (from + length) as f64)))
            }
        }
    }
}

fn violation(checked: &Checked, axis: Axis) -> Html {
    let Some(
        proof @ &Proof {
            culprit: Some(culprit),
            ..
        },
    ) = checked.proof.as_ref()
    else {
        return html! {};
    };
    let culprit = checked.operation(culprit);
    let left = axis.percent(checked.clock.end_or_start(culprit));
    html! {
        div.row {}
        div.mark.late[left > 40.0] style=(format!("left:{left:.2}%")) {
            a href="#proof" { "✕ violation" span { @if proof.is_located { " at " } @else { " by " } (cut(checked.resolve(&checked.clock.moment(culprit)), 24)) } }
        }
    }
}

fn ticks(checked: &Checked, axis: Axis) -> Html {
    let decade = 10_f64.powf((axis.end / 8.0).log10().floor().max(0.0));
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|factor| factor * decade);
    let step = steps
        .find(|step| axis.end / step <= 8.0)
        .unwrap_or(10.0 * decade);
    let positions = (0..=8).map(|index| f64::from(index) * step);
    html! {
        div.row.ticks {
            @for position in positions.filter(|position| axis.percent(*position) < 97.0) {
                span style=(format!("left:{:.2}%", axis.percent(position))) {
                    @if !checked.clock.has_times() { (grouped(position as usize)) }
                    @else if step < 1e6 { (duration(position)) }
                    @else { (seconds(position, digits(step))) }
                }
            }
        }
    }
}
