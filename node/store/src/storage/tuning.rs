//! The options of RocksDB, with their reasons.
//!
//! The options of a family decide only how its files are laid out. RocksDB reads files of any layout, so no invariant and no
//! format depends on them.

use super::keys::Family;
use super::options::{MIB, Options};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, LruCacheOptions, WriteBufferManager,
};

/// RocksDB's own name for the family that every store has.
pub(super) const DEFAULT_FAMILY: &str = "default";

/// Smaller runs of the log stay in SST files. They come from quiet shards, which would keep a blob file for long.
const BLOB_BYTES_MIN: u64 = 4 * 1024;

/// A filter of this size has 1 % false positives.
pub(super) const FILTER_BITS_PER_KEY: u64 = 10;

/// The size of the write buffer, divided by the size of the files that a compaction writes.
const FILES_PER_WRITE_BUFFER: usize = 4;
/// A large cache shrinks to about a quarter under memory pressure, and its partitions must then still hold an index.
const CACHE_PARTITIONS_MAX: usize = 8;

/// The memory that all families share, with one limit for cached blocks and memtables.
pub(super) struct Memory {
    write_buffer_bytes: u64,
    pub cache: Cache,
    pub write_buffers: WriteBufferManager,
}

impl Memory {
    pub fn new(options: &Options) -> Memory {
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(options.cache_bytes);
        cache.set_num_shard_bits(cache_partitions(options).ilog2() as i32);
        let cache = Cache::new_lru_cache_opts(&cache);
        // No stalls: a lagging flush only enlarges the memtables briefly, but a stalled writer would cost the node its
        // leases.
        let write_buffers = WriteBufferManager::new_write_buffer_manager_with_cache(
            options.write_buffer_bytes,
            false,
            cache.clone(),
        );
        Memory {
            write_buffer_bytes: options.write_buffer_bytes as u64,
            cache,
            write_buffers,
        }
    }
}

/// Returns how many partitions, each with its own lock, the cache may have.
///
/// A partition cannot keep a block that exceeds its size, so every lookup would read that block again. The largest block
/// is the top level of a file's index, which with long keys is about as large as the file. By default, memtables take up to half of
/// each partition.
fn cache_partitions(options: &Options) -> usize {
    let flushed_bytes = Profile::of(Family::Objects).memtable_bytes;
    let file_bytes = flushed_bytes.max(options.write_buffer_bytes / FILES_PER_WRITE_BUFFER);
    (options.cache_bytes / (2 * file_bytes)).clamp(1, CACHE_PARTITIONS_MAX)
}

pub(super) fn db_options(options: &Options, memory: &Memory) -> rocksdb::Options {
    // Preallocation makes no sync faster, and an empty store would take 70 MB. No flush during recovery, because a
    // start that writes SST files fails on a full disk. RocksDB then flushes only if the WAL holds more of a family
    // than fits into its memtable.
    // One flush at a time, so that flushes are committed in order (`durability.rs`). With `max_background_jobs` a large
    // machine would run several. The flush at shutdown is in `database.rs`.
    let mut db = rocksdb::Options::default()
        .get_options_from_string(format!(
            "allow_fallocate=false;avoid_flush_during_recovery=true;\
             enforce_write_buffer_manager_during_recovery=false;avoid_flush_during_shutdown=true;\
             max_background_flushes=1;max_background_compactions={}",
            compactions_max(options.processors),
        ))
        .expect("RocksDB has these options");
    // After a power cut, `wal::recover` has already truncated the unsynced end of the WAL. If RocksDB still drops
    // anything, the store's last sequence number is too low, which is reported as damage.
    db.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // A write-ahead log that is missing or shorter than it was when it was closed is damage.
    db.set_track_and_verify_wals_in_manifest(true);
    db.set_paranoid_checks(true);
    // With the journal RocksDB has no WAL, and no family may lag behind the checkpoint (`durability.rs`).
    db.set_atomic_flush(true);
    db.set_write_buffer_manager(&memory.write_buffers);
    // A rarely written family keeps old WAL files alive, and is flushed beyond this size. This also bounds the restart
    // time.
    db.set_max_total_wal_size(2 * options.write_buffer_bytes as u64);
    db.set_max_open_files(options.open_files);
    // Scrubs, snapshots and sweeps read page after page on a data thread. The kernel detects that, and reads ahead.
    db.set_advise_random_on_open(false);
    // Flushes and compactions sync incrementally, so that a group commit's sync does not wait for theirs.
    db.set_bytes_per_sync(MIB as u64);
    // RocksDB's info log stays short without the statistics that it would add every ten minutes.
    db.set_stats_dump_period_sec(0);
    db.set_keep_log_file_num(4);
    // The default is 1 GiB. RocksDB raises this limit by itself for a store with many files.
    db.set_max_manifest_file_size(options.write_buffer_bytes / 64);
    db.set_max_log_file_size(MIB);
    db
}

