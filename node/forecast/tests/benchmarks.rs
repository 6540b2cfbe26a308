//! Compares forecasts with the default costs with the measurements in the manual.

use understudy_forecast::{Forecast, Scenario};

const BENCHMARKS: &str = include_str!("../../../docs/internals/benchmarks.md");
/// Has the throughput of the machine that the default costs describe.
const FORECASTS: &str = include_str!("../../../docs/operate/forecast.md");
const ERROR_MAX: f64 = 0.25;

/// Forecasts a benchmark: three servers and the clients on one machine with two processors.
fn forecast(algorithm: &str, clients: u64, reads: u64) -> Forecast {
    let text = format!(
        "[site.a]\nservers = 3\nclients = [{clients}, 0, 0]
        [link.lan]\nlatency_ms = 0\nmbit = 100_000
        [server]\nshares_machine = \"all\"
        [load]\nevery_ms = 0\nreads = {reads}
        [replication]\nalgorithm = \"{algorithm}\"
        [run]\ntransactions = {}",
        (2_000 / clients).max(100)
    );
    let scenarios = Scenario::read("a benchmark", &text);
    scenarios.unwrap_or_else(|errors| panic!("{errors}"))[0].forecast()
}

/// Returns the number in the cell after `cell`, which is the first such cell from the text `after` on.
fn measured(page: &str, after: &str, cell: &str) -> f64 {
    let (_, rest) = page.split_once(after).expect(after);
    let (_, rest) = rest.split_once(&format!("| {cell} |")).expect(cell);
    let number = rest.split_whitespace().next().expect(cell);
    number.replace(',', "").parse().expect(number)
}

#[test]
fn the_default_costs_reproduce_the_throughput_of_the_benchmarks() {
    let rows = [
        ("`lazy` puts, one client", "lazy", 1, 0),
        ("`in_sync` puts, one client", "in_sync", 1, 0),
        ("`lazy` puts, 64 clients", "lazy", 64, 0),
        ("`in_sync` puts, 64 clients", "in_sync", 64, 0),
        ("reads, 64 clients", "lazy", 64, 1),
    ];
    let mut report = String::new();
    let mut fits = true;
    for (row, algorithm, clients, reads) in rows {
        let forecast = forecast(algorithm, clients, reads);
        assert_eq!(forecast.overloaded, None, "{row}");
        let forecast = forecast.transactions_per_s;
        let measured = measured(FORECASTS, "## The default costs", row);
        fits &= (forecast - measured).abs() <= ERROR_MAX * measured;
        report += &format!("{row} | measured {measured}, forecast {forecast:.0}\n");
    }
    assert!(
        fits,
        "the default costs in src/scenario/read.rs are out of date:\n{report}"
    );
}

#[test]
fn a_put_sends_as_many_bytes_as_in_the_benchmarks() {
    let forecast = forecast("lazy", 64, 0);
    let per_replica =
        forecast.traffic.between_servers.bytes_per_s / forecast.transactions_per_s / 2.0;
    let measured = measured(BENCHMARKS, "bytes are sent and written per put", "sent");
    assert!(
        (per_replica - measured).abs() <= ERROR_MAX * measured,
        "{per_replica} instead of {measured}"
    );
}
