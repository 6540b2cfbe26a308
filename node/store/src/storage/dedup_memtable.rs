//! Keeps recent dedup entries in memory instead of writing them to RocksDB.
//!
//! A request's dedup entry can be derived from its log record, so it need not be written separately. Most entries are
//! deleted before they are ever written, because the client has confirmed the response. A stored key, the *mark*, gives
//! the log version after which a start replays the records to rebuild the entries. That part of the log is the *tail*.
//! Without a mark, the `dedup` family has all entries.
//!
//! An entry is *flushed* when it is written to that column family. A replica's entries are flushed together with one of
//! its batches once the tail is too long. They are also flushed just before any change of entries that does not come
//! from new records of the *live generation*, the set of data that the replica currently serves.
//!
//! Replay skips an unreadable record, and loses only that record's entries. The replica is then damaged, but may be the
//! only one and keep serving. So the replay adds a mark that keeps the lost requests from running again
//! (`understudy_protocol::lost_outcomes`).
//!
//! A node that stops cleanly flushes all tails, so that only a start after a crash depends on the log. That flush is the
//! same step as the one before a batch that writes its entries directly: the entries and the removal of their mark are
//! in one atomic round.

mod tail;

use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use tail::{Limits, Tail};
use understudy_proto::{ClientId, RequestId, Sequence, ShardId, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Batch, Generation, StoreChange, StoreError};

const LIMITS: Limits = Limits {
    records: 4_096,
    entry_bytes: 64 * 1024 * 1024,
    log_bytes: 128 * 1024 * 1024,
};

/// An entry with a larger outcome is flushed at once. Outcomes can contain values that the request read.
const OUTCOME_BYTES_MAX: usize = 1_024;

pub type ShardGeneration = (ShardId, Generation);
/// Entries to write, or to delete if `None`.
type Entries = Vec<(RequestId, Option<DedupEntry>)>;

#[derive(Debug, Default)]
pub struct DedupMemtable(RwLock<Tails>);

#[derive(Debug)]
struct Tails {
    limits: Limits,
    /// The live generation of each replica, from its metadata. The default is the first generation.
    live: FxHashMap<ShardId, Generation>,
    by_shard: FxHashMap<ShardId, Tail>,
    /// The shards whose tails hold unflushed entries from at or before the mark. The next round flushes them.
    overdue: BTreeSet<ShardId>,
    /// True once the node is stopping. The next round flushes all tails, and no new one begins.
    is_stopping: bool,
    /// The totals over all tails.
    entry_bytes: usize,
    log_bytes: usize,
}

/// The plan for the dedup entries of one round (group commit). Passed to `on_durable` after the round's sync.
#[derive(Debug, Default)]
pub struct DedupFlush {
    /// True if all shards write their entries directly.
    all_direct: bool,
    /// The shards whose batches write their entries directly. Their unflushed entries are flushed first.
    direct: BTreeSet<ShardId>,
    /// The entries to write before the batches.
    pub flushed: Vec<(ShardGeneration, Entries)>,
    /// The marks to write, or to delete if `None`.
    pub marks: Vec<(ShardGeneration, Option<Version>)>,
}

impl Default for Tails {
    fn default() -> Tails {
        Tails {
            limits: LIMITS,
            live: FxHashMap::default(),
            by_shard: FxHashMap::default(),
            overdue: BTreeSet::new(),
            is_stopping: false,
            entry_bytes: 0,
            log_bytes: 0,
        }
    }
}

impl DedupFlush {
    /// Whether this shard's batches write their entries directly.
    pub fn writes_entries(&self, shard: ShardId) -> bool {
        self.all_direct || self.direct.contains(&shard)
    }

    fn flush(&mut self, shard: ShardId, tail: &Tail, upto: Version, mark: Option<Version>) {
        let replica = (shard, tail.generation);
        let entries = tail
            .entries
            .iter()
            .filter(|(_, recent)| recent.added_at <= upto);
        let entries = entries.map(|(id, recent)| (id, recent.entry.clone()));
        self.flushed.push((replica, entries.collect()));
        self.marks.push((replica, mark));
    }
}

impl DedupMemtable {
    /// `bytes_max` may lower the limit for the entries of all replicas.
    pub fn new(bytes_max: usize) -> DedupMemtable {
        let mut tails = Tails::default();
        tails.limits.entry_bytes = LIMITS.entry_bytes.min(bytes_max);
        DedupMemtable(RwLock::new(tails))
    }

    // ---- writing a round

