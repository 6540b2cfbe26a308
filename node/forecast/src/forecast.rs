//! Computes a scenario's forecast from several runs.
//!
//! 1. A trial without outages decides whether the servers can carry the load. If they cannot, it gives all figures,
//!    and further trials find the load that they can carry.
//! 2. A trial with the outages, if there are any, gives the figures about them.
//! 3. Runs of the scenario's length without outages give the means and quantiles, as precisely as requested.
//!
//! Maxima come from the trials, because a longer run would raise them. Outages are kept out of the means, because a
//! longer run would dilute them.

use crate::algorithm;
use crate::result::{
    Blocked, Component, FIGURES, Flow, Forecast, Measured, OverTime, Overload, Response,
    SiteResponse, SiteTimes, Staleness, Times, Traffic, TrafficRates, Verdict, interval,
};
use crate::scenario::{Arrivals, Scenario, TRIAL_TRANSACTIONS_MAX};
use crate::world::Length;

/// The minimum number of runs from which a confidence interval is computed.
const RUNS_MIN: usize = 5;
/// A further trial offers at least this many times the estimated limit. The search ends when a load was too much that is
/// `NEAR` an overloaded trial's estimate, or `NEAR_STABLE` a stable load.
const EXCESS: f64 = 1.2;
const NEAR: f64 = 1.3;
const NEAR_STABLE: f64 = 1.1;
const FURTHER_TRIALS_MAX: usize = 8;
/// A further trial that has no verdict after this many transactions counts as stable, unless a resource is `SATURATED`.
const FURTHER_TRANSACTIONS_MAX: u64 = 20_000;
const SATURATED: f64 = 0.98;
/// A trial at a lower rate would mostly simulate idle time.
const TRIAL_PER_S_MIN: f64 = 1.0;

impl Scenario {
    /// Runs the scenario. The same scenario always gives the same forecast.
    pub fn forecast(&self) -> Forecast {
        let mut forecast = self.figures();
        forecast.notes.extend_from_slice(&self.replication.notes);
        for (name, bound) in &self.want.bounds {
            let figure = FIGURES.iter().find(|figure| figure.name == *name);
            let figure = figure.expect("a scenario bounds only known figures");
            let missed = figure.check_bound(&forecast, *bound);
            forecast.missed.extend(missed);
            let lack = figure.lack(&forecast);
            let note =
                lack.map(|lack| format!("{name} counts as missed, because the runs had {lack}"));
            forecast.notes.extend(note);
        }
        forecast
    }

    /// Returns the figures of the runs of the scenario's length alone, without the trials that detect overload. This is
    /// faster, and suffices for fitting costs.
    pub fn sample(&self) -> Forecast {
        let run = |number: u64| {
            let seed = self.run.seed.wrapping_add(number);
            algorithm::run(self, seed, Length::Transactions)
        };
        let is_done = |runs: &[Measured]| self.run.within.is_none_or(|it| is_precise(runs, it));
        let mut runs = vec![run(0)];
        while !is_done(&runs) && (runs.len() as u64) < self.run.runs_max {
            runs.push(run(runs.len() as u64));
        }
        let mut forecast = self.aggregate(&runs);
        if !is_done(&runs) {
            let count = runs.len();
            let note = format!("after {count} runs the means are not as exact as asked");
            forecast.notes.push(note);
        }
        forecast
    }

    fn figures(&self) -> Forecast {
        let calm = Scenario {
            outages: Vec::new(),
            ..self.clone()
        };
        let mut trial = algorithm::run(&calm, self.run.seed, Length::Trial);
        if let Verdict::Overloaded(overload) = &mut trial.verdict {
            calm.find_limit(overload, trial.answered as f64 / trial.seconds);
            return self.aggregate(&[trial]);
        }
        let outages =
            (!self.outages.is_empty()).then(|| algorithm::run(self, self.run.seed, Length::Trial));
        if let Some(run) = &outages
            && matches!(run.verdict, Verdict::Overloaded(_))
            && !run.during_outages.moved_primaries
        {
            return self.aggregate(std::slice::from_ref(run));
        }
        let mut forecast = calm.sample();
        if trial.verdict == Verdict::Unknown {
            forecast.notes.push(format!(
                "{TRIAL_TRANSACTIONS_MAX} transactions did not show whether the servers can carry this load"
            ));
        }
        if forecast.failed_share > 0.0 {
            let note = "some transactions time out although all servers are up";
            forecast.notes.push(note.to_string());
        }
        let trials = || [&trial].into_iter().chain(&outages);
        let most = trials().map(|run| run.on_one_disk_most).max();
        forecast.on_one_disk_most = forecast.on_one_disk_most.and(most);
        forecast.packets_per_s_most = trials().map(packets_most).fold(0.0, f64::max);
        forecast.events += trials().map(|run| run.events).sum::<u64>();
        if let Some(run) = &outages {
            self.add_outages(&mut forecast, run);
        }
        forecast
    }

