//! Renders the result of a check or of a live run as one HTML page: the verdict as a sentence, the run on one time
//! axis, and the operations that prove a violation.
//!
//! The page has no script and loads nothing. Every list and drawing has a limit, so its size does not depend on the
//! length of the history. All text from a history passes through `text::cut` and is escaped by `maud`.

mod checked;
mod clock;
mod curves;
mod cycle;
mod lanes;
mod latency;
mod lists;
mod nemesis;
mod overview;
mod proof;
mod registers;
mod sets;
mod tables;
#[cfg(test)]
mod tests;
mod text;

pub use crate::plural::plural;
pub use checked::{Checked, totals};
#[doc(hidden)]
pub use curves::Curve;
pub use text::sentence;

use crate::result::Verdict;
use maud::{DOCTYPE, Html, html};
use text::cut;

/// A longer verdict is set in smaller type, so that it leaves the first screen to the drawings.
const HEADLINE_CHARACTERS: usize = 150;
const NOTES_MAX: usize = 20;
const NOTE_CHARACTERS: usize = 4_000;

/// The content of a page.
pub struct Page<'a> {
    /// The name of the run or of the history.
    pub title: String,
    pub status: Status,
    /// The verdict in a few words.
    pub verdict: String,
    /// The verdict as a sentence.
    pub summary: String,
    /// `None` if the run ended before it had a history.
    pub checked: Option<Checked<'a>>,
    pub run: Run,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    Passed,
    Violated,
    /// The verdict is unknown, or the run is invalid.
    Inconclusive,
}

/// The facts of a live run that its operations do not contain. Times are on the history's clock.
#[derive(Clone, Default, Debug)]
pub struct Run {
    /// In order of their start.
    pub faults: Vec<Fault>,
    /// Each change of the primaries: its time in nanoseconds, and the primaries from then on.
    pub primaries: Vec<(i64, Vec<String>)>,
    /// Problems and warnings besides the findings of the checker.
    pub notes: Vec<String>,
    /// The names of the files in the page's directory.
    pub files: Vec<String>,
    /// The command that repeats the run.
    pub repeat: Option<String>,
}

#[derive(Clone, Debug)]
pub struct Fault {
    pub name: String,
    pub targets: String,
    pub began_ns: i64,
    pub ended_ns: i64,
    pub effect: Effect,
}

/// Whether a fault took effect, with the reason if it did not.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    Installed,
    Indeterminate(String),
    Skipped(String),
}

impl<'a> Page<'a> {
    /// Returns the page of a history that was checked by itself.
    pub fn of_history(title: String, checked: Checked<'a>) -> Page<'a> {
        let (status, verdict) = match checked.result.verdict {
            Verdict::Holds => (Status::Passed, "holds"),
            Verdict::Violated(_) => (Status::Violated, "violation"),
            Verdict::Unknown(_) => (Status::Inconclusive, "unknown"),
        };
        let mut run = Run::default();
        if let Some(source) = checked.source
            && checked.clock.has_times()
        {
            run.faults = nemesis::faults(&source.nemesis, checked.operations);
        }
        Page {
            title,
            status,
            verdict: verdict.to_string(),
            summary: checked.sentence(),
            checked: Some(checked),
            run,
        }
    }

    pub fn render(&self) -> String {
        self.render_with(&[])
    }

    #[doc(hidden)]
    pub fn render_with(&self, curves: &[Curve]) -> String {
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    // Without an icon, a browser requests one from the server.
                    link rel="icon" href="data:,";
                    title { (self.verdict) ": " (cut(&self.title, 100)) }
                    style {
                        (Html::from_already_escaped_const(include_str!("style.css")))
                        (Html::from_already_escaped(overview::label_rules()))
                    }
                }
                body {
                    (self.header())
                    @if let Some(checked) = &self.checked {
                        (overview::draw(checked, &self.run, curves))
                        @if let Some(proof) = &checked.proof {
                            @match &proof.cycle {
                                Some(edges) => (cycle::draw(checked, edges)),
                                None => (lanes::draw(checked, proof)),
                            }
                        }
                    }
                    (self.notes())
                    (tables::files(&self.run))
                    @if let Some(checked) = &self.checked {
                        (tables::findings(checked))
                        (tables::faults(checked, &self.run))
                    }
                }
            }
        };
        page.into_string() + "\n"
    }

    fn header(&self) -> Html {
        let (class, symbol) = match self.status {
            Status::Passed => ("passed", "✓"),
            Status::Violated => ("violated", "✕"),
            Status::Inconclusive => ("inconclusive", "?"),
        };
        html! {
            header class=(class) {
                p { strong.badge { (symbol) " " (self.verdict) } " " (cut(&self.title, 200)) }
                h1.long[self.summary.chars().count() > HEADLINE_CHARACTERS] { (self.summary) }
                @if let Some(checked) = &self.checked {
                    p { (checked.scope()) }
                    @for caveat in checked.result.caveats() { p { strong { "Warning: " } (caveat) "." } }
                }
            }
        }
    }

    fn notes(&self) -> Html {
        let notes = &self.run.notes;
        html! {
            @if !notes.is_empty() {
                section {
                    h2 { "Notes" }
                    @for note in notes.iter().take(NOTES_MAX) {
                        @let note: String = note.chars().take(NOTE_CHARACTERS).collect();
                        pre { @for line in note.lines() { (cut(line, 600)) "\n" } }
                    }
                    (tables::omitted(notes.len(), NOTES_MAX))
                }
            }
        }
    }
}
