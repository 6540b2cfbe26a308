//! Computes a scenario's forecast from one run, or from as many runs as the requested precision needs.

use crate::algorithm;
use crate::result::{
    Component, FIGURES, Flow, Forecast, Measured, OverTime, Overload, Response, SiteResponse,
    SiteTimes, Staleness, Times, Traffic, TrafficRates, interval,
};
use crate::scenario::Scenario;

/// The minimum number of runs from which a confidence interval is computed.
const RUNS_MIN: usize = 5;

impl Scenario {
    /// Runs the scenario. The same scenario always gives the same forecast.
    pub fn forecast(&self) -> Forecast {
        let run = |number: u64| {
            let seed = self.run.seed.wrapping_add(number);
            algorithm::run(self, seed)
        };
        let mut runs = vec![run(0)];
        if let Some(within) = self.run.within {
            while !is_precise(&runs, within) && (runs.len() as u64) < self.run.runs_max {
                runs.push(run(runs.len() as u64));
            }
        }
        let mut forecast = self.aggregate(&runs);
        if self
            .run
            .within
            .is_some_and(|within| !is_precise(&runs, within))
        {
            let note = format!(
                "after {} runs the means are not as exact as asked",
                runs.len()
            );
            forecast.notes.push(note);
        }
        let bounds = self.want.bounds.iter();
        let missed = bounds.filter_map(|(name, bound)| {
            let mut figures = FIGURES.iter();
            let figure = figures.find(|figure| figure.name == *name)?;
            figure.check_bound(&forecast, *bound)
        });
        forecast.missed = missed.collect();
        forecast
    }

    fn aggregate(&self, runs: &[Measured]) -> Forecast {
        let first = &runs[0];
        let seconds: f64 = runs.iter().map(|run| run.seconds).sum();
        let sum = |field: fn(&Measured) -> u64| runs.iter().map(field).sum::<u64>();
        let per_s = |field: fn(&Measured) -> u64| sum(field) as f64 / seconds;
        let mean = |field: fn(&Measured) -> f64| {
            let weighted = runs.iter().map(|run| field(run) * run.seconds);
            weighted.sum::<f64>() / seconds
        };
        let answered = sum(|run| run.answered);
        let all = sum(|run| run.answered + run.aborted + run.failed).max(1) as f64;
        let transactions_per_s = answered as f64 / seconds;
        let overloaded = runs.iter().find(|run| run.overloaded);
        let site = |number: usize| {
            let times = runs.iter().map(|run| &run.sites[number]);
            let times: Vec<&SiteTimes> = times.collect();
            SiteResponse {
                site: self.sites[number].name.clone(),
                reads: response(times.iter().map(|times| &times.reads).collect()),
                updates: response(times.iter().map(|times| &times.updates).collect()),
            }
        };
        let has_times = overloaded.is_none();
        let cpu = Component::NAMES.iter().enumerate().map(|(index, name)| {
            let seconds: f64 = runs.iter().map(|run| run.cpu[index]).sum();
            (*name, seconds * 1e6 / all)
        });
        let outages = runs.iter().filter_map(|run| run.during_outages);
        let (sent, in_time) =
            outages.fold((0, 0), |(a, b), (sent, answered)| (a + sent, b + answered));
        Forecast {
            choices: self.choices.clone(),
            algorithm: self.replication.algorithm.name,
            runs: runs.len() as u64,
            seconds,
            overloaded: overloaded.map(|run| Overload {
                resource: run.resources[0].name.clone(),
                transactions_per_s,
            }),
            transactions_per_s,
            reads: response(runs.iter().map(|run| &run.all.reads).collect()).filter(|_| has_times),
            updates: response(runs.iter().map(|run| &run.all.updates).collect())
                .filter(|_| has_times),
            sites: match has_times {
                true => (0..self.sites.len()).map(site).collect(),
                false => Vec::new(),
            },
            staleness: staleness(runs, mean(|run| run.missing)).filter(|_| has_times),
            on_one_disk: mean(|run| run.on_one_disk),
            on_one_disk_most: runs
                .iter()
                .map(|run| run.on_one_disk_most)
                .max()
                .unwrap_or(0),
            aborted_share: sum(|run| run.aborted) as f64 / all,
            failed_share: sum(|run| run.failed) as f64 / all,
            conflicts_per_s: per_s(|run| run.conflicts),
            cache_misses_per_s: per_s(|run| run.cache_misses),
            answered_in_outages: (sent > 0).then(|| in_time as f64 / sent as f64),
            resources: first.resources.clone(),
            cpu_us: cpu.collect(),
            traffic: TrafficRates {
                between_servers: flow(runs.iter().map(|run| run.between_servers), seconds),
                with_clients: flow(runs.iter().map(|run| run.with_clients), seconds),
            },
            over_time: OverTime {
                transactions: first.answers.per_second(first.duration),
                packets: first.packets.per_second(first.duration),
                bytes: first.bytes.per_second(first.duration),
            },
            missed: Vec::new(),
            notes: self.notes(first),
            costs: self.costs,
            show: self.show.clone(),
            events: sum(|run| run.events),
        }
    }

