//! Starts an Understudy cluster of three managers and three nodes with default settings, and calls it through the Rust client.

use crate::etcd_clients::Members;
use crate::figures::{MAINTENANCE_CPU, NODE_MEMORY, REQUESTS, SENT, STORED, SYNCS};
use crate::load::Caller;
use crate::servers::{DIR_PREFIX, START_TIMEOUT, poll};
use crate::subjects::CLIENTS;
use crate::usage::Usage;
use anyhow::{Context, ensure};
use bytes::Bytes;
use rustix::process::Signal;
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use understudy_client::v1::{NamespacePolicy, namespace_policy};
use understudy_client::{Client, Cluster, Level, Namespace, Settings, Transport, Write, Written};
use understudy_devcluster::local_cluster::{LocalCluster, Member, Shape};
use understudy_devcluster::measure::{metrics::scrape, procfs, temp_dir};

/// The namespace of a load. `understudy bench` uses the same name.
pub const NAMESPACE: &str = "bench";
const MANAGERS: u16 = 3;
pub const NODES: usize = 3;
/// The time allowed for thousands of new shards or millions of objects to be fully replicated.
pub const TIMEOUT: Duration = Duration::from_secs(600);
/// The deadline of a request to the managers. It is short, so that a crashed process is noticed between retries.
const ADMIN_DEADLINE: Duration = Duration::from_secs(5);
/// The deadline of a request in a load.
const DEADLINE: Duration = Duration::from_secs(20);
/// The deadline of a request whose slow response should be measured, or waited for, instead of retried.
pub const LONG_DEADLINE: Duration = Duration::from_secs(60);
const OPS_PER_TRANSACTION: usize = 5;
/// The time to live of `Op::ExpiringPut`. No object expires during a measurement.
const TTL: Duration = Duration::from_secs(3_600);

/// A running cluster. Dropping this value kills the processes and then removes their directory.
pub struct Understudy {
    processes: RefCell<LocalCluster>,
    dir: TempDir,
    program: PathBuf,
    /// The endpoints of the nodes, followed by those of the managers.
    endpoints: Vec<String>,
    /// The client for requests to the managers.
    admin: Client,
}

