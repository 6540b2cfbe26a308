//! Clusters of real processes on this machine, for `understudy dev`, the demo, the benchmarks and the tests. This
//! module starts, kills, restarts and stops the processes, and waits until they are ready.
//!
//! Each member is a child process on loopback, with its data and its log under one directory. A child exits whenever
//! this process does, because its standard input is a pipe that only this process holds open. Ports are assigned in
//! steps of ten from a base, managers first and then nodes.
//!
//! | file | has |
//! |---|---|
//! | `member.rs`, `agent.rs`, `ports.rs`, `http.rs` | the building blocks of a cluster |
//! | `temporary.rs` | a cluster in a temporary directory |
//! | `ready.rs`, `bulk_load.rs`, `read_back.rs` | client steps before and after a test |
//! | `faults.rs`, `load_monitor.rs` | faults under load, and the outages that clients saw |
//! | `throttle.rs` | a link with limited bandwidth |

mod agent;
pub mod bulk_load;
pub mod faults;
mod feature_level;
mod http;
pub mod load_monitor;
mod member;
mod ports;
pub mod read_back;
pub mod ready;
mod temporary;
pub mod throttle;

pub use agent::LocalAgent;
pub use http::{http_get, http_get_over};
pub use member::{Member, MemberRole, in_background};
pub use ports::{Ports, free_ports};
pub use temporary::{ClusterOptions, TemporaryCluster};

use member::assign_flags;
use ports::ports_from;
use rustix::process::{Pid, Signal, kill_process};
use std::fmt;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_runtime::admin::DISK_FULL;
use understudy_runtime::tls::Tls;

/// How long a clean stop may take before the process is killed.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    pub managers: u16,
    /// The sites with their numbers of nodes. A single unnamed site is `[("", 3)]`.
    pub sites: Vec<(String, u16)>,
    /// The directory for all data and logs.
    pub dir: PathBuf,
    /// The first port; 0 takes free ones.
    pub port_base: u16,
    /// Additional flags for every manager, and for every node.
    pub manager_flags: Vec<String>,
    pub node_flags: Vec<String>,
    /// The machine that nodes without an agent simulate, as [`understudy_runtime::machine`] describes it. `None`: the real one.
    pub node_machine: Option<String>,
    /// `None`: the executable of this process.
    pub executable: Option<PathBuf>,
    /// An agent starts the nodes and restarts them.
    pub agent: bool,
    /// The certificate of all processes, which the readiness checks also use. `None` means plaintext.
    pub tls: Option<Tls>,
}

impl Shape {
    /// `managers` managers, `nodes` nodes in one site, default ports.
    pub fn new(managers: u16, nodes: u16, dir: impl Into<PathBuf>) -> Shape {
        Shape {
            managers,
            sites: vec![(String::new(), nodes)],
            dir: dir.into(),
            port_base: 7420,
            manager_flags: Vec::new(),
            node_flags: Vec::new(),
            node_machine: None,
            executable: None,
            agent: false,
            tls: None,
        }
    }
}

/// A one-line error of a cluster operation.
#[derive(Debug)]
pub struct ClusterError(pub String);

impl fmt::Display for ClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ClusterError {}

fn error_context<E: fmt::Display>(what: impl fmt::Display) -> impl FnOnce(E) -> ClusterError {
    move |error| ClusterError(format!("{what}: {error}"))
}

/// The processes of a cluster. Dropping this value kills them.
#[derive(Debug)]
pub struct LocalCluster {
    executable: PathBuf,
    members: Vec<Member>,
    agent: Option<LocalAgent>,
    tls: Option<Tls>,
    was_ready: bool,
}

impl LocalCluster {
    /// Chooses ports and starts every process, without waiting for readiness.
    pub fn start(shape: &Shape) -> Result<LocalCluster, ClusterError> {
        let mut cluster = LocalCluster::prepare(shape)?;
        cluster.check_ports_free()?;
        for index in 0..cluster.members.len() {
            if !cluster.is_run_by_agent(index) {
                cluster.spawn(index)?;
            }
        }
        if let Some(agent) = &mut cluster.agent {
            agent
                .start()
                .map_err(error_context("the agent cannot be started"))?;
        }
        Ok(cluster)
    }

    /// Fails if a port is taken. This runs before any process starts, so that none has to be stopped again.
    fn check_ports_free(&self) -> Result<(), ClusterError> {
        for member in &self.members {
            for port in member.ports.all() {
                let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
                let name = &member.name;
                bound.map_err(error_context(format!("127.0.0.1:{port}, a port of {name}")))?;
            }
        }
        Ok(())
    }

