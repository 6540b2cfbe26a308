//! Draws a small line chart as inline SVG. The caption repeats the newest values as text.

use maud::{Html, html};
use std::fmt::Write;

/// The edges of the plot within the SVG's view box of 360 by 150. The margins hold the labels of the axes.
const LEFT: f64 = 52.0;
const RIGHT: f64 = 356.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 130.0;

pub(super) struct Chart {
    pub title: &'static str,
    /// The length of the time axis, and the number of values that fill it.
    pub minutes: u64,
    pub slots: usize,
    pub format: fn(f64) -> String,
    pub lines: Vec<Line>,
}

pub(super) struct Line {
    pub name: &'static str,
    /// The CSS class that gives the colour and the dash pattern.
    pub class: &'static str,
    /// The values, newest first. `None` leaves a gap.
    pub values: Vec<Option<f64>>,
}

impl Chart {
    pub fn draw(&self) -> Html {
        let values = self.lines.iter().flat_map(|line| &line.values).flatten();
        let peak = values.copied().fold(0.0, f64::max);
        let top = axis_top(peak);
        let description = format!(
            "{}: at most {} in the last {} min",
            self.title,
            (self.format)(peak),
            self.minutes
        );
        html! {
            figure {
                figcaption {
                    b { (self.title) }
                    @for line in &self.lines {
                        @let newest = line.values.first().copied().flatten();
                        span class=(line.class) { (line.name) ": " (newest.map_or("–".to_string(), self.format)) }
                    }
                }
                svg viewBox="0 0 360 150" role="img" aria-label=(description) {
                    @for share in [0.0, 0.5, 1.0] {
                        line.axis x1=(LEFT) x2=(RIGHT) y1=(y_of(share)) y2=(y_of(share)) {}
                        text x=(LEFT - 6.0) y=(y_of(share) + 4.0) text-anchor="end" { ((self.format)(top * share)) }
                    }
                    text x=(LEFT) y="146" { (self.minutes) " min ago" }
                    text x=(RIGHT) y="146" text-anchor="end" { "now" }
                    @for line in &self.lines { path class=(line.class) d=(self.path(line, top)) {} }
                }
            }
        }
    }

    fn path(&self, line: &Line, top: f64) -> String {
        let (mut path, mut is_connected) = (String::new(), false);
        for (age, value) in line.values.iter().enumerate() {
            if let Some(value) = value {
                let x = RIGHT - (RIGHT - LEFT) * age as f64 / self.slots as f64;
                // The short stroke keeps a value visible that has no neighbours.
                let (command, dot) = if is_connected {
                    ("L", "")
                } else {
                    ("M", "m2 0h-2")
                };
                let _ = write!(path, "{command}{x:.1} {:.1}{dot}", y_of(value / top));
            }
            is_connected = value.is_some();
        }
        path
    }
}

fn y_of(share: f64) -> f64 {
    BOTTOM - (BOTTOM - TOP) * share
}

/// Returns a round number of at least `peak` and at least 1, whose half is round too.
fn axis_top(peak: f64) -> f64 {
    let magnitude = 10f64.powf(peak.max(1.0).log10().floor());
    let tops = [1.0, 2.0, 4.0, 6.0].map(|factor| factor * magnitude);
    tops.into_iter()
        .find(|top| *top >= peak)
        .unwrap_or(10.0 * magnitude)
}