impl Drop for Understudy {
    fn drop(&mut self) {
        // `LocalCluster` would not wait for the processes, which could then still write to the directory.
        for name in self.members("", |member| Some(member.name.clone())) {
            let _ = self.kill(&name);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Lazy,
    InSync,
    /// `InSync`, with transactions across shards.
    Transactions,
}

impl Understudy {
    pub async fn start(program: &Path, parent: &Path) -> anyhow::Result<Understudy> {
        let dir = temp_dir(DIR_PREFIX, Some(parent))?;
        let mut shape = Shape::new(MANAGERS, NODES as u16, dir.path());
        (shape.port_base, shape.executable) = (0, Some(program.to_path_buf()));
        shape.node_machine = std::env::var("UNDERSTUDY_MACHINE").ok();
        let processes = LocalCluster::start(&shape)?;
        let mut endpoints = processes.endpoints();
        endpoints.rotate_left(MANAGERS.into());
        let settings = Settings {
            deadline: ADMIN_DEADLINE,
            ..Settings::default()
        };
        let cluster = Understudy {
            admin: Client::connect_with(&endpoints, settings).await?,
            processes: RefCell::new(processes),
            dir,
            program: program.to_path_buf(),
            endpoints,
        };
        cluster
            .wait_until(START_TIMEOUT, || cluster.check_nodes_up())
            .await?;
        Ok(cluster)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn cluster(&self) -> Cluster {
        self.admin.cluster()
    }

    /// Collects a property of the processes whose names start with `prefix`.
    fn members<T>(&self, prefix: &str, get: impl Fn(&Member) -> Option<T>) -> Vec<T> {
        let processes = self.processes.borrow();
        let members = processes.members().iter();
        members
            .filter(|member| member.name.starts_with(prefix))
            .filter_map(get)
            .collect()
    }

    /// Returns the ids of the running processes of one role, "node" or "manager".
    pub fn pids_of(&self, role: &str) -> Vec<u32> {
        self.members(role, Member::pid)
    }

    /// Returns the ids of all running processes, nodes first.
    pub fn pids(&self) -> Vec<u32> {
        [self.pids_of("node"), self.pids_of("manager")].concat()
    }

    /// Returns the nodes' public addresses.
    pub fn addresses(&self) -> Vec<String> {
        let address = |node: &Member| format!("127.0.0.1:{}", node.ports.public);
        self.members("node", |node| Some(address(node)))
    }

    /// Returns the value of `--managers` for a further node.
    pub fn managers(&self) -> String {
        let address = |manager: &Member| Some(format!("127.0.0.1:{}", manager.ports.internal));
        self.members("manager", address).join(",")
    }

    /// Returns the nodes' admin ports.
    pub fn admin_ports(&self) -> Vec<u16> {
        self.members("node", |node| Some(node.ports.admin))
    }

    pub fn admin_port(&self, name: &str) -> anyhow::Result<u16> {
        let port = self.members(name, |member| Some(member.ports.admin)).pop();
        port.with_context(|| format!("there is no {name}"))
    }

    /// Sends SIGKILL to a process, and blocks until it has exited.
    pub fn kill(&self, name: &str) -> anyhow::Result<()> {
        let mut processes = self.processes.borrow_mut();
        ensure!(
            processes.member(name).and_then(Member::pid).is_some(),
            "{name} is not running"
        );
        processes.signal(name, Signal::KILL)?;
        while !processes
            .take_exited()
            .iter()
            .any(|(exited, _)| exited == name)
        {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    pub fn restart(&self, name: &str) -> anyhow::Result<()> {
        Ok(self.processes.borrow_mut().restart(name)?)
    }

    /// Calls [`poll`] for this cluster.
    pub async fn wait_until<T>(
        &self,
        timeout: Duration,
        check: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let exited = || self.processes.borrow_mut().take_exited().pop();
        poll(self.dir(), timeout, exited, check).await
    }

    /// Creates the namespace unless it exists, and waits until every shard has all its replicas. A `shards` of 0 selects the default.
    pub async fn create_namespace(
        &self,
        name: &str,
        mode: Mode,
        shards: u32,
    ) -> anyhow::Result<()> {
        let policy = NamespacePolicy {
            mode: match mode {
                Mode::Lazy => namespace_policy::Mode::Lazy.into(),
                Mode::InSync | Mode::Transactions => namespace_policy::Mode::InSync.into(),
            },
            copies: NODES as u32,
            shards,
            transactions: (mode == Mode::Transactions).then_some(true),
            ..NamespacePolicy::default()
        };
        let create = || async {
            let cluster = self.cluster();
            let created = cluster.create_namespace(name, policy.clone(), true).await;
            created.with_context(|| format!("cannot create namespace {name}"))
        };
        self.wait_until(TIMEOUT, create).await?;
        self.wait_until_healthy().await
    }

    pub async fn wait_until_healthy(&self) -> anyhow::Result<()> {
        self.wait_until(TIMEOUT, || self.check_healthy()).await
    }

    /// Runs a command of the program against this cluster, as an operator would.
    pub async fn command(&self, line: &str) -> anyhow::Result<()> {
        let mut command = tokio::process::Command::new(&self.program);
        command.args(line.split_whitespace());
        command.args(["--endpoints", &self.endpoints.join(",")]);
        let output = command.kill_on_drop(true).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {}", stderr.trim());
        Ok(())
    }

    /// Enables the etcd API, and returns the nodes as etcd members.
    pub async fn enable_etcd(&self) -> anyhow::Result<Members> {
        self.command("etcd enable").await?;
        self.wait_until_healthy().await?;
        let ports = self.members("node", |node| Some(node.ports.public));
        self.wait_until(START_TIMEOUT, || Members::discover(&ports))
            .await
    }

    async fn check_nodes_up(&self) -> anyhow::Result<()> {
        let status = self.admin.cluster().status().await?;
        let up = status.nodes_up as usize;
        ensure!(up == NODES, "{up} of {NODES} nodes are up");
        Ok(())
    }

    pub async fn check_healthy(&self) -> anyhow::Result<()> {
        let status = self.admin.cluster().status().await?;
        let (without_primary, short) =
            (status.shards_without_primary, status.shards_short_of_copies);
        ensure!(
            status.shards_total > 0 && without_primary == 0 && short == 0,
            "of {} shards {without_primary} lack a primary and {short} lack copies",
            status.shards_total
        );
        Ok(())
    }

    async fn client(&self, settings: Settings) -> anyhow::Result<Client> {
        Ok(Client::connect_with(&self.endpoints, settings).await?)
    }

    /// Returns [`NAMESPACE`] on a new client whose long timeouts do not mistake a busy server for a failed one.
    pub async fn namespace(&self) -> anyhow::Result<Namespace> {
        let settings = Settings {
            deadline: LONG_DEADLINE,
            attempt_timeout: LONG_DEADLINE,
            connect_timeout: LONG_DEADLINE,
            keepalive_timeout: LONG_DEADLINE,
            ..Settings::default()
        };
        Ok(self.client(settings).await?.namespace(NAMESPACE))
    }

    /// Returns the callers of the usual load: `CLIENTS` clients that put.
    pub async fn writers(&self, namespace: &str) -> anyhow::Result<Vec<UnderstudyCaller>> {
        self.callers(CLIENTS, 1, namespace, Op::Put).await
    }

    /// Connects `clients` clients, each with its own connections, and returns `in_flight` callers for each.
    pub async fn callers(
        &self,
        clients: usize,
        in_flight: usize,
        namespace: &str,
        op: Op,
    ) -> anyhow::Result<Vec<UnderstudyCaller>> {
        let mut settings = Settings::default();
        if op == Op::UnaryPut {
            settings.transport = Transport::Unary;
        }
        let mut callers = Vec::new();
        for _ in 0..clients {
            let client = self.client(settings.clone()).await?;
            callers.extend((0..in_flight).map(|_| UnderstudyCaller {
                namespace: client.namespace(namespace),
                op,
            }));
        }
        Ok(callers)
    }

    /// Returns the usage so far, with the bytes per replica that the nodes report as sent and as stored.
    pub async fn usage(&self) -> anyhow::Result<Usage> {
        let names = [
            "understudy_sent_record_bytes_total",
            "understudy_store_bytes_total",
            "understudy_store_syncs_total",
        ];
        let [sent, stored, syncs] = scrape(&self.admin_ports(), names).await?;
        // This metric appears with a node's first request.
        let requests = scrape(&self.admin_ports(), ["understudy_requests_total"]).await;
        let nodes = self.pids_of("node");
        let resident = nodes.iter().copied().map(procfs::rss);
        let resident: u64 = resident.sum::<anyhow::Result<_>>()?;
        let maintenance = procfs::cpu_time_of_threads(&nodes, is_maintenance_thread)?;
        let mut usage = Usage::read(&self.pids())?;
        usage.totals.extend([
            (MAINTENANCE_CPU, maintenance.as_micros() as f64),
            (SENT, sent / (NODES - 1) as f64),
            (STORED, stored / NODES as f64),
            (SYNCS, syncs),
        ]);
        usage.totals.extend(requests.map(|[sum]| (REQUESTS, sum)));
        let node_bytes = resident as f64 / NODES as f64;
        usage.levels.push((NODE_MEMORY, node_bytes / 1e6));
        Ok(usage)
    }
}

/// Whether a node's thread of this name drains, flushes or compacts. `make counts` selects the same threads.
fn is_maintenance_thread(name: &str) -> bool {
    matches!(name, "drainer" | "reclaimer") || name.starts_with("rocksdb")
}

/// Returns the name of a node, its process and its directory. Numbers start at 1.
pub fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// The operation that a caller repeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    Put,
    /// A put that is its own gRPC call, instead of an item of the client's stream.
    UnaryPut,
    /// A put with a time to live.
    ExpiringPut,
    /// A put that is acknowledged only when all replicas have it on disk.
    PutEverywhere,
    /// Several puts to one shard in one transaction.
    Transaction,
    /// A read at the primary.
    Get,
}

pub struct UnderstudyCaller {
    namespace: Namespace,
    op: Op,
}

impl Caller for UnderstudyCaller {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let namespace = &self.namespace;
        if self.op == Op::Get {
            let found = namespace.get(key.clone()).deadline(DEADLINE).send().await?;
            let found = found.as_ref().and_then(|object| object.value());
            let found = found.map(Bytes::len);
            ensure!(
                found == Some(value.len()),
                "a get returned a value of unexpected size: {found:?}"
            );
            return Ok(());
        }
        let write = match self.op {
            Op::Transaction => transaction(namespace, key, value),
            Op::ExpiringPut => namespace.put(key.clone(), value.clone()).ttl(TTL),
            _ => namespace.put(key.clone(), value.clone()),
        };
        let written = apply(write.deadline(DEADLINE)).await?;
        if self.op == Op::PutEverywhere {
            let others = written.copies_durable as usize;
            ensure!(
                written.level == Level::InSync && others == NODES - 1,
                "a put was acknowledged with only {others} secondaries at level {:?}",
                written.level
            );
        }
        Ok(())
    }
}

pub async fn apply(write: Write) -> anyhow::Result<Written> {
    let written = write.send().await?;
    let outcome = &written.outcome;
    ensure!(written.applied(), "a write was not applied: {outcome:?}");
    Ok(written)
}

/// Builds a transaction whose keys share a tag in braces, which puts them in one shard.
fn transaction(namespace: &Namespace, key: &Bytes, value: &Bytes) -> Write {
    let key = String::from_utf8_lossy(key);
    (0..OPS_PER_TRANSACTION).fold(namespace.transaction(), |write, number| {
        write.put(format!("{{{key}}}{number}"), value.clone())
    })
}
