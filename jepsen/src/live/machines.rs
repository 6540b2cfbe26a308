//! All processes of a run, each in its sandbox, and the network between them.
//!
//! Either each process and the harness have their own network namespace, and every packet passes through [`Network`];
//! or all use the machine's loopback, and network faults are impossible.

use super::clock::Clock;
use super::disk::Disk;
use super::network::Network;
use super::process::{Process, Start};
use super::sandbox::{Sandbox, own_network};
use super::system::{Host, Member, System};
use crate::rng::{Purpose, SeededRng};
use anyhow::{Context, bail};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;

/// The subnet of a run. Runs are isolated from each other, so all use the same addresses.
const SUBNET: [u8; 3] = [10, 86, 83];
/// The last byte of the harness's address. The members' addresses follow.
const HARNESS_HOST: u8 = 1;
const PORT: u16 = 7420;
/// The port range on loopback. It is below the ephemeral ports, so that a restarted process finds its ports free.
const PORTS_FROM: u64 = 20_000;
const PORTS_TO: u64 = 32_000;
const NOT_REQUESTED: &str = "none was made for this run";

pub struct Machines {
    members: Vec<Member>,
    hosts: Vec<Host>,
    processes: Vec<Process>,
    network: Option<Network>,
    /// One disk per process, or the reason why there are none.
    disks: Result<Vec<Disk>, String>,
    clocks: Result<Vec<Clock>, String>,
    _port_reservations: Vec<UnixListener>,
}

/// The optional per-process resources that a run needs.
#[derive(Clone, Copy, Default, Debug)]
pub struct Isolation {
    /// Each process has a disk of its own.
    pub disks: bool,
    /// Each process has its own wall clock.
    pub clocks: bool,
}

/// The TUN device of the harness's network namespace.
pub struct HarnessDevice(OwnedFd);

/// Gives the calling thread, and all threads that it starts, the harness's end of the network.
pub fn enter_network() -> anyhow::Result<HarnessDevice> {
    own_network(address(0)).map(HarnessDevice)
}

/// The address of a member, numbered from 1. Number 0 is the harness.
fn address(number: usize) -> Ipv4Addr {
    let [a, b, c] = SUBNET;
    Ipv4Addr::new(a, b, c, HARNESS_HOST + number as u8)
}

impl Machines {
    /// Makes the sandboxes. `device`: from [`enter_network`], or `None` to stay on loopback.
    pub fn new(
        system: &dyn System,
        dir: &Path,
        device: Option<HarnessDevice>,
        isolation: Isolation,
        seed: u64,
    ) -> anyhow::Result<Machines> {
        let members = system.members();
        if members.len() > 200 {
            bail!("{} processes are too many; the limit is 200", members.len());
        }
        let data = dir.join("data");
        std::fs::create_dir_all(&data)?;
        allow_traversal(dir)?;
        allow_traversal(&data)?;
        let mut rng = SeededRng::new(seed, Purpose::Packets, 1);
        let mut hosts = Vec::new();
        let mut sandboxes = Vec::new();
        let mut ends = Vec::new();
        let mut held = Vec::new();
        let mut disks = requested(isolation.disks);
        for (number, member) in (1..).zip(&members) {
            let (address, port) = match device {
                Some(_) => (address(number), PORT),
                None => (Ipv4Addr::LOCALHOST, free_ports(&mut rng, &mut held)?),
            };
            let mut host = Host {
                address,
                port,
                folder: data.join(&member.name),
                log: dir.join(format!("{}.log", member.name)),
            };
            std::fs::create_dir_all(&host.folder)?;
            if try_add(&mut disks, || Disk::mount(&host.folder))? {
                // The root of a file system is not empty (`lost+found`).
                host.folder = host.folder.join("data");
                std::fs::create_dir(&host.folder)?;
            }
            hosts.push(host);
            if device.is_some() {
                let (sandbox, device) = Sandbox::isolated(&member.name, address)?;
                ends.push((address, device));
                sandboxes.push(sandbox);
            } else {
                sandboxes.push(Sandbox::on_host_network(&member.name)?);
            }
        }
        let network = match device {
            Some(HarnessDevice(device)) => {
                // Links use member indexes, so the harness comes last.
                ends.push((address(0), device));
                let rng = SeededRng::new(seed, Purpose::Packets, 0);
                Some(Network::start(ends, rng)?)
            }
            None => None,
        };
        let mut clocks = requested(isolation.clocks);
        for member in &members {
            let file = dir.join(format!("{}.clock", member.name));
            try_add(&mut clocks, || Clock::new(file))?;
        }
        let mut machines = Machines {
            members,
            processes: Vec::new(),
            hosts,
            network,
            disks,
            clocks,
            _port_reservations: held,
        };
        for (member, sandbox) in sandboxes.into_iter().enumerate() {
            let start = machines.start_of(system, member);
            machines.processes.push(Process::new(sandbox, start));
        }
        Ok(machines)
    }

