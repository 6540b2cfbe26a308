//! Loads that can be both measured and forecast. `understudy bench costs` fits the forecast's costs to some of them, and
//! `understudy-jepsen fidelity` checks forecasts against others.
//!
//! The cluster has one node at each of three sites. The nodes share one processor. The clients and the managers have
//! another, so that they take no time from the nodes. A [`Setup`] describes the same arrangement to the forecast.

mod calibration;
mod clients;
pub mod disk;
mod fit;
mod load;
mod processors;

pub use calibration::{Fitted, calibrate};
pub use load::{Load, Setup, Traffic};
pub use processors::Processors;

use crate::local_cluster::bulk_load;
use crate::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use crate::measure::procfs;
use crate::terminal::note;
use anyhow::Context;
use bytes::Bytes;
use clients::{BALANCE, Clients, account, key};
use futures::stream::{StreamExt, TryStreamExt, iter};
use load::OBJECTS;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;
use understudy_client::Client;
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::namespace_policy::Mode;

/// The sites of the nodes. The clients are at the first.
pub const SITES: [&str; 3] = ["a", "b", "c"];
/// A namespace keeps 1 GiB of log, and trimming it takes CPU time. A measurement must lie wholly before or after that point.
const YOUNG_BYTES_MAX: f64 = 0.4e9;
const FULL_BYTES_MIN: f64 = 1.3e9;
const FILL_STEP: Duration = Duration::from_secs(5);
/// The servers have finished their background work when they use less than `BUSY_MAX` of such an interval.
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);
const SETTLE_INTERVALS_MAX: u32 = 50;
const BUSY_MAX: f64 = 0.2;

/// A running cluster.
pub struct Testbed {
    pub setup: Setup,
    /// A client for the managers.
    pub control: Client,
    /// The endpoint of the node at the first site.
    pub endpoint: String,
    /// The process ids of the nodes.
    nodes: Vec<u32>,
    /// The network namespace of the clients, if it is not that of the calling thread.
    pub network: Option<PathBuf>,
    /// The only namespace. Others would add idle work.
    namespace: Option<String>,
    /// The approximate size of all records that the namespace has logged.
    logged_bytes: f64,
}

/// One measurement of a load.
#[derive(Clone, Copy, Default, Debug)]
pub struct Sample {
    pub per_second: f64,
    /// The median response times, or 0 without such requests.
    pub read_ms: f64,
    pub update_ms: f64,
    pub mean_ms: f64,
    /// The CPU time for each transaction. That of the servers includes the kernel's work for them.
    pub server_us: f64,
    pub client_us: f64,
    /// How often a thread of the nodes woke up for each transaction.
    pub wake_ups: f64,
}

impl Testbed {
    /// `nodes` and `managers` are process ids. The nodes must have started on the servers' processor.
    pub fn new(
        setup: Setup,
        control: Client,
        endpoint: String,
        nodes: Vec<u32>,
        managers: &[u32],
    ) -> anyhow::Result<Testbed> {
        for manager in managers {
            setup.processors.move_to_clients(*manager)?;
        }
        Ok(Testbed {
            setup,
            control,
            endpoint,
            nodes,
            network: None,
            namespace: None,
            logged_bytes: 0.0,
        })
    }

    /// Runs the load for `length`, after a warm-up.
    pub async fn measure(
        &mut self,
        load: Load,
        length: Duration,
        seed: u64,
    ) -> anyhow::Result<Sample> {
        let namespace = load.namespace();
        let is_old = !load.full_log && self.logged_bytes > YOUNG_BYTES_MAX;
        if is_old || self.namespace.as_ref() != Some(&namespace) {
            self.prepare(load)
                .await
                .with_context(|| format!("cannot create namespace {namespace}"))?;
        }
        while load.full_log && self.logged_bytes < FULL_BYTES_MIN {
            let writes = Load {
                reads: 0.0,
                per_second: None,
                ..load
            };
            self.run(writes, FILL_STEP, seed).await?;
        }
        self.run(load, length, seed).await
    }

    async fn run(&mut self, load: Load, length: Duration, seed: u64) -> anyhow::Result<Sample> {
        let clients = Clients {
            load,
            seed,
            length,
            endpoint: self.endpoint.clone(),
            servers: self.nodes.clone(),
            processors: self.setup.processors,
        };
        let sample = clients.run(self.network.clone()).await?;
        self.logged_bytes += sample.per_second * length.as_secs_f64() * load.logged_bytes();
        Ok(sample)
    }

    /// Replaces the namespace with that of the load, and creates its objects.
    async fn prepare(&mut self, load: Load) -> anyhow::Result<()> {
        let cluster = self.control.cluster();
        if let Some(old) = self.namespace.take() {
            cluster.delete_namespace(&old).await?;
        }
        let mode = if load.in_sync {
            Mode::InSync
        } else {
            Mode::Lazy
        };
        let policy = NamespacePolicy {
            mode: mode.into(),
            copies: SITES.len() as u32,
            shards: self.setup.shards,
            sites: load.sites().iter().map(|it| it.to_string()).collect(),
            transactions: (load.traffic == Traffic::Transfers).then_some(true),
            ..NamespacePolicy::default()
        };
        let name = load.namespace();
        cluster.create_namespace(&name, policy, true).await?;
        wait_healthy(&self.control, SITES.len() as u32, START_TIMEOUT).await?;
        let namespace = self.control.namespace(&name);
        if load.traffic == Traffic::Transfers {
            let opened = iter(0..OBJECTS).map(|it| namespace.add(account(it), "", BALANCE).send());
            opened
                .buffer_unordered(1_024)
                .try_for_each(async |_| Ok(()))
                .await?;
        } else if load.value_bytes <= Load::default().value_bytes {
            // Loads of larger values only write.
            let value = Bytes::from(vec![b'v'; load.value_bytes as usize]);
            bulk_load::load(
                &namespace,
                (0..OBJECTS).map(|it| (key(it).into(), value.clone())),
            )
            .await?;
        }
        (self.namespace, self.logged_bytes) = (Some(name), 0.0);
        self.settle().await
    }

    /// Waits until the nodes have finished their background work, and warns if other programs use their processor.
    async fn settle(&self) -> anyhow::Result<()> {
        let processor = self.setup.processors.servers;
        let times = || {
            anyhow::Ok([
                procfs::cpu_time(&self.nodes)?,
                procfs::idle_time(processor)?,
            ])
        };
        for _ in 0..SETTLE_INTERVALS_MAX {
            let before = times()?;
            sleep(SETTLE_INTERVAL).await;
            let after = times()?;
            let [nodes, idle] = [0, 1].map(|it| {
                after[it]
                    .saturating_sub(before[it])
                    .div_duration_f64(SETTLE_INTERVAL)
            });
            if nodes < BUSY_MAX {
                if nodes + idle < 1.0 - BUSY_MAX {
                    note!(
                        "warning: other programs use processor {processor}, so the measured CPU times will be too high"
                    );
                }
                break;
            }
        }
        Ok(())
    }
}
