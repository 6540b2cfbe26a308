//! For runs over TLS: the certificates of processes and clients, created with `understudy cert`, and the workers'
//! grant.
//!
//! The harness's own requests use an admin certificate. Workers may only write in the one namespace, like an
//! application.

use super::{NAMESPACE, POLL_INTERVAL, RELAYS, START_TIMEOUT, SUBSCRIBERS};
use crate::system::{Host, Member};
use anyhow::bail;
use std::path::{Path, PathBuf};
use std::process::Command;
use tokio::time::{Instant, sleep};
use understudy_client::tls::{Files, Tls};
use understudy_client::{Client, v1};

const ADMIN: &str = "admin";
const WORKER: &str = "worker";

#[derive(Debug)]
pub struct Identities {
    dir: PathBuf,
    pub admin: Tls,
    pub worker: Tls,
}

impl Identities {
    /// Creates all certificates next to the processes' logs.
    pub fn make(binary: &Path, members: &[Member], hosts: &[Host]) -> anyhow::Result<Identities> {
        let logs = hosts.first().and_then(|host| host.log.parent());
        let dir = logs.unwrap_or(Path::new(".")).join("certificates");
        let certify = |args: &[&str]| -> anyhow::Result<()> {
            let mut command = Command::new(binary);
            command.arg("cert").args(args).arg("--dir").arg(&dir);
            let output = command.output()?;
            if !output.status.success() {
                let why = String::from_utf8_lossy(&output.stderr);
                bail!("understudy cert {}: {}", args.join(" "), why.trim());
            }
            Ok(())
        };
        certify(&["create-ca"])?;
        for (member, host) in members.iter().zip(hosts) {
            let (name, address) = (member.name.as_str(), host.address.to_string());
            match member.group {
                // Subscribers use the worker's certificate.
                SUBSCRIBERS => continue,
                RELAYS => certify(&["create-server", name, &address, "--role", "relay"])?,
                _ => certify(&["create-server", name, &address])?,
            }
        }
        certify(&["create-client", ADMIN, "--admin"])?;
        certify(&["create-client", WORKER])?;
        let load = |name: &str| {
            let files = Files::beside(dir.join(name).with_extension("crt"));
            Tls::load(files).map_err(anyhow::Error::msg)
        };
        Ok(Identities {
            admin: load(ADMIN)?,
            worker: load(WORKER)?,
            dir,
        })
    }

    /// Returns the certificate flag for a server process.
    pub fn flag(&self, member: &Member) -> String {
        let certificate = self.dir.join(&member.name).with_extension("crt");
        format!("--tls-cert={}", certificate.display())
    }

    /// Returns the certificate flag for a subscriber process.
    pub fn worker_flag(&self) -> String {
        let certificate = self.dir.join(WORKER).with_extension("crt");
        format!("--tls-cert={}", certificate.display())
    }
}

/// Switches grant checking on or off, and grants the workers write access. `admin` must have an admin certificate.
pub async fn grant(admin: &Client, enforce: bool) -> anyhow::Result<()> {
    let write = v1::Grant {
        name: WORKER.to_string(),
        right: v1::grant::Right::Write.into(),
        scope: v1::grant::Scope::Namespace.into(),
        namespace: NAMESPACE.to_string(),
        ..v1::Grant::default()
    };
    let cluster = admin.cluster();
    let until = Instant::now() + START_TIMEOUT;
    loop {
        let switched = cluster.switch_grants(enforce).await;
        let granted = match switched {
            Ok(_) => cluster.grant(write.clone()).await,
            refused => refused,
        };
        match granted {
            Ok(_) => return Ok(()),
            // Refused until every member is up, because a missing one might not support grants.
            Err(_) if Instant::now() < until => sleep(POLL_INTERVAL).await,
            Err(error) => return Err(error.into()),
        }
    }
}