    /// Returns the system's current start command for the member, plus the environment of its clock.
    pub fn start_of(&self, system: &dyn System, member: usize) -> Start {
        let mut start = system.start_of(member, &self.hosts);
        if let Ok(clock) = self.clock(member) {
            start.environment.extend(clock.environment());
        }
        start
    }

    /// Returns the member's disk, or the reason why it has none.
    pub fn disk(&self, member: usize) -> Result<&Disk, String> {
        self.disks
            .as_ref()
            .map(|disks| &disks[member])
            .map_err(Clone::clone)
    }

    pub fn clock(&self, member: usize) -> Result<&Clock, String> {
        self.clocks
            .as_ref()
            .map(|clocks| &clocks[member])
            .map_err(Clone::clone)
    }

    /// Describes the requested resources that are unavailable on this machine.
    pub fn missing_resources(&self) -> Vec<String> {
        let disks = self
            .disks
            .as_ref()
            .err()
            .filter(|why| *why != NOT_REQUESTED);
        let clocks = self
            .clocks
            .as_ref()
            .err()
            .filter(|why| *why != NOT_REQUESTED);
        let missing = [("disks", disks), ("clocks", clocks)].into_iter();
        missing
            .filter_map(|(what, why)| Some(format!("faults of {what} are skipped: {}", why?)))
            .collect()
    }

    /// Returns a warning if the disks have no cache that a power loss could discard.
    pub(super) fn missing_cache(&self) -> Option<String> {
        self.disks.iter().flatten().find_map(|disk| {
            Some(format!(
                "warning: the disks had no volatile cache ({}), so the power losses could not detect errors with torn \
                 writes, or a missing sync after direct I/O or after the kernel's writeback",
                disk.device().why_no_cache()?
            ))
        })
    }

    /// Runs the commands that prepare the members for their first start.
    pub(super) async fn initialize(&self, system: &dyn System) -> anyhow::Result<()> {
        for (number, member) in self.members.iter().enumerate() {
            if let Some((step, timeout)) = system.init_of(number, &self.hosts) {
                let done = self.processes[number].run_step(&step, timeout).await;
                done.with_context(|| format!("`init` of {}", member.name))?;
            }
        }
        Ok(())
    }

    pub async fn start_all(&self) -> anyhow::Result<()> {
        // A power loss must not undo the installation.
        self.disks.iter().flatten().try_for_each(Disk::sync)?;
        for (member, process) in self.members.iter().zip(&self.processes) {
            process.start().await.with_context(|| member.name.clone())?;
        }
        Ok(())
    }

    /// Fails if a member's port is served by a process that faults cannot reach.
    pub fn check_servers(&self) -> anyhow::Result<()> {
        for (member, host) in self.hosts.iter().enumerate() {
            if self.processes[member].server_is_outside(host.port) {
                bail!(
                    "{}: the process on port {} does not descend from the start command, so kills and pauses would miss it; \
                     start the server directly, not through Docker or a service manager",
                    self.members[member].name,
                    host.port
                );
            }
        }
        Ok(())
    }

    /// Returns the members that listen on their TCP port.
    pub(super) fn listening(&self) -> Vec<usize> {
        let members = 0..self.members.len();
        members
            .filter(|member| self.processes[*member].port_is_open(self.hosts[*member].port))
            .collect()
    }

