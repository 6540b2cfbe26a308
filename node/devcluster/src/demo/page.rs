//! Renders the demo's report as one HTML page, without scripts and without external fonts or images.
//!
//! The first chart shows all acknowledgements over time. The second has one row per shard, so a failover appears as a gap in the rows
//! of the affected shards.

use super::report::{
    Report, amount, brought_back_line, conflict_line, cut_off_line, missing_line, thousands,
    two_owners_line, waiting_line,
};
use super::timeline::Series;
use maud::{DOCTYPE, Html, html};

const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 160.0;
const ROW: f64 = 12.0;

const STYLE: &str = "
:root { color-scheme: light dark; --ink: #1b1f24; --soft: #68717d; --line: #d5dae0; --good: #1a7f4b; --bad: #c0392b;
  --mark: #2f6fde; --page: #ffffff; }
@media (prefers-color-scheme: dark) { :root { --ink: #e6e9ed; --soft: #9aa4b0; --line: #39424e; --good: #4cc38a;
  --bad: #ff7b6b; --mark: #6ea3ff; --page: #14181d; } }
body { font: 15px/1.5 system-ui, sans-serif; color: var(--ink); background: var(--page); max-width: 1040px;
  margin: 2rem auto; padding: 0 1rem; }
h1 { font-size: 1.5rem; } h2 { font-size: 1.1rem; margin-top: 2rem; }
table { border-collapse: collapse; } td { padding: .2rem 1.2rem .2rem 0; vertical-align: top; }
td:first-child { color: var(--soft); } code { font-size: .9em; }
.verdict { font-weight: 600; } .good { color: var(--good); } .bad { color: var(--bad); }
svg { width: 100%; height: auto; } svg text { font: 11px system-ui, sans-serif; fill: var(--soft); }
li { margin: .1rem 0; }";

pub fn render(report: &Report) -> String {
    let class = if report.passed { "good" } else { "bad" };
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { "understudy demo, seed " (report.seed) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                h1 { "understudy demo" }
                p class={ "verdict " (class) } { (report.verdict()) }
                (figures(report))
                h2 { "Acknowledged requests per second" }
                (curve(&report.timeline))
                h2 { "The same by shard: darker is more, empty is none" }
                (heat_map(&report.timeline, &report.faults.primary.shards))
                h2 { "What happened" }
                table {
                    @for event in &report.timeline.events {
                        tr { td { (format!("{:.2} s", event.at_ms as f64 / 1000.0)) } td { (event.what) } }
                    }
                }
                (lists(report))
                p { "Repeat with " code { (report.repeat) } }
            }
        }
    };
    page.into_string() + "\n"
}

fn figures(report: &Report) -> Html {
    let transfers = &report.audit.transfers;
    let rows = [
        ("airports imported and read back", report.airports_line()),
        ("requests", thousands(report.requests)),
        ("acknowledged", thousands(report.acknowledged)),
        ("duplicates answered", thousands(report.duplicates_answered)),
        ("failover gap, primary killed", report.primary_line()),
        ("failover gap, manager leader killed", report.leader_line()),
        ("reservations, in_sync", report.reservations_line()),
        (
            "transfers between shards",
            thousands(transfers.acknowledged),
        ),
        ("total before the kills", amount(transfers.total_before)),
        ("total after the kills", amount(transfers.total_after)),
        ("passengers' notes, lazy", report.notes_line()),
        (
            "notes cut off by the failover",
            cut_off_line(&report.audit.notes),
        ),
        (
            "of these brought back",
            report.audit.notes.brought_back.len().to_string(),
        ),
        (
            "conflicts, for a person",
            report.audit.notes.conflicts.len().to_string(),
        ),
        (
            "acknowledged but missing",
            thousands(report.acknowledged_but_missing),
        ),
        ("seats sold twice", thousands(report.seats_sold_twice)),
        (
            "seats acknowledged to two clients",
            thousands(report.seats_acknowledged_to_two_clients),
        ),
        ("ran twice", report.audit.ran_twice.len().to_string()),
        (
            "never answered, outcome unknown",
            thousands(report.outcome_unknown),
        ),
    ];
    html! { table { @for (name, value) in rows { tr { td { (name) } td { (value) } } } } }
}

fn curve(series: &Series) -> Html {
    let per_second = 1000.0 / series.bucket_ms as f64;
    let speeds: Vec<f64> = series
        .acknowledged_by_shard
        .iter()
        .map(|shards| f64::from(shards.iter().sum::<u32>()) * per_second)
        .collect();
    let fastest = speeds.iter().copied().fold(1.0, f64::max);
    let step = WIDTH / speeds.len().max(1) as f64;
    let points = speeds.iter().enumerate().map(|(bucket, speed)| {
        let x = (bucket as f64 + 0.5) * step;
        format!(" {x:.1},{:.1}", HEIGHT * (1.0 - speed / fastest))
    });
    let points = format!("0,{HEIGHT}{} {WIDTH},{HEIGHT}", points.collect::<String>());
    html! {
        svg viewBox={ "0 -14 " (WIDTH) " " (HEIGHT + 34.0) } {
            polygon points=(points) fill="var(--mark)" fill-opacity=".35" stroke="var(--mark)" {}
            (time_axis(series, HEIGHT))
            text x="2" y="-3" { (thousands(fastest as u64)) }
        }
    }
}

/// Draws one row per shard. `failed_over` lists the shards whose primary was killed.
fn heat_map(series: &Series, failed_over: &[u32]) -> Html {
    let buckets = &series.acknowledged_by_shard;
    let height = buckets.first().map_or(0, Vec::len) as f64 * ROW;
    let max = buckets.iter().flatten().max();
    let max = f64::from(max.copied().unwrap_or(1).max(1));
    let step = WIDTH / buckets.len().max(1) as f64;
    html! {
        svg viewBox={ "0 0 " (WIDTH) " " (height + 20.0) } {
            @for (bucket, counts) in buckets.iter().enumerate() {
                @for (shard, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                    rect x=(format!("{:.1}", bucket as f64 * step)) y=(shard as f64 * ROW)
                        width=(format!("{:.1}", step + 0.1)) height=(ROW - 1.0)
                        fill=(if failed_over.contains(&(shard as u32)) { "var(--bad)" } else { "var(--mark)" })
                        fill-opacity=(format!("{:.2}", 0.2 + 0.8 * f64::from(*count) / max)) {}
                }
            }
            (time_axis(series, height))
        }
        p { "Red: the shards whose primary was killed." }
    }
}

/// Draws a dashed line at each event, and the seconds below a chart of that height.
fn time_axis(series: &Series, height: f64) -> Html {
    let x = |ms: u64| format!("{:.1}", ms as f64 / series.load_ms.max(1) as f64 * WIDTH);
    let step_s = (series.load_ms / 12_000).max(1);
    html! {
        @for event in &series.events {
            path d={ "M" (x(event.at_ms)) " 0V" (height) } stroke="var(--soft)" stroke-dasharray="3 3" {}
        }
        @for second in (0..=series.load_ms / 1000).step_by(step_s as usize) {
            text x=(x(second * 1000)) y=(height + 14.0) { (second) " s" }
        }
    }
}

fn lists(report: &Report) -> Html {
    let (audit, notes) = (&report.audit, &report.audit.notes);
    html! {
        (list("Acknowledged but missing", &audit.missing, missing_line))
        (list("Wrong balances", &audit.transfers.wrong_balances, String::clone))
        (list("Notes in conflict, for a person", &notes.conflicts, conflict_line))
        (list("Notes that wait in an orphan log", &notes.waiting, waiting_line))
        (list("Notes that were brought back", &notes.brought_back, brought_back_line))
        (list("Seats acknowledged to two clients", &audit.seats_of_two_clients, two_owners_line))
        (list("Seats sold twice", &audit.seats_sold_twice, String::clone))
        (list("Ran twice", &audit.ran_twice, String::clone))
        (list("Ran though the client was told that they did not", &audit.ran_though_told_not, String::clone))
    }
}

fn list<T>(title: &str, entries: &[T], describe: fn(&T) -> String) -> Html {
    html! {
        @if !entries.is_empty() {
            h2 { (title) }
            ul { @for entry in entries { li { (describe(entry)) } } }
        }
    }
}
