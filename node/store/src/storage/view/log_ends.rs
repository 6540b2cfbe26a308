//! Remembers where the logs in RocksDB end. Each page of a scan needs the log position of every shard, and finding it
//! reads the last run, which may hold a value of a megabyte.
//!
//! An entry is the result of one search in one *state* of RocksDB. The number of a state is the sequence number of a snapshot,
//! minus the number of disk probes so far. A probe takes exactly one sequence number and changes no log, and every other write
//! raises the number, so an entry is never used for other logs. This requires that the store has no compaction filter, and
//! never deletes SST files directly. The deferred changes are not cached: they only select the versions that are searched.

use crate::storage::deferred::Versions;
use parking_lot::Mutex;
use rocksdb::{DB, Snapshot};
use rustc_hash::FxHashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use understudy_proto::{ShardId, Version};
use understudy_protocol::store::{Generation, StoreError};

type Log = (ShardId, Generation);

#[derive(Debug, Default)]
pub(in crate::storage) struct LogEnds {
    known: Mutex<Known>,
    /// Rises before and after each probe, and so is odd while one is being written.
    probe_edges: AtomicU64,
    /// The probes that have succeeded.
    probes: AtomicU64,
}

#[derive(Debug, Default)]
struct Known {
    state: u64,
    /// The versions that were searched, and the last one that has a record.
    ends: FxHashMap<Log, (Versions, Option<Version>)>,
}

impl LogEnds {
    /// Runs `write`, which must write one key outside the logs. Probes must not overlap each other.
    pub fn probe<E>(&self, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        self.probe_edges.fetch_add(1, SeqCst);
        let written = write();
        self.probes.fetch_add(written.is_ok().into(), SeqCst);
        self.probe_edges.fetch_add(1, SeqCst);
        written
    }

    /// Returns a snapshot and its state. The state is unknown if a probe was being written meanwhile.
    pub(super) fn snapshot<'a>(&self, db: &'a DB) -> (Snapshot<'a>, Option<u64>) {
        let (edges, probes) = (self.probe_edges.load(SeqCst), self.probes.load(SeqCst));
        let snapshot = db.snapshot();
        let is_known = edges.is_multiple_of(2) && self.probe_edges.load(SeqCst) == edges;
        let state = is_known.then(|| snapshot.sequence_number() - probes);
        (snapshot, state)
    }

    /// Returns the last of the log's `versions` in this state. Calls `search` if that is unknown.
    pub(super) fn get(
        &self,
        state: Option<u64>,
        log: Log,
        versions: Versions,
        search: impl FnOnce(Versions) -> Result<Option<Version>, StoreError>,
    ) -> Result<Option<Version>, StoreError> {
        let Some(state) = state else {
            return search(versions);
        };
        let known = self.known.lock();
        if known.state == state
            && let Some((searched, end)) = known.ends.get(&log)
            && *searched == versions
        {
            return Ok(*end);
        }
        drop(known);
        let end = search(versions.clone())?;
        let mut known = self.known.lock();
        if known.state < state {
            known.state = state;
            known.ends.clear();
        }
        if known.state == state {
            known.ends.insert(log, (versions, end));
        }
        Ok(end)
    }
}
