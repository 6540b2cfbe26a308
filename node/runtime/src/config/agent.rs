//! The settings of an agent.

use super::address::Checks;
use super::section::section;
use super::{
    AuditSettings, LogSettings, PerClient, Problem, TlsSettings, check_remote_address, split_words,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

section! {
    /// Where an agent listens.
    pub struct AgentListen {
        /// For managers, and for `understudy agent list`: gRPC. host:port; port 0 takes a free one.
        internal: String = "127.0.0.1:7423".to_string(),
        /// For metrics, health and status: HTTP.
        admin: String = "127.0.0.1:7424".to_string(),
    }
}

section! {
    /// The address at which the managers reach an agent. Empty: its listen address.
    pub struct AgentAdvertise {
        /// host:port at which managers reach the agent. Empty: listen.internal.
        internal: String = String::new(),
    }
}

// The restart delay backs off exponentially, from `first_ms` up to the maximum `most_ms`.
section! {
    /// How long an agent waits before it restarts a process that has ended.
    pub struct AgentRestart {
        /// The pause before a process that ended is started again. The pause doubles each further time.
        first_ms: u64 = 250 => 1..=600_000,
        /// The longest such pause. At least restart.first_ms.
        most_ms: u64 = 30_000 => 0..=3_600_000,
        /// If a process has run for this long, its next pause is restart.first_ms again.
        stable_ms: u64 = 10_000 => 0..=86_400_000,
    }
}

section! {
    /// An agent: it starts the processes of its machine, restarts them, and notifies the managers at once when one
    /// ends.
    pub struct AgentConfig {
        /// Has to be set: the directory that holds everything this process writes.
        data_dir: PathBuf = PathBuf::new(),
        /// host:port of the internal ports of some managers. The agent notifies all managers when a process has ended.
        /// Empty: no notifications.
        managers: Vec<String> = Vec::new(),
        /// Has to be set: the processes, name = "command line". Quotes work as in a shell, but nothing else of a shell does. The word
        /// understudy at the beginning means the agent's own executable. A script has to end with exec, so that it becomes the process
        /// itself.
        processes: BTreeMap<String, String> = BTreeMap::new(),
        /// Listen beyond loopback also in plain text, without authentication: others can then stop and start the processes.
        insecure: bool = false,
        /// Stop the processes whenever the agent is stopped. Otherwise they keep running, and the next agent takes them
        /// over, unless the machine or the container stops.
        stop_with_agent: bool = false,
        /// A process that is stopped and does not end within this time is killed.
        stop_timeout_ms: u64 = 10_000 => 1..=600_000,
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// The audit log.
        audit: AuditSettings = AuditSettings::default(),
        /// Pauses before restarts.
        restart: AgentRestart = AgentRestart::default(),
        /// Where to listen.
        listen: AgentListen = AgentListen::default(),
        /// The address at which managers reach the agent.
        advertise: AgentAdvertise = AgentAdvertise::default(),
        /// Limits for one client.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
    }
}

// A node uses `launch_id` only if it is the direct child of the agent with this `pid`, since only then does the agent
// see it exit.
impl AgentConfig {
    /// Returns all problems of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.data_dir(&self.data_dir);
        for manager in &self.managers {
            checks.report("managers", check_remote_address(manager).err().as_ref());
        }
        let has_process = !self.processes.is_empty();
        checks.require(
            "processes",
            has_process,
            "has to name a process: name = \"command line\"",
        );
        for (name, command) in &self.processes {
            let key = format!("processes.{name}");
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
            let is_valid =
                name.len() <= 100 && name.chars().all(is_allowed) && !name.starts_with('.');
            let why = "a name has at most 100 letters, digits, '-', '_' and '.', and does not begin with '.'";
            checks.require(&key, is_valid && !name.is_empty(), why);
            checks.report(&key, split_words(command).err().as_ref());
        }
        checks.tls(&self.tls);
        let listen = &self.listen;
        for (key, address) in [
            ("listen.internal", &listen.internal),
            ("listen.admin", &listen.admin),
        ] {
            checks.listen_address(key, address, self.insecure, &self.tls);
        }
        checks.advertised(
            "advertise.internal",
            &self.advertise.internal,
            "listen.internal",
            &listen.internal,
        );
        checks.numbers(self);
        let is_ordered = self.restart.most_ms >= self.restart.first_ms;
        checks.require(
            "restart.most_ms",
            is_ordered,
            "has to be at least restart.first_ms",
        );
        checks.log(&self.log);
        checks.problems()
    }
}
