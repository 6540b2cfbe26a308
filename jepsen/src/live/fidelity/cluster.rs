//! The measured cluster: three nodes at three sites with delay between them. The managers have no delay to any site,
//! and the clients are at the first site.

use crate::machines::{HarnessDevice, Isolation, Machines};
use crate::network::{Link, Rule};
use crate::process::Start;
use crate::system::{Client as Worker, Guarantees, Host, Member, Role, System};
use crate::understudy::{ClusterPlan, Mode, Understudy};
use crate::workload::Interface;
use anyhow::{Context, bail};
use futures::future::BoxFuture;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::v1::{NamespacePolicy, namespace_policy};
use understudy_client::{Client, ReadLevel, Settings};

const MANAGERS: usize = 3;
pub const SITES: [&str; 3] = ["a", "b", "c"];
pub const SHARDS: u32 = 16;
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct Cluster {
    machines: Machines,
    client: Client,
}

impl Cluster {
    pub async fn start(
        binary: &Path,
        dir: &Path,
        device: HarnessDevice,
    ) -> anyhow::Result<Cluster> {
        let system = Arc::new(WithSites(Arc::new(Understudy::new(ClusterPlan {
            binary: binary.to_path_buf(),
            managers: MANAGERS,
            nodes: SITES.len(),
            mode: Mode::Lazy,
            shards: 1,
            interface: Interface::Register,
            level: ReadLevel::Primary,
            mutant: None,
            older: None,
            mixed_for: Duration::ZERO,
            strict: false,
            tls: false,
            grants: false,
            etcd: false,
        }))));
        let isolation = Isolation::default();
        let machines = Machines::new(&*system, dir, Some(device), isolation, 1)?;
        machines.start_all().await?;
        system.prepare(machines.hosts().to_vec()).await?;
        let client = connect(&machines).await?;
        Ok(Cluster { machines, client })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The process ids of all nodes and managers.
    pub fn pids(&self) -> Vec<u32> {
        let processes = self.machines.processes().iter();
        processes.filter_map(|process| process.pid()).collect()
    }

    /// Returns a client with its own connections.
    pub async fn new_client(&self) -> anyhow::Result<Client> {
        connect(&self.machines).await
    }

    pub fn endpoints(&self) -> Vec<String> {
        endpoints(&self.machines)
    }

    /// Creates a namespace with its primaries at the first of `sites`, and waits until all replicas exist.
    pub async fn create(&self, name: &str, mode: Mode, sites: [&str; 3]) -> anyhow::Result<()> {
        let policy = NamespacePolicy {
            mode: match mode {
                Mode::Lazy => namespace_policy::Mode::Lazy.into(),
                Mode::InSync => namespace_policy::Mode::InSync.into(),
            },
            copies: SITES.len() as u32,
            shards: SHARDS,
            sites: sites.map(String::from).into(),
            ..NamespacePolicy::default()
        };
        let cluster = self.client.cluster();
        cluster.create_namespace(name, policy, true).await?;
        let until = Instant::now() + TIMEOUT;
        loop {
            let status = cluster.status().await?;
            if status.shards_without_primary == 0 && status.shards_short_of_copies == 0 {
                return Ok(());
            }
            if Instant::now() >= until {
                bail!("the namespace {name} does not get all its copies");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Delays all packets between sites by `delay`. Returns the rule's id for `remove_delay`.
    pub fn add_delay(&self, delay: Duration) -> u64 {
        let harness = self.machines.members().len();
        let [a, b, c] = [MANAGERS, MANAGERS + 1, MANAGERS + 2];
        let links: [Link; 5] = [(a, b), (a, c), (b, c), (harness, b), (harness, c)];
        let both = links
            .into_iter()
            .flat_map(|(from, to)| [(from, to), (to, from)]);
        let rule = Rule {
            delay,
            ..Rule::default()
        };
        let network = self
            .machines
            .network()
            .expect("each process has its own network");
        network.install(both.collect(), rule)
    }

    pub fn remove_delay(&self, rule_id: u64) {
        let network = self
            .machines
            .network()
            .expect("each process has its own network");
        network.remove(rule_id);
    }

    pub async fn end(&self) {
        self.machines.end().await;
    }
}

fn endpoints(machines: &Machines) -> Vec<String> {
    let nodes = machines.hosts()[MANAGERS..].iter();
    nodes
        .map(|host| format!("http://{}:{}", host.address, host.port))
        .collect()
}

async fn connect(machines: &Machines) -> anyhow::Result<Client> {
    let settings = Settings {
        site: SITES[0].to_string(),
        deadline: Duration::from_secs(20),
        ..Settings::default()
    };
    let client = Client::connect_with(endpoints(machines), settings).await;
    client.context("connecting to the nodes")
}

/// Understudy with a site for each node, and with managers that move primaries to their writers quickly.
struct WithSites(Arc<Understudy>);

impl System for WithSites {
    fn members(&self) -> Vec<Member> {
        self.0.members()
    }

    fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
        let mut start = self.0.start_of(member, hosts);
        match member.checked_sub(MANAGERS) {
            Some(node) => start.arguments.push(format!("--site={}", SITES[node])),
            None => {
                let soon = [
                    "--near-writers-after-ms=1000",
                    "--near-writers-calm-ms=1000",
                ];
                start.arguments.extend(soon.map(String::from));
            }
        }
        start
    }

    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
        self.0.clone().prepare(hosts)
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        self.0.healthy()
    }

    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Worker>>> {
        self.0.client(number)
    }

    fn holders(&self, role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        self.0.holders(role)
    }
}