/// Together with the flush, compactions use up to half of the processors, and at most eight.
fn compactions_max(processors: usize) -> usize {
    (processors / 2).clamp(2, 8) - 1
}

/// Returns the descriptors of all families. `compact` enables automatic compactions.
pub(super) fn families(memory: &Memory, compact: bool) -> Vec<ColumnFamilyDescriptor> {
    let descriptor = |family: Family| {
        let mut options = family_options(family, memory);
        options.set_disable_auto_compactions(!compact);
        ColumnFamilyDescriptor::new(family.name(), options)
    };
    let mut families: Vec<_> = Family::ALL.map(descriptor).into();
    // RocksDB's default family stays empty. After a full disk, RocksDB resumes only when the largest memtable of any
    // family would fit, so this one must be small too.
    let mut empty = rocksdb::Options::default();
    empty.set_write_buffer_size(MIB);
    families.push(ColumnFamilyDescriptor::new(DEFAULT_FAMILY, empty));
    families
}

/// The tuning of one family for its access pattern.
struct Profile {
    memtable_bytes: usize,
    block_bytes: usize,
    /// True if point reads are often for absent keys.
    bloom: bool,
    /// True if a generation's keys are written in order.
    appended: bool,
}

impl Profile {
    fn of(family: Family) -> Profile {
        match family {
            // Read by key before each write, and in order by scans and snapshots.
            Family::Objects => Profile {
                memtable_bytes: 16 * MIB,
                block_bytes: 8 * 1024,
                bloom: true,
                appended: false,
            },
            // Appended, read in order, and trimmed by range: large blocks, and no filter. The memtable holds more than
            // a journal file, so that only the journal triggers its flushes.
            Family::Log => Profile {
                memtable_bytes: 32 * MIB,
                block_bytes: 32 * 1024,
                bloom: false,
                appended: true,
            },
            // Nearly every read is of a request that was never seen.
            Family::Dedup => Profile {
                memtable_bytes: 8 * MIB,
                block_bytes: 4 * 1024,
                bloom: true,
                appended: false,
            },
            // A full memtable triggers a flush of all families, and `in_sync` shards write their meta with every
            // commit.
            Family::Orphans | Family::Meta => Profile {
                memtable_bytes: 4 * MIB,
                block_bytes: 4 * 1024,
                bloom: false,
                appended: false,
            },
        }
    }
}