    /// Creates the members and assigns their ports, without starting any process.
    pub fn prepare(shape: &Shape) -> Result<LocalCluster, ClusterError> {
        let executable = match &shape.executable {
            Some(path) => path.clone(),
            None => std::env::current_exe()
                .map_err(error_context("cannot find the path of this executable"))?,
        };
        let nodes: u16 = shape.sites.iter().map(|(_, count)| count).sum();
        let count = usize::from(shape.managers + nodes) + usize::from(shape.agent);
        let ports = match shape.port_base {
            0 => free_ports(count)?,
            base => (0..count)
                .map(|index| ports_from(base, index))
                .collect::<Result<_, _>>()?,
        };
        let mut ports = ports.into_iter();
        let mut members = Vec::new();
        let mut add = |name, role, site| {
            let ports = ports.next();
            let ports = ports.expect("as many ports were chosen as there are members");
            members.push(Member::new(&shape.dir, name, role, site, ports));
        };
        for number in 1..=shape.managers {
            add(format!("manager-{number}"), MemberRole::Manager, "");
        }
        let mut number = 0;
        for (site, count) in &shape.sites {
            for _ in 0..*count {
                number += 1;
                add(format!("node-{number}"), MemberRole::Node, site);
            }
        }
        assign_flags(shape, &mut members);
        let agent = match ports.next().filter(|_| shape.agent) {
            Some(ports) => Some(prepare_agent(&executable, shape, ports, &mut members)?),
            None => None,
        };
        Ok(LocalCluster {
            was_ready: false,
            executable,
            members,
            agent,
            tls: shape.tls.clone(),
        })
    }

    /// Returns the agent that runs the nodes, if there is one.
    pub fn agent(&mut self) -> Option<&mut LocalAgent> {
        self.agent.as_mut()
    }

