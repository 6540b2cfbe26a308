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
        /// Memory for blocks read, filters, indexes and write buffers together. At least storage.write_buffer_bytes. 0: a quarter
        /// of the memory limit, or 128 MiB without a limit.
        cache_bytes: u64 = 0,
        /// The part of storage.cache_bytes for write buffers. Beyond this, they are written to disk. At least 1 MiB. 0: half of
        /// the cache, at most 64 MiB.
        write_buffer_bytes: u64 = 0,
        /// Files held open.
        open_files: u32 = 512 => 64..=u64::MAX,
        /// Free space that the node keeps on its disk for its own work, at most an eighth of the disk. Writes that would use it are
        /// refused with STORAGE_FULL.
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
        /// The memory limit of the process, at least 128 MiB. It sizes caches, buffers and queues, and near it the node slows clients
        /// down. 0: three quarters of the cgroup's limit, or no limit if the cgroup has none.
        memory_bytes: u64 = 0,
        /// Threads that serve the data: each has connections and shards. 0: one for every two processors, but at most one for every 64 MiB
        /// of the memory limit.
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
        /// Set by the agent, not by the operator: the id of this launch. Empty: no agent.
        launch_id: String = String::new(),
        /// Set by the agent: its process id. The launch counts only for its direct child. 0: none.
        pid: u32 = 0,
        /// Set by the agent: host:port at which managers reach the agent.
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