fn family_options(family: Family, memory: &Memory) -> rocksdb::Options {
    let profile = Profile::of(family);
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&memory.cache);
    table.set_block_size(profile.block_bytes);
    // Indexes and filters count towards the cache and can be evicted. Those of level 0 are pinned, or each read would
    // load them again.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    if profile.bloom {
        table.set_bloom_filter(FILTER_BITS_PER_KEY as f64, false);
        table.set_optimize_filters_for_memory(true);
        // A cache miss reads one partition of 4 KiB, and not a file's whole index or filter. The top level of an index is
        // pinned only for the short dedup keys, because long keys make it almost as large as the whole index.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_pin_top_level_index_and_filter(family == Family::Dedup);
    }
    let mut options = rocksdb::Options::default();
    if profile.appended {
        // Inserts a record next to the last one of its generation (the first twelve key bytes), without searching the
        // skip list from the top.
        let hint = "memtable_insert_with_hint_prefix_extractor=rocksdb.CappedPrefix.12";
        let hinted = options.get_options_from_string(hint);
        options = hinted.expect("RocksDB has this option");
        // See `blobs.rs`. A share of 0 means that compactions collect nothing.
        options.set_enable_blob_files(true);
        options.set_min_blob_size(BLOB_BYTES_MIN);
        options.set_blob_file_size(memory.write_buffer_bytes / 4);
        options.set_blob_cache(&memory.cache);
        options.set_enable_blob_gc(true);
        options.set_blob_gc_age_cutoff(0.0);
    }
    if profile.bloom {
        // A bloom filter for the memtable too. One percent of its memory gives ten bits to each entry of 125 bytes.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.01);
    }
    options.set_block_based_table_factory(&table);
    if family == Family::Objects {
        // The uncompressed index counts towards a file's size, so that it fits into the cache even if the keys compress well.
        let bounded = options.get_options_from_string("target_file_size_is_upper_bound=true");
        options = bounded.expect("RocksDB has this option");
    }
    options.set_write_buffer_size(
        profile
            .memtable_bytes
            .min(memory.write_buffer_bytes as usize),
    );
    // RocksDB must never stall writes. The writer throttles itself earlier, and continues its probes (`pace.rs`).
    options.set_max_write_buffer_number(i32::MAX);
    options.set_level_zero_slowdown_writes_trigger(i32::MAX);
    options.set_level_zero_stop_writes_trigger(i32::MAX);
    options.set_soft_pending_compaction_bytes_limit(usize::MAX / 2);
    options.set_hard_pending_compaction_bytes_limit(usize::MAX / 2);
    // Level 0 is not compressed, because the next writes read it and it is soon compacted.
    // Nor is the log, which is trimmed soon and would be compressed again by each compaction.
    let mut compression = [DBCompressionType::None; 7];
    if !matches!(family, Family::Log | Family::Dedup) {
        compression[1..].fill(DBCompressionType::Lz4);
    }
    options.set_compression_per_level(&compression);
    // A compaction uses space before it frees any. With these sizes one compaction fits into the reserve.
    let step = memory.write_buffer_bytes;
    options.set_target_file_size_base(step / FILES_PER_WRITE_BUFFER as u64);
    options.set_max_bytes_for_level_base(step);
    options.set_max_compaction_bytes(2 * step);
    if family == Family::Dedup {
        // Idempotency keys are small and random, so each compaction rewrites a whole range of the next level, on every
        // replica. More levels of closer sizes save a third of that work, and only the primary pays for their filters.
        options.set_level_zero_file_num_compaction_trigger(8);
        options.set_max_bytes_for_level_base(step / 2);
        options.set_max_bytes_for_level_multiplier(4.0);
        // The last level has three quarters of the entries, but only about a quarter of the rewrites.
        options.set_bottommost_compression_type(DBCompressionType::Lz4);
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
    use rocksdb::statistics::Ticker;
    use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, Env};
    use std::hash::{DefaultHasher, Hasher};

    /// A model of ten million idempotency keys, at a scale of 1 to 128.
    #[test]
    fn compactions_rewrite_an_idempotency_key_only_a_few_times() {
        let rewrites_with = |family| {
            let memory = Memory::new(&Options {
                write_buffer_bytes: MIB / 2,
                ..Options::default()
            });
            let mut options = family_options(family, &memory);
            options.create_if_missing(true);
            options.enable_statistics();
            options.set_env(&Env::mem_env().unwrap());
            let directory = tempfile::tempdir().unwrap();
            let db = DB::open(&options, directory.path()).unwrap();
            let mut hasher = DefaultHasher::new();
            let mut random = |()| {
                hasher.write_u8(0);
                hasher.finish().to_le_bytes()
            };
            for _ in 0..220 {
                for _ in 0..350 {
                    let entry = [(); 7].map(&mut random).concat();
                    db.put(&entry[..24], &entry[24..]).unwrap();
                }
                db.flush().unwrap();
                db.wait_for_compact(&Default::default()).unwrap();
            }
            options.get_ticker_count(Ticker::CompactWriteBytes) as f64
                / options.get_ticker_count(Ticker::FlushWriteBytes) as f64
        };
        let [tuned, plain] = [Family::Dedup, Family::Objects].map(rewrites_with);
        assert!(tuned < 0.75 * plain, "{tuned} against {plain}");
    }

    /// Stores objects with long, compressible keys. Returns how many bytes the second lookup of a key reads from disk.
    fn bytes_read_again(cache_bytes: usize, objects: usize) -> u64 {
        let memory = Memory::new(&Options {
            cache_bytes,
            write_buffer_bytes: cache_bytes / 2,
            ..Options::default()
        });
        let mut options = family_options(Family::Objects, &memory);
        options.create_if_missing(true);
        let directory = tempfile::tempdir().unwrap();
        let db = DB::open(&options, directory.path()).unwrap();
        let key = |number: usize| format!("{number:04000}");
        for number in 0..objects {
            db.put(key(number), [7; 4_100]).unwrap();
        }
        let mut rewrite = CompactOptions::default();
        rewrite.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &rewrite);

        assert!(db.get(key(0)).unwrap().is_some());
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        assert!(db.get(key(0)).unwrap().is_some());
        counters.metric(PerfMetric::BlockReadByte)
    }

    #[test]
    fn the_index_of_long_keys_stays_in_the_cache() {
        let cases = [(128, 1_000), (128, 10_000), (48, 10_000)];
        let read = cases.map(|(cache_mib, objects)| bytes_read_again(cache_mib * MIB, objects));
        assert_eq!(read, [0; 3]);
    }
}
