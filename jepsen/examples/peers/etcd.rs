//! Starts an etcd cluster of three members with default settings.

use crate::etcd_clients::Members;
use crate::figures::SENT;
use crate::servers::{START_TIMEOUT, Servers};
use crate::usage::Usage;
use std::path::Path;
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::measure::metrics::scrape;

const MEMBERS: usize = 3;

pub struct Etcd {
    pub servers: Servers,
    pub members: Members,
}

impl Etcd {
    pub async fn start(program: &Path, parent: &Path) -> anyhow::Result<Etcd> {
        let mut servers = Servers::new(parent)?;
        let ports: Vec<u16> = free_ports(MEMBERS)?
            .iter()
            .map(|ports| ports.public)
            .collect();
        let name = |number: usize| format!("etcd-{}", number + 1);
        let peer_url = |port: u16| format!("http://127.0.0.1:{}", port + 1);
        let peers = ports.iter().enumerate();
        let peers = peers.map(|(number, port)| format!("{}={}", name(number), peer_url(*port)));
        let peers = peers.collect::<Vec<_>>().join(",");
        for (number, port) in ports.iter().enumerate() {
            let dir = servers.create_dir(&name(number))?;
            let (client_url, peer_url) = (format!("http://127.0.0.1:{port}"), peer_url(*port));
            let arguments = vec![
                format!("--name={}", name(number)),
                format!("--data-dir={}", dir.display()),
                format!("--listen-client-urls={client_url}"),
                format!("--advertise-client-urls={client_url}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
                format!("--initial-cluster={peers}"),
                "--logger=zap".to_string(),
                "--log-outputs=stderr".to_string(),
            ];
            servers.start(&name(number), program, arguments).await?;
        }
        let members = servers
            .wait_until(START_TIMEOUT, || Members::discover(&ports))
            .await?;
        Ok(Etcd { servers, members })
    }

    /// Returns the usage so far. The bytes sent per follower are half of all bytes that the members send each other.
    pub async fn usage(&self) -> anyhow::Result<Usage> {
        let [sent] = scrape(&self.members.ports, ["etcd_network_peer_sent_bytes_total"]).await?;
        let mut usage = Usage::read(&self.servers.pids())?;
        usage.totals.push((SENT, sent / (MEMBERS - 1) as f64));
        Ok(usage)
    }
}
