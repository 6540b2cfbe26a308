//! Defines every setting of every role once, with its name, default, bounds and meaning. The TOML file, the environment
//! variables, the flags, `config default`, the validation and the tables of `docs/settings.md` are all derived from
//! these definitions.
//!
//! The setting `raft.heartbeat_ms` is `heartbeat_ms` in `[raft]` of the file, `UNDERSTUDY_RAFT_HEARTBEAT_MS` in the
//! environment and `--raft-heartbeat-ms` as a flag, in rising precedence. Times are in milliseconds, sizes in bytes.
//! Each role gets its entire config struct and passes parts of it on. `validate` reports all problems, not only the
//! first.

mod address;
pub mod date;
mod flags;
mod home;
mod layers;
mod network;
mod reached;
mod relay;
mod section;
mod variables;
mod words;

pub use address::{is_loopback, is_unspecified};
pub use date::parse_time;
pub use flags::SettingFlags;
pub use home::expand_home;
pub use layers::{FlagValue, Layers, Loaded, Source, load};
pub use network::Network;
pub use reached::Advertised;
pub use relay::RelayConfig;
pub use section::{Described, Section, described};
pub use understudy_proto::address::{check_remote_address, split_address};
pub use words::split_words;

use address::Checks;
use section::section;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use understudy_proto::address::Endpoint;

/// A problem with one setting. The message is one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub key: String,
    pub message: String,
}

