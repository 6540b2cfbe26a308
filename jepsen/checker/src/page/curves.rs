//! Draws measurements over the time of a run, each on a scale that starts at zero.

use super::checked::Checked;
use super::overview::Axis;
use super::text::{cut, grouped};
use maud::{Html, html};

const CURVES_MAX: usize = 20;
const POINTS_MAX: usize = 1_000;

/// The name of a measurement, and its values with their times on the history's clock.
#[doc(hidden)]
pub type Curve = (String, Vec<(i64, f64)>);

pub(super) fn draw(checked: &Checked, curves: &[Curve], axis: Axis) -> Html {
    html! {
        @for (name, points) in curves.iter().take(CURVES_MAX) {
            @let top = points.iter().map(|(_, value)| value.ceil()).fold(1.0, f64::max);
            div.row { b { (cut(name, 44)) } }
            div.row.curve {
                div.level style="top:0" { span.name { (grouped(top as usize)) } }
                div.level style="top:100%" { span.name { "0" } }
                svg role="img" aria-label=(cut(name, 100)) viewBox="0 0 100 100" preserveAspectRatio="none" {
                    polyline points={
                        @for (time_ns, value) in points.iter().step_by(points.len() / POINTS_MAX + 1) {
                            (format!("{:.2},{:.1} ", axis.percent(checked.clock.position(*time_ns)), 100.0 - 100.0 * value / top))
                        }
                    } {}
                }
            }
        }
    }
}