    /// Returns whether the agent runs this member, instead of this process.
    fn is_run_by_agent(&self, index: usize) -> bool {
        self.agent.is_some() && self.members[index].role == MemberRole::Node
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns the client endpoints of all processes.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Member::endpoint).collect()
    }

    /// Waits until every process reports ready on `/readyz`. The error names the first one that does not.
    /// The first call also waits for the feature level of a new cluster.
    pub async fn wait_ready(&mut self, limit: Duration) -> Result<(), ClusterError> {
        let until = Instant::now() + limit;
        for index in 0..self.members.len() {
            self.wait_index(index, until).await?;
        }
        if !std::mem::replace(&mut self.was_ready, true) {
            self.wait_for_features(feature_level::RISE_TIMEOUT).await?;
        }
        Ok(())
    }

    pub async fn wait_member_ready(
        &mut self,
        name: &str,
        limit: Duration,
    ) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        self.wait_index(index, Instant::now() + limit).await
    }

    async fn wait_index(&mut self, index: usize, until: Instant) -> Result<(), ClusterError> {
        let tls = self.tls.clone();
        loop {
            let member = &mut self.members[index];
            ensure_running(member)?;
            let response = http::probe(tls.as_ref(), member.ports.admin, "/readyz").await;
            let reason = match response {
                Ok((200, _)) => match other_process(tls.as_ref(), member).await {
                    None => return Ok(()),
                    Some(other) => format!("process {other} has its port"),
                },
                // A full disk counts as started: freeing space takes deletes, which need the cluster.
                Ok((_, body)) if body.trim() == format!("not ready: {DISK_FULL}") => return Ok(()),
                Ok((_, body)) => body.trim().to_string(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= until {
                let log = member.log.display();
                return Err(ClusterError(format!(
                    "{} is not ready ({reason}); its log is {log}",
                    member.name
                )));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the member's pid while it runs. For a node under the agent, queries the agent.
    pub async fn pid_of(&self, name: &str) -> Result<Option<u32>, ClusterError> {
        let index = self.index(name)?;
        match self.agent.as_ref().filter(|_| self.is_run_by_agent(index)) {
            Some(agent) => agent
                .pid_of(name)
                .await
                .map_err(error_context("the agent does not answer")),
            None => Ok(self.members[index].pid()),
        }
    }

    /// Kills a process with SIGKILL and waits for its exit. A node under the agent is not waited for.
    pub async fn kill(&mut self, name: &str) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        if self.is_run_by_agent(index) {
            return match self.pid_of(name).await? {
                Some(pid) => kill_now(name, pid),
                None => Ok(()),
            };
        }
        if let Some(mut child) = self.members[index].child.take() {
            child
                .kill()
                .await
                .map_err(error_context(format!("{name} cannot be killed")))?;
        }
        Ok(())
    }

    /// Like `kill`, for a caller that knows the pid, so that no call to the agent delays the kill.
    pub async fn kill_known(&mut self, name: &str, pid: u32) -> Result<(), ClusterError> {
        match self.is_run_by_agent(self.index(name)?) {
            true => kill_now(name, pid),
            false => self.kill(name).await,
        }
    }

    /// Stops a process with SIGTERM, and kills it after the timeout. Returns whether it exited cleanly.
    pub async fn stop_member(&mut self, name: &str) -> Result<bool, ClusterError> {
        let index = self.index(name)?;
        self.members[index].signal(Signal::TERM);
        let unclean = self.wait_exit(index, Instant::now() + STOP_TIMEOUT).await;
        Ok(unclean.is_none())
    }

    /// Adds a flag to one member, effective from its next start.
    pub fn add_flag(&mut self, name: &str, flag: String) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        self.members[index].flags.push(flag);
        Ok(())
    }

    /// Restarts a process that has exited, with the same directory and ports.
    pub fn restart(&mut self, name: &str) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        if self.is_run_by_agent(index) {
            // The agent restarts it.
            return Ok(());
        }
        if self.members[index].exited().is_none() && self.members[index].child.is_some() {
            return Err(ClusterError(format!("{name} still runs")));
        }
        self.spawn(index)
    }

    /// Sends any signal, for tests that freeze a process. After SIGSTOP it waits until all threads have stopped.
    pub fn signal(&self, name: &str, signal: Signal) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        self.members[index].signal(signal);
        Ok(())
    }

    /// Returns the members that have exited since the last call, with their statuses.
    pub fn take_exited(&mut self) -> Vec<(String, ExitStatus)> {
        let mut exited = Vec::new();
        for member in &mut self.members {
            if let Some(status) = member.exited() {
                member.child = None;
                exited.push((member.name.clone(), status));
            }
        }
        exited
    }

    /// Stops all processes, nodes first so that they can hand over, and kills those that take too long. Returns a
    /// message for each one that did not exit cleanly.
    pub async fn stop(mut self) -> Vec<String> {
        let mut unclean = Vec::new();
        if let Some(agent) = &mut self.agent {
            agent.stop(STOP_TIMEOUT).await;
        }
        for role in [MemberRole::Node, MemberRole::Manager] {
            let of_role = |member: &Member| member.role == role;
            for member in self.members.iter().filter(|member| of_role(member)) {
                member.signal(Signal::TERM);
            }
            let until = Instant::now() + STOP_TIMEOUT;
            for index in 0..self.members.len() {
                if of_role(&self.members[index]) {
                    unclean.extend(self.wait_exit(index, until).await);
                }
            }
        }
        unclean
    }

    /// Waits for a member's exit. Returns a message unless it exited successfully before `until`.
    async fn wait_exit(&mut self, index: usize, until: Instant) -> Option<String> {
        let member = &mut self.members[index];
        let mut child = member.child.take()?;
        let reason = match tokio::time::timeout_at(until, child.wait()).await {
            Ok(Ok(status)) if status.success() => return None,
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                // An error means that the process has already exited.
                let _ = child.kill().await;
                "killed, because its clean end took too long".to_string()
            }
        };
        let last = member.last_line();
        Some(format!(
            "{}: {reason}; its log ends with: {last}",
            member.name
        ))
    }

    fn index(&self, name: &str) -> Result<usize, ClusterError> {
        let index = self.members.iter().position(|member| member.name == name);
        index.ok_or_else(|| ClusterError(format!("there is no member '{name}'")))
    }

    fn spawn(&mut self, index: usize) -> Result<(), ClusterError> {
        let member = &mut self.members[index];
        let started = member.spawn(&self.executable);
        started.map_err(error_context(format!("{} cannot be started", member.name)))
    }
}

