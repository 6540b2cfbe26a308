//! Three nodes at three places, which packets take a while to reach; managers near all of them, and the clients at the first place.

use crate::live::machines::{HarnessDevice, Isolation, Machines};
use crate::live::network::{Link, Rule};
use crate::live::process::Start;
use crate::live::system::{Client as Worker, Guarantees, Host, Member, Role, System};
use crate::live::understudy::{ClusterPlan, Mode, Understudy};
use crate::live::workload::Interface;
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
const PATIENCE: Duration = Duration::from_secs(60);
const ASK_EVERY: Duration = Duration::from_millis(100);

pub struct Cluster {
    machines: Machines,
    client: Client,
}

impl Cluster {
    pub async fn start(
        binary: &Path,
        folder: &Path,
        device: HarnessDevice,
    ) -> anyhow::Result<Cluster> {
        let system = Arc::new(Placed(Arc::new(Understudy::new(ClusterPlan {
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
        let machines = Machines::new(&*system, folder, Some(device), isolation, 1)?;
        machines.start_all().await?;
        system.prepare(machines.hosts().to_vec()).await?;
        let client = connect(&machines).await?;
        Ok(Cluster { machines, client })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Of all nodes and managers.
    pub fn pids(&self) -> Vec<u32> {
        let processes = self.machines.processes().iter();
        processes.filter_map(|process| process.pid()).collect()
    }

    /// With connections of its own.
    pub async fn new_client(&self) -> anyhow::Result<Client> {
        connect(&self.machines).await
    }

    pub fn endpoints(&self) -> Vec<String> {
        endpoints(&self.machines)
    }

    /// Primaries begin at the first of these sites. Comes back when all copies are there.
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
        let until = Instant::now() + PATIENCE;
        loop {
            let status = cluster.status().await?;
            if status.shards_without_primary == 0 && status.shards_short_of_copies == 0 {
                return Ok(());
            }
            if Instant::now() >= until {
                bail!("the namespace {name} does not get all its copies");
            }
            sleep(ASK_EVERY).await;
        }
    }

    /// From now on a packet between two places takes so long. Gives what to end it by.
    pub fn keep_back(&self, delay: Duration) -> u64 {
        let ours = self.machines.members().len();
        let [a, b, c] = [MANAGERS, MANAGERS + 1, MANAGERS + 2];
        let ways: [Link; 5] = [(a, b), (a, c), (b, c), (ours, b), (ours, c)];
        let both = ways
            .into_iter()
            .flat_map(|(from, to)| [(from, to), (to, from)]);
        let rule = Rule {
            delay,
            ..Rule::default()
        };
        let network = self.machines.network().expect("each has its own");
        network.install(both.collect(), rule)
    }

    pub fn let_pass(&self, kept_back: u64) {
        let network = self.machines.network().expect("each has its own");
        network.remove(kept_back);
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

/// The system under test, with a site for each node, and managers that let primaries follow their writers soon.
struct Placed(Arc<Understudy>);

impl System for Placed {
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
