//! One process of a local cluster: its flags, its directory, its log, and the child process while it runs.

use super::{Ports, Shape};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use tokio::process::{Child, Command};
use understudy_runtime::machine;
use understudy_runtime::tls::Tls;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    Manager,
    Node,
}

/// One process of the cluster, running or not.
#[derive(Debug)]
pub struct Member {
    /// The name, such as `manager-1` or `node-2`. It is also the name of the member's directory and, with `.log`, of
    /// its log.
    pub name: String,
    pub role: MemberRole,
    pub site: String,
    pub ports: Ports,
    pub dir: PathBuf,
    pub log: PathBuf,
    pub(super) flags: Vec<String>,
    machine: Option<String>,
    pub(super) child: Option<Child>,
}

impl Member {
    /// Creates a member without flags.
    pub(super) fn new(
        dir: &Path,
        name: String,
        role: MemberRole,
        site: &str,
        ports: Ports,
    ) -> Member {
        Member {
            role,
            site: site.to_string(),
            ports,
            dir: dir.join(&name),
            log: dir.join(format!("{name}.log")),
            flags: Vec::new(),
            machine: None,
            child: None,
            name,
        }
    }

    /// Returns the endpoint for clients.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.public)
    }

    /// Returns the pid while the process runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    pub(super) fn spawn(&mut self, executable: &Path) -> io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        let mut command = in_background(executable, &self.log)?;
        command
            .args(&self.flags)
            .arg("--data-dir")
            .arg(&self.dir)
            .envs(self.machine.iter().map(|it| (machine::VARIABLE, it)))
            .kill_on_drop(true);
        self.child = Some(command.spawn()?);
        Ok(())
    }

    /// Returns the exit status if the process has exited.
    pub(super) fn exited(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut()?;
        child.try_wait().ok().flatten()
    }

    pub(super) fn signal(&self, signal: Signal) {
        let pid = self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let Some(pid) = pid else { return };
        // The process may have exited already.
        let _ = kill_process(pid, signal);
        if signal == Signal::STOP {
            // The other threads keep serving until the kernel has scheduled the thread that got the signal.
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            let _ = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), stopped));
        }
    }

    /// Returns the last non-empty line of the log.
    pub(super) fn last_line(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines = text.lines().rev();
        let mut non_empty = lines.filter(|line| !line.trim().is_empty());
        let line = non_empty.next().unwrap_or("the log is empty");
        line.trim_start_matches("error: ").to_string()
    }
}

/// Sets the members' flags. Every process gets the addresses of all managers, so all ports must be assigned first.
pub(super) fn assign_flags(shape: &Shape, members: &mut [Member]) {
    let managers: Vec<String> = members
        .iter()
        .filter(|member| member.role == MemberRole::Manager)
        .map(|member| format!("127.0.0.1:{}", member.ports.internal))
        .collect();
    let initial = managers
        .iter()
        .zip(1..)
        .map(|(address, id)| format!("{id}@{address}"));
    let initial = initial.collect::<Vec<_>>().join(",");
    let mut id = 0;
    for member in members {
        let (subcommand, mut flags, extra) = match member.role {
            MemberRole::Manager => {
                id += 1;
                let flags = vec![
                    format!("--id={id}"),
                    format!("--initial-managers={initial}"),
                ];
                ("manager", flags, &shape.manager_flags)
            }
            MemberRole::Node => {
                member.machine.clone_from(&shape.node_machine);
                let flags = vec![
                    format!("--site={}", member.site),
                    format!("--managers={}", managers.join(",")),
                ];
                ("node", flags, &shape.node_flags)
            }
        };
        flags.insert(0, subcommand.to_string());
        flags.push(format!("--name={}", member.name));
        flags.push(format!("--port-base={}", member.ports.public));
        if !(shape.agent && member.role == MemberRole::Node) {
            flags.push("--exit-with-parent".to_string());
        }
        flags.extend(extra.iter().cloned());
        let tls = shape.tls.iter();
        flags.extend(tls.map(|tls| format!("--tls-cert={}", certificate(tls))));
        member.flags = flags;
    }
}

/// Builds a command for a background process that writes to `log`. The process inherits neither `UNDERSTUDY_` variables
/// nor terminal signals.
pub fn in_background(executable: &Path, log: &Path) -> io::Result<Command> {
    let log = OpenOptions::new().create(true).append(true).open(log)?;
    let mut command = Command::new(executable);
    command
        // Only this process holds the pipe's other end, so the child sees EOF when this process exits.
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Keep Ctrl-C from reaching the children directly. This process stops them in order.
        .process_group(0);
    for (name, _) in std::env::vars_os() {
        // Variables that are meant for a client or another server must not affect the children.
        if name.to_string_lossy().starts_with("UNDERSTUDY_") {
            command.env_remove(name);
        }
    }
    command.env(machine::SHARED_VARIABLE, "1");
    Ok(command)
}

/// Returns the certificate's path, for a flag.
pub(super) fn certificate(tls: &Tls) -> String {
    tls.files().certificate.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_frozen_process_has_stopped_when_the_call_returns() {
        let ports = Ports {
            public: 0,
            internal: 0,
            admin: 0,
        };
        let mut member = Member::new(Path::new(""), String::new(), MemberRole::Node, "", ports);
        let child = Command::new("sleep").arg("60").kill_on_drop(true).spawn();
        member.child = Some(child.unwrap());
        let status = format!("/proc/{}/status", member.pid().unwrap());
        for _ in 0..1_000 {
            member.signal(Signal::STOP);
            let status = std::fs::read_to_string(&status).unwrap();
            assert!(status.contains("T (stopped)"), "{status}");
            member.signal(Signal::CONT);
        }
    }
}