impl<C> Loaded<C> {
    /// Returns `problems`, the problems of the values, plus the environment variables that have no effect.
    pub fn with_ignored_variables(&self, mut problems: Vec<Problem>) -> Vec<Problem> {
        problems.extend(self.ignored_variables.iter().cloned());
        problems
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

// The public port serves gRPC in every role. On a data node it also serves the HTTP API.
section! {
    /// Where a process listens.
    pub struct Listen {
        /// For clients: gRPC, and at nodes HTTP, too. host:port; port 0 takes a free one.
        public: String = "127.0.0.1:7420".to_string(),
        /// For the other processes of the cluster: gRPC. Never for applications.
        internal: String = "127.0.0.1:7421".to_string(),
        /// For metrics, health and status: HTTP.
        admin: String = "127.0.0.1:7422".to_string(),
    }
}

// One client never gets more than three quarters of a port's connections. With TLS, all three limits apply both per
// address and per certificate. `bytes` counts unanswered requests, even if partly received, and large unsent responses.
section! {
    /// Limits for one client at each port, so that other clients are served too. A client is an address (for IPv6, a
    /// /64 network), and with TLS also a certificate. Managers, nodes and agents have no such limits.
    pub struct PerClient {
        /// Connections that one client may have to a port, and never more than three quarters of all. With TLS, this and the next two
        /// limits hold for each address and for each certificate.
        connections: u64 = 4_096 => 16..=u64::MAX,
        /// Requests without an answer that one client may have at a port, watches and other streams included.
        requests: u64 = understudy_proto::limits::SHARD_MAILBOX_MAX as u64 / 2 => 1_024..=u64::MAX,
        /// Bytes of such requests, also of those that have only partly arrived, and of large answers to reads until they are sent.
        bytes: u64 = 256 * 1024 * 1024 => 16 * 1024 * 1024..=u64::MAX,
    }
}

section! {
    /// The log that a process writes to standard error.
    pub struct LogSettings {
        /// error, warn, info, debug, trace, or a filter such as "info,openraft=warn".
        level: String = "info,openraft=warn".to_string(),
        /// text or json.
        format: String = "text".to_string(),
    }
}

section! {
    /// The audit log of admin commands and refused calls.
    pub struct AuditSettings {
        /// This file gets a line of JSON for each command of an admin. A second file, with .refused after the name, gets a line for each
        /// refusal. At 16 MiB a file gets .1 after its name, and a new file begins. Empty: no files.
        file: PathBuf = PathBuf::new(),
    }
}

section! {
    /// A node's use of the grants that it gets from the managers.
    pub struct GrantsSettings {
        /// After this time without managers a node refuses clients, because grants may have changed. 0: it keeps using the grants that
        /// it knows.
        max_age_ms: u64 = 0,
    }
}

section! {
    /// Traces of writes, and their receiver.
    pub struct Tracing {
        /// http://host:port of a receiver for traces of writes (OTLP over gRPC, in plain text). Empty: no traces.
        otlp: String = String::new(),
        /// Of the writes whose callers send no `traceparent`, one in this many is traced. 0: none.
        one_in: u64 = 1_000,
    }
}

section! {
    /// Tracing for a command, whose write is always traced.
    pub struct CommandTracing {
        /// http://host:port of a receiver for traces of writes (OTLP over gRPC, in plain text). Empty: no traces.
        otlp: String = String::new(),
    }
}

section! {
    /// TLS on every port and every connection, once `cert` names a certificate.
    pub struct TlsSettings {
        /// The certificate, made by `understudy cert`. Empty: plain text.
        cert: PathBuf = PathBuf::new(),
        /// The certificate's private key. Empty: the file beside the certificate that ends in .key.
        key: PathBuf = PathBuf::new(),
        /// The cluster's CA. Empty: ca.crt beside the certificate.
        ca: PathBuf = PathBuf::new(),
        /// The list of revoked certificates. Empty: ca.crl beside the certificate, if there is one.
        revoked: PathBuf = PathBuf::new(),
        /// For a cluster that moves to TLS: until this time the process also speaks plain text. 2027-01-31 or 2027-01-31T18:00:00Z.
        plain_until: String = String::new(),
    }
}

section! {
    /// The addresses at which others reach a manager. Empty: its listen addresses.
    pub struct ManagerAdvertise {
        /// host:port at which clients reach this manager. Empty: listen.public.
        public: String = String::new(),
        /// host:port at which managers and nodes reach this manager; the same as in initial_managers. Empty: listen.internal.
        internal: String = String::new(),
    }
}

// `log_kept` counts the entries that precede the snapshot's index in the log and survive compaction.
section! {
    /// Raft's timing and the length of its log. The same values in every manager.
    pub struct Raft {
        /// Time between two heartbeats of the leader.
        heartbeat_ms: u64 = 50 => 10..=u64::MAX,
        /// A follower waits at least this long for its leader before it starts an election. More than twice
        /// raft.heartbeat_ms.
        election_timeout_min_ms: u64 = 150,
        /// A follower waits at most this long. More than raft.election_timeout_min_ms.
        election_timeout_max_ms: u64 = 300,
        /// A snapshot is made after this many log entries. The log before the snapshot can then be removed.
        snapshot_every: u64 = 10_000 => 100..=u64::MAX,
        /// Log entries that are kept before a snapshot, for managers that are only a little behind.
        log_kept: u64 = 2_000,
    }
}

// *Founding* is the bootstrap of a new cluster.
section! {
    /// Settings of the whole cluster. The first manager leader founds the cluster with them; later starts ignore them.
    pub struct Founding {
        /// Time between two heartbeats of a node to the managers.
        heartbeat_interval_ms: u64 = 100 => 50..=60_000,
        /// How long a lease lasts, and so how long a failover waits for a lost primary: at least twice raft.election_timeout_max_ms plus
        /// twice founding.heartbeat_interval_ms. 0: 2.5 heartbeat intervals, at least 1000.
        lease_ms: u64 = 0,
        /// How long a failover waits for slower candidates after the first one answered.
        slower_candidates_wait_ms: u64 = 100,
        /// How long a node may be away before other nodes get its copies.
        replace_after_ms: u64 = 30_000,
    }
}

// `calm_ms` is the cooldown between moves of a primary.
section! {
    /// When the primary follows its writers to another site, in namespaces that want it. The same values in every manager.
    pub struct NearWriters {
        /// A site leads when at least this many per cent of a shard's updates come from it, and it is far enough ahead
        /// (near_writers.margin_percent).
        share_percent: u32 = 50 => 1..=100,
        /// The leading site has to be ahead of the primary's site by this many per cent of all updates.
        margin_percent: u32 = 20 => 1..=100,
        /// When a site has led for this long, the primary moves there.
        after_ms: u64 = 60_000 => 1_000..=u64::MAX,
        /// The primary does not move for this long after the shard's last change of primary, and after the manager has become leader.
        calm_ms: u64 = 300_000 => 1_000..=u64::MAX,
    }
}

// In `initial_managers`, the public port defaults to the internal port minus one. `insecure` allows listening on
// non-loopback addresses without TLS.
section! {
    /// A manager: one of 1, 3, 5 or 7 processes that agree on where every shard is.
    pub struct ManagerConfig {
        /// Has to be set: the id of this manager, from 1. An id cannot be used again, even after its manager was removed.
        id: u64 = 0,
        /// A display name. Empty: manager- and its id.
        name: String = String::new(),
        /// Has to be set: the directory that holds everything this process writes.
        data_dir: PathBuf = PathBuf::new(),
        /// "id@host:port" of the internal port of every manager that forms the cluster at its first start. All of them need the same
        /// list. The public port is the one before it; otherwise write "id@host:port/host:port". Later the list only helps to find
        /// managers that have moved. Empty: wait for `cluster managers add`.
        initial_managers: Vec<String> = Vec::new(),
        /// Listen beyond loopback also in plain text, without authentication.
        insecure: bool = false,
        /// How long a clean stop may take.
        shutdown_timeout_ms: u64 = 5_000,
        /// After this time with every node up and every shard complete, copies and primaries move to nodes that have fewer, one at a
        /// time. 0: never.
        balance_after_ms: u64 = 60_000,
        /// Where to listen.
        listen: Listen = Listen::default(),
        /// The addresses at which others reach the manager.
        advertise: ManagerAdvertise = ManagerAdvertise::default(),
        /// Timeouts of connections.
        network: Network = Network::default(),
        /// Raft.
        raft: Raft = Raft::default(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// The audit log.
        audit: AuditSettings = AuditSettings::default(),
        /// The initial settings of the cluster.
        founding: Founding = Founding::default(),
        /// Primaries that follow their writers.
        near_writers: NearWriters = NearWriters::default(),
        /// Limits for one client.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
    }
}

section! {
    /// The addresses at which others reach a node. Empty: its listen addresses.
    pub struct NodeAdvertise {
        /// host:port at which clients of the same site reach this node. Empty: listen.public.
        inside: String = String::new(),
        /// host:port at which clients of other sites reach this node. Empty: the same as advertise.inside.
        outside: String = String::new(),
        /// host:port at which managers and other nodes reach this node. Empty: listen.internal.
        internal: String = String::new(),
    }
}

section! {
    /// The resources that the store may use.
    pub struct Storage {
        /// Memory for blocks read, filters, indexes and write buffers together. At least storage.write_buffer_bytes.
        cache_bytes: u64 = 128 * 1024 * 1024,
        /// The part of storage.cache_bytes for write buffers. Beyond this, they are written to disk.
        write_buffer_bytes: u64 = 64 * 1024 * 1024 => 1024 * 1024..=u64::MAX,
        /// Files held open.
        open_files: u32 = 512 => 64..=u64::MAX,
        /// Free space that the node keeps on its disk for its own work, at most an eighth of the disk. Writes that would use it are
        /// refused with STORAGE_FULL.
        reserve_bytes: u64 = 256 * 1024 * 1024,
    }
}

// These are the defaults for namespaces that have no retention settings of their own.
section! {
    /// How much of its log a primary keeps beyond what its copies need, where the namespace does not say.
    pub struct Retention {
        /// Bytes of log that a primary keeps of a shard beyond what its copies need, unless the namespace has a setting of its own.
        log_bytes: u64 = 64 * 1024 * 1024,
        /// How old the oldest record of that log may be.
        log_age_ms: u64 = 24 * 3_600 * 1_000,
    }
}

/// 366 days. The limit keeps additions to a clock reading from overflowing.
const SCRUB_EVERY_MS_MAX: u64 = 366 * 24 * 3_600 * 1_000;

section! {
    /// The background comparison of all copies of the shards for which a node is primary.
    pub struct ScrubSettings {
        /// Bytes of objects that a node reads in a second to compare the copies. Each other copy reads as many. 0: never compare.
        bytes_per_second: u64 = 4 * 1024 * 1024,
        /// Time between two comparisons of a shard. The first one comes within an hour after a node has become its primary.
        every_ms: u64 = 24 * 3_600 * 1_000 => 0..=SCRUB_EVERY_MS_MAX,
    }
}

section! {
    /// A data node: it stores copies of shards and serves clients.
    pub struct NodeConfig {
        /// The node's name in the cluster. Empty: the machine's host name.
        name: String = String::new(),
        /// Has to be set: the directory that holds everything this process writes.
        data_dir: PathBuf = PathBuf::new(),
        /// Has to be set: host:port of the internal ports of some managers.
        managers: Vec<String> = Vec::new(),
        /// The site of this node, such as a data centre. Traffic inside a site counts as cheap. Empty: the site without a name.
        site: String = String::new(),
        /// Labels for the operator, name = "value".
        labels: BTreeMap<String, String> = BTreeMap::new(),
        /// Listen beyond loopback also in plain text, without authentication.
        insecure: bool = false,
        /// Time between two heartbeats, until the node knows the cluster's own setting.
        heartbeat_interval_ms: u64 = 100 => 50..=60_000,
        /// Threads that serve the data: each has connections and shards. 0: one for every two processors.
        shard_threads: u32 = 0 => 0..=1_024,
        /// Bytes of full copies that this node sends in a second, for all its shards together. Records of the log do
        /// not count. If it is too low, copies never get complete: each restarts after four times retention.log_bytes
        /// of new records. 0: no limit.
        full_copy_bytes_per_second: u64 = 0,
        /// How long a clean stop may take: hand over, flush, close.
        shutdown_timeout_ms: u64 = 5_000,
        /// Where to listen.
        listen: Listen = Listen::default(),
        /// The addresses at which others reach the node.
        advertise: NodeAdvertise = NodeAdvertise::default(),
        /// Timeouts of connections.
        network: Network = Network::default(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// The audit log.
        audit: AuditSettings = AuditSettings::default(),
        /// Grants.
        grants: GrantsSettings = GrantsSettings::default(),
        /// The store.
        storage: Storage = Storage::default(),
        /// Retention of the shards' logs.
        retention: Retention = Retention::default(),
        /// Comparing the copies.
        scrub: ScrubSettings = ScrubSettings::default(),
        /// Limits for one client.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
        /// Traces of writes.
        tracing: Tracing = Tracing::default(),
        /// The agent that started the node.
        agent: StartedBy = StartedBy::default(),
    }
}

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
section! {
    /// Set in a node's environment by the agent that starts it. Do not set these yourself.
    pub struct StartedBy {
        /// Set by the agent, not by the operator: the id of this launch. Empty: no agent.
        launch_id: String = String::new(),
        /// Set by the agent: its process id. The launch counts only for its direct child. 0: none.
        pid: u32 = 0,
        /// Set by the agent: host:port at which managers reach the agent.
        address: String = String::new(),
    }
}

section! {
    /// A client: the settings that all commands share.
    pub struct ClientConfig {
        /// Some nodes or managers, http://host:port. The client uses the first one that answers.
        endpoints: Vec<String> = vec!["http://127.0.0.1:7420".to_string()],
        /// The id of the cluster, as `understudy cluster status` shows it. Servers of other clusters refuse the requests. Empty: the
        /// cluster that responds first.
        cluster_id: String = String::new(),
        /// The namespace of the objects.
        namespace: String = "default".to_string(),
        /// The site of this client. Servers of the same site give it their inside addresses.
        site: String = String::new(),
        /// How long a call may take, with all its attempts.
        deadline_ms: u64 = 10_000 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// How long an attempt may go without progress before the next server is asked. A transfer that advances may take until the deadline.
        attempt_timeout_ms: u64 = 1_000 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// How long a new connection may take. With TLS it may take four times as long.
        connect_timeout_ms: u64 = 500 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// Time between two pings on a connection.
        keepalive_interval_ms: u64 = 1_000 => 25..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// A connection is closed if nothing has arrived for keepalive_interval_ms plus this time. 0: the same as attempt_timeout_ms.
        keepalive_timeout_ms: u64 = 0 => 0..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// table or json.
        output: String = "table".to_string(),
        /// A file with an access token, for a client without a certificate. The token itself can be in the variable UNDERSTUDY_TOKEN.
        token_file: PathBuf = PathBuf::new(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// Traces of writes.
        tracing: CommandTracing = CommandTracing::default(),
    }
}

impl TlsSettings {
    pub fn is_on(&self) -> bool {
        !self.cert.as_os_str().is_empty()
    }

    /// Whether the process accepts only TLS, and no plaintext.
    pub fn is_required(&self) -> bool {
        self.is_on() && self.plain_until.is_empty()
    }
}

/// The addresses of one of the initial managers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialManager {
    pub internal: String,
    /// The address for clients. Defaults to the port before the internal one.
    pub public: String,
}

impl InitialManager {
    /// Parses `host:port` or `host:port/host:port`.
    pub fn parse(text: &str) -> Result<InitialManager, String> {
        let (internal, public) = match text.split_once('/') {
            Some((internal, public)) => (internal, Some(public)),
            None => (text, None),
        };
        let (_, port) = split_address(internal)?;
        let host = internal.rsplit_once(':').map_or("", |(host, _)| host);
        let public = match public {
            Some(public) => {
                split_address(public)?;
                public.to_string()
            }
            None => format!("{host}:{}", port.saturating_sub(1)),
        };
        Ok(InitialManager {
            internal: internal.to_string(),
            public,
        })
    }
}

impl ManagerConfig {
    /// Returns all problems of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.require(
            "id",
            self.id > 0,
            "has to be set, from 1: each manager has its own",
        );
        checks.data_dir(&self.data_dir);
        checks.tls(&self.tls);
        checks.listen(&self.listen, self.insecure, &self.tls);
        checks.advertised(
            "advertise.public",
            &self.advertise.public,
            "listen.public",
            &self.listen.public,
        );
        checks.advertised(
            "advertise.internal",
            &self.advertise.internal,
            "listen.internal",
            &self.listen.internal,
        );
        self.check_initial(&mut checks);
        let raft = &self.raft;
        let above_heartbeat = raft.election_timeout_min_ms > 2 * raft.heartbeat_ms;
        checks.require(
            "raft.election_timeout_min_ms",
            above_heartbeat,
            "has to be more than twice raft.heartbeat_ms",
        );
        let is_ordered = raft.election_timeout_max_ms > raft.election_timeout_min_ms;
        checks.require(
            "raft.election_timeout_max_ms",
            is_ordered,
            "has to be more than raft.election_timeout_min_ms",
        );
        checks.numbers(self);
        self.check_founding(&mut checks);
        checks.log(&self.log);
        checks.problems()
    }

    fn check_initial(&self, checks: &mut Checks) {
        let initial = self.parse_initial();
        checks.report("initial_managers", initial.as_ref().err());
        let Ok(initial) = initial else { return };
        if initial.is_empty() {
            return;
        }
        let is_valid_count = matches!(initial.len(), 1 | 3 | 5 | 7);
        checks.require(
            "initial_managers",
            is_valid_count,
            "has to name 1, 3, 5 or 7 managers",
        );
        let includes_self = initial.contains_key(&self.id);
        checks.require(
            "initial_managers",
            includes_self,
            "has to name this manager too, by its id",
        );
    }

    fn check_founding(&self, checks: &mut Checks) {
        let founding = &self.founding;
        let lease = founding.lease_ms;
        let lease_min = 2 * self.raft.election_timeout_max_ms + 2 * founding.heartbeat_interval_ms;
        let derived = (founding.heartbeat_interval_ms * 5 / 2).max(1_000);
        let enough = if lease == 0 { derived } else { lease } >= lease_min;
        let why = "has to be at least twice raft.election_timeout_max_ms plus twice founding.heartbeat_interval_ms";
        checks.require("founding.lease_ms", enough, why);
    }

    /// The initial managers by id.
    pub fn parse_initial(&self) -> Result<BTreeMap<u64, InitialManager>, String> {
        let mut managers = BTreeMap::new();
        for text in &self.initial_managers {
            let invalid = |why: &str| format!("'{text}': {why}, write id@host:port");
            let (id, address) = text
                .split_once('@')
                .ok_or_else(|| invalid("there is no id"))?;
            let id: u64 = id
                .parse()
                .map_err(|_| invalid(&format!("'{id}' is not an id")))?;
            let manager = InitialManager::parse(address).map_err(|why| invalid(&why))?;
            if id == 0 || managers.insert(id, manager).is_some() {
                return Err(format!("'{text}': ids have to be unique and at least 1"));
            }
        }
        Ok(managers)
    }
}

impl NodeConfig {
    /// Returns all problems of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.name("name", &self.name);
        checks.name("site", &self.site);
        checks.data_dir(&self.data_dir);
        checks.numbers(self);
        checks.require(
            "managers",
            !self.managers.is_empty(),
            "has to name the internal address of a manager, host:port",
        );
        for manager in &self.managers {
            checks.report("managers", check_remote_address(manager).err().as_ref());
        }
        checks.tls(&self.tls);
        checks.listen(&self.listen, self.insecure, &self.tls);
        let advertise = &self.advertise;
        checks.advertised(
            "advertise.inside",
            &advertise.inside,
            "listen.public",
            &self.listen.public,
        );
        checks.advertised(
            "advertise.outside",
            &advertise.outside,
            "advertise.inside",
            &advertise.inside,
        );
        checks.advertised(
            "advertise.internal",
            &advertise.internal,
            "listen.internal",
            &self.listen.internal,
        );
        let storage = &self.storage;
        let fits = storage.cache_bytes >= storage.write_buffer_bytes;
        checks.require(
            "storage.cache_bytes",
            fits,
            "has to be at least storage.write_buffer_bytes, which is a part of it",
        );
        checks.otlp(&self.tracing.otlp);
        checks.log(&self.log);
        checks.problems()
    }
}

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

impl ClientConfig {
    /// Returns all problems of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.require(
            "endpoints",
            !self.endpoints.is_empty(),
            "has to name a server, http://host:port",
        );
        for endpoint in &self.endpoints {
            checks.report("endpoints", Endpoint::parse(endpoint).err().as_ref());
        }
        checks.numbers(self);
        checks.cluster_id(&self.cluster_id);
        checks.one_of("output", &self.output, &["table", "json"]);
        checks.tls_of_client(&self.tls);
        checks.otlp(&self.tracing.otlp);
        checks.problems()
    }
}

#[cfg(test)]
mod tests;
