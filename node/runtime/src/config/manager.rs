//! The settings of a manager.

use super::address::Checks;
use super::section::section;
use super::{
    AuditSettings, Listen, LogSettings, Network, PerClient, Problem, TlsSettings, split_address,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

section! {
    /// The addresses at which others reach a manager. Empty: its listen addresses.
    pub struct ManagerAdvertise {
        /// The host:port at which clients reach this manager. Empty: the same as listen.public.
        public: String = String::new(),
        /// The host:port at which managers and nodes reach this manager. It must match this manager's entry in
        /// initial_managers. Empty: the same as listen.internal.
        internal: String = String::new(),
    }
}

section! {
    /// Raft's timing and the length of its log. The same values in every manager.
    pub struct Raft {
        /// Interval between the Raft leader's heartbeats to the other managers.
        heartbeat_ms: u64 = 50 => 10..=u64::MAX,
        /// Minimum time without a message from the leader before a follower starts an election. Must be more than twice
        /// raft.heartbeat_ms.
        election_timeout_min_ms: u64 = 150,
        /// Upper bound of the randomized election timeout. Must be more than raft.election_timeout_min_ms.
        election_timeout_max_ms: u64 = 300,
        /// Number of Raft log entries between two snapshots. A snapshot lets the manager delete older entries.
        /// With hundreds of thousands of client ids, the manager skips some snapshots.
        snapshot_every: u64 = 10_000 => 100..=u64::MAX,
        /// Number of Raft log entries to keep from before the latest snapshot, so that a slightly lagging manager can
        /// catch up from the log.
        log_kept: u64 = 2_000,
    }
}

// *Founding* is the bootstrap of a new cluster.
section! {
    /// Settings of the whole cluster. The first manager leader founds the cluster with them; later starts ignore them.
    pub struct Founding {
        /// Interval between a node's heartbeats to the managers.
        heartbeat_interval_ms: u64 = 100 => 50..=60_000,
        /// Duration of a primary's lease. A failover waits this long for an unreachable primary to stop serving. Must
        /// be at least twice the sum of raft.election_timeout_max_ms and founding.heartbeat_interval_ms. 0: 2.5
        /// heartbeat intervals, but at least 1000.
        lease_ms: u64 = 0,
        /// After the first replica of a lazy shard has responded in a failover, the managers wait this long for other
        /// replicas, which may have newer data.
        slower_candidates_wait_ms: u64 = 100,
        /// How long a node may be down before its replicas are rebuilt on other nodes.
        replace_after_ms: u64 = 30_000,
    }
}

section! {
    /// When the primary follows its writers to another site, in namespaces that want it. The same values in every manager.
    pub struct NearWriters {
        /// Minimum percentage of a shard's writes that must come from one site for the primary to move there.
        share_percent: u32 = 50 => 1..=100,
        /// A primary moves to another site only if that site's share of the writes exceeds the current site's share by
        /// this many percentage points.
        margin_percent: u32 = 20 => 1..=100,
        /// How long a site must meet near_writers.share_percent and near_writers.margin_percent before the primary
        /// moves there.
        after_ms: u64 = 60_000 => 1_000..=u64::MAX,
        /// Cooldown in which a primary does not move towards its writers. It starts whenever the shard gets a new
        /// primary or the managers elect a new leader.
        calm_ms: u64 = 300_000 => 1_000..=u64::MAX,
    }
}

section! {
    /// A manager: one of 1, 3, 5 or 7 processes that agree on where every shard is.
    pub struct ManagerConfig {
        /// The unique id of this manager, 1 or higher. An id cannot be reused, even after its manager was removed. 0:
        /// the managers in initial_managers assign the id, and this manager rejoins automatically if it loses its data
        /// directory.
        id: u64 = 0,
        /// A name that commands accept in place of the id. Empty: the name is manager-ID, or the address
        /// advertise.internal if id is 0.
        name: String = String::new(),
        /// Required. The directory in which this process stores its data.
        data_dir: PathBuf = PathBuf::new(),
        /// The 1, 3, 5 or 7 managers that form a new cluster, each as "id@host:port" with its internal port. All of
        /// them need the same list. A manager's public port is assumed to be its internal port minus one; to give
        /// another public address, append "/host:port". Once the cluster exists, the list is used only to find the
        /// other managers. Empty: wait to be added with `cluster managers add`.
        initial_managers: Vec<String> = Vec::new(),
        /// Allow listening on non-loopback addresses without TLS, and therefore without authentication.
        insecure: bool = false,
        /// Time limit for a graceful shutdown.
        shutdown_timeout_ms: u64 = 5_000,
        /// Rebalancing starts when all nodes have been up, and all shards have had all their replicas, for this long. It
        /// moves replicas and primaries to the nodes that have fewer. 0: never rebalance.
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
            self.id > 0 || !self.initial_managers.is_empty(),
            "has to be set, from 1: each manager has its own. Or set initial_managers",
        );
        checks.require(
            "name",
            self.id > 0 || self.name.len() <= 255,
            "has at most 255 bytes",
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
        let includes_self = self.id == 0 || initial.contains_key(&self.id);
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
