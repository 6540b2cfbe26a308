//! The options of RocksDB, with their reasons.

use super::keys::Family;
use super::open::{MIB, Options};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode,
    WriteBufferManager,
};

/// RocksDB's own name for the family that every store has.
pub(super) const DEFAULT_FAMILY: &str = "default";

/// What all families share: one bound for blocks read and memtables.
pub(super) struct Memory {
    write_buffer_bytes: u64,
    pub cache: Cache,
    pub write_buffers: WriteBufferManager,
}

impl Memory {
    pub fn new(options: &Options) -> Memory {
        let cache = Cache::new_lru_cache(options.cache_bytes);
        // Without stalls: a flush that lags makes the memtables larger for a moment, a stalled writer would stop leases.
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

pub(super) fn db_options(options: &Options, memory: &Memory) -> rocksdb::Options {
    // Room that is set aside before it is used makes no sync faster, and an empty store would take 70 MB. And a start that wrote
    // tables could not open a full disk. It does so only when the logs hold more of a family than its memtable takes.
    // One flush at a time, so that flushes are committed in order (`durability.rs`). With `max_background_jobs` a large machine would
    // run several. The flush at shutdown is in `flush.rs`.
    let mut db = rocksdb::Options::default()
        .get_options_from_string(format!(
            "allow_fallocate=false;avoid_flush_during_recovery=true;\
             enforce_write_buffer_manager_during_recovery=false;avoid_flush_during_shutdown=true;\
             max_background_flushes=1;max_background_compactions={}",
            compactions_max(options.processors),
        ))
        .expect("RocksDB has these options");
    // What a power cut left behind the last sync was cut off before. Should anything be dropped here all the same, the store
    // comes less far than its logs did, and that is told.
    db.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // A write-ahead log that is missing or shorter than it was when it was closed is damage.
    db.set_track_and_verify_wals_in_manifest(true);
    db.set_paranoid_checks(true);
    // Beside the journal RocksDB keeps no log, and no family may lag behind the mark (`durability.rs`).
    db.set_atomic_flush(true);
    db.set_write_buffer_manager(&memory.write_buffers);
    // A family that is rarely written keeps old logs alive; beyond this it is flushed. It bounds a restart, too.
    db.set_max_total_wal_size(2 * options.write_buffer_bytes as u64);
    db.set_max_open_files(options.open_files);
    // Flushes and compactions reach the disk as they go, so that a round's sync does not wait for theirs.
    db.set_bytes_per_sync(MIB as u64);
    // RocksDB's own diary. Without its statistics, which it would add every ten minutes, it stays short.
    db.set_stats_dump_period_sec(0);
    db.set_keep_log_file_num(4);
    db.set_max_log_file_size(MIB);
    db
}

/// Together with the flush, compactions use up to half of the processors, and at most eight.
fn compactions_max(processors: usize) -> usize {
    (processors / 2).clamp(2, 8) - 1
}

/// `compacts`: whether RocksDB may sort files into each other by itself.
pub(super) fn families(memory: &Memory, compacts: bool) -> Vec<ColumnFamilyDescriptor> {
    let descriptor = |family: Family| {
        let mut options = family_options(family, memory);
        options.set_disable_auto_compactions(!compacts);
        ColumnFamilyDescriptor::new(family.name(), options)
    };
    let mut families: Vec<_> = Family::ALL.map(descriptor).into();
    // RocksDB opens one more, which stays empty. After the disk was full it goes on once there is room for the largest memtable that any
    // family may have, this one too.
    let mut empty = rocksdb::Options::default();
    empty.set_write_buffer_size(MIB);
    families.push(ColumnFamilyDescriptor::new(DEFAULT_FAMILY, empty));
    families
}

/// How a family is read and written.
struct Shape {
    memtable_bytes: usize,
    block_bytes: usize,
    /// Point reads of keys that are often absent.
    bloom: bool,
    /// The keys of a generation come in their order.
    appended: bool,
}

impl Shape {
    fn of(family: Family) -> Shape {
        match family {
            // Read by key before each write, and in order by scans and full copies.
            Family::Objects => Shape {
                memtable_bytes: 16 * MIB,
                block_bytes: 8 * 1024,
                bloom: true,
                appended: false,
            },
            // Appended, read in order, trimmed by range: large blocks, no filter, as much as possible dies in the memtable.
            Family::Log => Shape {
                memtable_bytes: 32 * MIB,
                block_bytes: 32 * 1024,
                bloom: false,
                appended: true,
            },
            // Nearly every read is of a request that was never seen.
            Family::Dedup => Shape {
                memtable_bytes: 8 * MIB,
                block_bytes: 4 * 1024,
                bloom: true,
                appended: false,
            },
            // A full memtable has all families flushed, and `in_sync` shards write their meta with every commit.
            Family::Orphans | Family::Meta => Shape {
                memtable_bytes: 4 * MIB,
                block_bytes: 4 * 1024,
                bloom: false,
                appended: false,
            },
        }
    }
}

fn family_options(family: Family, memory: &Memory) -> rocksdb::Options {
    let shape = Shape::of(family);
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&memory.cache);
    table.set_block_size(shape.block_bytes);
    // Counted and evicted like everything else; the newest level's stay, else each read would fetch them again.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    if shape.bloom {
        // One false answer in a hundred.
        table.set_bloom_filter(10.0, false);
        table.set_optimize_filters_for_memory(true);
    }
    let mut options = rocksdb::Options::default();
    if shape.appended {
        // A record goes beside the last one of its generation, which the first twelve bytes name, without a search from the top.
        let hint = "memtable_insert_with_hint_prefix_extractor=rocksdb.CappedPrefix.12";
        let hinted = options.get_options_from_string(hint);
        options = hinted.expect("RocksDB has this option");
    }
    if shape.bloom {
        // A memtable too tells without a search that it lacks a key. A hundredth of its memory gives ten bits to each entry of 125
        // bytes.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.01);
    }
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(shape.memtable_bytes.min(memory.write_buffer_bytes as usize));
    // RocksDB never delays or stops a write: the writer does, before that is needed, and goes on with its probes (`pace.rs`).
    options.set_max_write_buffer_number(i32::MAX);
    options.set_level_zero_slowdown_writes_trigger(i32::MAX);
    options.set_level_zero_stop_writes_trigger(i32::MAX);
    options.set_soft_pending_compaction_bytes_limit(usize::MAX / 2);
    options.set_hard_pending_compaction_bytes_limit(usize::MAX / 2);
    // What was just flushed is soon compacted, and read by the next writes: it is compressed then.
    let mut compression = [DBCompressionType::Lz4; 7];
    compression[0] = DBCompressionType::None;
    options.set_compression_per_level(&compression);
    // A compaction takes room before it gives any. In steps of this size one fits into the reserve.
    let step = memory.write_buffer_bytes;
    options.set_target_file_size_base(step / 4);
    options.set_max_bytes_for_level_base(step);
    options.set_max_compaction_bytes(2 * step);
    options
}
