//! Clusters of real processes on this machine, for `understudy dev`, the demo, the benchmarks and the tests: start, kill, restart
//! and stop them, and ask whether they are ready.
//!
//! Each member is a child process of its own executable on loopback, with its data and its log in one folder. A child
//! ends when this process does, however that ends: it holds the read end of a pipe that only we hold open. The order of
//! ports: managers first, then nodes, each process the next ten from the base on.
//!
//! | file | has |
//! |---|---|
//! | `member.rs`, `agent.rs`, `ports.rs`, `http.rs` | what a cluster is made of |
//! | `temporary.rs` | one in a folder that goes when it does |
//! | `ready.rs`, `bulk_load.rs`, `read_back.rs` | what its clients do before a test and after it |
//! | `faults.rs`, `load_monitor.rs` | faults under load, and how long clients felt them |
//! | `throttle.rs` | a link with limited bandwidth |

mod agent;
pub mod bulk_load;
pub mod faults;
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

use member::give_flags;
use ports::ports_from;
use rustix::process::{Pid, Signal, kill_process};
use std::fmt;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_ports::admin::DISK_FULL;
use understudy_ports::tls::Tls;

/// How long a clean stop may take before it is a kill.
pub const STOP_LIMIT: Duration = Duration::from_secs(8);

/// What a cluster consists of.
#[derive(Clone, Debug)]
pub struct Shape {
    pub managers: u16,
    /// Sites with how many nodes are there. One site without a name: `[("", 3)]`.
    pub sites: Vec<(String, u16)>,
    /// Everything that the processes write is in here.
    pub folder: PathBuf,
    /// The first port; 0 takes free ones.
    pub port_base: u16,
    /// Further flags of every manager, and of every node.
    pub manager_flags: Vec<String>,
    pub node_flags: Vec<String>,
    /// The machine that nodes without an agent simulate, as [`understudy_ports::machine`] describes it. `None`: the real one.
    pub node_machine: Option<String>,
    /// `None`: the executable of this process.
    pub executable: Option<PathBuf>,
    /// An agent starts the nodes and restarts them.
    pub agent: bool,
    /// The certificate of all processes, with which they are also asked whether they are ready. `None`: plain text.
    pub tls: Option<Tls>,
}

