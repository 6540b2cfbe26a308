//! Understudy as a system under test: managers, data nodes and one namespace with the chosen policy. A distribution
//! also has relays and subscribers.
//!
//! All requests use the normal client library. The harness's own requests have a separate client, so that they do not
//! queue behind a worker's.

mod backups;
mod changes;
mod clients;
pub mod command_line;
mod distribution;
mod expiry;
mod growth;
mod health;
mod identities;
mod inspect;
mod large_values;
mod logs;
mod readiness;
#[doc(hidden)]
pub mod soak;
pub mod subscriber;

use super::etcd;
use super::process::Start;
use super::system::{
    Change, ChangeError, Client, Durability, Guarantees, Host, Member, ReadGuarantee, Role, System,
};
use super::workload::Interface;
use anyhow::{Context, bail};
use command_line::Founders;
use futures::future::BoxFuture;
use growth::Growths;
use identities::Identities;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::v1::{NamespacePolicy, namespace_policy};
use understudy_client::{ReadLevel, Settings};

pub const MANAGERS: &str = "managers";
pub const NODES: &str = "nodes";
const RELAYS: &str = "relays";
const SUBSCRIBERS: &str = "subscribers";
const NAMESPACE: &str = "jepsen";
const COPIES: u32 = 3;
/// The timeout for a new cluster to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A few leases: long enough to wait out a failover, and short enough that a worker is not idle for a whole fault.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for a request to the managers, which may be in an election.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Mode {
    #[value(name = "in_sync")]
    InSync,
    Lazy,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Mode::InSync => "in_sync",
            Mode::Lazy => "lazy",
        }
    }
}

#[derive(Clone, Debug)]
pub struct ClusterPlan {
    pub binary: PathBuf,
    pub managers: usize,
    pub nodes: usize,
    pub mode: Mode,
    pub shards: u32,
    pub interface: Interface,
    pub level: ReadLevel,
    /// A deliberate bug to switch on; needs a binary built with the feature `mutants`.
    pub mutant: Option<String>,
    /// The binary that the processes run until they are upgraded.
    pub older: Option<PathBuf>,
    /// The minimum time for which an upgrade keeps both versions running in each role.
    pub mixed_for: Duration,
    /// Checks a lazy namespace as if no failover could lose a write.
    pub strict: bool,
    pub tls: bool,
    /// Whether clients may do only what was granted to them. Requires TLS.
    pub grants: bool,
    /// Whether the workers speak etcd v3, each with one node.
    pub etcd: bool,
}

pub struct Understudy {
    plan: ClusterPlan,
    /// Whether the namespace has the policy `merge` for orphans.
    merges: bool,
    /// Whether the namespace allows transactions across shards, and the workers' keys have no tags.
    across_shards: bool,
    /// The number of backups to take during the workload.
    backups: u32,
    growths: Growths,
    /// The time for which the namespaces remember outcomes. Zero: the default.
    dedup_age: Duration,
    /// The run's directory, which has the backups. Set when the workload starts.
    store: OnceLock<PathBuf>,
    /// Set by `prepare`.
    hosts: OnceLock<Vec<Host>>,
    /// The certificates, created when the first process is started with TLS.
    identities: OnceLock<anyhow::Result<Identities>>,
    /// The client for the harness's own requests.
    admin_client: OnceLock<understudy_client::Client>,
    /// Connections to the nodes, created for the first etcd v3 worker.
    nodes: OnceLock<etcd::Members>,
    logs: Arc<logs::Logs>,
    subscriber_logs: Arc<distribution::SubscriberLogs>,
    /// The current id of each manager member. A replacement gets a new id.
    managers: Mutex<Managers>,
    /// The members that still run the older version.
    not_upgraded: Mutex<BTreeSet<usize>>,
}

struct Managers {
    ids: Vec<u64>,
    /// The highest manager id that has been used.
    newest: u64,
}

impl Understudy {
    pub fn new(plan: ClusterPlan) -> Understudy {
        let newest = plan.managers as u64;
        let older = 0..plan
            .older
            .as_ref()
            .map_or(0, |_| plan.managers + plan.nodes);
        Understudy {
            not_upgraded: Mutex::new(older.collect()),
            managers: Mutex::new(Managers {
                ids: (1..=newest).collect(),
                newest,
            }),
            plan,
            merges: false,
            across_shards: false,
            backups: 0,
            growths: Growths::default(),
            dedup_age: Duration::ZERO,
            store: OnceLock::new(),
            hosts: OnceLock::new(),
            identities: OnceLock::new(),
            admin_client: OnceLock::new(),
            nodes: OnceLock::new(),
            logs: Arc::default(),
            subscriber_logs: Arc::default(),
        }
    }

