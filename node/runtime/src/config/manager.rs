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
        /// The id of this manager, from 1. An id cannot be used again, even after its manager was removed. 0: the manager gets its id
        /// from the managers in initial_managers, and rejoins by itself after it has lost its directory.
        id: u64 = 0,
        /// A name that commands accept in place of the id. Empty: manager- and the configured id, or else advertise.internal.
        name: String = String::new(),
        /// Has to be set: the directory that holds everything this process writes.
        data_dir: PathBuf = PathBuf::new(),
        /// "id@host:port" of the internal port of every manager that forms the cluster at its first start. All of them need the same
        /// list. The public port is the one before it; otherwise write "id@host:port/host:port". Later the list only helps to find
        /// the other managers. Empty: wait for `cluster managers add`.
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
