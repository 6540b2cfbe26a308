//! One process of a local cluster: its flags, its folder, its log, and the child process while it runs.

use super::{Ports, Shape};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use tokio::process::{Child, Command};
use understudy_ports::machine;
use understudy_ports::tls::Tls;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    Manager,
    Node,
}

/// One process of the cluster, running or not.
#[derive(Debug)]
pub struct Member {
    /// manager-1, node-2: also the name of its folder, and with `.log` of its log.
    pub name: String,
    pub role: MemberRole,
    pub site: String,
    pub ports: Ports,
    pub folder: PathBuf,
    pub log: PathBuf,
    pub(super) flags: Vec<String>,
    machine: Option<String>,
    pub(super) child: Option<Child>,
}

impl Member {
    /// One that has no flags yet.
    pub(super) fn new(
        folder: &Path,
        name: String,
        role: MemberRole,
        site: &str,
        ports: Ports,
    ) -> Member {
        Member {
            role,
            site: site.to_string(),
            ports,
            folder: folder.join(&name),
            log: folder.join(format!("{name}.log")),
            flags: Vec::new(),
            machine: None,
            child: None,
            name,
        }
    }

    /// Where clients reach it.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.public)
    }

    /// Its process id while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    pub(super) fn spawn(&mut self, executable: &Path) -> io::Result<()> {
        std::fs::create_dir_all(&self.folder)?;
        let mut command = in_background(executable, &self.log)?;
        command
            .args(&self.flags)
            .arg("--data-dir")
            .arg(&self.folder)
            .envs(self.machine.iter().map(|it| (machine::VARIABLE, it)))
            .kill_on_drop(true);
        self.child = Some(command.spawn()?);
        Ok(())
    }

    /// How it ended, if it did.
    pub(super) fn exited(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut()?;
        child.try_wait().ok().flatten()
    }

    pub(super) fn signal(&self, signal: Signal) {
        let pid = self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        if let Some(pid) = pid {
            // It may be gone already.
            let _ = kill_process(pid, signal);
        }
    }

    /// What its log ends with.
    pub(super) fn last_line(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines = text.lines().rev();
        let mut telling = lines.filter(|line| !line.trim().is_empty());
        let line = telling.next().unwrap_or("it said nothing");
        line.trim_start_matches("error: ").to_string()
    }
}

/// Every process is told of all managers, so all ports have to be known first.
pub(super) fn give_flags(shape: &Shape, members: &mut [Member]) {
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
        let (verb, mut flags, more) = match member.role {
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
        flags.insert(0, verb.to_string());
        flags.push(format!("--name={}", member.name));
        flags.push(format!("--port-base={}", member.ports.public));
        if !(shape.agent && member.role == MemberRole::Node) {
            flags.push("--exit-with-parent".to_string());
        }
        flags.extend(more.iter().cloned());
        let tls = shape.tls.iter();
        flags.extend(tls.map(|tls| format!("--tls-cert={}", certificate(tls))));
        member.flags = flags;
    }
}

/// A command whose process runs beside this one, writes to that log, and hears of our settings and signals through us alone.
pub fn in_background(executable: &Path, log: &Path) -> io::Result<Command> {
    let log = OpenOptions::new().create(true).append(true).open(log)?;
    let mut command = Command::new(executable);
    command
        // Only we hold the other end, so it ends with us.
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Ctrl-C on the terminal is for us; the children hear of it from us, in order.
        .process_group(0);
    for (name, _) in std::env::vars_os() {
        // What is set for a client or another server must not change these.
        if name.to_string_lossy().starts_with("UNDERSTUDY_") {
            command.env_remove(name);
        }
    }
    Ok(command)
}

/// As a flag names it.
pub(super) fn certificate(tls: &Tls) -> String {
    tls.files().certificate.display().to_string()
}
