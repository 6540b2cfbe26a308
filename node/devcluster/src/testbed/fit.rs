//! Fits the forecast's unit costs to measured CPU times.
//!
//! A forecast counts thread iterations, messages, operations, records and other units of work, and each has a cost. The CPU
//! time of each load is therefore a linear equation in the costs. Batching depends slightly on the costs, so the fit is
//! repeated.

use super::calibration::{Fitted, MANY};
use super::disk::DiskCosts;
use super::{Load, Sample, Setup, Traffic};
use crate::measure::statistics::{rounded, upper_median};
use understudy_forecast::scenario::{Costs, PerUnit};
use understudy_forecast::{Forecast, Scenario};

const ROUNDS: usize = 3;
const STEPS: usize = 20_000;
/// The weight, relative to one equation, that pulls the costs towards the proportions of their defaults. The loads hardly
/// separate some of the costs.
const INERTIA: f64 = 0.03;
/// The lower bound of a cost.
const COST_MIN: f64 = 0.05;
/// A trial wake-up latency, used to count the wake-ups on a request's path.
const WAKE_US: f64 = 100.0;
/// The number of transactions that a forecast simulates.
const TRANSACTIONS: u32 = 800;

/// Returns the fitted costs, and for each load the CPU time that they predict. The first load has a single reader.
pub fn fit(
    setup: &Setup,
    measured: &[(Load, Sample)],
    disk: DiskCosts,
) -> anyhow::Result<(Costs, Vec<Fitted>)> {
    let mut costs = Costs {
        sync_ms: rounded(disk.sync_ms),
        disk_mbyte: rounded(disk.mbyte),
        read_ms: rounded(disk.read_ms),
        ..Scenario::read("defaults", "[site.a]")?[0].costs
    };
    let times: Vec<f64> = measured
        .iter()
        .map(|(_, sample)| sample.server_us)
        .collect();
    let start = costs.of_units();
    let mut rows = Vec::new();
    for _ in 0..ROUNDS {
        let forecasts = measured
            .iter()
            .map(|(load, _)| forecast(setup, load, &costs));
        let forecasts = forecasts.collect::<anyhow::Result<Vec<Forecast>>>()?;
        rows = measured
            .iter()
            .zip(&forecasts)
            .map(|(measured, it)| work(measured, it))
            .collect();
        costs.client_us =
            rounded((costs.client_us + client_error_us(measured, &forecasts)).max(COST_MIN));
        costs = costs.with_units(solve(&rows, &times, &start).map(rounded));
        costs.wake_us = rounded(wake_us(setup, &measured[0], &costs)?);
    }
    let fitted = measured
        .iter()
        .zip(&rows)
        .map(|(&(load, sample), row)| Fitted {
            load,
            sample,
            explained_us: dot(row, &costs.of_units()),
        });
    Ok((costs, fitted.collect()))
}

/// Returns the work of one transaction. A forecast with too cheap messages would fill the spare time with more wake-ups, and so
/// confirm itself. Reads involve only a data thread, so their wake-ups are taken from the measurement.
fn work((load, sample): &(Load, Sample), forecast: &Forecast) -> PerUnit {
    let mut work = forecast.work;
    if load.reads == 1.0 && load.traffic == Traffic::Direct {
        let [turns, ..] = &mut work;
        *turns = sample.wake_ups;
    }
    work
}

/// Returns by how much the library's CPU time for a small transaction exceeds the forecast.
fn client_error_us(measured: &[(Load, Sample)], forecasts: &[Forecast]) -> f64 {
    // The CPU time of a few clients consists mostly of wake-ups.
    let is_small = |load: &Load| {
        load.traffic == Traffic::Direct
            && load.clients == MANY
            && load.operations * load.value_bytes <= Load::default().value_bytes
    };
    let small = measured
        .iter()
        .zip(forecasts)
        .filter(|((load, _), _)| is_small(load));
    let errors: Vec<f64> = small
        .map(|((_, sample), it)| sample.client_us - it.cpu_us["clients"])
        .collect();
    errors.iter().sum::<f64>() / errors.len().max(1) as f64
}

