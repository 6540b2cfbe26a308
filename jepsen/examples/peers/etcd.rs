//! etcd, three members with the settings that they have by default.

use crate::etcd_clients::Members;
use crate::servers::{START_LIMIT, Servers, free_ports, metric, metrics};
use crate::used::Used;
use std::path::Path;

const MEMBERS: usize = 3;

pub struct Etcd {
    servers: Servers,
    pub members: Members,
}

impl Etcd {
    pub async fn start(program: &Path, inside: &Path) -> anyhow::Result<Etcd> {
        let mut servers = Servers::new(inside)?;
        let ports = free_ports(MEMBERS, 2)?;
        let name = |number: usize| format!("etcd-{}", number + 1);
        let for_members = |port: u16| format!("http://127.0.0.1:{}", port + 1);
        let all = ports.iter().enumerate();
        let all = all.map(|(number, port)| format!("{}={}", name(number), for_members(*port)));
        let all = all.collect::<Vec<_>>().join(",");
        for (number, port) in ports.iter().enumerate() {
            let folder = servers.folder_of(&name(number))?;
            let (for_clients, for_members) =
                (format!("http://127.0.0.1:{port}"), for_members(*port));
            let arguments = vec![
                format!("--name={}", name(number)),
                format!("--data-dir={}", folder.display()),
                format!("--listen-client-urls={for_clients}"),
                format!("--advertise-client-urls={for_clients}"),
                format!("--listen-peer-urls={for_members}"),
                format!("--initial-advertise-peer-urls={for_members}"),
                format!("--initial-cluster={all}"),
                "--logger=zap".to_string(),
                "--log-outputs=stderr".to_string(),
            ];
            servers.start(&name(number), program, arguments).await?;
        }
        let members = servers.until(START_LIMIT, || Members::ask(&ports)).await?;
        Ok(Etcd { servers, members })
    }

    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// What each further member is sent: half of what the members send each other.
    pub async fn used(&self) -> anyhow::Result<Used> {
        let mut sent = 0.0;
        for port in &self.members.ports {
            sent += metric(&metrics(*port).await?, "etcd_network_peer_sent_bytes_total")?;
        }
        Ok(Used {
            sent_bytes: Some(sent / (MEMBERS - 1) as f64),
            ..self.servers.used()?
        })
    }
}
