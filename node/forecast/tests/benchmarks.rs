//! Compares forecasts with the default costs with the measurements in the manual.

use understudy_forecast::{Forecast, Scenario};

const BENCHMARKS: &str = include_str!("../../../docs/internals/benchmarks.md");
/// Has the throughput of the machine that the default costs describe.
const FORECASTS: &str = include_str!("../../../docs/operate/forecast.md");
const ERROR_MAX: f64 = 0.25;

/// Forecasts a load of `understudy bench costs`: clients without a pause, and three servers that share one processor.
fn forecast(algorithm: &str, primaries: &str, clients: u64, load: &str) -> Forecast {
    let text = format!(
        "[site.a]\nclients = {clients}\n[site.b]\nclients = 0\n[site.c]\nclients = 0
        [link.lan]\nlatency_ms = 0\nmbit = 100_000
        [link.wan]\nlatency_ms = 0\nmbit = 100_000
        [server]\ncores = 1\nshares_machine = \"servers\"\nfull_logs = false
        [load]\nevery_ms = 0\n{load}
        [replication]\nalgorithm = \"{algorithm}\"\nprimaries = \"{primaries}\"
        [run]\ntransactions = {}",
        (2_000 / clients).max(60)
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
fn the_default_costs_reproduce_the_measured_throughput() {
    let (puts, http) = ("reads = 0", "reads = 0\nprotocol = \"http\"");
    let transfers = "reads = 0\noperations = 2\ncounters = true\nacross_shards = 1";
    let rows = [
        ("reads, 96 clients", "lazy", "a", 96, "reads = 1"),
        ("`lazy` puts, one client", "lazy", "a", 1, puts),
        ("`lazy` puts, 96 clients", "lazy", "a", 96, puts),
        ("`in_sync` puts, one client", "in_sync", "a", 1, puts),
        ("`in_sync` puts, 96 clients", "in_sync", "a", 96, puts),
        (
            "forwarded `lazy` puts over HTTP, 96 clients",
            "lazy",
            "b",
            96,
            http,
        ),
        (
            "transfers across shards, 96 clients",
            "in_sync",
            "spread",
            96,
            transfers,
        ),
    ];
    for (row, algorithm, primaries, clients, load) in rows {
        let measured = measured(FORECASTS, "## The default costs", row);
        let forecast = forecast(algorithm, primaries, clients, load).transactions_per_s;
        assert!(
            (forecast - measured).abs() <= ERROR_MAX * measured,
            "{row}: {forecast:.0} instead of {measured}; the default costs in src/scenario/read.rs are out of date"
        );
    }
}

#[test]
fn a_put_sends_as_many_bytes_as_in_the_benchmarks() {
    let forecast = forecast("lazy", "a", 64, "reads = 0");
    let per_replica =
        forecast.traffic.between_servers.bytes_per_s / forecast.transactions_per_s / 2.0;
    let measured = measured(BENCHMARKS, "bytes are sent and written per put", "sent");
    assert!(
        (per_replica - measured).abs() <= ERROR_MAX * measured,
        "{per_replica} instead of {measured}"
    );
}
