//! `understudy bench costs`: what the parts of a server take on this machine, as the table `[costs]` of a scenario for
//! `understudy forecast`.
//!
//! The disk is measured alone. Processor time is measured at a cluster of our own under loads that ask for more or less of each
//! thing; the costs are those with which the forecasts of these loads take as long (`fit.rs`).

mod disk;
mod fit;
mod loads;

use super::args::CostsArgs;
use super::start;
use crate::terminal::{note, report};
use fit::{Machine, Measured, fit};
use serde::Serialize;
use understudy_forecast::scenario::Costs;

const NAMESPACE: &str = "costs";

#[derive(Debug, Serialize)]
struct Report {
    costs: Costs,
    /// What they were made of.
    loads: Vec<Explained>,
}

/// Processor time of a load's transactions at the nodes, as it was measured and as the costs explain it.
#[derive(Debug, Serialize)]
struct Explained {
    load: String,
    per_second: f64,
    cpu_us: f64,
    explained_us: f64,
}

pub async fn run(args: &CostsArgs) -> anyhow::Result<()> {
    let (folder, stores) = (args.cluster.data_dir.clone(), args.stores);
    note!("measuring the disk");
    let measuring = move || disk::measure(folder.as_deref(), stores);
    let disk = tokio::task::spawn_blocking(measuring).await??;
    note!("measuring the processors: {} loads", loads::LOADS.len());
    let (local, client) = start(&args.cluster, NAMESPACE).await?;
    let shards = client.namespace(NAMESPACE).route().await?.shard_count();
    let measured = loads::measure(&local, &client, args.seconds).await;
    drop(local);
    let measured = measured?;
    let machine = Machine {
        cores: understudy_ports::machine::Machine::current().processors(),
        in_sync: args.cluster.in_sync,
        shards,
    };
    let (costs, explained) = fit(&machine, &measured, disk)?;
    print(args.cluster.is_json(), costs, &measured, &explained)
}

fn print(json: bool, costs: Costs, measured: &[Measured], explained: &[f64]) -> anyhow::Result<()> {
    let loads = measured.iter().zip(explained);
    let loads = loads.map(|(measured, explained)| Explained {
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
        report!("{}", serde_json::to_string_pretty(&result)?)?;
        return Ok(());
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

/// To three digits: a second measurement differs in the third.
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
        let told = [0.0, 0.012_345, 1.0, 9.996, 12.345, 98_765.0].map(rounded);
        assert_eq!(told, [0.0, 0.0123, 1.0, 10.0, 12.3, 98_800.0]);
    }
}
