//! The cluster that the demo and the benchmarks start, in a temporary directory.
//!
//! It provides the endpoints, the process behind an address, and the pids to measure. A dropped cluster leaves no
//! process behind, and no data unless `keep` is set.

use super::ready::START_TIMEOUT;
use super::{LocalCluster, Member, MemberRole, Shape};
use anyhow::Context;
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The options of a temporary cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub managers: u16,
    pub nodes: u16,
    /// The first port, or 0 for free ports.
    pub port_base: u16,
    /// The parent of this run's directory. `None` means the system's temporary directory.
    pub data_dir: Option<PathBuf>,
    /// Keep the data when the cluster stops.
    pub keep: bool,
    /// An agent starts the nodes, restarts them and reports their exits.
    pub agent: bool,
}

/// A cluster and its directory. The processes are dropped before the directory is removed.
#[derive(Debug)]
pub struct TemporaryCluster {
    processes: LocalCluster,
    dir: PathBuf,
    /// Removed when this is dropped.
    _temporary: Option<TempDir>,
}

impl TemporaryCluster {
    /// Starts every process, and waits until each one is ready.
    pub async fn start(options: &ClusterOptions) -> anyhow::Result<TemporaryCluster> {
        TemporaryCluster::start_at_sites(options, &[""]).await
    }

    /// Like [`TemporaryCluster::start`], with an equal share of the nodes at each site.
    pub async fn start_at_sites(
        options: &ClusterOptions,
        sites: &[&str],
    ) -> anyhow::Result<TemporaryCluster> {
        let (dir, temporary) = create_run_dir(options)?;
        let mut shape = Shape::new(options.managers, options.nodes, &dir);
        let nodes = options.nodes / sites.len() as u16;
        shape.sites = sites.iter().map(|it| (it.to_string(), nodes)).collect();
        shape.port_base = options.port_base;
        shape.agent = options.agent;
        let mut processes = LocalCluster::start(&shape)?;
        if let Err(error) = processes.wait_ready(START_TIMEOUT).await {
            // Keep the directory, because the logs show the cause.
            temporary.map(TempDir::keep);
            return Err(error.into());
        }
        Ok(TemporaryCluster {
            processes,
            dir,
            _temporary: temporary,
        })
    }

    /// Returns the client endpoints: the nodes first, then the managers.
    pub fn endpoints(&self) -> Vec<String> {
        let nodes = self.with_role(MemberRole::Node).map(Member::endpoint);
        let managers = self.with_role(MemberRole::Manager).map(Member::endpoint);
        nodes.chain(managers).collect()
    }

    /// Returns the process with this public or internal `host:port` address.
    pub fn member_at(&self, address: &str) -> anyhow::Result<&Member> {
        let serves = |member: &&Member| {
            let ports = [member.ports.public, member.ports.internal];
            ports
                .iter()
                .any(|port| address == format!("127.0.0.1:{port}"))
        };
        let found = self.processes.members().iter().find(serves);
        found.with_context(|| format!("no process of this cluster serves at '{address}'"))
    }

    /// Returns all nodes, running or not.
    pub fn node_members(&self) -> impl Iterator<Item = &Member> {
        self.with_role(MemberRole::Node)
    }

    /// Returns the process with this name.
    pub fn named(&self, name: &str) -> anyhow::Result<&Member> {
        let found = self.processes.members().iter().find(|m| m.name == name);
        found.with_context(|| format!("no process of this cluster is called '{name}'"))
    }

    /// Returns the pids of the running nodes.
    pub fn node_pids(&self) -> Vec<u32> {
        self.with_role(MemberRole::Node)
            .filter_map(Member::pid)
            .collect()
    }

    /// Returns the pids of all running servers.
    pub fn pids(&self) -> Vec<u32> {
        let members = self.processes.members().iter();
        members.filter_map(Member::pid).collect()
    }

    /// Returns the name and pid of each running node.
    pub fn nodes(&self) -> impl Iterator<Item = (String, u32)> {
        let nodes = self.with_role(MemberRole::Node);
        nodes.filter_map(|member| Some((member.name.clone(), member.pid()?)))
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the member's pid while it runs.
    pub async fn pid_of(&self, name: &str) -> anyhow::Result<Option<u32>> {
        Ok(self.processes.pid_of(name).await?)
    }

    /// Kills a process with SIGKILL. `pid` comes from `pid_of`.
    pub async fn kill(&mut self, name: &str, pid: u32) -> anyhow::Result<()> {
        Ok(self.processes.kill_known(name, pid).await?)
    }

    /// Sends a signal to a direct child of this process.
    pub fn signal(&self, name: &str, signal: Signal) -> anyhow::Result<()> {
        Ok(self.processes.signal(name, signal)?)
    }

    /// Stops one process cleanly.
    pub async fn stop_one(&mut self, name: &str) -> anyhow::Result<()> {
        self.processes.stop_member(name).await?;
        Ok(())
    }

    pub fn restart(&mut self, name: &str) -> anyhow::Result<()> {
        Ok(self.processes.restart(name)?)
    }

    /// Stops all processes cleanly.
    pub async fn stop(self) {
        let _ = self.processes.stop().await;
    }

    fn with_role(&self, role: MemberRole) -> impl Iterator<Item = &Member> {
        let members = self.processes.members().iter();
        members.filter(move |member| member.role == role)
    }
}

/// Creates a new directory for this run, in `data_dir` or in the system's temporary directory. Existing files stay
/// untouched, and a later run does not find this cluster's data.
fn create_run_dir(options: &ClusterOptions) -> anyhow::Result<(PathBuf, Option<TempDir>)> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("understudy-");
    let temporary = match &options.data_dir {
        None => builder.tempdir()?,
        Some(parent) => {
            let made = std::fs::create_dir_all(parent).and_then(|()| builder.tempdir_in(parent));
            made.with_context(|| format!("cannot create a directory in {}", parent.display()))?
        }
    };
    if options.keep {
        return Ok((temporary.keep(), None));
    }
    Ok((temporary.path().to_path_buf(), Some(temporary)))
}