    /// Plans the dedup writes of a round with these batches. `may_defer` allows new entries to stay in memory.
    pub fn plan_flush<'a>(
        &self,
        batches: impl Iterator<Item = &'a Batch> + Clone,
        may_defer: bool,
    ) -> DedupFlush {
        let tails = self.0.read();
        let is_probe = batches.clone().next().is_none();
        let mut plan = DedupFlush {
            all_direct: is_probe || tails.is_stopping || !may_defer && tails.by_shard.is_empty(),
            ..DedupFlush::default()
        };
        if tails.is_stopping {
            for (shard, tail) in &tails.by_shard {
                plan.flush(*shard, tail, tail.end, None);
            }
            return plan;
        }
        for shard in &tails.overdue {
            let tail = &tails.by_shard[shard];
            plan.flush(*shard, tail, tail.mark, Some(tail.mark));
        }
        if plan.all_direct {
            return plan;
        }
        for batch in batches.clone() {
            if !may_defer || !tails.may_defer_entries(batch) {
                plan.direct.insert(batch.shard);
            }
        }
        let mut planned = plan.direct.clone();
        for shard in &planned {
            if let Some(tail) = tails.by_shard.get(shard) {
                plan.flush(*shard, tail, tail.end, None);
            }
        }
        let are_full = tails.are_full();
        for batch in batches {
            if planned.contains(&batch.shard) {
                continue;
            }
            match tails.by_shard.get(&batch.shard) {
                Some(tail) => {
                    let flush_upto = match are_full {
                        true => Some(tail.end),
                        false => tail.flush_target(&tails.limits),
                    };
                    let Some(upto) = flush_upto else { continue };
                    plan.flush(batch.shard, tail, upto, Some(upto));
                }
                None => match tail_start(batch) {
                    Some((replica, first)) => {
                        plan.marks.push((replica, Some(Version(first.0 - 1))))
                    }
                    // A later batch of the round may be this shard's first with entries.
                    None => continue,
                },
            }
            planned.insert(batch.shard);
        }
        if are_full {
            let others = tails
                .by_shard
                .iter()
                .filter(|(shard, _)| !planned.contains(shard));
            let largest = others.max_by_key(|(_, tail)| tail.entry_bytes.max(tail.log_bytes));
            if let Some((shard, tail)) = largest {
                plan.flush(*shard, tail, tail.end, None);
            }
        }
        plan
    }

    /// Updates the memtable after the round has become durable.
    pub fn on_durable<'a>(&self, plan: DedupFlush, batches: impl Iterator<Item = &'a Batch>) {
        let mut tails = self.0.write();
        for shard in std::mem::take(&mut tails.overdue) {
            tails.update(shard, |tail, _| tail.drop_upto(tail.mark));
        }
        for ((shard, generation), mark) in &plan.marks {
            match mark {
                None => tails.remove(*shard),
                Some(mark) => {
                    let new = || Tail::new(*generation, *mark);
                    tails.by_shard.entry(*shard).or_insert_with(new);
                    tails.update(*shard, |tail, _| tail.on_flushed(*mark));
                }
            }
        }
        for batch in batches {
            if !plan.writes_entries(batch.shard) {
                tails.update(batch.shard, |tail, limits| tail.add_batch(batch, limits));
            }
            for change in &batch.changes {
                match change {
                    StoreChange::PutMeta(meta) => {
                        tails.live.insert(batch.shard, meta.live.generation);
                    }
                    StoreChange::DropReplica | StoreChange::DropPromise => {
                        tails.live.remove(&batch.shard);
                    }
                    _ => {}
                }
            }
        }
    }

    /// Makes the next round flush all tails. Returns whether such a round is still needed. A damaged tail prevents the
    /// flush, because the next start must find the damage again.
    pub fn stop_deferring(&self) -> bool {
        let mut tails = self.0.write();
        tails.is_stopping = tails.by_shard.values().all(|tail| tail.damage.is_none());
        tails.is_stopping && !tails.by_shard.is_empty()
    }

    // ---- opening the store

    /// Records the live generation from a replica's metadata.
    pub fn set_live(&self, shard: ShardId, generation: Generation) {
        self.0.write().live.insert(shard, generation);
    }

    /// Rebuilds a replica's entries from the records after its mark. `records` returns some records from a version on,
    /// or the next readable one.
    pub fn replay(
        &self,
        (shard, generation): ShardGeneration,
        mark: Version,
        mut records: impl FnMut(Version) -> Result<Vec<EncodedRecord>, StoreError>,
    ) {
        let mut tail = Tail::new(generation, mark);
        let mut tails = self.0.write();
        loop {
            let page = records(tail.end.next());
            match page.map(|page| tail.replay(&page, &tails.limits)) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tail.damage = Some(error);
                    break;
                }
            }
        }
        tails.entry_bytes += tail.entry_bytes;
        tails.log_bytes += tail.log_bytes;
        tails.by_shard.insert(shard, tail);
    }

    pub fn records_after_mark(&self, replica: ShardGeneration) -> u64 {
        let tails = self.0.read();
        tails
            .tail_of(replica)
            .map_or(0, |tail| tail.end.0 - tail.mark.0)
    }

    /// Adds entries from at or before the mark that the family lacks. The next round flushes them.
    pub fn add_overdue(&self, replica: ShardGeneration, entries: Entries) {
        let mut tails = self.0.write();
        if entries.is_empty() || tails.tail_of(replica).is_none() {
            return;
        }
        tails.overdue.insert(replica.0);
        tails.update(replica.0, |tail, _| {
            for (id, entry) in entries {
                tail.set(tail.mark, id, entry.map(tail::detached), true);
            }
        });
    }

    /// Returns the error that kept some of the replica's entries from being replayed.
    pub fn damage(&self, shard: ShardId) -> Option<StoreError> {
        self.0.read().by_shard.get(&shard)?.damage.clone()
    }

    // ---- reads

    /// Looks up a request. `Some(None)` is a deleted entry. `None` means that the caller must read the family.
    pub fn get(&self, replica: ShardGeneration, id: RequestId) -> Option<Option<DedupEntry>> {
        let tails = self.0.read();
        let recent = tails.tail_of(replica)?.entries.get(id)?;
        Some(recent.entry.clone())
    }

    /// Returns the client's highest sequence number in memory, including deleted entries.
    pub fn newest_of(&self, replica: ShardGeneration, client: ClientId) -> Option<Sequence> {
        self.0.read().tail_of(replica)?.entries.last_of(client)
    }

    /// Returns up to `count` entries and deletions after `after`, up to and including `upto`, in id order.
    pub fn after(
        &self,
        replica: ShardGeneration,
        after: Option<RequestId>,
        upto: Option<RequestId>,
        count: usize,
    ) -> Entries {
        let tails = self.0.read();
        let Some(tail) = tails.tail_of(replica) else {
            return Entries::new();
        };
        let recent = tail.entries.after(after, upto).take(count);
        recent
            .map(|(id, recent)| (id, recent.entry.clone()))
            .collect()
    }

    /// Returns the highest id below `end` with a live entry in memory.
    pub fn last_before(&self, replica: ShardGeneration, end: RequestId) -> Option<RequestId> {
        let tails = self.0.read();
        let mut entries = tails.tail_of(replica)?.entries.iter().rev();
        let last = entries.find(|(id, recent)| *id < end && recent.entry.is_some());
        last.map(|(id, _)| id)
    }

    pub fn len(&self) -> usize {
        let tails = self.0.read();
        tails.by_shard.values().map(|tail| tail.entries.len()).sum()
    }
}

