//! `understudy bench subscribers`: measures how fast the updates of a distribution (a namespace that subscribers mirror) reach the
//! subscribers, and what that costs the servers.
//!
//! The parts run one after the other on one cluster: updates that need every subscriber's consent (`consent.rs`), many
//! subscribers behind relays (`fan_out.rs`), and subscriber start-up (`starts.rs`). Most subscribers are plain gRPC
//! streams that share connections and discard their data, because only the servers are measured.

mod arrivals;
mod consent;
mod counted;
mod fan_out;
mod fleet;
mod relays;
mod starts;

use super::args::{ClusterArgs, Part, SubscribersArgs};
use super::{print_json, start};
use crate::local_cluster::TemporaryCluster;
use crate::terminal::{note, report};
use bytes::Bytes;
use serde::Serialize;
use std::time::Duration;
use understudy_client::Namespace;

const NAMESPACE: &str = "bench";
/// The size of an update. Most configuration values are smaller than a memory page.
const VALUE_BYTES: usize = 1_024;
/// The time after which a step is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments and the cluster that all parts share.
struct Setup<'a> {
    args: &'a SubscribersArgs,
    local: TemporaryCluster,
    namespace: Namespace,
}

/// One line of the result.
#[derive(Debug, Serialize)]
struct Figure {
    /// The description of the figure.
    what: String,
    measured: f64,
    unit: &'static str,
    /// The target, as an upper bound.
    aim: f64,
}

fn figure(what: impl Into<String>, measured: f64, unit: &'static str, aim: f64) -> Figure {
    Figure {
        what: what.into(),
        measured: rounded(measured),
        unit,
        aim,
    }
}

/// Rounds larger figures to fewer decimals.
fn rounded(figure: f64) -> f64 {
    let scale = match figure {
        100.0.. => 1.0,
        10.0.. => 10.0,
        _ => 1_000.0,
    };
    (figure * scale).round() / scale
}

pub async fn run(args: &SubscribersArgs) -> anyhow::Result<()> {
    let cluster = ClusterArgs {
        in_sync: true,
        shards: 1,
        ..args.cluster.clone()
    };
    let (local, client) = start(&cluster, NAMESPACE).await?;
    let setup = Setup {
        args,
        local,
        namespace: client.namespace(NAMESPACE),
    };
    let (parts, mut figures) = (args.parts(), Vec::new());
    for part in &parts {
        note!("measuring: {}", part.description());
        figures.extend(match part {
            Part::Consent => consent::measure(&setup).await?,
            Part::FanOut => fan_out::measure(&setup).await?,
            Part::Starts => starts::at_once(&setup).await?,
            Part::Changes => starts::after_changes(&setup).await?,
            // This part stops the cluster, so it runs last, after the loop.
            Part::Cache => Vec::new(),
        });
    }
    if parts.contains(&Part::Cache) {
        figures.extend(starts::without_servers(setup).await?);
    }
    print(args, &figures)
}

fn print(args: &SubscribersArgs, figures: &[Figure]) -> anyhow::Result<()> {
    if args.cluster.is_json() {
        return print_json(&serde_json::json!({ "figures": figures }));
    }
    let widest = figures.iter().map(|figure| figure.what.chars().count());
    let widest = widest.max().unwrap_or(0);
    report!("{:<widest$} {:>12} {:>12}", "", "measured", "at most")?;
    for Figure {
        what,
        measured,
        unit,
        aim,
    } in figures
    {
        report!("{what:<widest$} {measured:>12} {aim:>12} {unit}")?;
    }
    Ok(())
}

/// Returns a value that starts with the number of its update.
fn numbered(number: u64, bytes: usize) -> Bytes {
    let mut value = vec![b'v'; bytes.max(8)];
    value[..8].copy_from_slice(&number.to_be_bytes());
    value.into()
}

fn number_of(value: &[u8]) -> u64 {
    value
        .first_chunk()
        .map_or(0, |number| u64::from_be_bytes(*number))
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
