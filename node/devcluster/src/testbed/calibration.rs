//! Measures the loads to which the costs are fitted. The loads vary one factor at a time, so that the costs can be separated.

use super::disk::DiskCosts;
use super::fit::fit;
use super::{Load, Sample, Testbed, Traffic};
use crate::terminal::note;
use std::time::Duration;
use understudy_forecast::scenario::Costs;

/// Enough clients to keep the servers busy.
pub(super) const MANY: u32 = 96;
/// So few clients that most requests wake a thread.
const FEW: u32 = 6;

/// A load as measured, and the servers' CPU time that the fitted costs predict for it.
pub struct Fitted {
    pub load: Load,
    pub sample: Sample,
    pub explained_us: f64,
}

/// Returns the loads, with those of the same namespace together. With `only_in_sync`, none uses a lazy namespace.
pub(super) fn loads(only_in_sync: bool) -> Vec<Load> {
    let reads = |clients| Load {
        clients,
        in_sync: only_in_sync,
        ..Load::default()
    };
    let updates = |clients| Load {
        reads: 0.0,
        ..reads(clients)
    };
    let wide = |load| Load {
        operations: 20,
        ..load
    };
    let in_sync = |load| Load {
        in_sync: true,
        ..load
    };
    let with = |traffic, load| Load { traffic, ..load };
    let large = Load {
        value_bytes: 32 * 1024,
        ..updates(FEW)
    };
    let mut loads = vec![
        reads(1),
        reads(MANY),
        wide(reads(MANY)),
        updates(1),
        updates(FEW),
        updates(MANY),
        wide(updates(FEW)),
    ];
    if !only_in_sync {
        loads.extend([updates(1), updates(FEW), updates(MANY)].map(in_sync));
    }
    loads.extend([reads(MANY), updates(MANY)].map(|load| with(Traffic::Forwarded, load)));
    loads.extend([with(Traffic::Transfers, in_sync(updates(MANY))), large]);
    loads
}

/// Runs each load for `length`, and returns the costs with which forecasts of the loads use the measured CPU time.
pub async fn calibrate(
    testbed: &mut Testbed,
    disk: DiskCosts,
    length: Duration,
    only_in_sync: bool,
) -> anyhow::Result<(Costs, Vec<Fitted>)> {
    let loads = loads(only_in_sync);
    note!("measuring the processors: {} loads", loads.len());
    let mut measured = Vec::new();
    for load in loads {
        note!("  {load}");
        measured.push((load, testbed.measure(load, length, 0).await?));
    }
    let setup = testbed.setup;
    tokio::task::spawn_blocking(move || fit(&setup, &measured, disk)).await?
}
