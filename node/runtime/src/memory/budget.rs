//! Derives the sizes of a node's caches, buffers and queues from its memory limit.
//!
//! | part | share |
//! |---|---|
//! | the store's cache, with its write buffers | 1/4 |
//! | writes that RocksDB does not have yet (`write_buffer_bytes` at most) | 1/8 |
//! | the backlog of responses | 1/8 |
//! | each of: the mailboxes, the writer's queue, the send queues, uncommitted writes, the cached ends of logs, dedup entries | 1/16 |
//!
//! The rest is for shards, connections, threads and compactions. Most parts also have a fixed maximum, so that a large
//! limit mainly enlarges the cache.

use crate::config::{NodeConfig, PerClient};
use crate::machine::Machine;

const MIB: u64 = 1024 * 1024;

/// The lowest limit. The largest record has 16 MiB, and is in memory several times while it is written.
pub const LIMIT_BYTES_MIN: u64 = 128 * MIB;
/// The cache of a node without a limit.
const CACHE_BYTES_DEFAULT: u64 = 128 * MIB;
/// Larger write buffers lengthen a restart, and their compactions would not fit into the disk's reserve.
const WRITE_BUFFER_BYTES_MAX: u64 = 64 * MIB;
/// Each thread has partly filled pages in both heaps, so a node with little memory uses few processors.
const BYTES_PER_PROCESSOR: u64 = 32 * MIB;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget {
    /// `None` if neither the settings nor a cgroup give a limit.
    pub limit: Option<u64>,
    /// The memory from which the queues are sized: the limit, or four times a configured cache if that is less.
    /// `u64::MAX` with neither.
    pub target: u64,
    pub cache_bytes: u64,
    pub write_buffer_bytes: u64,
    /// The number of processors that the node uses.
    pub processors: usize,
    pub data_threads: usize,
}

impl Budget {
    pub fn new(config: &NodeConfig, machine: Machine) -> Budget {
        Budget::with_cgroup(config, machine.processors(), machine.memory_bytes())
    }

    fn with_cgroup(config: &NodeConfig, processors: usize, cgroup: Option<u64>) -> Budget {
        let set = |bytes: u64| (bytes > 0).then_some(bytes);
        let storage = &config.storage;
        // A quarter of the cgroup is left for the program's code, socket buffers and the page cache.
        let limit =
            set(config.memory_bytes).or(cgroup.map(|bytes| LIMIT_BYTES_MIN.max(bytes / 4 * 3)));
        let default_cache = limit.map_or(CACHE_BYTES_DEFAULT, |limit| limit / 4);
        // With a larger cache, the node would be throttled for good.
        let cache_max = limit.map_or(u64::MAX, |limit| limit / 2);
        let cache_bytes = set(storage.cache_bytes)
            .unwrap_or(default_cache.max(storage.write_buffer_bytes))
            .min(cache_max);
        let by_cache = set(storage.cache_bytes).map(|it| it.saturating_mul(4).max(LIMIT_BYTES_MIN));
        let affordable = limit.map_or(usize::MAX, |limit| (limit / BYTES_PER_PROCESSOR) as usize);
        let processors = processors.min(affordable);
        Budget {
            limit,
            target: limit.into_iter().chain(by_cache).min().unwrap_or(u64::MAX),
            cache_bytes,
            write_buffer_bytes: set(storage.write_buffer_bytes.min(cache_max))
                .unwrap_or((cache_bytes / 2).clamp(MIB, WRITE_BUFFER_BYTES_MAX)),
            processors,
            data_threads: match config.shard_threads {
                // The other half is for the disk and for long calls, and larger batches on fewer threads cost less.
                0 => processors.div_ceil(2),
                threads => threads as usize,
            },
        }
    }

    /// The share of each kind of queue, for all threads, shards and peers together.
    pub fn queue_bytes(&self) -> usize {
        usize::try_from(self.target / 16).unwrap_or(usize::MAX)
    }

    /// The limit of the [backlog](super::backlog).
    pub fn backlog_bytes(&self) -> usize {
        self.limit.map_or(usize::MAX, |limit| (limit / 8) as usize)
    }

    /// The number of concurrent transfers, such as backups of shards, each of which buffers a few of the largest values.
    pub fn transfers(&self, max: usize) -> usize {
        (self.backlog_bytes() / (8 * MIB as usize)).min(max)
    }

    /// The bytes that a client may send ahead on one stream. With this, 64 busy streams take an eighth of the limit.
    pub fn stream_window_bytes(&self) -> u64 {
        self.limit.map_or(u64::MAX, |limit| limit / 512)
    }

    /// Lowers the default of `per_client.bytes` to a third of the limit.
    pub fn per_client(&self, configured: &PerClient) -> PerClient {
        let mut limits = configured.clone();
        if let Some(limit) = self.limit
            && limits.bytes == PerClient::default().bytes
        {
            limits.bytes = limits.bytes.min(limit / 3);
        }
        limits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config([memory, cache, write_buffer]: [u64; 3]) -> NodeConfig {
        let mut config = NodeConfig {
            memory_bytes: memory * MIB,
            data_dir: "/data".into(),
            managers: vec!["127.0.0.1:1".into()],
            ..NodeConfig::default()
        };
        config.storage.cache_bytes = cache * MIB;
        config.storage.write_buffer_bytes = write_buffer * MIB;
        config
    }

    #[test]
    fn sizes_follow_the_limit_unless_they_are_configured() {
        // The settings and the cgroup's limit; then the limit, cache, write buffer and data threads with 64 processors.
        for (settings, cgroup, expected) in [
            ([0, 0, 0], None, (None, 128, 64, 32)),
            ([0, 0, 0], Some(256), (Some(192), 48, 24, 3)),
            ([0, 0, 0], Some(64), (Some(128), 32, 16, 2)),
            ([0, 0, 0], Some(16_384), (Some(12_288), 3_072, 64, 32)),
            ([512, 0, 0], Some(16_384), (Some(512), 128, 64, 8)),
            ([0, 32, 16], None, (None, 32, 16, 32)),
            ([0, 1, 1], None, (None, 1, 1, 32)),
            ([0, 0, 128], Some(512), (Some(384), 128, 128, 6)),
            ([0, 6_000, 0], Some(8_000), (Some(6_000), 3_000, 64, 32)),
        ] {
            let config = config(settings);
            assert!(config.validate().is_empty(), "{settings:?}");
            let budget = Budget::with_cgroup(&config, 64, cgroup.map(|it| it * MIB));
            let sizes = (
                budget.limit.map(|it| it / MIB),
                budget.cache_bytes / MIB,
                budget.write_buffer_bytes / MIB,
                budget.data_threads,
            );
            assert_eq!(sizes, expected, "{settings:?} {cgroup:?}");
        }
    }

    #[test]
    fn settings_that_contradict_each_other_are_rejected() {
        for settings in [[127, 0, 0], [256, 129, 0], [256, 0, 129], [0, 16, 32]] {
            assert_eq!(config(settings).validate().len(), 1, "{settings:?}");
        }
    }
}
