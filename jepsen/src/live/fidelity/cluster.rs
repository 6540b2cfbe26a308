//! The measured cluster: three nodes at three sites with delay between them. The managers have no delay to any site,
//! and the clients share the network namespace of the first site's node.

use super::relay;
use crate::machines::{HarnessDevice, Isolation, Machines};
use crate::network::{Link, Rule};
use crate::process::Start;
use crate::system::{Client as Worker, Guarantees, Host, Member, Role, System};
use crate::understudy::{ClusterPlan, Mode, Understudy};
use crate::workload::Interface;
use anyhow::Context;
use futures::future::BoxFuture;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use understudy_client::ReadLevel;
use understudy_devcluster::local_cluster::ready::control_client;
use understudy_devcluster::testbed::{Processors, SITES, Setup, Testbed};

const MANAGERS: usize = 3;
const SHARDS: u32 = 16;

pub struct Cluster {
    machines: Machines,
    pub testbed: Testbed,
    /// The latency of the network without added delay.
    relay_ms: f64,
    /// The added delay in ms, and the id of its rule.
    delay: Option<(u64, u64)>,
}

impl Cluster {
    /// The calling thread must be on the servers' processor.
    pub async fn start(
        binary: &Path,
        dir: &Path,
        device: HarnessDevice,
        processors: Processors,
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
        relay::isolate(
            machines
                .network()
                .expect("each process has its own network"),
            processors,
        )?;
        machines.start_all().await?;
        system.prepare(machines.hosts().to_vec()).await?;
        let first = &machines.hosts()[MANAGERS];
        let relay_ms = relay::latency_ms((first.address, first.port).into())?;
        let setup = Setup {
            processors,
            shards: SHARDS,
            latency_ms: relay_ms,
        };
        let control = control_client(endpoints(&machines)).await?;
        let pids = machines.processes().iter().map(|process| process.pid());
        let pids: Vec<u32> = pids.collect::<Option<_>>().context("a server has exited")?;
        let network = format!("/proc/{}/ns/net", pids[MANAGERS]);
        let (managers, nodes) = pids.split_at(MANAGERS);
        let endpoint = endpoints(&machines).remove(0);
        let mut testbed = Testbed::new(setup, control, endpoint, nodes.to_vec(), managers)?;
        testbed.network = Some(network.into());
        Ok(Cluster {
            machines,
            testbed,
            relay_ms,
            delay: None,
        })
    }

    pub fn endpoints(&self) -> Vec<String> {
        endpoints(&self.machines)
    }

    pub fn delay_ms(&self) -> u64 {
        self.delay.map_or(0, |(delay_ms, _)| delay_ms)
    }

    /// Delays all packets between sites.
    pub fn set_delay(&mut self, delay_ms: u64) {
        let harness = self.machines.members().len();
        let [a, b, c] = [MANAGERS, MANAGERS + 1, MANAGERS + 2];
        let links: [Link; 5] = [(a, b), (a, c), (b, c), (harness, b), (harness, c)];
        let both = links
            .into_iter()
            .flat_map(|(from, to)| [(from, to), (to, from)]);
        let rule = Rule {
            delay: Duration::from_millis(delay_ms),
            ..Rule::default()
        };
        let network = self
            .machines
            .network()
            .expect("each process has its own network");
        let new = (delay_ms, network.install(both.collect(), rule));
        if let Some((_, old_rule)) = self.delay.replace(new) {
            network.remove(old_rule);
        }
        self.testbed.setup.latency_ms = delay_ms as f64 + self.relay_ms;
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