/// Returns the wake-up latency: the part of the response time that CPU time does not explain, divided by the wake-ups on the path.
fn wake_us(setup: &Setup, (load, sample): &(Load, Sample), costs: &Costs) -> anyhow::Result<f64> {
    let latency_us = |wake_us: f64| -> anyhow::Result<f64> {
        let costs = Costs { wake_us, ..*costs };
        Ok(1e6 / forecast(setup, load, &costs)?.transactions_per_s)
    };
    let base_us = latency_us(0.0)?;
    let wakes = (latency_us(WAKE_US)? - base_us) / WAKE_US;
    Ok(((1e6 / sample.per_second - base_us) / wakes.max(1.0)).max(0.0))
}

fn forecast(setup: &Setup, load: &Load, costs: &Costs) -> anyhow::Result<Forecast> {
    Ok(load.scenario(setup, costs, TRANSACTIONS)?.sample())
}

fn dot(work: &PerUnit, costs: &PerUnit) -> f64 {
    work.iter()
        .zip(costs)
        .map(|(count, cost)| count * cost)
        .sum()
}

/// Minimises the squared relative errors by coordinate descent, keeping every cost at or above `COST_MIN`.
fn solve(rows: &[PerUnit], times: &[f64], start: &PerUnit) -> PerUnit {
    let weights: Vec<f64> = times
        .iter()
        .map(|time| 1.0 / time.max(1.0).powi(2))
        .collect();
    let ratios = rows
        .iter()
        .zip(times)
        .map(|(row, time)| time / dot(row, start));
    let speed = upper_median(ratios);
    let start = start.map(|cost| (cost * speed).max(COST_MIN));
    let mut costs = start;
    for step in 0..STEPS {
        let i = step % costs.len();
        let inertia = INERTIA / start[i].powi(2);
        let (mut numerator, mut denominator) = (inertia * start[i], inertia);
        for ((row, time), weight) in rows.iter().zip(times).zip(&weights) {
            let others = dot(row, &costs) - row[i] * costs[i];
            numerator += weight * row[i] * (time - others);
            denominator += weight * row[i].powi(2);
        }
        costs[i] = (numerator / denominator).max(COST_MIN);
    }
    costs
}

#[cfg(test)]
mod tests {
    use super::super::Processors;
    use super::super::calibration::loads;
    use super::*;

    #[test]
    fn the_fit_recovers_known_costs_from_forecast_loads() {
        let setup = Setup {
            processors: Processors {
                servers: 0,
                clients: 1,
            },
            shards: 16,
            latency_ms: 0.0,
        };
        let read =
            |costs: &str| Scenario::read("costs", &format!("[site.a]\n{costs}")).unwrap()[0].costs;
        let defaults = read("");
        let factors = [2.0, 1.5, 3.0, 2.0, 1.5, 3.0, 2.0, 2.5, 2.0];
        let real = Costs {
            wake_us: 40.0,
            client_us: 30.0,
            ..defaults
        };
        let real = real.with_units(std::array::from_fn(|unit| {
            factors[unit] * defaults.of_units()[unit]
        }));
        let measure = |load: Load| {
            let forecast = forecast(&setup, &load, &real).unwrap();
            let sample = Sample {
                per_second: forecast.transactions_per_s,
                server_us: forecast.cpu_us.values().sum::<f64>() - forecast.cpu_us["clients"],
                client_us: forecast.cpu_us["clients"],
                wake_ups: forecast.work[0],
                ..Sample::default()
            };
            (load, sample)
        };
        let measured = Vec::from_iter(loads(false).into_iter().map(measure));
        let disk = DiskCosts {
            sync_ms: real.sync_ms,
            mbyte: real.disk_mbyte,
            read_ms: real.read_ms,
        };
        let (found, fitted) = fit(&setup, &measured, disk).unwrap();
        for Fitted {
            load,
            sample,
            explained_us,
        } in fitted
        {
            let off = (explained_us - sample.server_us).abs() / sample.server_us;
            assert!(off < 0.1, "{load}: {explained_us} for {}", sample.server_us);
        }
        let pairs = [
            (found.message_us, real.message_us),
            (found.record_us, real.record_us),
            (found.byte_ns, real.byte_ns),
            (found.wake_us, real.wake_us),
            (found.client_us, real.client_us),
        ];
        for (value, expected) in pairs {
            assert!((value - expected).abs() < 0.35 * expected, "{found}{real}");
        }
        assert_eq!(read(&found.to_string()), found);
    }
}
