//! Every setting of every role, once: its name, default, bounds and meaning. From this one place come the TOML file, the
//! environment variables, the flags, `config default`, the checks and the tables of `docs/settings.md`.
//!
//! A setting `raft.heartbeat_ms` is `heartbeat_ms` in `[raft]` of the file, `UNDERSTUDY_RAFT_HEARTBEAT_MS` in the
//! environment and `--raft-heartbeat-ms` as a flag; the later wins. Times are milliseconds, sizes bytes. A role gets its
//! structure whole and hands parts of it on; `validate` tells every problem, not the first.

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
pub use date::moment;
pub use flags::SettingFlags;
pub use home::expand_home;
pub use layers::{Given, Layers, Loaded, Source, load};
pub use network::Network;
pub use reached::Reached;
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

/// What is wrong with one setting, in one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub key: String,
    pub message: String,
}

impl<C> Loaded<C> {
    /// What is wrong for whoever asks: `found`, of the values, and variables that are not read.
    pub fn with_mistaken(&self, mut found: Vec<Problem>) -> Vec<Problem> {
        found.extend(self.mistaken.iter().cloned());
        found
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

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

section! {
    /// What one client may take of each port, so that the others are served too. A client is an address (of IPv6 a network of 64
    /// bits), and with TLS a certificate as well. Managers, nodes and agents have no such bounds.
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
    /// What a process writes about itself on standard error.
    pub struct LogSettings {
        /// error, warn, info, debug, trace, or a filter such as "info,openraft=warn".
        level: String = "info,openraft=warn".to_string(),
        /// text or json.
        format: String = "text".to_string(),
    }
}

section! {
    /// Who was refused what, and what admins did.
    pub struct AuditSettings {
        /// This file gets a line of JSON for each command of an admin. A second file, with .refused after the name, gets a line for each
        /// refusal. At 16 MiB a file gets .1 after its name, and a new file begins. Empty: no files.
        file: PathBuf = PathBuf::new(),
    }
}

section! {
    /// Who may do what, as a node has it from the managers.
    pub struct GrantsSettings {
        /// After this time without managers a node refuses clients, because grants may have changed. 0: it keeps using the grants that
        /// it knows.
        max_age_ms: u64 = 0,
    }
}

section! {
    /// Traces of writes, and who gets them.
    pub struct Tracing {
        /// http://host:port of a receiver for traces of writes (OTLP over gRPC, in plain text). Empty: no traces.
        otlp: String = String::new(),
        /// Of the writes whose callers send no `traceparent`, one in this many is traced. 0: none.
        one_in: u64 = 1_000,
    }
}

section! {
    /// The same for a command, whose one write is always traced.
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
    /// Under which addresses others reach a manager. Empty: where it listens.
    pub struct ManagerAdvertise {
        /// host:port at which clients reach this manager. Empty: listen.public.
        public: String = String::new(),
        /// host:port at which managers and nodes reach this manager; the same as in initial_managers. Empty: listen.internal.
        internal: String = String::new(),
    }
}

section! {
    /// Raft's timing and the length of its log. The same values in every manager.
    pub struct Raft {
        /// Time between two heartbeats of the leader.
        heartbeat_ms: u64 = 50 => 10..=u64::MAX,
        /// A follower waits at least this long for its leader before it stands for election. More than twice raft.heartbeat_ms.
        election_timeout_min_ms: u64 = 150,
        /// A follower waits at most this long. More than raft.election_timeout_min_ms.
        election_timeout_max_ms: u64 = 300,
        /// A snapshot is made after this many log entries. The log before the snapshot can then be removed.
        snapshot_every: u64 = 10_000 => 100..=u64::MAX,
        /// Log entries that are kept before a snapshot, for managers that are only a little behind.
        log_kept: u64 = 2_000,
    }
}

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

section! {
    /// A manager: one of 1, 3, 5 or 7 processes that agree on where every shard is.
    pub struct ManagerConfig {
        /// Has to be set: the id of this manager, from 1. An id cannot be used again, even after its manager was removed.
        id: u64 = 0,
        /// A name for people. Empty: manager- and its id.
        name: String = String::new(),
        /// Has to be set: the folder that holds everything this process writes.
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
        /// Under which addresses others reach it.
        advertise: ManagerAdvertise = ManagerAdvertise::default(),
        /// Timeouts of connections.
        network: Network = Network::default(),
        /// Raft.
        raft: Raft = Raft::default(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// The audit log.
        audit: AuditSettings = AuditSettings::default(),
        /// What the cluster is founded with.
        founding: Founding = Founding::default(),
        /// Primaries that follow their writers.
        near_writers: NearWriters = NearWriters::default(),
        /// What one client may take.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
    }
}

section! {
    /// Under which addresses others reach a node. Empty: where it listens.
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
    /// What the store may use.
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

section! {
    /// How much of its log a primary keeps beyond what its copies need, where the namespace does not say.
    pub struct Retention {
        /// Bytes of log that a primary keeps of a shard beyond what its copies need, unless the namespace has a setting of its own.
        log_bytes: u64 = 64 * 1024 * 1024,
        /// How old the oldest record of that log may be.
        log_age_ms: u64 = 24 * 3_600 * 1_000,
    }
}

/// 366 days: a clock can be added to.
const SCRUB_EVERY_MS_MAX: u64 = 366 * 24 * 3_600 * 1_000;

section! {
    /// Comparing the objects of all copies in the background, of the shards whose primary a node is.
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
        /// Has to be set: the folder that holds everything this process writes.
        data_dir: PathBuf = PathBuf::new(),
        /// Has to be set: host:port of the internal ports of some managers.
        managers: Vec<String> = Vec::new(),
        /// The site of this node, such as a data centre. Traffic inside a site counts as cheap. Empty: the site without a name.
        site: String = String::new(),
        /// Labels for people, name = "value".
        labels: BTreeMap<String, String> = BTreeMap::new(),
        /// Listen beyond loopback also in plain text, without authentication.
        insecure: bool = false,
        /// Time between two heartbeats, until the node knows the cluster's own setting.
        heartbeat_interval_ms: u64 = 100 => 50..=60_000,
        /// Threads that serve the data: each has connections and shards. 0: one for every two processors.
        shard_threads: u32 = 0 => 0..=1_024,
        /// Bytes of full copies that this node sends in a second, for all its shards together. Records of the log do not count. If it is
        /// too low, copies never get complete: each begins anew after four times retention.log_bytes of new records. 0: no limit.
        full_copy_bytes_per_second: u64 = 0,
        /// How long a clean stop may take: hand over, flush, close.
        shutdown_timeout_ms: u64 = 5_000,
        /// Where to listen.
        listen: Listen = Listen::default(),
        /// Under which addresses others reach it.
        advertise: NodeAdvertise = NodeAdvertise::default(),
        /// Timeouts of connections.
        network: Network = Network::default(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// The audit log.
        audit: AuditSettings = AuditSettings::default(),
        /// Who may do what.
        grants: GrantsSettings = GrantsSettings::default(),
        /// The store.
        storage: Storage = Storage::default(),
        /// What is kept of the shards' logs.
        retention: Retention = Retention::default(),
        /// Comparing the copies.
        scrub: ScrubSettings = ScrubSettings::default(),
        /// What one client may take.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
        /// Traces of writes.
        tracing: Tracing = Tracing::default(),
        /// The agent that started it.
        agent: StartedBy = StartedBy::default(),
    }
}

section! {
    /// Where an agent listens.
    pub struct AgentListen {
        /// For managers, and people with `understudy agent list`: gRPC. host:port; port 0 takes a free one.
        internal: String = "127.0.0.1:7423".to_string(),
        /// For metrics, health and status: HTTP.
        admin: String = "127.0.0.1:7424".to_string(),
    }
}

section! {
    /// Under which address the managers reach an agent. Empty: where it listens.
    pub struct AgentAdvertise {
        /// host:port at which managers reach the agent. Empty: listen.internal.
        internal: String = String::new(),
    }
}

section! {
    /// How long an agent waits before it starts a process again that ended.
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
    /// An agent: it starts the processes of its machine, restarts them, and tells the managers at once when one ends.
    pub struct AgentConfig {
        /// Has to be set: the folder that holds everything this process writes.
        data_dir: PathBuf = PathBuf::new(),
        /// host:port of the internal ports of some managers. The agent tells all managers when a process has ended. Empty: it tells
        /// nobody.
        managers: Vec<String> = Vec::new(),
        /// Has to be set: the processes, name = "command line". Quotes work as in a shell, but nothing else of a shell does. The word
        /// understudy at the beginning means the agent's own executable. A script has to end with exec, so that it becomes the process
        /// itself.
        processes: BTreeMap<String, String> = BTreeMap::new(),
        /// Listen beyond loopback also in plain text, without authentication: others can then stop and start the processes.
        insecure: bool = false,
        /// Stop the processes whenever the agent is stopped. Otherwise they go on, and the next agent takes them over, unless the machine
        /// or
        /// the container stops.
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
        /// Under which address managers reach it.
        advertise: AgentAdvertise = AgentAdvertise::default(),
        /// What one client may take.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
    }
}

section! {
    /// Set by the agent that starts a node, in its environment; not by people.
    pub struct StartedBy {
        /// Set by the agent, not by people: the launch by which it knows this start. Empty: no agent.
        launch_id: String = String::new(),
        /// Set by the agent: its process id. The launch counts only for its direct child. 0: none.
        pid: u32 = 0,
        /// Set by the agent: host:port at which managers reach the agent.
        address: String = String::new(),
    }
}

section! {
    /// A client: what every verb of the command line needs.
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

    /// Whether nobody gets in without a certificate.
    pub fn is_alone(&self) -> bool {
        self.is_on() && self.plain_until.is_empty()
    }
}

/// Where one of the first managers is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialManager {
    pub internal: String,
    /// For clients; without a word of its own the port before the internal one.
    pub public: String,
}

impl InitialManager {
    /// `host:port` or `host:port/host:port`.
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
    /// Every problem of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.that(
            "id",
            self.id > 0,
            "has to be set, from 1: each manager has its own",
        );
        checks.folder(&self.data_dir);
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
        let apart = raft.election_timeout_min_ms > 2 * raft.heartbeat_ms;
        checks.that(
            "raft.election_timeout_min_ms",
            apart,
            "has to be more than twice raft.heartbeat_ms",
        );
        let order = raft.election_timeout_max_ms > raft.election_timeout_min_ms;
        checks.that(
            "raft.election_timeout_max_ms",
            order,
            "has to be more than raft.election_timeout_min_ms",
        );
        checks.numbers(self);
        self.check_founding(&mut checks);
        checks.log(&self.log);
        checks.problems()
    }

    fn check_initial(&self, checks: &mut Checks) {
        let initial = self.initial();
        checks.bad("initial_managers", initial.as_ref().err());
        let Ok(initial) = initial else { return };
        if initial.is_empty() {
            return;
        }
        let odd = matches!(initial.len(), 1 | 3 | 5 | 7);
        checks.that("initial_managers", odd, "has to name 1, 3, 5 or 7 managers");
        let named = initial.contains_key(&self.id);
        checks.that(
            "initial_managers",
            named,
            "has to name this manager too, by its id",
        );
    }

    fn check_founding(&self, checks: &mut Checks) {
        let founding = &self.founding;
        let lease = founding.lease_ms;
        let least = 2 * self.raft.election_timeout_max_ms + 2 * founding.heartbeat_interval_ms;
        let derived = (founding.heartbeat_interval_ms * 5 / 2).max(1_000);
        let enough = if lease == 0 { derived } else { lease } >= least;
        let why = "has to be at least twice raft.election_timeout_max_ms plus twice founding.heartbeat_interval_ms";
        checks.that("founding.lease_ms", enough, why);
    }

    /// The initial managers by id.
    pub fn initial(&self) -> Result<BTreeMap<u64, InitialManager>, String> {
        let mut managers = BTreeMap::new();
        for text in &self.initial_managers {
            let wrong = |why: &str| format!("'{text}': {why}, write id@host:port");
            let (id, address) = text
                .split_once('@')
                .ok_or_else(|| wrong("there is no id"))?;
            let id: u64 = id.parse().map_err(|_| wrong(&format!("'{id}' is no id")))?;
            let manager = InitialManager::parse(address).map_err(|why| wrong(&why))?;
            if id == 0 || managers.insert(id, manager).is_some() {
                return Err(format!("'{text}': ids are at least 1 and each stands once"));
            }
        }
        Ok(managers)
    }

    /// The name that is shown.
    pub fn shown_name(&self) -> String {
        match self.name.as_str() {
            "" => format!("manager-{}", self.id),
            name => name.to_string(),
        }
    }
}

impl NodeConfig {
    /// Every problem of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.name("name", &self.name);
        checks.name("site", &self.site);
        checks.folder(&self.data_dir);
        checks.numbers(self);
        checks.that(
            "managers",
            !self.managers.is_empty(),
            "has to name the internal address of a manager, host:port",
        );
        for manager in &self.managers {
            checks.bad("managers", check_remote_address(manager).err().as_ref());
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
        checks.that(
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
    /// Every problem of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.folder(&self.data_dir);
        for manager in &self.managers {
            checks.bad("managers", check_remote_address(manager).err().as_ref());
        }
        let some = !self.processes.is_empty();
        checks.that(
            "processes",
            some,
            "has to name a process: name = \"command line\"",
        );
        for (name, command) in &self.processes {
            let key = format!("processes.{name}");
            let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
            let fits = name.len() <= 100 && name.chars().all(plain) && !name.starts_with('.');
            let why = "a name has letters, digits, '-', '_' and '.', does not begin with '.', and at most 100 of them";
            checks.that(&key, fits && !name.is_empty(), why);
            checks.bad(&key, split_words(command).err().as_ref());
        }
        checks.tls(&self.tls);
        let listen = &self.listen;
        for (key, address) in [
            ("listen.internal", &listen.internal),
            ("listen.admin", &listen.admin),
        ] {
            checks.listens(key, address, self.insecure, &self.tls);
        }
        checks.advertised(
            "advertise.internal",
            &self.advertise.internal,
            "listen.internal",
            &listen.internal,
        );
        checks.numbers(self);
        let order = self.restart.most_ms >= self.restart.first_ms;
        checks.that(
            "restart.most_ms",
            order,
            "has to be at least restart.first_ms",
        );
        checks.log(&self.log);
        checks.problems()
    }
}

impl ClientConfig {
    /// Every problem of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.that(
            "endpoints",
            !self.endpoints.is_empty(),
            "has to name a server, http://host:port",
        );
        for endpoint in &self.endpoints {
            checks.bad("endpoints", Endpoint::parse(endpoint).err().as_ref());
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
