//! Compares the measurements of a load with its forecast.

use std::fmt;
use understudy_devcluster::measure::statistics::median;
use understudy_devcluster::testbed::{Load, Sample, Traffic};
use understudy_forecast::Forecast;
use understudy_forecast::result::{Response, number};

/// The allowed relative error of a forecast. A response time may also be off by `ERROR_MS_MAX`.
const ERROR_MAX: f64 = 0.25;
const ERROR_MS_MAX: f64 = 0.5;

pub const HEADING: &str = concat!(
    "                                       transactions/s          update ms            read ms   server CPU us   client CPU us\n",
    "requests   delay ms  mode     load  measured forecast  measured forecast  measured forecast   meas.  forec.   meas.  forec.",
);

#[derive(Clone, Debug)]
pub struct Row {
    pub load: Load,
    /// The one-way delay between two sites.
    pub delay_ms: u64,
    /// The load in per cent of the peak, or `None` for the peak.
    pub percent: Option<u64>,
    pub measured: Vec<Sample>,
    pub forecast: Forecast,
}

/// One metric, measured and forecast.
struct Figure {
    name: &'static str,
    /// The median of the measurements.
    measured: f64,
    /// The difference between the highest and the lowest measurement.
    spread: f64,
    /// `None`: the forecast says that the servers are overloaded.
    forecast: Option<f64>,
    /// The error that is allowed however small the figure is.
    slack: f64,
}

impl Row {
    pub fn median(&self, metric: fn(&Sample) -> f64) -> f64 {
        median(self.measured.iter().map(metric)).unwrap_or_default()
    }

    fn figure(
        &self,
        name: &'static str,
        metric: fn(&Sample) -> f64,
        forecast: Option<f64>,
        slack: f64,
    ) -> Figure {
        let values = || self.measured.iter().map(metric);
        Figure {
            name,
            measured: self.median(metric),
            spread: values().fold(0.0, f64::max) - values().fold(f64::MAX, f64::min),
            forecast: forecast.filter(|_| self.forecast.overloaded.is_none()),
            slack,
        }
    }

    /// Returns the throughput, and the median times of updates and reads.
    fn figures(&self) -> [Figure; 3] {
        // A load without reads has a measured time of 0.
        let median = |times: &Option<Response>| Some(times.as_ref().map_or(0.0, |it| it.p50_ms));
        let Forecast {
            transactions_per_s,
            updates,
            reads,
            ..
        } = &self.forecast;
        [
            self.figure(
                "transactions/s",
                |it| it.per_second,
                Some(*transactions_per_s),
                0.0,
            ),
            self.figure(
                "update ms",
                |it| it.update_ms,
                median(updates),
                ERROR_MS_MAX,
            ),
            self.figure("read ms", |it| it.read_ms, median(reads), ERROR_MS_MAX),
        ]
    }

    fn requests(&self) -> &'static str {
        match self.load.traffic {
            _ if self.load.full_log => "full log",
            Traffic::Direct | Traffic::Distant => "gRPC",
            Traffic::Forwarded => "HTTP",
            Traffic::Transfers => "transfers",
        }
    }

    fn share(&self) -> String {
        self.percent
            .map_or("peak".to_string(), |percent| format!("{percent} %"))
    }

    fn name(&self) -> String {
        let (requests, mode) = (self.requests(), self.load.mode());
        format!("{requests}, {mode}, {} ms, {}", self.delay_ms, self.share())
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
        self.is_within(self.slack)
    }

    fn is_within(&self, slack: f64) -> bool {
        let tolerance = (ERROR_MAX * self.measured).max(slack);
        self.forecast
            .is_some_and(|forecast| (forecast - self.measured).abs() <= tolerance)
    }
}

/// Says how many of the rows fit, also if the spread of the measurements takes the place of `ERROR_MS_MAX`.
pub fn counts(rows: &[Row]) -> String {
    let count = |fits: fn(&Figure) -> bool| {
        rows.iter()
            .filter(|row| row.figures().iter().all(fits))
            .count()
    };
    let percent = 100.0 * ERROR_MAX;
    format!(
        "{} of {} rows are within {percent} % or {ERROR_MS_MAX} ms, and {} within {percent} % or the spread of their measurements",
        count(Figure::fits),
        rows.len(),
        count(|figure| figure.is_within(figure.spread)),
    )
}