impl Shape {
    /// `managers` managers, `nodes` nodes in one site, default ports.
    pub fn new(managers: u16, nodes: u16, folder: impl Into<PathBuf>) -> Shape {
        Shape {
            managers,
            sites: vec![(String::new(), nodes)],
            folder: folder.into(),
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

/// Why a cluster cannot do what was asked, in one line.
#[derive(Debug)]
pub struct ClusterError(pub String);

impl fmt::Display for ClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ClusterError {}

fn failed<E: fmt::Display>(what: impl fmt::Display) -> impl FnOnce(E) -> ClusterError {
    move |error| ClusterError(format!("{what}: {error}"))
}

/// The processes. Dropping it kills them.
#[derive(Debug)]
pub struct LocalCluster {
    executable: PathBuf,
    members: Vec<Member>,
    agent: Option<LocalAgent>,
    tls: Option<Tls>,
}

impl LocalCluster {
    /// Chooses ports and starts every process. Nobody is waited for.
    pub fn start(shape: &Shape) -> Result<LocalCluster, ClusterError> {
        let mut cluster = LocalCluster::prepare(shape)?;
        cluster.find_taken_port()?;
        for index in 0..cluster.members.len() {
            if !cluster.is_agents(index) {
                cluster.spawn(index)?;
            }
        }
        if let Some(agent) = &mut cluster.agent {
            agent
                .start()
                .map_err(failed("the agent cannot be started"))?;
        }
        Ok(cluster)
    }

    /// Before anything is started: else the others would have to be stopped again.
    fn find_taken_port(&self) -> Result<(), ClusterError> {
        for member in &self.members {
            for port in member.ports.all() {
                let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
                let name = &member.name;
                bound.map_err(failed(format!("127.0.0.1:{port}, a port of {name}")))?;
            }
        }
        Ok(())
    }

    /// The members, with their ports, and no process yet.
    pub fn prepare(shape: &Shape) -> Result<LocalCluster, ClusterError> {
        let executable = match &shape.executable {
            Some(path) => path.clone(),
            None => std::env::current_exe().map_err(failed("this program cannot find itself"))?,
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
            members.push(Member::new(&shape.folder, name, role, site, ports));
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
        give_flags(shape, &mut members);
        let agent = match ports.next().filter(|_| shape.agent) {
            Some(ports) => Some(prepare_agent(&executable, shape, ports, &mut members)?),
            None => None,
        };
        Ok(LocalCluster {
            executable,
            members,
            agent,
            tls: shape.tls.clone(),
        })
    }

    /// The agent of the nodes, if there is one.
    pub fn agent(&mut self) -> Option<&mut LocalAgent> {
        self.agent.as_mut()
    }

    /// Whether the agent starts that member, and not we.
    fn is_agents(&self, index: usize) -> bool {
        self.agent.is_some() && self.members[index].role == MemberRole::Node
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Where clients may begin: every process.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Member::endpoint).collect()
    }

    /// Waits until every process says so on `/readyz`, or tells which does not.
    pub async fn wait_ready(&mut self, limit: Duration) -> Result<(), ClusterError> {
        let until = Instant::now() + limit;
        for index in 0..self.members.len() {
            self.wait_index(index, until).await?;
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
            if let Some(status) = member.exited() {
                return Err(ClusterError(format!(
                    "{} ended ({status}): {}",
                    member.name,
                    member.last_line()
                )));
            }
            let answer = http_get_over(tls.as_ref(), member.ports.admin, "/readyz").await;
            let waits = match answer {
                Ok((200, _)) => match other_process(tls.as_ref(), member).await {
                    None => return Ok(()),
                    Some(other) => format!("process {other} has its port"),
                },
                // It has started; room is made by deleting, which needs the cluster.
                Ok((_, body)) if body.trim() == format!("not ready: {DISK_FULL}") => return Ok(()),
                Ok((_, body)) => body.trim().to_string(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= until {
                let log = member.log.display();
                return Err(ClusterError(format!(
                    "{} is not ready ({waits}); its log is {log}",
                    member.name
                )));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Its process id while it runs; of what an agent started the agent is asked.
    pub async fn pid_of(&self, name: &str) -> Result<Option<u32>, ClusterError> {
        let index = self.index(name)?;
        match self.agent.as_ref().filter(|_| self.is_agents(index)) {
            Some(agent) => agent
                .pid_of(name)
                .await
                .map_err(failed("the agent does not answer")),
            None => Ok(self.members[index].pid()),
        }
    }

    /// Ends a process without a word (SIGKILL), and waits until it is gone. What an agent started is not waited for.
    pub async fn kill(&mut self, name: &str) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        if self.is_agents(index) {
            return match self.pid_of(name).await? {
                Some(pid) => kill_now(name, pid),
                None => Ok(()),
            };
        }
        if let Some(mut child) = self.members[index].child.take() {
            child
                .kill()
                .await
                .map_err(failed(format!("{name} cannot be killed")))?;
        }
        Ok(())
    }

    /// The same for a process whose id the caller knows: nobody has to be asked before it dies.
    pub async fn kill_known(&mut self, name: &str, pid: u32) -> Result<(), ClusterError> {
        match self.is_agents(self.index(name)?) {
            true => kill_now(name, pid),
            false => self.kill(name).await,
        }
    }

    /// Ends a process cleanly (SIGTERM); what takes too long is killed. `true`: it ended cleanly.
    pub async fn stop_member(&mut self, name: &str) -> Result<bool, ClusterError> {
        let index = self.index(name)?;
        self.members[index].signal(Signal::TERM);
        let unclean = self.wait_end(index, Instant::now() + STOP_LIMIT).await;
        Ok(unclean.is_none())
    }

    /// Gives one member a further flag, from its next start on.
    pub fn add_flag(&mut self, name: &str, flag: String) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        self.members[index].flags.push(flag);
        Ok(())
    }

    /// Starts a process again that has ended, with the same folder and ports.
    pub fn restart(&mut self, name: &str) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        if self.is_agents(index) {
            // The agent does it by itself.
            return Ok(());
        }
        if self.members[index].exited().is_none() && self.members[index].child.is_some() {
            return Err(ClusterError(format!("{name} still runs")));
        }
        self.spawn(index)
    }

    /// Any signal, for tests that freeze a process.
    pub fn signal(&self, name: &str, signal: Signal) -> Result<(), ClusterError> {
        let index = self.index(name)?;
        self.members[index].signal(signal);
        Ok(())
    }

    /// Members that ended since this was asked last, with how.
    pub fn ended(&mut self) -> Vec<(String, ExitStatus)> {
        let mut ended = Vec::new();
        for member in &mut self.members {
            if let Some(status) = member.exited() {
                member.child = None;
                ended.push((member.name.clone(), status));
            }
        }
        ended
    }

    /// Ends all cleanly, nodes first so that they can hand over; what takes too long is killed. Tells of each that
    /// did not end cleanly.
    pub async fn stop(mut self) -> Vec<String> {
        let mut unclean = Vec::new();
        if let Some(agent) = &mut self.agent {
            agent.stop(STOP_LIMIT).await;
        }
        for role in [MemberRole::Node, MemberRole::Manager] {
            let of_role = |member: &Member| member.role == role;
            for member in self.members.iter().filter(|member| of_role(member)) {
                member.signal(Signal::TERM);
            }
            let until = Instant::now() + STOP_LIMIT;
            for index in 0..self.members.len() {
                if of_role(&self.members[index]) {
                    unclean.extend(self.wait_end(index, until).await);
                }
            }
        }
        unclean
    }

    /// Says what went wrong, unless it ended by itself before that and well.
    async fn wait_end(&mut self, index: usize, until: Instant) -> Option<String> {
        let member = &mut self.members[index];
        let mut child = member.child.take()?;
        let how = match tokio::time::timeout_at(until, child.wait()).await {
            Ok(Ok(status)) if status.success() => return None,
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                // It is gone already when this fails.
                let _ = child.kill().await;
                "killed, because its clean end took too long".to_string()
            }
        };
        let last = member.last_line();
        Some(format!("{}: {how}; its log ends with: {last}", member.name))
    }

    fn index(&self, name: &str) -> Result<usize, ClusterError> {
        let index = self.members.iter().position(|member| member.name == name);
        index.ok_or_else(|| ClusterError(format!("there is no member '{name}'")))
    }

    fn spawn(&mut self, index: usize) -> Result<(), ClusterError> {
        let member = &mut self.members[index];
        let started = member.spawn(&self.executable);
        started.map_err(failed(format!("{} cannot be started", member.name)))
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
        let mut words = member.flags.clone();
        words.push("--data-dir".to_string());
        words.push(member.folder.display().to_string());
        (member.name.clone(), words)
    });
    let managers = members.iter().filter(|m| m.role == MemberRole::Manager);
    let managers: Vec<String> = managers
        .map(|m| format!("127.0.0.1:{}", m.ports.internal))
        .collect();
    let commands: Vec<_> = commands.collect();
    let agent = LocalAgent::prepare(executable, shape, ports, &commands, &managers)
        .map_err(failed("the agent's config cannot be written"))?;
    let nodes = members.iter_mut().filter(|m| m.role == MemberRole::Node);
    nodes.for_each(|member| member.log = agent.log_of(&member.name));
    Ok(agent)
}

fn kill_now(name: &str, pid: u32) -> Result<(), ClusterError> {
    let pid = Pid::from_raw(pid.cast_signed());
    let pid = pid.ok_or_else(|| ClusterError(format!("{name} does not run")))?;
    kill_process(pid, Signal::KILL).map_err(failed(format!("{name} cannot be killed")))
}

/// Who answers on the member's port in its place. A process of an earlier version does not say who it is.
async fn other_process(tls: Option<&Tls>, member: &Member) -> Option<u64> {
    let ours = u64::from(member.pid()?);
    let (_, status) = http_get_over(tls, member.ports.admin, "/status")
        .await
        .ok()?;
    let status: serde_json::Value = serde_json::from_str(&status).ok()?;
    status["pid"].as_u64().filter(|pid| *pid != ours)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_gets_the_next_ten_ports_and_hears_of_all_managers() {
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

        // This process answers on the port in place of the child.
        let mut cluster = LocalCluster::prepare(&shape).unwrap();
        let member = &mut cluster.members[0];
        let waits = tokio::process::Command::new("sleep")
            .arg("60")
            .kill_on_drop(true)
            .spawn();
        member.child = Some(waits.unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        member.ports.admin = listener.local_addr().unwrap().port();
        let (_stopper, stop) = understudy_ports::process::stopper();
        tokio::spawn(understudy_ports::admin::Admin::default().serve(listener, 16, stop));
        let other = other_process(None, member).await;
        assert_eq!(other, Some(u64::from(std::process::id())));
    }
}