    /// Repeats an overloaded trial until its load is just above the limit. Far above it, the estimate is wrong, because the
    /// first resource that is overloaded hides a part of the load from the others.
    fn find_limit(mut self, overload: &mut Overload, answered_per_s: f64) {
        let clients: u64 = self.sites.iter().flat_map(|site| &site.clients).sum();
        let mut too_much = match self.load.arrivals {
            Arrivals::Closed => answered_per_s,
            Arrivals::Open | Arrivals::Steady => 1e3 * clients as f64 / self.load.every_ms,
        };
        self.load.arrivals = Arrivals::Open;
        self.run.trial_transactions_max = FURTHER_TRANSACTIONS_MAX;
        let mut stable = 0.0;
        for _ in 0..FURTHER_TRIALS_MAX {
            let estimate = overload.transactions_per_s;
            let between = match stable > 0.0 {
                true => f64::sqrt(stable * too_much),
                false => too_much / 8.0,
            };
            let offered = between.max(EXCESS * estimate);
            let is_near = estimate >= stable && too_much <= NEAR * estimate;
            if is_near || too_much <= NEAR_STABLE * stable || offered < TRIAL_PER_S_MIN {
                break;
            }
            self.load.every_ms = 1e3 * clients as f64 / offered;
            let trial = algorithm::run(&self, self.run.seed, Length::Trial);
            match trial.verdict {
                Verdict::Overloaded(nearer) => (*overload, too_much) = (nearer, offered),
                Verdict::Unknown if trial.resources[0].busy >= SATURATED => too_much = offered,
                // The estimate was too low.
                _ => (stable, overload.transactions_per_s) = (offered, 0.0),
            }
        }
        overload.transactions_per_s = overload.transactions_per_s.max(stable);
    }

    fn add_outages(&self, forecast: &mut Forecast, run: &Measured) {
        forecast.over_time = over_time(run);
        let ends = self.outages.iter().map(|it| it.at_s + it.for_s);
        let lasted_s = run.duration as f64 / 1e9;
        if lasted_s < ends.fold(0.0, f64::max) {
            forecast.notes.push(format!(
                "the limit of {TRIAL_TRANSACTIONS_MAX} transactions ended the run after {lasted_s:.0} s: the outages have to end earlier"
            ));
            return;
        }
        // A closed-loop client offers the transactions that it sends while all servers are up. It misses those that it
        // does not send while it is blocked.
        let counts = &run.during_outages;
        let unsent = |time: fn(&Blocked) -> u64| -> f64 {
            let sites = self.sites.iter().zip(&forecast.sites).zip(&counts.blocked);
            let each = sites.map(|((site, times), blocked)| {
                let both = [&times.reads, &times.updates].into_iter().flatten();
                let per_s = both.map(|it| it.count as f64).sum::<f64>() / forecast.seconds;
                let clients = site.clients.iter().sum::<u64>().max(1);
                per_s / clients as f64 * time(blocked) as f64 / 1e9
            });
            each.sum()
        };
        let offered = counts.sent as f64 + unsent(|blocked| blocked.late);
        let failed = counts.failed as f64 + unsent(|blocked| blocked.failed);
        forecast.answered_in_outages = (counts.sent > 0).then(|| counts.answered as f64 / offered);
        forecast.failed_share = (failed / offered.max(1.0)).min(1.0);
        // The managers would move the primaries back, which is not simulated. So this overload would end.
        if let Verdict::Overloaded(overload) = &run.verdict {
            forecast.notes.push(format!(
                "after the outage, {} is overloaded until the managers have moved the primaries back",
                overload.resource
            ));
        }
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
        let overloaded = runs.iter().find_map(|run| match &run.verdict {
            Verdict::Overloaded(overload) => Some(overload.clone()),
            _ => None,
        });
        let sustained = overloaded.as_ref().map(|it| it.transactions_per_s);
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
        let is_bounded = has_times && (first.is_replicated || self.load.updates() == 0.0);
        let on_one_disk_most = runs.iter().map(|run| run.on_one_disk_most).max();
        Forecast {
            choices: self.choices.clone(),
            algorithm: self.replication.algorithm.name,
            runs: runs.len() as u64,
            seconds,
            overloaded,
            transactions_per_s: sustained.unwrap_or(answered as f64 / seconds),
            reads: response(runs.iter().map(|run| &run.all.reads).collect()).filter(|_| has_times),
            updates: response(runs.iter().map(|run| &run.all.updates).collect())
                .filter(|_| has_times),
            sites: match has_times {
                true => (0..self.sites.len()).map(site).collect(),
                false => Vec::new(),
            },
            staleness: staleness(runs, mean(|run| run.missing)).filter(|_| has_times),
            on_one_disk: is_bounded.then(|| mean(|run| run.on_one_disk)),
            on_one_disk_most: on_one_disk_most.filter(|_| is_bounded),
            aborted_share: sum(|run| run.aborted) as f64 / all,
            failed_share: sum(|run| run.failed) as f64 / all,
            conflicts_per_s: per_s(|run| run.conflicts),
            cache_misses_per_s: per_s(|run| run.cache_misses),
            answered_in_outages: None,
            resources: first.resources.clone(),
            cpu_us: cpu.collect(),
            work: std::array::from_fn(|unit| {
                runs.iter().map(|run| run.work[unit]).sum::<f64>() / all
            }),
            traffic: TrafficRates {
                between_servers: flow(runs.iter().map(|run| run.between_servers), seconds),
                with_clients: flow(runs.iter().map(|run| run.with_clients), seconds),
            },
            packets_per_s_most: packets_most(first),
            over_time: over_time(first),
            missed: Vec::new(),
            notes: Vec::new(),
            costs: self.costs,
            show: self.show.clone(),
            events: sum(|run| run.events),
        }
    }
}

fn over_time(run: &Measured) -> OverTime {
    OverTime {
        transactions: run.answers.per_second(run.duration),
        packets: run.packets.per_second(run.duration),
        bytes: run.bytes.per_second(run.duration),
    }
}

/// Returns the peak packet rate. A run of less than a second has only its mean rate.
fn packets_most(run: &Measured) -> f64 {
    let mean = run.between_servers.packets as f64 / run.seconds;
    run.packets.peak().max(mean)
}

/// Returns whether the confidence intervals of the mean read and update times are at most `within` times the mean.
fn is_precise(runs: &[Measured], within: f64) -> bool {
    if runs
        .iter()
        .any(|run| matches!(run.verdict, Verdict::Overloaded(_)))
    {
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