    /// Fails if fewer members listen than `before`. They may be other members, because a standby need not listen.
    pub(super) fn check_listening(&self, before: &[usize]) -> Result<(), String> {
        if before.is_empty() {
            return Ok(());
        }
        let now = self.listening();
        if now.len() >= before.len() {
            return Ok(());
        }
        let mut missing = before.to_vec();
        missing.retain(|member| !now.contains(member));
        Err(format!(
            "no server listens on the port of {}",
            self.names(&missing)
        ))
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    pub fn process(&self, member: usize) -> &Process {
        &self.processes[member]
    }

    pub fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// Returns `None` if the processes are on loopback.
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// The names of some members.
    pub fn names(&self, members: &[usize]) -> String {
        let names: Vec<&str> = members
            .iter()
            .map(|member| self.members[*member].name.as_str())
            .collect();
        names.join(", ")
    }

    pub fn in_group(&self, group: &str) -> Vec<usize> {
        let members = self.members.iter().enumerate();
        let members = members.filter(|(_, member)| member.group == group);
        members.map(|(index, _)| index).collect()
    }

    /// The groups, in the order of their first members.
    pub fn groups(&self) -> Vec<&'static str> {
        let mut groups = Vec::new();
        for member in &self.members {
            if !groups.contains(&member.group) {
                groups.push(member.group);
            }
        }
        groups
    }

    /// Resumes paused processes and starts those that are down.
    pub async fn heal(&self) -> anyhow::Result<()> {
        // The system must not be blamed for the data that such a disk lacks.
        if self
            .disks
            .iter()
            .flatten()
            .any(|disk| disk.device().is_off())
        {
            bail!("a disk was not mounted again after a power loss");
        }
        for (member, process) in self.members.iter().zip(&self.processes) {
            process
                .resume()
                .await
                .with_context(|| member.name.clone())?;
            if !process.is_running() {
                process.start().await.with_context(|| member.name.clone())?;
            }
        }
        Ok(())
    }

    /// Kills all processes. A clean shutdown would test nothing more.
    pub async fn end(&self) {
        for process in &self.processes {
            // The keeper continues to kill a process that survives this.
            let _ = process.kill().await;
        }
    }
}

/// Lets a server that drops root reach its data directory, whatever the umask.
fn allow_traversal(dir: &Path) -> std::io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let mode = dir.metadata()?.permissions().mode();
    std::fs::set_permissions(dir, PermissionsExt::from_mode(mode | 0o011))
}

/// Returns an empty list of resources to add to, or an error if the run did not request them.
fn requested<T>(requested: bool) -> Result<Vec<T>, String> {
    match requested {
        true => Ok(Vec::new()),
        false => Err(NOT_REQUESTED.to_string()),
    }
}

/// Adds a resource for the next process, and returns whether it did. If the first one fails, stores the reason instead.
fn try_add<T>(
    all: &mut Result<Vec<T>, String>,
    make: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<bool> {
    let Ok(made) = all else { return Ok(false) };
    match make() {
        Ok(one) => made.push(one),
        Err(why) if made.is_empty() => *all = Err(format!("{why:#}")),
        Err(why) => return Err(why),
    }
    Ok(all.is_ok())
}

/// Returns the start of a block of ten free loopback ports. An abstract socket reserves the block, so that no other run
/// takes it while its server is starting or killed. The local clusters of `understudy` use the same names.
fn free_ports(rng: &mut SeededRng, reserved: &mut Vec<UnixListener>) -> anyhow::Result<u16> {
    for _ in 0..10_000 {
        let port = ((PORTS_FROM + rng.below(PORTS_TO - PORTS_FROM)) / 10 * 10) as u16;
        let name = SocketAddr::from_abstract_name(format!("understudy-port-{port}"))?;
        let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
        if let Ok(reservation) = UnixListener::bind_addr(&name)
            && (port..port + 10).all(is_free)
        {
            reserved.push(reservation);
            return Ok(port);
        }
    }
    bail!("no free ports between {PORTS_FROM} and {PORTS_TO}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_is_free_for_its_server_but_not_for_another_run() {
        let mut reserved = Vec::new();
        let mut choose =
            || free_ports(&mut SeededRng::new(1, Purpose::Packets, 1), &mut reserved).unwrap();
        let port = choose();
        assert_ne!(choose(), port);
        // A process that another test forks can hold the probe's socket for a moment.
        assert!((0..1_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        }));
    }
}
