//! Computes the cells of each row from the rounds, and formats the result table.
//!
//! A figure is the median over the rounds. A ratio is computed within each round, from figures measured minutes apart, and the
//! median of these ratios is reported.

use crate::figures::{Figure, Measured, value};
use crate::rounds::Rounds;
use crate::rows::{ALL, Row};
use serde::Serialize;
use std::fmt::Write;
use understudy_devcluster::measure::statistics::median;

/// The name of a line that repeats the previous line's measurement with the program of `--baseline`.
const BASELINE: &str = "  the same, baseline";

/// A row with the results of all rounds.
#[derive(Serialize)]
pub struct RowResult {
    row: u8,
    title: String,
    lines: Vec<Line>,
}

#[derive(Serialize)]
struct Line {
    name: &'static str,
    cells: Vec<Cell>,
}

#[derive(Serialize)]
struct Cell {
    figure: Figure,
    median: Option<f64>,
    /// The first line's figure, divided by this one. For a baseline it is the previous line's figure, divided by this one.
    ratio: Option<f64>,
    rounds: Vec<Option<f64>>,
}

impl Row {
    /// Computes the row's cells.
    pub fn fill(&self, rounds: &Rounds) -> RowResult {
        let first = rounds.results(self.lines[0].1);
        let figures = match self.figures {
            ALL => first[0].iter().map(|(figure, _)| *figure).collect(),
            selected => selected.to_vec(),
        };
        let line = |name, own: &[Measured], reference: &[Measured]| {
            let cells = figures.iter();
            let cells = cells.map(|figure| cell(figure, own, ratio(figure, reference, own)));
            Line {
                name,
                cells: cells.collect(),
            }
        };
        let mut lines = Vec::new();
        for &(name, subject) in &self.lines {
            let (own, baseline) = (rounds.results(subject), rounds.baseline(subject));
            let reference = if lines.is_empty() { &[] } else { &first[..] };
            lines.push(line(name, &own, reference));
            if !baseline.is_empty() {
                lines.push(line(BASELINE, &baseline, &own));
            }
        }
        RowResult {
            row: self.number,
            title: self.title.clone(),
            lines,
        }
    }
}

fn cell(figure: Figure, measured: &[Measured], ratio: Option<f64>) -> Cell {
    let rounds: Vec<Option<f64>> = measured.iter().map(|one| value(one, figure)).collect();
    Cell {
        figure,
        median: median(rounds.iter().copied().flatten()),
        ratio,
        rounds,
    }
}

/// Returns the median of the per-round ratios.
fn ratio(figure: Figure, first: &[Measured], own: &[Measured]) -> Option<f64> {
    let rounds = first.iter().zip(own);
    let ratios = rounds.filter_map(|(first, own)| {
        let own = value(own, figure).filter(|own| *own > 0.0)?;
        Some(value(first, figure)? / own)
    });
    median(ratios)
}

/// Formats all rows as one table.
pub fn table(rows: &[RowResult]) -> String {
    let mut text = String::new();
    for row in rows {
        let title = format!("{}. {}", row.row, row.title);
        let _ = writeln!(text, "{title}");
        let _ = write!(text, "{:<34}", "");
        for cell in row.lines.iter().take(1).flat_map(|line| &line.cells) {
            let _ = write!(text, " {:>16}", cell.figure);
        }
        text.push('\n');
        for line in &row.lines {
            let _ = write!(text, "   {:<31}", line.name);
            for cell in &line.cells {
                let _ = write!(text, " {:>16}", format_cell(cell));
            }
            text.push('\n');
        }
        text.push('\n');
    }
    text.push_str("In brackets: the first line's figure divided by this one.");
    let mut lines = rows.iter().flat_map(|row| &row.lines);
    if lines.any(|line| line.name == BASELINE) {
        text.push_str("\nFor a baseline: the previous line's figure divided by this one.");
    }
    text
}

fn format_cell(cell: &Cell) -> String {
    let median = cell.median.map_or("-".to_string(), three_digits);
    match cell.ratio {
        Some(ratio) => format!("{median} ({})", three_digits(ratio)),
        None => median,
    }
}

/// Formats a value with at least three significant digits, or three decimals if it is below one.
fn three_digits(value: f64) -> String {
    match value.abs() {
        size if size >= 99.95 => format!("{value:.0}"),
        size if size >= 9.995 => format!("{value:.1}"),
        size if size >= 0.9995 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::PER_SECOND;
    use crate::rounds::Round;
    use crate::rows;

    fn measured(per_second: f64) -> Measured {
        vec![(PER_SECOND, per_second)]
    }

    /// The machine is half as fast in the second round, which does not affect the ratio.
    #[test]
    fn ratios_are_computed_within_a_round() {
        let ours = [100.0, 50.0, 90.0].map(measured);
        let theirs = [200.0, 100.0, 200.0].map(measured);
        let row = &rows::all()[1];
        let mut rounds = Rounds::default();
        for (ours, theirs) in ours.into_iter().zip(theirs) {
            rounds.kept.push(Round {
                results: vec![(row.lines[0].1, ours), (row.lines[1].1, theirs)],
                baseline: Vec::new(),
            });
        }
        let filled = row.fill(&rounds);
        let per_second = |line: usize| &filled.lines[line].cells[0];
        assert_eq!(
            (per_second(0).median, per_second(0).ratio),
            (Some(90.0), None)
        );
        assert_eq!(per_second(1).median, Some(200.0));
        assert_eq!(per_second(1).ratio, Some(0.5));
        let table = table(&[filled]);
        assert!(table.contains(" 200 (0.500)"), "{table}");
    }

    #[test]
    fn a_baseline_is_compared_with_the_line_that_it_repeats() {
        let (row, mut rounds) = (&rows::all()[1], Rounds::default());
        let (first, second) = (row.lines[0].1, row.lines[1].1);
        rounds.kept.push(Round {
            results: vec![(first, measured(60.0)), (second, measured(120.0))],
            baseline: vec![(first, measured(20.0)), (second, measured(30.0))],
        });
        let lines = row.fill(&rounds).lines;
        let ratios: Vec<_> = lines.iter().map(|line| line.cells[0].ratio).collect();
        assert_eq!(ratios, [None, Some(3.0), Some(0.5), Some(4.0)]);
    }

    #[test]
    fn small_and_large_figures_have_three_digits() {
        let texts = [12_345.6, 99.96, 12.34, 1.0, 0.1234].map(three_digits);
        assert_eq!(texts, ["12346", "100", "12.3", "1.00", "0.123"]);
    }
}