    /// Chooses whether the namespace merges orphans.
    pub fn merging(self, merges: bool) -> Understudy {
        Understudy { merges, ..self }
    }

    /// Chooses whether `bank` and `append` make transactions across shards.
    pub(super) fn across_shards(self, across_shards: bool) -> Understudy {
        Understudy {
            across_shards,
            ..self
        }
    }

    /// Sets the number of backups that a run of `bank` across shards takes, restores and checks.
    pub(super) fn with_backups(self, backups: u32) -> Understudy {
        Understudy { backups, ..self }
    }

    /// Sets the numbers of shards to which the namespace grows during the workload, in order.
    pub(super) fn growing_to(self, shards: Vec<u32>) -> Understudy {
        let growths = Growths::new(shards);
        Understudy { growths, ..self }
    }

    fn namespace(&self) -> &'static str {
        match self.plan.etcd {
            true => "etcd",
            false => NAMESPACE,
        }
    }

    fn admin_client(&self) -> anyhow::Result<&understudy_client::Client> {
        self.admin_client
            .get()
            .context("the cluster was not prepared")
    }

    /// Returns `None` if the run does not use TLS.
    fn identities(&self) -> anyhow::Result<Option<&Identities>> {
        match self.identities.get() {
            None => Ok(None),
            Some(Ok(certs)) => Ok(Some(certs)),
            Some(Err(why)) => bail!("no certificates were made: {why:#}"),
        }
    }

    fn endpoints(&self) -> anyhow::Result<Vec<String>> {
        let hosts = self.hosts.get().context("the cluster was not prepared")?;
        // Nodes first: the client tries the endpoints in this order, and nodes know the route.
        let (managers, nodes) = hosts[..self.servers()].split_at(self.plan.managers);
        let hosts = nodes.iter().chain(managers);
        Ok(hosts
            .map(|host| format!("http://{}:{}", host.address, host.port))
            .collect())
    }

    fn member_at(&self, internal_address: &str) -> anyhow::Result<usize> {
        let hosts = self.hosts.get().context("the cluster was not prepared")?;
        let member = hosts
            .iter()
            .position(|host| internal_address_of(host) == internal_address);
        member.with_context(|| format!("no process of this run serves at {internal_address}"))
    }

    async fn node_ids(&self) -> anyhow::Result<Vec<(u64, usize)>> {
        let nodes = self.admin_client()?.cluster().nodes().await?.nodes;
        let ids = nodes.iter().map(|node| {
            let member = self.member_at(&node.internal_address)?;
            Ok((node.node, member))
        });
        ids.collect()
    }

    async fn make_namespace(&self, name: &str, shards: u32) -> anyhow::Result<()> {
        let copies = COPIES.min(self.plan.nodes as u32);
        let policy = NamespacePolicy {
            shards,
            copies,
            mode: match self.plan.mode {
                Mode::InSync => namespace_policy::Mode::InSync.into(),
                Mode::Lazy => namespace_policy::Mode::Lazy.into(),
            },
            min_in_sync: match self.plan.mode {
                Mode::InSync => copies / 2 + 1,
                Mode::Lazy => 0,
            },
            cut_off: match self.plan.interface {
                // A resubmitted orphan would get a second version, and the checker requires one version per value.
                Interface::Sessions => namespace_policy::CutOff::Discard.into(),
                _ if self.merges => namespace_policy::CutOff::Merge.into(),
                _ => namespace_policy::CutOff::Unspecified.into(),
            },
            dedup_age_ms: self.dedup_age.as_millis() as u64,
            transactions: self.allows_transactions().then_some(true),
            ..NamespacePolicy::default()
        };
        let until = Instant::now() + START_TIMEOUT;
        loop {
            let cluster = self.admin_client()?.cluster();
            let create = cluster.create_namespace(name, policy.clone(), true);
            match create.await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= until => return Err(error.into()),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn client_of(&self, number: usize, level: ReadLevel) -> anyhow::Result<Box<dyn Client>> {
        if self.plan.etcd {
            let hosts = self.hosts.get().context("the cluster was not prepared")?;
            let nodes = etcd::Members::at(&hosts[self.plan.managers..self.servers()])?;
            let nodes = self.nodes.get_or_init(|| nodes);
            return Ok(nodes.client(number, self.plan.interface, level != ReadLevel::Primary));
        }
        let settings = Settings {
            deadline: OPERATION_TIMEOUT,
            // Half of the clients do not watch routes, and learn of a new primary only from the old one or after a
            // timeout. Only they would notice an old primary that still responds.
            watch_routes: number.is_multiple_of(2),
            tls: self.identities()?.map(|certs| certs.worker.clone()),
            ..Settings::default()
        };
        let client = understudy_client::Client::connect_with(self.endpoints()?, settings).await?;
        let namespace = client.namespace(NAMESPACE);
        if self.plan.interface == Interface::Rollout {
            return Ok(Box::new(distribution::Publisher {
                namespace,
                subscriber_logs: self.subscriber_logs.clone(),
                _client: client,
            }));
        }
        Ok(clients::client(
            self.plan.interface,
            client,
            namespace,
            level,
            self.across_shards,
            self.logs.clone(),
        ))
    }
}

fn internal_address_of(host: &Host) -> String {
    format!("{}:{}", host.address, host.port + 1)
}

impl System for Understudy {
    fn members(&self) -> Vec<Member> {
        let named = |group, name: &str, count| {
            let members = (1..=count).map(|number| Member {
                name: format!("{name}-{number}"),
                group,
            });
            members.collect::<Vec<_>>()
        };
        let mut members = named(MANAGERS, "manager", self.plan.managers);
        members.extend(named(NODES, "node", self.plan.nodes));
        members.extend(self.followers());
        members
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees {
            durability: match self.plan.mode {
                Mode::InSync => Durability::Always,
                Mode::Lazy if self.plan.strict => Durability::Always,
                Mode::Lazy => Durability::Reapplied,
            },
            reads: match self.plan.level {
                ReadLevel::Primary => ReadGuarantee::Latest,
                ReadLevel::Session => ReadGuarantee::Session,
                ReadLevel::Any | ReadLevel::Bounded(_) => ReadGuarantee::Stale,
            },
        }
    }

    fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
        if let Some(number) = member.checked_sub(self.servers()) {
            return self.start_of_follower(number, hosts);
        }
        let host = &hosts[member];
        let managers = &hosts[..self.plan.managers];
        let managers = Founders(managers.iter().map(internal_address_of).collect());
        let mut arguments = match member.checked_sub(self.plan.managers) {
            None => managers.manager(self.manager_id(member).unwrap_or_default()),
            Some(node) => {
                let mut arguments = managers.node(node + 1);
                // Many processes share this machine.
                arguments.push("--shard-threads=1".to_string());
                arguments
            }
        };
        let ports = ["public", "internal", "admin"];
        for (offset, name) in (0..).zip(ports) {
            arguments.push(format!(
                "--listen-{name}={}:{}",
                host.address,
                host.port + offset
            ));
        }
        if self.plan.tls {
            let members = self.members();
            let make = || Identities::make(&self.plan.binary, &members, hosts);
            // If creating the certificates failed, `prepare` reports the error.
            let certs = self.identities.get_or_init(make).as_ref().ok();
            arguments.extend(certs.map(|certs| certs.flag(&members[member])));
        } else {
            // The addresses are not loopback addresses, but the network is private to this run.
            arguments.push("--insecure".to_string());
        }
        arguments.push(format!("--data-dir={}", host.folder.display()));
        let older = self.plan.older.as_ref();
        let program = older.filter(|_| self.not_upgraded().contains(&member));
        Start {
            program: program.unwrap_or(&self.plan.binary).clone(),
            arguments,
            environment: self
                .plan
                .mutant
                .iter()
                .map(|name| ("UNDERSTUDY_MUTANT".to_string(), name.clone()))
                .collect(),
            log: host.log.clone(),
        }
    }

    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            if self.hosts.set(hosts).is_err() {
                bail!("prepared twice");
            }
            let settings = Settings {
                deadline: ADMIN_TIMEOUT,
                tls: self.identities()?.map(|certs| certs.admin.clone()),
                ..Settings::default()
            };
            let client = understudy_client::Client::connect_with(self.endpoints()?, settings);
            if self.admin_client.set(client.await?).is_err() {
                bail!("prepared twice");
            }
            self.make_namespace(self.namespace(), self.plan.shards)
                .await
                .context("making the namespace")?;
            if self.plan.tls {
                let granted = identities::grant(self.admin_client()?, self.plan.grants).await;
                granted.context("granting what the clients need")?;
            }
            let until = Instant::now() + START_TIMEOUT;
            while let Err(problem) = self.check_health().await {
                if Instant::now() >= until {
                    let hosts = self.hosts.get().map_or(&[][..], Vec::as_slice);
                    let details = match self.plan.tls {
                        true => "; see the logs".to_string(),
                        false => readiness::not_ready(&hosts[..self.servers()]).await,
                    };
                    bail!("the cluster did not become ready: {problem}{details}");
                }
                sleep(POLL_INTERVAL).await;
            }
            self.wait_for_subscribers().await
        })
    }

    fn beside_workload<'a>(
        &'a self,
        time: Duration,
        store: &'a Path,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move { tokio::join!(self.take_backups(time, store), self.grow(time)).0 })
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(self.check_health())
    }

    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(self.client_of(number, self.plan.level))
    }

    fn final_client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(self.client_of(number, ReadLevel::Primary))
    }

    /// An etcd client stays with one node. The library's clients choose their nodes themselves, and `inspect` compares
    /// the replicas instead.
    fn final_readers(&self) -> Vec<Box<dyn Client>> {
        let Some(nodes) = self.nodes.get() else {
            return Vec::new();
        };
        let reader = |number| nodes.client(number, self.plan.interface, false);
        (0..self.plan.nodes).map(reader).collect()
    }

    fn holders(&self, role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        Box::pin(async move {
            let cluster = self.admin_client()?.cluster();
            if role == Role::Leader {
                let status = cluster.status().await?;
                let leader = status.managers.iter().find(|m| m.id == status.leader);
                let leader = leader.context("the managers name no leader")?;
                return Ok(vec![self.member_at(&leader.internal_address)?]);
            }
            let shards = cluster.shards(Some(self.namespace())).await?.shards;
            let ids = self.node_ids().await?;
            let member_of = |id: u64| ids.iter().find(|(known, _)| *known == id);
            let members = shards.iter().filter_map(|shard| member_of(shard.primary));
            Ok(members.map(|(_, member)| *member).collect())
        })
    }

    fn change(&self, change: Change) -> BoxFuture<'_, Result<String, ChangeError>> {
        match change {
            Change::Transfer { pick } => Box::pin(self.transfer(pick)),
            Change::Drain { member, undo } => Box::pin(self.drain(member, undo)),
            Change::Leave { member } => Box::pin(self.leave(member)),
            Change::Join { member } => Box::pin(self.join(member)),
            Change::Upgrade { member } => Box::pin(async move { self.upgrade(member) }),
        }
    }

    fn transfer_large_value(&self, bytes: usize) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(self.write_and_read_large_value(bytes))
    }

    fn mixed_versions_time(&self) -> Duration {
        self.plan.mixed_for
    }

    /// In a lazy namespace, the latest acknowledged writes may be on one disk only. In an in_sync namespace they are on
    /// all disks of the in-sync set, which contains all replicas when the cluster is healthy.
    fn may_lose(&self, member: usize) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if self.plan.mode != Mode::InSync || self.plan.nodes < COPIES as usize {
                return Err("acknowledged writes may be on this disk only".to_string());
            }
            if member < self.plan.managers {
                return Err("a manager holds no data".to_string());
            }
            self.check_health().await.map(drop)
        })
    }

    fn clear_away(&self, dir: &Path) -> anyhow::Result<()> {
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if name.to_string_lossy().starts_with("store.damaged-") {
                std::fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }

    fn inspect(&self) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(async move {
            let client = self.admin_client()?;
            let others = (COPIES as usize).min(self.plan.nodes) - 1;
            let mut findings =
                inspect::compare_replicas(client, self.namespace(), self.shards(), others).await;
            findings.extend(self.growths.check());
            findings.extend(self.check_backups().await);
            Ok(findings)
        })
    }
}
