//! Draws changes of primaries over time as a bar chart. Each bar links to the changes in its interval.

use super::html::counted;
use maud::{Html, html};
use understudy_client::v1::FailoverInfo;
use understudy_runtime::clock::utc;

const BARS: u64 = 48;
/// The horizontal distance between bars, in SVG units.
const STEP: u64 = 20;
const HEIGHT: u64 = 100;
/// The shortest time span of the chart.
const SPAN_MS_MIN: u64 = BARS * 1_000;
/// Later timestamps are clamped to this one, so that a wrong clock cannot cause an overflow.
const TIME_MS_MAX: u64 = 1 << 48;

/// Returns whether the change was requested, as opposed to caused by a failure.
pub(super) fn is_planned(failover: &FailoverInfo) -> bool {
    matches!(failover.reason.as_str(), "hand-over" | "forced")
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bar {
    planned: u64,
    unplanned: u64,
}

/// The bars, with the start of the first one and the time span of each in milliseconds.
#[derive(Debug, PartialEq, Eq)]
struct Bars {
    from: u64,
    length: u64,
    bars: Vec<Bar>,
}

impl Bars {
    /// Returns `None` if there are no failovers.
    fn of(failovers: &[&FailoverInfo]) -> Option<Bars> {
        let at = |failover: &&FailoverInfo| failover.at_ms.min(TIME_MS_MAX);
        let from = failovers.iter().map(at).min()?;
        let to = failovers.iter().map(at).max()?;
        let length = (to - from).max(SPAN_MS_MIN) / BARS + 1;
        let mut bars = vec![Bar::default(); BARS as usize];
        for failover in failovers {
            let bar = &mut bars[((at(failover) - from) / length) as usize];
            match is_planned(failover) {
                true => bar.planned += 1,
                false => bar.unplanned += 1,
            }
        }
        Some(Bars { from, length, bars })
    }
}

pub(super) fn draw(failovers: &[&FailoverInfo]) -> Html {
    let Some(Bars { from, length, bars }) = Bars::of(failovers) else {
        return Html::default();
    };
    let totals = bars.iter().map(|bar| bar.planned + bar.unplanned);
    let max = totals.fold(1, u64::max);
    // The minimum height keeps small bars visible beside large ones.
    let height_of = |number: u64| match number {
        0 => 0,
        _ => (number * HEIGHT / max).max(3),
    };
    html! {
        svg viewBox="0 -14 960 132" role="group" aria-label="Failovers over time" {
            text x="0" y="-3" { (max) }
            path.axis d="M0 100H960" {}
            @for (index, bar) in (0..BARS).zip(&bars).filter(|(_, bar)| **bar != Bar::default()) {
                @let start = from + index * length;
                @let (planned, unplanned) = (height_of(bar.planned), height_of(bar.unplanned));
                a href={ "failovers?from=" (start) "&to=" (start + length) } {
                    title {
                        (utc(start)) ": " (counted(bar.unplanned, "failover", "failovers"))
                        ", " (counted(bar.planned, "hand-over", "hand-overs"))
                    }
                    @for (class, height, base) in [("fine", planned, 0), ("bad", unplanned, planned)] {
                        @if height > 0 {
                            rect class=(class) x=(index * STEP + 1) y=(HEIGHT.saturating_sub(height + base))
                                width="18" height=(height) {}
                        }
                    }
                }
            }
            @for index in (0..4).map(|quarter| quarter * BARS / 4) {
                text y="114" x=(index * STEP) { (axis_label(from + index * length, length * BARS)) }
            }
        }
    }
}

/// Formats only the parts of a time that vary within a span of `within_ms`.
fn axis_label(at_ms: u64, within_ms: u64) -> String {
    let full = utc(at_ms);
    let part = match within_ms {
        0..3_600_000 => full.get(11..19),
        3_600_000..86_400_000 => full.get(11..16),
        _ => full.get(5..16),
    };
    part.unwrap_or(&full).replace('T', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failover_is_in_one_bar() {
        let at = |at_ms, reason: &str| FailoverInfo {
            at_ms,
            reason: reason.to_string(),
            ..FailoverInfo::default()
        };
        let all = [
            at(5_000, "hand-over"),
            at(9_999_999, "node-down"),
            at(9_999_998, "forced"),
        ];
        let bars = Bars::of(&all.iter().collect::<Vec<_>>()).unwrap();
        assert_eq!((bars.from, bars.bars.len()), (5_000, BARS as usize));
        let of = |planned, unplanned| Bar { planned, unplanned };
        assert_eq!(
            (bars.bars[0], bars.bars[BARS as usize - 1]),
            (of(1, 0), of(1, 1))
        );
        // A single failover, and a timestamp from a wrong clock.
        assert_eq!(Bars::of(&[&all[0]]).unwrap().bars[0], of(1, 0));
        let far = [at(0, ""), at(u64::MAX, "")];
        let far = Bars::of(&far.iter().collect::<Vec<_>>()).unwrap();
        assert_eq!(
            (far.bars[0], far.bars[BARS as usize - 1]),
            (of(0, 1), of(0, 1))
        );
        assert_eq!(Bars::of(&[]), None);
    }
}
