//! Renders forecasts as one HTML page with charts. The page needs no other file and no network.

use super::table::{costs, number, summary};
use super::{Forecast, PerSecond, Table};
use maud::{DOCTYPE, Html, html};

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:70em;margin:2em auto;padding:0 1em;color:#222}\
table{border-collapse:collapse}td,th{padding:.25em .8em;text-align:left;border-bottom:1px solid #ddd}\
.read{fill:#5b8def}.update{fill:#e08a3c}.p99{opacity:.35}text{font-size:12px;fill:#444}\
path{fill:none;stroke:#5b8def;stroke-width:1.5}.axis{stroke:#bbb}.missed td{background:#fdeeee}";

const WIDTH: f64 = 900.0;
/// The maximum number of forecasts that get bars. The table lists all forecasts.
const BARS_MAX: usize = 60;
/// The maximum number of forecasts that get curves.
const CURVES_MAX: usize = 12;
type Curve = fn(&Forecast) -> &PerSecond;

/// The heading and the data of each kind of curve.
const OVER_TIME: [(&str, Curve); 3] = [
    ("Packets between servers", |forecast| {
        &forecast.over_time.packets
    }),
    ("Bytes between servers", |forecast| {
        &forecast.over_time.bytes
    }),
    ("Transactions", |forecast| &forecast.over_time.transactions),
];

/// Returns the page for the forecasts of the scenario file `file`.
pub fn html(file: &str, forecasts: &[Forecast]) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            title { "Forecast of " (file) }
            style { (Html::from_already_escaped_const(STYLE)) }
            h1 { "Forecast of " (file) }
            (table(&summary(forecasts), forecasts))
            @if let Some(costs) = costs(forecasts) { p { "Computed with these costs: " (costs) } }
            h2 { "Response times" }
            p { "Blue: reads, orange: updates. Dark: the mean, light: the 99th percentile, in ms." }
            (bars(&forecasts[..forecasts.len().min(BARS_MAX)]))
            @for (heading, series) in OVER_TIME {
                h2 { (heading) ", per second" }
                @for forecast in forecasts.iter().take(CURVES_MAX) { (curve(&name(forecast), series(forecast))) }
            }
        }
    };
    page.into_string() + "\n"
}

fn name(forecast: &Forecast) -> String {
    let choices = forecast.choices.iter();
    let choices: Vec<String> = choices.map(|c| format!("{} {}", c.key, c.value)).collect();
    match choices.is_empty() {
        true => forecast.algorithm.to_string(),
        false => choices.join(", "),
    }
}

fn table(table: &Table, forecasts: &[Forecast]) -> Html {
    html! {
        table {
            tr { @for cell in &table.heading { th { (cell) } } }
            @for (row, forecast) in table.rows.iter().zip(forecasts) {
                tr class=[(!forecast.missed.is_empty()).then_some("missed")] { @for cell in row { td { (cell) } } }
            }
        }
    }
}

/// Draws the mean and the 99th percentile of each forecast's response times.
fn bars(forecasts: &[Forecast]) -> Html {
    let responses = |forecast: &Forecast| [forecast.reads.clone(), forecast.updates.clone()];
    let all = forecasts.iter().flat_map(responses).flatten();
    let max_ms = all.map(|response| response.p99_ms).fold(0.001, f64::max);
    let left = WIDTH * 0.4;
    let width = |ms: f64| WIDTH * 0.5 * ms / max_ms;
    html! {
        svg width=(WIDTH) height=(46 * forecasts.len()) {
            @for (index, forecast) in forecasts.iter().enumerate() {
                @let top = 46 * index;
                text x="0" y=(top + 22) { (name(forecast)) }
                @if let Some(overload) = &forecast.overloaded {
                    text x=(left) y=(top + 22) { "overloaded: " (overload.resource) }
                }
                @for ((kind, y), response) in [("read", top + 4), ("update", top + 22)].into_iter().zip(responses(forecast)) {
                    @if let Some(response) = response {
                        @for (class, ms) in [(" p99", response.p99_ms), ("", response.mean_ms)] {
                            rect class={ (kind) (class) } x=(left) y=(y) width=(format!("{:.1}", width(ms))) height="14" {}
                        }
                        @let x = left + width(response.p99_ms.max(response.mean_ms)) + 5.0;
                        text x=(format!("{x:.1}")) y=(y + 12) { (number(response.mean_ms)) " / " (number(response.p99_ms)) }
                    }
                }
            }
        }
    }
}

fn curve(name: &str, series: &PerSecond) -> Html {
    let max = series.per_s.iter().copied().fold(0.0, f64::max);
    let steps = series.per_s.len();
    let points = series.per_s.iter().enumerate().map(|(index, value)| {
        let command = if index == 0 { 'M' } else { 'L' };
        let x = WIDTH * index as f64 / (steps.max(2) - 1) as f64;
        let y = 85.0 - 80.0 * value / max.max(0.001);
        format!("{command}{x:.1} {y:.1}")
    });
    html! {
        p { (name) ": up to " (number(max)) " in " (steps as u64 * series.step_s) " s" }
        svg width=(WIDTH) height="90" {
            path d=(points.collect::<String>()) {}
            line.axis x1="0" x2=(WIDTH) y1="86" y2="86" {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Scenario;

    #[test]
    fn the_page_draws_packets_bytes_and_transactions_over_time() {
        let text = "[site.a]\nservers = 2\n[load]\nreads = 0\n[run]\ntransactions = 20";
        let scenarios = Scenario::read("test", text);
        let scenarios = scenarios.unwrap_or_else(|errors| panic!("{errors}"));
        let forecast = scenarios[0].forecast();
        let page = html("test", std::slice::from_ref(&forecast));
        let over_time = &forecast.over_time;
        for (heading, series) in [
            ("Packets between servers", &over_time.packets),
            ("Bytes between servers", &over_time.bytes),
            ("Transactions", &over_time.transactions),
        ] {
            let heading = format!("<h2>{heading}, per second</h2>");
            let (_, curve) = page.split_once(&heading).expect(&heading);
            let max = series.per_s.iter().copied().fold(0.0, f64::max);
            let caption = format!("<p>lazy: up to {} in ", number(max));
            assert!(
                max > 0.0 && curve.starts_with(&caption),
                "{heading}{caption}"
            );
        }
    }
}
