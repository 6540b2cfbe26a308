//! Dedup entries that a store below format 10 may lack just before a mark (`dedup_memtable.rs`).
//!
//! Versions that write those formats can move the mark into the middle of a batch, and flush none of that batch's entries. The log still tells
//! them. So a start compares the family `dedup` with the records before the mark. What is missing is kept in memory, and the next round writes it.
//!
//! These versions put a mark inside a batch in two ways:
//!
//! - The mark moved by half of a full tail. Then at least as many records follow it, and the batch began no further before it. The start
//!   reads the following records anyway, so comparing the earlier ones at most doubles its work.
//! - The previous move had left more than half of a tail. Then the mark is the first record of a batch, and any number of records may
//!   follow it. Only the entries of that one record can be missing.

use super::dedup_memtable::GenerationOf;
use super::keys::{self, Family};
use super::open::Database;
use std::collections::BTreeMap;
use understudy_proto::limits::{RECORDS_MESSAGE_BYTES_MAX, STREAM_CREDIT_BYTES};
use understudy_proto::{RequestId, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::features::Feature;
use understudy_protocol::record::Record;
use understudy_protocol::store::Stored;

/// Half of a full tail in those versions.
const MOVED_BY: u64 = 2_048;
/// No more is under way to a copy.
const BATCH_BYTES_MAX: usize = STREAM_CREDIT_BYTES as usize + RECORDS_MESSAGE_BYTES_MAX;

impl Database {
    /// After the records behind the mark were read again.
    pub(super) fn read_before_mark(&self, of: GenerationOf, mark: Version) {
        let memtable = &self.dedup_memtable;
        if self.feature_level().has(Feature::Journal) {
            return;
        }
        let records = match memtable.records_after_mark(of) >= MOVED_BY {
            true => MOVED_BY,
            false => 1,
        };
        let is_missing = |(id, entry): &(RequestId, Option<DedupEntry>)| {
            let stored = || self.get(Family::Dedup, &keys::dedup(of.0, of.1, *id));
            let told = || entry.as_ref().map(DedupEntry::encode);
            memtable.get(of, *id).is_none() && stored().is_ok_and(|stored| stored != told())
        };
        let told = self.told_upto(of, mark, records);
        memtable.were_not_flushed(of, told.into_iter().filter(is_missing).collect());
    }

    /// The last word of the records up to the mark on each request. It ends at one that is gone or cannot be read, for that may have
    /// changed what earlier ones tell.
    fn told_upto(
        &self,
        (shard, generation): GenerationOf,
        mark: Version,
        records: u64,
    ) -> BTreeMap<RequestId, Option<DedupEntry>> {
        let (mut told, mut bytes) = (BTreeMap::new(), 0);
        for version in (mark.0.saturating_sub(records) + 1..=mark.0).rev() {
            let Ok(Some(encoded)) = self.record(shard, generation, Version(version)) else {
                break;
            };
            let Ok((record, _)) = Record::decode(&encoded.bytes) else {
                break;
            };
            for (id, entry) in BTreeMap::from_iter(record.dedup_after()) {
                told.entry(id).or_insert(entry);
            }
            bytes += encoded.bytes.len();
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        told
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::changes::Changes;
    use crate::storage::open::Options;
    use bytes::Bytes;
    use understudy_proto::ShardId;
    use understudy_protocol::features::FeatureLevel;
    use understudy_protocol::store::Batch;
    use understudy_protocol::testing::History;

    const SHARD: ShardId = ShardId(5);

    #[test]
    fn a_store_of_format_8_gets_back_the_entries_that_its_mark_passed() {
        let folder = tempfile::tempdir().unwrap();
        let options = Options {
            reserve_bytes: 0,
            ..Options::default()
        };
        let open = || Database::open(folder.path(), &options).unwrap();
        let rise = |database: &Database, level| {
            database.raise_feature_level(level);
            database.write_synced(std::iter::empty()).unwrap();
        };
        let entries = |database: &Database| {
            let page = database.dedup_after(SHARD, 0, None, usize::MAX);
            page.unwrap().items
        };
        let database = open();
        rise(&database, FeatureLevel(8));
        let mut history = History::new(SHARD);
        let start = history.start_epoch();
        let puts = (0..2_100)
            .flat_map(|_| history.put("key", "value"))
            .collect();
        for (number, changes) in [(1, start), (2, puts)] {
            let shard = SHARD;
            let batch = Batch {
                shard,
                number,
                changes,
            };
            database.repair(&batch).unwrap();
        }
        let all = entries(&database);
        assert_eq!(all.len(), 2_100);

        let mut passed = Changes::default();
        let mark = Bytes::copy_from_slice(&49u64.to_be_bytes());
        passed.put(Family::Meta, &keys::mark(SHARD, 0), mark);
        database.sync(passed, FeatureLevel(8)).unwrap();
        drop(database);

        let database = open();
        assert_eq!(entries(&database), all);
        // This round writes them, for nobody looks before the mark from now on.
        rise(&database, FeatureLevel::KNOWN);
        assert_eq!(entries(&database), all);
        assert_eq!(database.dedup_memtable.len(), 2_100 - 48);
        drop(database);
        assert_eq!(entries(&open()), all);
    }

    /// A secondary catches up with two large batches, and then receives small ones. Version 0234c37 left its mark at the first record of
    /// the first small batch, with the entries of all earlier batches flushed.
    #[test]
    fn the_entry_of_the_record_at_a_mark_is_restored_when_few_records_follow() {
        const MARK: u64 = 1 + 4_000 + 1_000 + 1;
        let folder = tempfile::tempdir().unwrap();
        let open = || Database::open(folder.path(), &Options::default()).unwrap();
        let entries = |database: &Database| {
            let page = database.dedup_after(SHARD, 0, None, usize::MAX);
            page.unwrap().items
        };
        let database = open();
        database.raise_feature_level(FeatureLevel(8));
        let mut history = History::new(SHARD);
        let mut batches = vec![history.start_epoch()];
        for records in [4_000, 1_000, 10, 1_190] {
            let puts = (0..records).flat_map(|_| history.put("key", "value"));
            batches.push(puts.collect());
        }
        for (number, changes) in (1..).zip(batches) {
            let batch = Batch {
                shard: SHARD,
                number,
                changes,
            };
            database.repair(&batch).unwrap();
        }
        let all = entries(&database);
        assert_eq!(all.len(), 6_200);

        let mut old_state = Changes::default();
        for (id, entry) in &all {
            let flushed = (entry.pair.version.0 < MARK).then(|| entry.encode());
            old_state.set(Family::Dedup, &keys::dedup(SHARD, 0, *id), flushed);
        }
        let mark = Bytes::copy_from_slice(&MARK.to_be_bytes());
        old_state.put(Family::Meta, &keys::mark(SHARD, 0), mark);
        database.sync(old_state, FeatureLevel(8)).unwrap();
        drop(database);

        let database = open();
        assert!(entries(&database) == all);
        database.raise_feature_level(FeatureLevel::KNOWN);
        database.write_synced(std::iter::empty()).unwrap();
        drop(database);
        assert!(entries(&open()) == all, "the restored entry was written");
    }
}
