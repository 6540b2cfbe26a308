//! The marketplace's cluster as a system under test: Understudy in three zones, with scaled settings.

use super::backups::Transfer;
use super::client::{SHOP, Shopper};
use super::mirror::Prices;
use super::resources::{Resources, SAMPLES_PER_DAY};
use super::scale::{CACHE_MIB, DAYS, Scale, TRIM_STEP_BYTES, WRITE_BUFFER_MIB};
use super::{audit, backups, neighbours};
use crate::faults::PlannedFault;
use crate::process::Start;
use crate::system::{Client, Guarantees, Host, Member, Role, System};
use crate::understudy::inspect::compare_replicas;
use crate::understudy::{COPIES, ClusterPlan, Mode, NAMESPACE, Understudy};
use crate::workload::{Interface, Workload};
use crate::{Lane, note, report};
use anyhow::Context;
use futures::future::{BoxFuture, join5};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use understudy_client::ReadLevel;

/// Each zone has one manager and two nodes.
const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
/// The ledger starts with one shard, and grows to this number.
const LEDGER_SHARDS: u32 = 16;
const SHOP_SHARDS: u32 = 16;

pub struct Cluster {
    scale: Scale,
    servers: Arc<Understudy>,
    operations: Arc<AtomicU64>,
    transfers: Arc<Mutex<Vec<Transfer>>>,
    /// The directory of the newest backup.
    backup: OnceLock<String>,
    /// The origin of the history's clock.
    began: OnceLock<Instant>,
    /// Set when the workload ends. The strings are the findings of the audits and the neighbours.
    observed: Mutex<Option<(Resources, Prices, Vec<String>)>>,
}

impl Cluster {
    pub fn new(scale: Scale, binary: PathBuf) -> Cluster {
        let mut servers = Understudy::new(ClusterPlan {
            binary,
            managers: ZONES.len(),
            nodes: 2 * ZONES.len(),
            mode: Mode::InSync,
            shards: 1,
            interface: Interface::Bank,
            level: ReadLevel::Primary,
            mutant: None,
            older: None,
            mixed_for: Duration::ZERO,
            strict: false,
            tls: false,
            grants: false,
            etcd: false,
        });
        servers.dedup_age = scale.day() * scale.key_days;
        Cluster {
            scale,
            servers: Arc::new(servers.across_shards(true).growing_to(vec![LEDGER_SHARDS])),
            operations: Arc::default(),
            transfers: Arc::default(),
            backup: OnceLock::new(),
            began: OnceLock::new(),
            observed: Mutex::default(),
        }
    }

    async fn shopper(&self, number: usize) -> anyhow::Result<Shopper> {
        let endpoints = self.servers.endpoints()?;
        let (operations, transfers) = (self.operations.clone(), self.transfers.clone());
        Ok(Shopper::new(self.scale, endpoints, number, operations, transfers).await?)
    }

    async fn measure(&self) -> anyhow::Result<Resources> {
        let prepared = self.servers.hosts.get().zip(self.began.get());
        let (hosts, began) = prepared.context("the cluster was not prepared")?;
        let mut resources = Resources::default();
        let mut ticks = tokio::time::interval(self.scale.day() / SAMPLES_PER_DAY);
        for sample in 0..=DAYS * SAMPLES_PER_DAY {
            ticks.tick().await;
            let (now_ns, operations) = (
                began.elapsed().as_nanos() as i64,
                self.operations.load(Relaxed),
            );
            resources
                .sample(hosts, ZONES.len(), now_ns, operations)
                .await;
            if sample > 0 && sample % SAMPLES_PER_DAY == 0 {
                note!(
                    "day {} of {DAYS}: {operations} operations",
                    sample / SAMPLES_PER_DAY
                );
            }
        }
        Ok(resources)
    }

    /// Also requires that the status reports no problem, such as a missing zone.
    async fn check_health(&self) -> Result<String, String> {
        let state = self.servers.check_health().await?;
        let client = self.servers.admin_client().map_err(|it| it.to_string())?;
        let status = client
            .cluster()
            .status()
            .await
            .map_err(|it| it.to_string())?;
        status
            .problems
            .into_iter()
            .next()
            .map_or(Ok(state), |it| Err(it.text))
    }
}

impl System for Cluster {
    fn members(&self) -> Vec<Member> {
        let members = self
            .servers
            .members()
            .into_iter()
            .zip(ZONES.into_iter().cycle());
        members
            .map(|(member, group)| Member { group, ..member })
            .collect()
    }