    /// Returns warnings for the reader of the result.
    fn notes(&self, run: &Measured) -> Vec<String> {
        let lasted = run.duration as f64 / 1e9;
        let late = self.outages.iter().filter(|outage| outage.at_s >= lasted);
        let late = late.map(|outage| {
            let server = self.server_name(outage.server);
            format!(
                "the run lasted {lasted:.0} s and ended before the outage of {server}: it needs more transactions"
            )
        });
        late.collect()
    }
}

/// Returns whether the confidence intervals of the mean read and update times are at most `within` times the mean.
fn is_precise(runs: &[Measured], within: f64) -> bool {
    if runs.iter().any(|run| run.overloaded) {
        return true;
    }
    let is_tight = |field: fn(&SiteTimes) -> &Times| {
        let means: Vec<f64> = runs.iter().map(|run| field(&run.all).mean_ms()).collect();
        let mean = means.iter().sum::<f64>() / means.len() as f64;
        interval(&means) <= within * mean
    };
    runs.len() >= RUNS_MIN && is_tight(|times| &times.reads) && is_tight(|times| &times.updates)
}

/// Merges the response times of all runs.
fn response(runs: Vec<&Times>) -> Option<Response> {
    let mut all = Times::new();
    runs.iter().for_each(|run| all.merge(run));
    if all.count() == 0 {
        return None;
    }
    let means = runs.iter().filter(|run| run.count() > 0);
    let means: Vec<f64> = means.map(|run| run.mean_ms()).collect();
    let within_ms = match &runs[..] {
        [run] => run.interval_ms(),
        _ => (means.len() >= RUNS_MIN).then(|| interval(&means)),
    };
    Some(Response {
        count: all.count(),
        mean_ms: all.mean_ms(),
        within_ms,
        p50_ms: all.quantile_ms(0.5),
        p99_ms: all.quantile_ms(0.99),
    })
}

fn staleness(runs: &[Measured], versions: f64) -> Option<Staleness> {
    let mut lag = Times::new();
    runs.iter().for_each(|run| lag.merge(&run.lag));
    (lag.count() > 0).then(|| Staleness {
        mean_ms: lag.mean_ms(),
        p50_ms: lag.quantile_ms(0.5),
        p99_ms: lag.quantile_ms(0.99),
        versions,
    })
}

fn flow(runs: impl Iterator<Item = Traffic>, seconds: f64) -> Flow {
    let sum = runs.fold(Traffic::default(), |sum, run| Traffic {
        messages: sum.messages + run.messages,
        packets: sum.packets + run.packets,
        bytes: sum.bytes + run.bytes,
    });
    Flow {
        messages_per_s: sum.messages as f64 / seconds,
        packets_per_s: sum.packets as f64 / seconds,
        bytes_per_s: sum.bytes as f64 / seconds,
    }
}