/// Describes the settings in which one mode has clearly faster updates and the forecast prefers the other.
pub fn wrong_choices(rows: &[Row]) -> Vec<String> {
    let (in_sync, lazy): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(|row| row.load.in_sync);
    let both_modes = lazy.into_iter().zip(in_sync);
    let wrong = both_modes.filter_map(|(lazy, in_sync)| {
        let ([_, one, _], [_, other, _]) = (lazy.figures(), in_sync.figures());
        let real = one.measured - other.measured;
        let forecast = one.forecast? - other.forecast?;
        let is_clear = real.abs() > one.spread.max(other.spread).max(ERROR_MS_MAX);
        let wrong = is_clear && real.signum() != forecast.signum();
        wrong.then(|| {
            let better = if real < 0.0 { lazy } else { in_sync };
            format!("{}: the forecast prefers the other mode", better.name())
        })
    });
    wrong.collect()
}

/// A line below [`HEADING`].
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (requests, mode, share) = (self.requests(), self.load.mode(), self.share());
        write!(
            f,
            "{requests:<9}  {:>8}  {mode:<7}  {share:<5}",
            self.delay_ms
        )?;
        for figure in self.figures() {
            let mark = if figure.fits() { ' ' } else { '!' };
            let forecast = figure.forecast.map_or("-".to_string(), number);
            write!(f, " {:>8} {forecast:>8}{mark}", number(figure.measured))?;
        }
        let clients = self.forecast.cpu_us["clients"];
        let servers = self.forecast.cpu_us.values().sum::<f64>() - clients;
        let times = [
            self.median(|it| it.server_us),
            servers,
            self.median(|it| it.client_us),
            clients,
        ];
        times
            .iter()
            .try_for_each(|us| write!(f, " {:>6} ", number(*us)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_devcluster::testbed::{Processors, Setup};
    use understudy_forecast::Scenario;

    /// Returns a row that is measured as forecast, except for `update_ms`, which maps the forecast to the measurement.
    fn row(in_sync: bool, update_ms: fn(f64) -> f64) -> Row {
        let load = Load {
            in_sync,
            clients: 8,
            per_second: Some(200.0),
            reads: 0.5,
            ..Load::default()
        };
        let setup = Setup {
            processors: Processors {
                servers: 0,
                clients: 1,
            },
            shards: 16,
            latency_ms: 20.0,
        };
        let costs = Scenario::read("usual", "[site.a]").unwrap()[0].costs;
        let forecast = load.scenario(&setup, &costs, 1_000).unwrap().forecast();
        let sample = Sample {
            per_second: 200.0,
            read_ms: forecast.reads.as_ref().unwrap().p50_ms,
            update_ms: update_ms(forecast.updates.as_ref().unwrap().p50_ms),
            ..Sample::default()
        };
        Row {
            load,
            delay_ms: 20,
            percent: Some(30),
            measured: vec![sample],
            forecast,
        }
    }

    #[test]
    fn misses_and_wrong_choices_are_reported() {
        let rows = [row(false, |it| it + 0.4), row(true, |it| it * 1.3)];
        assert!(rows.iter().all(|row| row.misses().is_empty()));
        assert!(wrong_choices(&rows).is_empty());
        let expected = "2 of 2 rows are within 25 % or 0.5 ms, and 1 within 25 %";
        assert!(counts(&rows).starts_with(expected), "{}", counts(&rows));
        let rows = [row(false, |it| it + 0.6), row(true, |it| it * 1.4)];
        assert!(counts(&rows).starts_with("0 of 2 rows"));

        let rows = [row(false, |_| 90.0), row(true, |_| 2.0)];
        let misses = rows[0].misses();
        let expected = "gRPC, lazy, 20 ms, 30 %: update ms is 90.0";
        assert!(misses[0].starts_with(expected), "{misses:?}");
        assert_eq!(wrong_choices(&rows).len(), 1);
    }
}