    fn guarantees(&self) -> Guarantees {
        self.servers.guarantees()
    }

    fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
        let mut start = self.servers.start_of(member, hosts);
        let (day_ms, wait_ms) = (
            self.scale.day().as_millis(),
            self.scale.replace_after().as_millis(),
        );
        let machine = format!("session_horizon_ms={day_ms},trim_step_bytes={TRIM_STEP_BYTES}");
        start
            .environment
            .push(("UNDERSTUDY_MACHINE".to_string(), machine));
        if member < ZONES.len() {
            start.arguments.extend([
                format!("--founding-replace-after-ms={wait_ms}"),
                format!("--balance-after-ms={wait_ms}"),
                format!("--raft-snapshot-every={}", self.scale.raft_entries()),
                format!("--raft-log-kept={}", self.scale.raft_entries() / 5),
            ]);
            return start;
        }
        start.arguments.extend([
            format!("--site={}", ZONES[member % ZONES.len()]),
            format!("--retention-log-bytes={}", self.scale.log_bytes()),
            format!("--retention-log-age-ms={day_ms}"),
            format!("--scrub-every-ms={day_ms}"),
            format!("--storage-cache-bytes={}", CACHE_MIB << 20),
            format!("--storage-write-buffer-bytes={}", WRITE_BUFFER_MIB << 20),
        ]);
        start
    }

    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            self.servers.clone().prepare(hosts).await?;
            // Only the hold of the backups keeps the ledger's logs from one backup to the next.
            let alter = ["namespace", "alter", "--log-age-ms=1000"];
            self.servers.run_command(&alter, NAMESPACE).await?;
            self.servers.make_namespace(SHOP, SHOP_SHARDS).await
        })
    }

    fn set_up<'a>(
        &'a self,
        _workload: &'a dyn Workload,
        lane: &'a mut Lane,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        self.began.get_or_init(|| lane.recorder.began());
        Box::pin(async { Ok(self.shopper(0).await?.open_accounts().await?) })
    }

    fn beside_workload<'a>(
        &'a self,
        _time: Duration,
        store: &'a Path,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async {
            let mut prices = Prices::new(self.servers.admin_client()?.namespace(SHOP));
            let audits = audit::run(&self.servers, self.scale);
            let backups = backups::take(&self.servers, self.scale, store);
            // A single growth starts in the middle of the given time.
            let growth = self.servers.grow(2 * self.scale.growth_at());
            let hosts = self.servers.hosts.get();
            let nodes = &hosts.context("the cluster was not prepared")?[ZONES.len()..];
            let neighbours = neighbours::run(nodes, self.scale);
            let all = join5(self.measure(), audits, neighbours, backups, growth);
            let (resources, findings, backup) = tokio::select! {
                (resources, audits, neighbours, backup, ()) = all => (resources?, [audits, neighbours].concat(), backup?),
                () = prices.follow(None) => unreachable!("the mirror has no end"),
            };
            std::fs::write(
                store.join(report::CURVES),
                serde_json::to_vec(&resources.curves())?,
            )?;
            self.backup.get_or_init(|| backup);
            *self.observed.lock().await = Some((resources, prices, findings));
            Ok(())
        })
    }

    fn planned_faults(&self) -> Option<Vec<PlannedFault>> {
        Some(self.scale.faults())
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(self.check_health())
    }

    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async move { Ok(Box::new(self.shopper(number).await?) as Box<dyn Client>) })
    }

    fn holders(&self, role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        self.servers.holders(role)
    }

    fn may_lose(&self, member: usize) -> BoxFuture<'_, Result<(), String>> {
        self.servers.may_lose(member)
    }

    fn inspect(&self) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(async {
            let observed = self.observed.lock().await.take();
            let (resources, mut prices, mut findings) =
                observed.context("the workload did not finish")?;
            findings.extend(resources.check());
            findings.extend(prices.check().await?);
            findings.extend(self.servers.inspect().await?);
            let client = self.servers.admin_client()?;
            findings.extend(compare_replicas(client, SHOP, SHOP_SHARDS, COPIES as usize - 1).await);
            let backup = self.backup.get().context("no backup was made")?;
            let transfers = self.transfers.lock().await;
            findings.extend(backups::check(&self.servers, self.scale, backup, &transfers).await?);
            Ok(findings)
        })
    }
}