impl Tails {
    fn tail_of(&self, (shard, generation): ShardGeneration) -> Option<&Tail> {
        let tail = self.by_shard.get(&shard)?;
        (tail.generation == generation).then_some(tail)
    }

    fn are_full(&self) -> bool {
        self.entry_bytes > self.limits.entry_bytes || self.log_bytes > self.limits.log_bytes
    }

    /// Updates the shard's tail, if it has one, and adjusts the totals.
    fn update(&mut self, shard: ShardId, apply: impl FnOnce(&mut Tail, &Limits)) {
        let Some(tail) = self.by_shard.get_mut(&shard) else {
            return;
        };
        self.entry_bytes -= tail.entry_bytes;
        self.log_bytes -= tail.log_bytes;
        apply(tail, &self.limits);
        self.entry_bytes += tail.entry_bytes;
        self.log_bytes += tail.log_bytes;
    }

    /// Removes a tail that was flushed completely, or whose replica was dropped.
    fn remove(&mut self, shard: ShardId) {
        if let Some(tail) = self.by_shard.remove(&shard) {
            self.entry_bytes -= tail.entry_bytes;
            self.log_bytes -= tail.log_bytes;
        }
    }

    /// Whether the batch's entries may stay in memory, because the batch only appends records to the live generation.
    /// `store::Batch` guarantees that its entries then follow from these records.
    fn may_defer_entries(&self, batch: &Batch) -> bool {
        let live = self.live.get(&batch.shard).copied().unwrap_or_default();
        let (mut has_record, mut has_entry) = (false, false);
        for change in &batch.changes {
            match change {
                StoreChange::AppendRecord { generation, .. }
                | StoreChange::ApplyPut { generation, .. }
                    if *generation == live =>
                {
                    has_record = true;
                }
                StoreChange::PutDedup {
                    generation, entry, ..
                } if *generation == live => {
                    let outcome = entry.as_ref().map(|entry| &entry.outcome);
                    if outcome.is_some_and(|outcome| outcome.size() > OUTCOME_BYTES_MAX) {
                        return false;
                    }
                    has_entry = true;
                }
                StoreChange::PutMeta(meta) if meta.live.generation == live => {}
                // Records in the tail must not be trimmed. Without a tail, this round may still set a mark.
                StoreChange::TrimLog { generation, upto } if *generation == live => {
                    let tail = self.by_shard.get(&batch.shard);
                    if tail.is_none_or(|tail| *upto > tail.mark) {
                        return false;
                    }
                }
                StoreChange::PutObject { .. }
                | StoreChange::DropOrphan { .. }
                | StoreChange::InChild { .. } => {}
                _ => return false,
            }
        }
        has_record || !has_entry
    }
}

/// Returns the generation and first record of a batch that has dedup entries.
fn tail_start(batch: &Batch) -> Option<(ShardGeneration, Version)> {
    let target = batch.changes.iter().find_map(|change| match change {
        StoreChange::PutDedup { generation, .. } | StoreChange::ApplyPut { generation, .. } => {
            Some(*generation)
        }
        _ => None,
    })?;
    let mut records = batch.changes.iter().filter_map(StoreChange::appended);
    let (_, first) = records.find(|(generation, _)| *generation == target)?;
    Some(((batch.shard, target), first.position.version))
}

#[cfg(test)]
mod tests;
