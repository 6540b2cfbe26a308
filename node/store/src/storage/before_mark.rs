//! Dedup entries that a store below format 10 may lack just before a mark (`dedup_memtable.rs`).
//!
//! Versions that write those formats can set the mark into the middle of a batch, and flush none of that batch's entries. The log still tells
//! them. So a start compares the family `dedup` with the records before the mark, as far back as a batch can reach.

use super::changes::Changes;
use super::dedup_memtable::GenerationOf;
use super::keys::{self, Family};
use super::open::Database;
use std::collections::BTreeMap;
use understudy_proto::limits::{RECORDS_MESSAGE_BYTES_MAX, RECORDS_MESSAGE_MAX};
use understudy_proto::{RequestId, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::features::Feature;
use understudy_protocol::record::Record;
use understudy_protocol::store::Stored;

/// A batch has one message, and less than another that was buffered.
const BATCH_RECORDS_MAX: usize = 2 * RECORDS_MESSAGE_MAX;
const BATCH_BYTES_MAX: usize = 2 * RECORDS_MESSAGE_BYTES_MAX;

impl Database {
    /// Writes what is missing. A store that cannot be written still opens: the next start tries again.
    pub(super) fn flush_before_marks(&self, marks: &[(GenerationOf, Version)]) {
        if self.feature_level().has(Feature::Journal) {
            return;
        }
        for ((shard, generation), mark) in marks {
            let mut out = Changes::default();
            for (id, entry) in self.told_upto((*shard, *generation), *mark) {
                let key = keys::dedup(*shard, *generation, id);
                let entry = entry.as_ref().map(DedupEntry::encode);
                let stored = self.get(Family::Dedup, &key);
                if stored.is_ok_and(|stored| stored != entry) {
                    out.set(Family::Dedup, &key, entry);
                }
            }
            if !out.is_empty()
                && let Err(failure) = self.sync(out, self.feature_level())
            {
                let why = failure.message;
                tracing::warn!(%shard, %why, "request ids that only the log has cannot be stored");
                return;
            }
        }
    }

    /// The last word of the records up to the mark on each request. It ends at one that is gone or cannot be read, for that may have
    /// changed what earlier ones tell.
    fn told_upto(
        &self,
        (shard, generation): GenerationOf,
        mark: Version,
    ) -> BTreeMap<RequestId, Option<DedupEntry>> {
        let (mut told, mut bytes) = (BTreeMap::new(), 0);
        for version in (1..=mark.0).rev().take(BATCH_RECORDS_MAX) {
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
        let puts = (0..100).flat_map(|_| history.put("key", "value")).collect();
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
        assert_eq!(all.len(), 100);

        let mut passed = Changes::default();
        let mark = Bytes::copy_from_slice(&49u64.to_be_bytes());
        passed.put(Family::Meta, &keys::mark(SHARD, 0), mark);
        database.sync(passed, FeatureLevel(8)).unwrap();
        drop(database);

        let database = open();
        assert_eq!(entries(&database), all);
        // They are on the disk, for nobody looks before the mark from now on.
        rise(&database, FeatureLevel::KNOWN);
        drop(database);
        assert_eq!(entries(&open()), all);
    }
}
