//! Derives the sizes of a node's caches, buffers and queues from its memory limit.
//!
//! | part | share |
//! |---|---|
//! | the store's cache, with its write buffers | 1/4 |
//! | writes that RocksDB does not have yet (`write_buffer_bytes` at most) | 1/8 |
//! | the pool for the clients' requests and responses | 1/4 |
//! | each of: the mailboxes, the writer's queue, the send queues, uncommitted writes, the cached ends of logs, dedup entries | 1/16 |
//!
//! The parts are never all full, which leaves room for shards, connections, threads and compactions. Most parts also have a fixed maximum, so that a large
//! limit mainly enlarges the cache.

use crate::config::{NodeConfig, PerClient};
use crate::machine::Machine;

const MIB: u64 = 1024 * 1024;

/// The lowest limit. The largest record has 16 MiB, and is in memory several times while it is written.
pub const LIMIT_BYTES_MIN: u64 = 128 * MIB;
/// A node without a limit uses this fraction of the machine's memory as its cache, and at least the minimum.
const MACHINE_CACHE_DIVISOR: u64 = 8;
const MACHINE_CACHE_BYTES_MIN: u64 = 128 * MIB;
/// The smallest pool of a node without a limit.
const POOL_BYTES_WITHOUT_LIMIT: u64 = 1024 * MIB;
/// The store gets the open files that the connections do not need, and at least an eighth.
const CONNECTION_FILES: u64 = 28_000;
/// The store gets at least this many, unless that is more than half of the process's limit.
const OPEN_FILES_MIN: u64 = 512;
const OPEN_FILES_MAX: u64 = 262_144;
/// An open file takes a few KiB outside the cache.
const LIMIT_BYTES_PER_FILE: u64 = 64 * 1024;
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
    /// The number of files that the store keeps open.
    pub open_files: u32,
    /// The number of processors that the node uses.
    pub processors: usize,
    pub data_threads: usize,
}

/// The machine's resources that are available to the process.
struct Resources {
    processors: usize,
    cgroup: Option<u64>,
    memory_bytes: u64,
    files: u64,
}

impl Budget {
    pub fn new(config: &NodeConfig, machine: Machine) -> Budget {
        let resources = Resources {
            processors: machine.processors(),
            cgroup: machine.memory_bytes(),
            memory_bytes: machine.own_memory_bytes(),
            files: machine.open_files(),
        };
        Budget::within(config, resources)
    }

    fn within(config: &NodeConfig, resources: Resources) -> Budget {
        let Resources {
            processors,
            cgroup,
            memory_bytes,
            files,
        } = resources;
        let set = |bytes: u64| (bytes > 0).then_some(bytes);
        let storage = &config.storage;
        // A quarter of the cgroup is left for the program's code, socket buffers and the page cache.
        let limit =
            set(config.memory_bytes).or(cgroup.map(|bytes| LIMIT_BYTES_MIN.max(bytes / 4 * 3)));
        let by_machine = MACHINE_CACHE_BYTES_MIN.max(memory_bytes / MACHINE_CACHE_DIVISOR);
        let default_cache = limit.map_or(by_machine, |limit| limit / 4);
        // With a larger cache, the node would be throttled for good.
        let cache_max = limit.map_or(u64::MAX, |limit| limit / 2);
        let cache_bytes = set(storage.cache_bytes)
            .unwrap_or(default_cache.max(storage.write_buffer_bytes))
            .min(cache_max);
        let by_cache = set(storage.cache_bytes).map(|it| it.saturating_mul(4).max(LIMIT_BYTES_MIN));
        let affordable = limit.map_or(usize::MAX, |limit| (limit / BYTES_PER_PROCESSOR) as usize);
        let processors = processors.min(affordable);
        let files_min = OPEN_FILES_MIN.min(files / 2);
        let files = files.saturating_sub(CONNECTION_FILES).max(files / 8);
        let files = files.min(limit.unwrap_or(u64::MAX) / LIMIT_BYTES_PER_FILE);
        Budget {
            limit,
            open_files: match storage.open_files {
                0 => files.clamp(files_min, OPEN_FILES_MAX) as u32,
                configured => configured,
            },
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

    /// The limit of the [pool](super::pool).
    pub fn pool_bytes(&self) -> usize {
        let unlimited = self.cache_bytes.max(POOL_BYTES_WITHOUT_LIMIT);
        self.limit.map_or(unlimited, |limit| limit / 4) as usize
    }

    /// The number of concurrent transfers, such as backups of shards, each of which buffers a few of the largest values.
    pub fn transfers(&self, max: usize) -> usize {
        self.limit
            .map_or(max, |limit| max.min((limit / (64 * MIB)) as usize))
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

    fn resources(cgroup_mib: Option<u64>, memory_mib: u64, files: u64) -> Resources {
        Resources {
            processors: 64,
            cgroup: cgroup_mib.map(|it| it * MIB),
            memory_bytes: memory_mib * MIB,
            files,
        }
    }

    #[test]
    fn the_cache_and_the_open_files_follow_the_machine() {
        for (cgroup, memory, files, expected) in [
            (None, 512, 256, (128, 128)),
            (None, 512, 1_024, (128, 512)),
            (None, 16_384, 20_000, (2_048, 2_500)),
            (None, 65_536, 65_536, (8_192, 37_536)),
            (None, 65_536, u64::MAX, (8_192, 262_144)),
            (Some(1_024), 65_536, u64::MAX, (192, 12_288)),
        ] {
            let budget = Budget::within(&config([0; 3]), resources(cgroup, memory, files));
            assert_eq!((budget.cache_bytes / MIB, budget.open_files), expected);
        }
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
            let budget = Budget::within(&config, resources(cgroup, 0, 1_024));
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
