//! Starts relay processes. Each relay follows a node through a proxy that counts bytes.

use super::counted::CountingProxy;
use super::{NAMESPACE, Setup, TIMEOUT};
use crate::local_cluster::{Ports, free_ports, http_get, in_background};
use anyhow::{Context, bail};
use std::path::PathBuf;
use std::time::Duration;
use tokio::process::Child;
use tokio::time::{Instant, sleep};

/// A running relay. Dropping this value kills the process.
#[derive(Debug)]
pub struct Relay {
    process: Child,
    port: u16,
    proxy: CountingProxy,
}

impl Relay {
    /// Starts a relay, and waits until it has the namespace's current state.
    pub async fn start(setup: &Setup<'_>, number: usize) -> anyhow::Result<Relay> {
        let nodes: Vec<u16> = setup
            .local
            .node_members()
            .map(|node| node.ports.public)
            .collect();
        let proxy = CountingProxy::to(nodes[number % nodes.len()]).await?;
        let Ports {
            public: port,
            admin,
            ..
        } = free_ports(1)?[0];
        let dir = setup.local.dir().join(format!("relay-{number}"));
        let log: PathBuf = dir.with_extension("log");
        let mut command = in_background(&std::env::current_exe()?, &log)?;
        command
            .args(["relay", "--exit-with-parent", "--namespace", NAMESPACE])
            .args(["--follow", &proxy.address()])
            .args(["--listen-public", &format!("127.0.0.1:{port}")])
            .args(["--listen-admin", &format!("127.0.0.1:{admin}")])
            .arg("--data-dir")
            .arg(&dir)
            .kill_on_drop(true);
        let mut relay = Relay {
            process: command.spawn()?,
            port,
            proxy,
        };
        let deadline = Instant::now() + TIMEOUT;
        while !matches!(http_get(admin, "/readyz").await, Ok((200, _))) {
            if let Some(status) = relay.process.try_wait()? {
                bail!("a relay exited ({status}); see {}", log.display());
            }
            if Instant::now() >= deadline {
                bail!(
                    "a relay did not become ready in time; see {}",
                    log.display()
                );
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(relay)
    }

    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn pid(&self) -> anyhow::Result<u32> {
        self.process.id().context("a relay exited unexpectedly")
    }

    /// Returns the number of bytes that the relay has received from its node.
    pub fn received(&self) -> u64 {
        self.proxy.bytes()
    }
}
