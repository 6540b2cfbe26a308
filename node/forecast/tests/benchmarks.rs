//! Compares forecasts with the default costs with the measurements in the manual.

use understudy_forecast::{Forecast, Scenario};

const BENCHMARKS: &str = include_str!("../../../docs/internals/benchmarks.md");
/// Has the results of `understudy-jepsen fidelity` on the machine that the default costs describe.
const FORECASTS: &str = include_str!("../../../docs/operate/forecast.md");
const ERROR_MAX: f64 = 0.25;

/// Forecasts 64 clients without a pause at the first of three sites, whose servers share one processor.
fn forecast(
    algorithm: &str,
    primaries: &str,
    delay_ms: u64,
    load: &str,
    full_logs: bool,
) -> Forecast {
    let text = format!(
        "[site.a]\nclients = 64\n[site.b]\nclients = 0\n[site.c]\nclients = 0
        [link.lan]\nlatency_ms = 0\nmbit = 100_000
        [link.wan]\nlatency_ms = {delay_ms}\nmbit = 100_000
        [server]\ncores = 1\nshares_machine = \"servers\"\nfull_logs = {full_logs}
        [load]\nevery_ms = 0\n{load}
        [replication]\nalgorithm = \"{algorithm}\"\nprimaries = \"{primaries}\""
    );
    let scenarios = Scenario::read("a benchmark", &text);
    scenarios.unwrap_or_else(|errors| panic!("{errors}"))[0].sample()
}

/// Returns the number in the cell after `cell`, which is the first such cell from the text `after` on.
fn measured(page: &str, after: &str, cell: &str) -> f64 {
    let (_, rest) = page.split_once(after).expect(after);
    let (_, rest) = rest.split_once(&format!("| {cell} |")).expect(cell);
    let number = rest.split_whitespace().next().expect(cell);
    number.replace(',', "").parse().expect(number)
}

#[test]
fn the_default_costs_reproduce_the_measured_peaks() {
    let transfers = "reads = 0\noperations = 2\ncounters = true\nacross_shards = 1";
    let rows = [
        ("gRPC", "lazy", "a", 0, "reads = 0.5"),
        ("full log", "lazy", "a", 0, "reads = 0.5"),
        ("gRPC", "in_sync", "a", 0, "reads = 0.5"),
        ("gRPC", "in_sync", "a", 5, "reads = 0.5"),
        (
            "HTTP",
            "in_sync",
            "b",
            0,
            "reads = 0.5\nprotocol = \"http\"",
        ),
        ("transfers", "in_sync", "spread", 0, transfers),
    ];
    for (requests, algorithm, primaries, delay_ms, load) in rows {
        let row = format!("{requests} | `{algorithm}` | {delay_ms} | peak");
        let measured = measured(FORECASTS, "## How well forecasts fit", &row);
        let forecast = forecast(algorithm, primaries, delay_ms, load, requests == "full log")
            .transactions_per_s;
        assert!(
            (forecast - measured).abs() <= ERROR_MAX * measured,
            "{row}: {forecast:.0} instead of {measured}; the default costs in src/scenario/read.rs are out of date"
        );
    }
}

#[test]
fn a_put_sends_as_many_bytes_as_in_the_benchmarks() {
    let forecast = forecast("lazy", "a", 0, "reads = 0", false);
    let per_replica =
        forecast.traffic.between_servers.bytes_per_s / forecast.transactions_per_s / 2.0;
    let measured = measured(BENCHMARKS, "bytes are sent and written per put", "sent");
    assert!(
        (per_replica - measured).abs() <= ERROR_MAX * measured,
        "{per_replica} instead of {measured}"
    );
}
