//! Remembers where the logs in RocksDB end. Each page of a scan needs the log position of every shard, and finding it
//! reads the last run, which may hold a value of a megabyte.
//!
//! An entry is a result of one search in one state of RocksDB, which the sequence number of a snapshot identifies. Every
//! write raises that number, so an entry is never used for another state. This requires that the store has no compaction
//! filter, and never deletes SST files directly. The deferred changes are not cached: they only select the versions that are searched.

use crate::storage::deferred::Versions;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use understudy_proto::{ShardId, Version};
use understudy_protocol::store::{Generation, StoreError};

type Log = (ShardId, Generation);

#[derive(Debug, Default)]
pub(in crate::storage) struct LogEnds(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    sequence: u64,
    /// The versions that were searched, and the last one that has a record.
    ends: FxHashMap<Log, (Versions, Option<Version>)>,
}

impl LogEnds {
    /// Returns the last of the log's `versions` in the snapshot with this sequence number. Calls `search` if that is unknown.
    pub(super) fn get(
        &self,
        sequence: u64,
        log: Log,
        versions: Versions,
        search: impl FnOnce(Versions) -> Result<Option<Version>, StoreError>,
    ) -> Result<Option<Version>, StoreError> {
        let known = self.0.lock();
        if known.sequence == sequence
            && let Some((searched, end)) = known.ends.get(&log)
            && *searched == versions
        {
            return Ok(*end);
        }
        drop(known);
        let end = search(versions.clone())?;
        let mut known = self.0.lock();
        if known.sequence < sequence {
            known.sequence = sequence;
            known.ends.clear();
        }
        if known.sequence == sequence {
            known.ends.insert(log, (versions, end));
        }
        Ok(end)
    }
}