fn prepare_agent(
    executable: &Path,
    shape: &Shape,
    ports: Ports,
    members: &mut [Member],
) -> Result<LocalAgent, ClusterError> {
    let nodes = members.iter().filter(|m| m.role == MemberRole::Node);
    let commands = nodes.map(|member| {
        let mut args = member.flags.clone();
        args.push("--data-dir".to_string());
        args.push(member.dir.display().to_string());
        (member.name.clone(), args)
    });
    let managers = members.iter().filter(|m| m.role == MemberRole::Manager);
    let managers: Vec<String> = managers
        .map(|m| format!("127.0.0.1:{}", m.ports.internal))
        .collect();
    let commands: Vec<_> = commands.collect();
    let agent = LocalAgent::prepare(executable, shape, ports, &commands, &managers)
        .map_err(error_context("the agent's config cannot be written"))?;
    let nodes = members.iter_mut().filter(|m| m.role == MemberRole::Node);
    nodes.for_each(|member| member.log = agent.log_of(&member.name));
    Ok(agent)
}

fn kill_now(name: &str, pid: u32) -> Result<(), ClusterError> {
    let pid = Pid::from_raw(pid.cast_signed());
    let pid = pid.ok_or_else(|| ClusterError(format!("{name} does not run")))?;
    kill_process(pid, Signal::KILL).map_err(error_context(format!("{name} cannot be killed")))
}

/// Returns the pid of a different process that serves the member's port, if any. Earlier versions do not report their
/// pid.
async fn other_process(tls: Option<&Tls>, member: &Member) -> Option<u64> {
    let ours = u64::from(member.pid()?);
    let status = status_of(tls, member).await?;
    status["pid"].as_u64().filter(|pid| *pid != ours)
}

fn ensure_running(member: &mut Member) -> Result<(), ClusterError> {
    let Some(status) = member.exited() else {
        return Ok(());
    };
    let (name, last_line) = (&member.name, member.last_line());
    Err(ClusterError(format!(
        "{name} ended ({status}): {last_line}"
    )))
}

/// Returns `None` if the member does not respond, and null if its response is no JSON.
async fn status_of(tls: Option<&Tls>, member: &Member) -> Option<serde_json::Value> {
    let response = http::probe(tls, member.ports.admin, "/status").await;
    Some(serde_json::from_str(&response.ok()?.1).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_gets_the_next_ten_ports_and_all_manager_addresses() {
        let mut shape = Shape::new(3, 0, "/data");
        shape.sites = vec![("eu".to_string(), 2), ("us".to_string(), 1)];
        let cluster = LocalCluster::prepare(&shape).unwrap();
        let names: Vec<&str> = cluster
            .members()
            .iter()
            .map(|member| member.name.as_str())
            .collect();
        assert_eq!(
            names,
            [
                "manager-1",
                "manager-2",
                "manager-3",
                "node-1",
                "node-2",
                "node-3"
            ]
        );
        let last = cluster.member("node-3").unwrap();
        assert_eq!(last.site, "us");
        assert_eq!(last.endpoint(), "http://127.0.0.1:7470");
        assert_eq!(
            last.flags[..3],
            [
                "node",
                "--site=us",
                "--managers=127.0.0.1:7421,127.0.0.1:7431,127.0.0.1:7441"
            ]
        );
        let initial = "--initial-managers=1@127.0.0.1:7421,2@127.0.0.1:7431,3@127.0.0.1:7441";
        assert!(cluster.members()[1].flags.contains(&initial.to_string()));
        assert!(cluster.members()[1].flags.contains(&"--id=2".to_string()));
        shape.port_base = 65_500;
        assert!(LocalCluster::prepare(&shape).is_err());
    }

    #[tokio::test]
    async fn another_cluster_on_the_same_ports_is_not_taken_for_this_one() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let shape = Shape {
            port_base: taken.local_addr().unwrap().port(),
            executable: Some(PathBuf::from("/bin/false")),
            ..Shape::new(1, 0, "/data")
        };
        let refused = LocalCluster::start(&shape).unwrap_err().to_string();
        let port = format!("127.0.0.1:{}, a port of manager-1", shape.port_base);
        assert!(refused.starts_with(&port), "{refused}");

        // This process responds on the port in place of the child.
        let mut cluster = LocalCluster::prepare(&shape).unwrap();
        let member = &mut cluster.members[0];
        let waits = tokio::process::Command::new("sleep")
            .arg("60")
            .kill_on_drop(true)
            .spawn();
        member.child = Some(waits.unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        member.ports.admin = listener.local_addr().unwrap().port();
        let (_stopper, stop) = understudy_runtime::process::stopper();
        tokio::spawn(understudy_runtime::admin::Admin::default().serve(listener, 16, stop));
        let other = other_process(None, member).await;
        assert_eq!(other, Some(u64::from(std::process::id())));
    }
}
