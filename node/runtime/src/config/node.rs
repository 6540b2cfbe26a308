//! The settings of a data node.

use super::address::Checks;
use super::section::section;
use super::{
    AuditSettings, EtcdSettings, GrantsSettings, Listen, LogSettings, Network, PerClient, Problem,
    TlsSettings, Tracing, check_remote_address,
};
use crate::memory::LIMIT_BYTES_MIN;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use understudy_protocol::policy::LOG_BYTES_DEFAULT;

section! {
    /// The addresses at which others reach a node. Empty: its listen addresses.
    pub struct NodeAdvertise {
        /// The host:port at which clients of the same site reach this node. Empty: the same as listen.public.
        inside: String = String::new(),
        /// The host:port at which clients of other sites reach this node. Empty: the same as advertise.inside.
        outside: String = String::new(),
        /// The host:port at which managers and other nodes reach this node. Empty: the same as listen.internal.
        internal: String = String::new(),
    }
}

section! {
    /// The resources that the store may use.
    pub struct Storage {
        /// Total memory for RocksDB's block cache, filters, indexes and write buffers. Must be at least
        /// storage.write_buffer_bytes. 0: a quarter of the memory limit. Without a limit, an eighth of the machine's memory
        /// and at least 128 MiB.
        cache_bytes: u64 = 0,
        /// The part of storage.cache_bytes that write buffers may fill before they are flushed to disk. Must be at
        /// least 1 MiB. 0: half of the cache, but at most 64 MiB.
        write_buffer_bytes: u64 = 0,
        /// Maximum number of data files that RocksDB keeps open, at least 64. 0: derived from the process's limits of open
        /// files and of memory.
        open_files: u32 = 0,
        /// Disk space that the node keeps free for its own work, such as compactions. The reserve is capped at an
        /// eighth of the disk. Writes that would use it are refused with STORAGE_FULL.
        reserve_bytes: u64 = 256 * 1024 * 1024,
    }
}

impl Storage {
    /// The lowest memory limit that leaves the configured cache at most half of the memory.
    pub fn memory_needed(&self) -> u64 {
        self.cache_bytes
            .max(self.write_buffer_bytes)
            .saturating_mul(2)
    }
}

section! {
    /// How much of its log a primary keeps beyond what its replicas need, where the namespace does not say.
    pub struct Retention {
        /// How much of each shard's log is kept after all replicas have received it. A namespace can override this value.
        /// With the default value, the shards of a namespace keep about 1 GiB together at most. Any other value applies to
        /// each shard.
        log_bytes: u64 = LOG_BYTES_DEFAULT,
        /// Log records that all replicas have received are deleted at this age. A namespace can override this value.
        log_age_ms: u64 = 24 * 3_600 * 1_000,
    }
}

/// 366 days. The limit keeps additions to a clock reading from overflowing.
const SCRUB_EVERY_MS_MAX: u64 = 366 * 24 * 3_600 * 1_000;

section! {
    /// The background comparison of all replicas of the shards for which a node is primary.
    pub struct ScrubSettings {
        /// Read rate of the scrub, a background job that compares this node's primaries with their other replicas. Each
        /// of those replicas reads at the same rate. 0: no scrub.
        bytes_per_second: u64 = 4 * 1024 * 1024,
        /// Interval between two scrubs of a shard. A new primary's first scrub is due within a minute plus 1/24 of this
        /// interval.
        every_ms: u64 = 24 * 3_600 * 1_000 => 0..=SCRUB_EVERY_MS_MAX,
    }
}

section! {
    /// A data node: it stores replicas of shards and serves clients.
    pub struct NodeConfig {
        /// The node's name in the cluster. Empty: the machine's host name.
        name: String = String::new(),
        /// Required. The directory in which this process stores its data.
        data_dir: PathBuf = PathBuf::new(),
        /// Required. The internal addresses (host:port) of one or more managers.
        managers: Vec<String> = Vec::new(),
        /// The site of this node, such as a data centre. Traffic inside a site is assumed to be cheap. All processes
        /// with an empty site count as one site.
        site: String = String::new(),
        /// Up to 64 labels for your own use, each as name = "value". `cluster nodes -o json` shows them.
        labels: BTreeMap<String, String> = BTreeMap::new(),
        /// Allow listening on non-loopback addresses without TLS, and therefore without authentication.
        insecure: bool = false,
        /// Interval between heartbeats to the managers while the node starts. The cluster's setting of the same name
        /// then replaces it.
        heartbeat_interval_ms: u64 = 100 => 50..=60_000,
        /// The node's memory limit, at least 128 MiB. The node sizes its caches, buffers and queues from this limit,
        /// and throttles clients when it gets close to it. 0: three quarters of the cgroup's limit, or no limit if the
        /// cgroup has none.
        memory_bytes: u64 = 0,
        /// Number of data threads. Each serves a part of the node's shards and client connections. 0: one for every two
        /// processors, but at most one for every 64 MiB of the memory limit.
        shard_threads: u32 = 0 => 0..=1_024,
        /// Rate limit for all shard snapshots that this node sends to rebuild replicas on other nodes, and for its copies
        /// while a namespace grows. Normal replication is not limited. The shard's log is not trimmed during a transfer, unless a disk is
        /// nearly full. 0: no limit for snapshots, and 32 MiB a second for a growth.
        full_copy_bytes_per_second: u64 = 0,
        /// Time limit for a graceful shutdown, in which the node hands its primaries over to other nodes and flushes
        /// its store.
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
        /// The background comparison of the replicas.
        scrub: ScrubSettings = ScrubSettings::default(),
        /// The etcd API.
        etcd: EtcdSettings = EtcdSettings::default(),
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
    /// Set in a node's environment by the agent that starts it. Do not set these yourself.
    pub struct StartedBy {
        /// The id that the agent gave to this start of the node. Only the agent sets this. Empty: the node has no
        /// agent.
        launch_id: String = String::new(),
        /// The agent's process id. The node ignores agent.launch_id unless this process is its parent. Only the agent
        /// sets this.
        pid: u32 = 0,
        /// The host:port at which managers reach the agent. Only the agent sets this.
        address: String = String::new(),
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
        self.check_memory(&mut checks);
        checks.otlp(&self.tracing.otlp);
        checks.log(&self.log);
        checks.problems()
    }

    fn check_memory(&self, checks: &mut Checks) {
        const MIB: u64 = 1024 * 1024;
        let storage = &self.storage;
        let mut at_least = |key, bytes: u64, min: u64, why: &str| {
            let message = format!("has to be 0 or at least {min}{why}");
            checks.require(key, bytes == 0 || bytes >= min, &message);
        };
        at_least("storage.open_files", storage.open_files.into(), 64, "");
        at_least(
            "storage.write_buffer_bytes",
            storage.write_buffer_bytes,
            MIB,
            "",
        );
        at_least(
            "storage.cache_bytes",
            storage.cache_bytes,
            storage.write_buffer_bytes.max(MIB),
            ", because storage.write_buffer_bytes is a part of it",
        );
        at_least(
            "memory_bytes",
            self.memory_bytes,
            storage.memory_needed().max(LIMIT_BYTES_MIN),
            ": 128 MiB, and twice storage.cache_bytes and storage.write_buffer_bytes",
        );
    }
}
