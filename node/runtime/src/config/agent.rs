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
        /// The host:port for gRPC calls from managers and from commands such as `understudy agent list`. Port 0 picks a
        /// free port.
        internal: String = "127.0.0.1:7423".to_string(),
        /// The host:port on which to serve metrics, health checks and status over HTTP.
        admin: String = "127.0.0.1:7424".to_string(),
    }
}

section! {
    /// The address at which the managers reach an agent. Empty: its listen address.
    pub struct AgentAdvertise {
        /// The host:port at which managers reach the agent. Empty: the same as listen.internal.
        internal: String = String::new(),
    }
}

section! {
    /// How long an agent waits before it restarts a process that has ended.
    pub struct AgentRestart {
        /// Delay before the agent restarts a process that has exited. The delay doubles with each further restart.
        first_ms: u64 = 250 => 1..=600_000,
        /// Maximum delay before a restart. Must be at least restart.first_ms.
        most_ms: u64 = 30_000 => 0..=3_600_000,
        /// When a process has run for this long, its restart delay is reset to restart.first_ms.
        stable_ms: u64 = 10_000 => 0..=86_400_000,
    }
}

section! {
    /// An agent: it starts the processes of its machine, restarts them, and notifies the managers at once when one
    /// ends.
    pub struct AgentConfig {
        /// Required. The directory in which this process stores its data.
        data_dir: PathBuf = PathBuf::new(),
        /// The internal addresses (host:port) of one or more managers. The agent notifies all managers when one of its
        /// processes exits. Empty: no notifications.
        managers: Vec<String> = Vec::new(),
        /// Required. The processes to run, each as name = "command line". Quotes work as in a shell, but variables,
        /// pipes and other shell features do not. If the first word is understudy, the agent runs its own executable. A
        /// wrapper script must start the server with exec, so that the server is the agent's direct child.
        processes: BTreeMap<String, String> = BTreeMap::new(),
        /// Allow listening on non-loopback addresses without TLS. Anyone who can reach the agent can then stop and
        /// start its processes.
        insecure: bool = false,
        /// Stop the processes when the agent stops. If false, they keep running and the next agent adopts them, unless
        /// the whole machine or container is shutting down.
        stop_with_agent: bool = false,
        /// How long the agent waits for a process to stop before killing it.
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
