//! The soak test: thirty shortened days of a marketplace on six nodes in three zones, as one run of the harness.
//!
//! `scale` derives all sizes and times from the length of the run. `cluster` is the system under test, `workload` generates
//! and judges the operations, and `client` executes them. `resources` measures the servers, and `mirror` follows the prices.
//! `audit` exports the ledger, and `backups` backs it up and restores it. `neighbours` adds a stalled and a greedy client.

mod audit;
mod backups;
mod client;
mod cluster;
mod mirror;
mod neighbours;
mod resources;
mod scale;
mod workload;

use crate::cli::find_binary;
use crate::harness::{Options, Subject, parse_run_time, seed_from_clock};
use crate::say;
use crate::shell::quote;
use scale::Scale;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// In a shorter run, a day would not outlast the retries of a request.
const TIME_MIN: Duration = Duration::from_secs(300);
const CLIENTS: u16 = 32;

/// Run thirty shortened days of a marketplace on Understudy, and check that its costs level off
///
/// Six nodes and three managers run on loopback, in three zones. Clients make transfers with a fee, log in, use a work
/// queue and mirror prices, and short-lived clients come and go. Nodes are killed, frozen and replaced, and a zone goes down.
/// The ledger grows from 1 to 16 shards. 100 consistent exports must each have the exact total, and so must a chain of
/// 200 backups at 20 random times.
///
/// Exit status: 0 passed. 1 a balance is wrong, a request failed outside a fault, or a cost keeps growing. 2 wrong usage.
/// 4 an invalid run.
#[derive(clap::Args, Debug)]
pub struct Soak {
    /// The duration of the run, at least 5m. A day is a thirtieth of it
    #[arg(long, default_value = "60m", value_parser = parse_run_time)]
    time: Duration,
    /// Operations per second, for all clients together. The default is 80 for each processor, from 100 to 500
    #[arg(long, default_value_t = default_rate(), value_parser = clap::value_parser!(u32).range(100..=20_000))]
    rate: u32,
    /// The days for which idempotency keys are kept. With 30 none is removed, and the run must fail
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=30))]
    key_days: u32,
    /// The seed of the faults and the workload [default: from the clock]
    #[arg(long)]
    seed: Option<u64>,
    /// The program under test [default: `understudy` beside this program, or in PATH]
    #[arg(long)]
    binary: Option<PathBuf>,
    /// The directory that stores the runs, each in its own subdirectory
    #[arg(long, default_value = "store")]
    store: PathBuf,
}

/// Leaves the machine spare time. A saturated machine sets the rate itself, and the costs of different days are then not comparable.
fn default_rate() -> u32 {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (80 * processors).clamp(100, 500) as u32
}

impl Soak {
    pub fn run(self) -> anyhow::Result<u8> {
        let Soak {
            time,
            rate,
            key_days,
            ..
        } = self;
        anyhow::ensure!(time >= TIME_MIN, "a soak test takes at least --time 5m");
        let binary = find_binary(self.binary.as_deref())?;
        let seed = self.seed.unwrap_or_else(seed_from_clock);
        let scale = Scale {
            time,
            rate,
            key_days,
            seed,
        };
        say!("{scale}");
        let subject = Subject {
            name: "marketplace".to_string(),
            setting: format!("30 days of {:.0?}, 6 nodes in 3 zones", scale.day()),
            command: format!(
                "understudy-jepsen soak --time {}s --rate {rate} --key-days {key_days} --seed {seed} --binary {}",
                time.as_secs_f64(),
                quote(binary.display())
            ),
            system: Arc::new(cluster::Cluster::new(scale, binary)),
        };
        let options = Options {
            workload: "soak".to_string(),
            nemesis: String::new(),
            time,
            seed: Some(seed),
            clients: CLIENTS,
            rate,
            plain: true,
            store: self.store,
            list: false,
        };
        let workload = Arc::new(workload::Marketplace(scale));
        options
            .choose_exactly(workload, scale::selections())
            .test(subject)
    }
}
