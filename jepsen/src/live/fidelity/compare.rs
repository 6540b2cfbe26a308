//! Forecasts the scenario of a measurement, and compares the two.

use super::cluster::SHARDS;
use super::load::{Sample, VALUE_BYTES};
use std::fmt;
use understudy_forecast::result::{Response, number};
use understudy_forecast::scenario::Costs;
use understudy_forecast::{Forecast, Scenario};

/// The allowed relative error of a forecast, unless the spread of the measurements is larger.
const ERROR_MAX: f64 = 0.25;
/// The latency of one packet through the harness's network thread when it is idle.
const HOP_MS: f64 = 0.05;
/// The number of transactions that a forecast simulates.
const TRANSACTIONS: u32 = 12_000;

#[derive(Clone, Debug)]
pub struct Conditions {
    pub mode: &'static str,
    /// The one-way delay between two sites.
    pub delay_ms: u64,
    /// The label of the load in the table: "peak", or a percentage of the peak.
    pub load: String,
    /// The request rate, or `None` for a closed loop.
    pub per_second: Option<f64>,
    pub clients: u32,
    pub costs: Costs,
}

#[derive(Clone, Debug)]
pub struct Row {
    pub conditions: Conditions,
    pub measured: Vec<Sample>,
    pub forecast: Forecast,
}

/// One metric, measured and forecast.
struct Figure {
    name: &'static str,
    measured: f64,
    /// The difference between the highest and the lowest measurement.
    spread: f64,
    /// `None`: the forecast says that the servers are overloaded.
    forecast: Option<f64>,
}

pub const HEADING: &str = "delay ms  mode     load    transactions/s: measured   forecast  update ms: measured   forecast  read ms: measured   forecast";

impl Conditions {
    /// A closed loop: each client sends its next request when the previous one completes.
    pub fn closed(mode: &'static str, delay_ms: u64, clients: u32, costs: Costs) -> Conditions {
        Conditions {
            mode,
            delay_ms,
            load: "peak".to_string(),
            per_second: None,
            clients,
            costs,
        }
    }

    pub fn forecast(&self) -> anyhow::Result<Forecast> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let pace = match self.per_second {
            None => "arrivals = \"closed\"\nevery_ms = 0".to_string(),
            Some(per_second) => {
                let every_ms = 1e3 * f64::from(self.clients) / per_second;
                format!("arrivals = \"open\"\nevery_ms = {every_ms:.4}")
            }
        };
        let text = format!(
            "[site.a]\nclients = {}\n[site.b]\nclients = 0\n[site.c]\nclients = 0
            [link.lan]\nlatency_ms = {HOP_MS}\nmbit = 10_000
            [link.wan]\nlatency_ms = {}\nmbit = 10_000
            [server]\ncores = {cores}\nshares_machine = \"all\"
            [load]\n{pace}\nreads = 0.5\nvalue_bytes = {VALUE_BYTES}\nshards = {SHARDS}
            [replication]\nalgorithm = \"{}\"\nplacement = [\"a-1 b-1 c-1\"]
            [run]\ntransactions = {}
            {}",
            self.clients,
            self.delay_ms as f64 + HOP_MS,
            self.mode,
            (TRANSACTIONS / self.clients).max(20),
            self.costs,
        );
        let scenarios = Scenario::read("a measurement", &text)?;
        Ok(scenarios[0].forecast())
    }
}

impl Row {
    pub fn per_second(&self) -> f64 {
        mean(&self.measured, |sample| sample.per_second)
    }

    fn figures(&self) -> [Figure; 3] {
        let median = |times: &Option<Response>| times.as_ref().map(|times| times.p50_ms);
        let has_forecast = self.forecast.overloaded.is_none();
        let figure = |name, metric: fn(&Sample) -> f64, forecast: Option<f64>| Figure {
            name,
            measured: mean(&self.measured, metric),
            spread: spread(&self.measured, metric),
            forecast: forecast.filter(|_| has_forecast),
        };
        [
            figure(
                "transactions/s",
                |s| s.per_second,
                Some(self.forecast.transactions_per_s),
            ),
            figure("update ms", |s| s.update_ms, median(&self.forecast.updates)),
            figure("read ms", |s| s.read_ms, median(&self.forecast.reads)),
        ]
    }

    fn update(&self) -> Figure {
        let [_, update, _] = self.figures();
        update
    }

    fn name(&self) -> String {
        let Conditions {
            mode,
            delay_ms,
            load,
            ..
        } = &self.conditions;
        format!("{mode}, {delay_ms} ms, {load}")
    }

