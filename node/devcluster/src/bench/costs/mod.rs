//! `understudy bench costs`: measures this machine, and prints the `[costs]` table of a scenario for `understudy forecast`.
//!
//! The disk is measured directly. CPU time is measured on a temporary cluster under several loads. `fit.rs` then finds the costs for which
//! the forecasts of these loads use the same CPU time.

mod disk;
mod fit;
mod loads;

use super::args::CostsArgs;
use super::{print_json, start};
use crate::terminal::{note, report};
use fit::{Machine, Measured, fit};
use serde::Serialize;
use understudy_forecast::scenario::Costs;

const NAMESPACE: &str = "costs";

#[derive(Debug, Serialize)]
struct Report {
    costs: Costs,
    /// The loads to which the costs were fitted.
    loads: Vec<LoadFit>,
}

/// The nodes' CPU time per transaction of one load, as measured and as predicted by the fitted costs.
#[derive(Debug, Serialize)]
struct LoadFit {
    load: String,
    per_second: f64,
    cpu_us: f64,
    /// The CPU time that the fitted costs predict.
    explained_us: f64,
}

pub async fn run(args: &CostsArgs) -> anyhow::Result<()> {
    let (dir, stores) = (args.cluster.data_dir.clone(), args.stores);
    note!("measuring the disk");
    let measuring = move || disk::measure(dir.as_deref(), stores);
    let disk = tokio::task::spawn_blocking(measuring).await??;
    note!("measuring the processors: {} loads", loads::LOADS.len());
    let (local, client) = start(&args.cluster, NAMESPACE).await?;
    let shards = client.namespace(NAMESPACE).route().await?.shard_count();
    let measured = loads::measure(&local, &client, args.seconds).await;
    drop(local);
    let measured = measured?;
    let machine = Machine {
        cores: understudy_runtime::machine::Machine::current().processors(),
        in_sync: args.cluster.in_sync,
        shards,
    };
    let (costs, explained) = fit(&machine, &measured, disk)?;
    print(args.cluster.is_json(), costs, &measured, &explained)
}

fn print(json: bool, costs: Costs, measured: &[Measured], explained: &[f64]) -> anyhow::Result<()> {
    let loads = measured.iter().zip(explained);
    let loads = loads.map(|(measured, explained)| LoadFit {
        load: measured.load.to_string(),
        per_second: rounded(measured.per_second),
        cpu_us: rounded(measured.cpu_us),
        explained_us: rounded(*explained),
    });
    let result = Report {
        costs,
        loads: loads.collect(),
    };
    if json {
        return print_json(&result);
    }
    for load in &result.loads {
        note!(
            "{}: {} a second, {} us of processor time each, {} by these costs",
            load.load,
            load.per_second,
            load.cpu_us,
            load.explained_us
        );
    }
    report!("{}", result.costs.to_string().trim_end())?;
    Ok(())
}

/// Rounds to three significant digits. Repeated measurements already differ in the third.
fn rounded(value: f64) -> f64 {
    if value <= 0.0 {
        return 0.0;
    }
    let digits = 2 - value.log10().floor() as i32;
    let factor = 10_f64.powi(digits);
    (value * factor).round() / factor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_digits_are_kept() {
        let results = [0.0, 0.012_345, 1.0, 9.996, 12.345, 98_765.0].map(rounded);
        assert_eq!(results, [0.0, 0.0123, 1.0, 10.0, 12.3, 98_800.0]);
    }
}