    /// Describes the figures that do not fit, each with the forecast's bottleneck.
    pub fn misses(&self) -> Vec<String> {
        let figures = self.figures().into_iter().filter(|figure| !figure.fits());
        let busiest = self.forecast.busiest();
        let misses = figures.map(|figure| {
            let forecast = figure.forecast.map_or("overloaded".to_string(), number);
            format!(
                "{}: {} is {} (± {}), forecast {forecast}; busiest by the forecast: {}, {:.0} %",
                self.name(),
                figure.name,
                number(figure.measured),
                number(figure.spread / 2.0),
                busiest.name,
                busiest.busy * 100.0
            )
        });
        misses.collect()
    }
}

impl Figure {
    fn fits(&self) -> bool {
        let tolerance = (ERROR_MAX * self.measured).max(self.spread);
        let error = self
            .forecast
            .map(|forecast| (forecast - self.measured).abs());
        error.is_some_and(|error| error <= tolerance)
    }
}

/// Describes the settings in which one mode has clearly faster updates and the forecast prefers the other.
pub fn wrong_choices(rows: &[Row]) -> Vec<String> {
    let (lazy, in_sync): (Vec<&Row>, Vec<&Row>) =
        rows.iter().partition(|row| row.conditions.mode == "lazy");
    let both_modes = lazy.into_iter().zip(in_sync);
    let wrong = both_modes.filter_map(|(lazy, in_sync)| {
        let (one, other) = (lazy.update(), in_sync.update());
        let real = one.measured - other.measured;
        let forecast = one.forecast? - other.forecast?;
        let is_clear = real.abs() > one.spread.max(other.spread);
        let wrong = is_clear && real.signum() != forecast.signum();
        wrong.then(|| {
            let better = if real < 0.0 { lazy } else { in_sync };
            format!("{}: the forecast prefers the other mode", better.name())
        })
    });
    wrong.collect()
}

fn mean(samples: &[Sample], metric: fn(&Sample) -> f64) -> f64 {
    samples.iter().map(metric).sum::<f64>() / samples.len().max(1) as f64
}

fn spread(samples: &[Sample], metric: fn(&Sample) -> f64) -> f64 {
    let values = samples.iter().map(metric);
    let highest = values.clone().fold(f64::MIN, f64::max);
    let lowest = values.fold(f64::MAX, f64::min);
    (highest - lowest).max(0.0)
}

/// A line below [`HEADING`].
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Conditions {
            mode,
            delay_ms,
            load,
            ..
        } = &self.conditions;
        write!(f, "{delay_ms:>8}  {mode:<7}  {load:<6}")?;
        let widths = [24, 19, 17];
        for (figure, width) in self.figures().iter().zip(widths) {
            let mark = if figure.fits() { "" } else { " !" };
            let forecast = figure.forecast.map_or("-".to_string(), number);
            let measured = number(figure.measured);
            write!(
                f,
                "  {measured:>width$}  {:>9}",
                format!("{forecast}{mark}")
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `update_ms` is the measured update latency; `None` makes it equal to the forecast.
    fn row(mode: &'static str, update_ms: Option<f64>) -> Row {
        let scenario = &Scenario::read("usual", "[site.a]").unwrap()[0];
        let conditions = Conditions {
            mode,
            delay_ms: 20,
            load: "30 %".to_string(),
            per_second: Some(200.0),
            clients: 8,
            costs: scenario.costs,
        };
        let forecast = conditions.forecast().unwrap();
        let sample = Sample {
            per_second: 200.0,
            read_ms: forecast.reads.as_ref().unwrap().p50_ms,
            update_ms: update_ms.unwrap_or(forecast.updates.as_ref().unwrap().p50_ms),
            ..Sample::default()
        };
        Row {
            conditions,
            measured: vec![sample],
            forecast,
        }
    }

    #[test]
    fn misses_and_wrong_choices_are_reported() {
        let (lazy, in_sync) = (row("lazy", None), row("in_sync", None));
        assert_eq!(lazy.misses(), Vec::<String>::new());
        assert_eq!(in_sync.misses(), Vec::<String>::new());
        assert!(wrong_choices(&[lazy, in_sync]).is_empty());
        // Implausible measurements.
        let (lazy, in_sync) = (row("lazy", Some(90.0)), row("in_sync", Some(2.0)));
        let misses = lazy.misses();
        assert!(
            misses[0].starts_with("lazy, 20 ms, 30 %: update ms is 90.0"),
            "{misses:?}"
        );
        assert_eq!(wrong_choices(&[lazy, in_sync]).len(), 1);
    }
}
