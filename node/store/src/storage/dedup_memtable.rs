//! Dedup entries that only the log tells so far.
//!
//! A record tells the entry of its request, so nothing is lost when the entry is not written besides. It stays in memory, and
//! most entries leave it before they were ever written, because their client marked the answer. A key in the store, the
//! *mark*, says from where on the log is read again when the store is opened; without one the family `dedup` has everything.
//! An entry is *flushed* when it is written there: with a batch of its copy once the mark lies far behind, and at once before
//! anything but new records of the live generation changes entries.
//!
//! A record that cannot be read again takes only its own entries with it. Its copy is damaged then, but may be the only one and serve, and
//! a request that it does not know would run again.

mod tail;

use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use tail::Tail;
use understudy_proto::{ClientId, RequestId, Sequence, ShardId, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Batch, Generation, StoreChange, StoreError};

/// How much is left to the logs. Beyond it entries are flushed.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Of one copy, after its mark. Under load most entries are let go before so many others came, and so are never written.
    records: u64,
    /// The entries of all copies in memory.
    entry_bytes: usize,
    /// The records of all copies after their marks: what a start reads again.
    log_bytes: usize,
}

const LIMITS: Limits = Limits {
    records: 4_096,
    entry_bytes: 64 * 1024 * 1024,
    log_bytes: 128 * 1024 * 1024,
};

/// An outcome may hold what was read. Beyond so many bytes it is flushed at once.
const OUTCOME_BYTES_MAX: usize = 1_024;

pub type GenerationOf = (ShardId, Generation);
/// Entries to be written, or removed.
type Entries = Vec<(RequestId, Option<DedupEntry>)>;

#[derive(Debug, Default)]
pub struct DedupMemtable(RwLock<Tails>);

#[derive(Debug)]
struct Tails {
    limits: Limits,
    /// The generation that each copy's meta names. Without one it is the first.
    live: HashMap<ShardId, Generation>,
    of: BTreeMap<ShardId, Tail>,
    /// Their tails have entries of records up to the mark, which the next round flushes.
    overdue: BTreeSet<ShardId>,
    /// Of all of them.
    entry_bytes: usize,
    log_bytes: usize,
}

/// What a round writes of entries, and what has to be noted once it is durable.
#[derive(Debug, Default)]
pub struct DedupFlush {
    /// Of no shard entries are left to the log.
    all_direct: bool,
    /// Shards whose batches write their entries themselves; what was not flushed of them is flushed before.
    direct: BTreeSet<ShardId>,
    /// To be written before the batches.
    pub flushed: Vec<(GenerationOf, Entries)>,
    /// Marks to be put, or removed.
    pub marks: Vec<(GenerationOf, Option<Version>)>,
}

impl Default for Tails {
    fn default() -> Tails {
        Tails {
            limits: LIMITS,
            live: HashMap::new(),
            of: BTreeMap::new(),
            overdue: BTreeSet::new(),
            entry_bytes: 0,
            log_bytes: 0,
        }
    }
}

impl DedupFlush {
    /// Whether the entries of a batch of this shard are written with it.
    pub fn writes_entries(&self, shard: ShardId) -> bool {
        self.all_direct || self.direct.contains(&shard)
    }

    fn flush(&mut self, shard: ShardId, tail: &Tail, upto: Version, mark: Option<Version>) {
        let of = (shard, tail.generation);
        let entries = tail.entries.iter().filter(|(_, told)| told.at <= upto);
        let entries = entries.map(|(id, told)| (id, told.entry.clone()));
        self.flushed.push((of, entries.collect()));
        self.marks.push((of, mark));
    }
}

impl DedupMemtable {
    // ---- a round

    /// What a round with these batches does with entries. `tells`: new ones may be left to the log.
    pub fn dedup_flush<'a>(
        &self,
        batches: impl Iterator<Item = &'a Batch> + Clone,
        tells: bool,
    ) -> DedupFlush {
        let tails = self.0.read();
        let is_probe = batches.clone().next().is_none();
        let mut dedup_flush = DedupFlush {
            all_direct: is_probe || !tells && tails.of.is_empty(),
            ..DedupFlush::default()
        };
        for shard in &tails.overdue {
            let tail = &tails.of[shard];
            dedup_flush.flush(*shard, tail, tail.mark, Some(tail.mark));
        }
        if dedup_flush.all_direct {
            return dedup_flush;
        }
        for batch in batches.clone() {
            if !tells || !tails.leaves_entries_to_log(batch) {
                dedup_flush.direct.insert(batch.shard);
            }
        }
        for shard in dedup_flush.direct.clone() {
            if let Some(tail) = tails.of.get(&shard) {
                dedup_flush.flush(shard, tail, tail.end, None);
            }
        }
        let are_full = tails.are_full();
        let mut seen = dedup_flush.direct.clone();
        for batch in batches {
            if seen.contains(&batch.shard) {
                continue;
            }
            match tails.of.get(&batch.shard) {
                Some(tail) => {
                    let due = match are_full {
                        true => Some(tail.end),
                        false => tail.due(&tails.limits),
                    };
                    if let Some(upto) = due {
                        dedup_flush.flush(batch.shard, tail, upto, Some(upto));
                    }
                }
                None => match first_told(batch) {
                    Some((of, first)) => dedup_flush.marks.push((of, Some(Version(first.0 - 1)))),
                    // The first of the round that tells something is yet to come.
                    None => continue,
                },
            }
            seen.insert(batch.shard);
        }
        if are_full {
            let others = tails.of.iter().filter(|(shard, _)| !seen.contains(shard));
            let largest = others.max_by_key(|(_, tail)| tail.entry_bytes.max(tail.log_bytes));
            if let Some((shard, tail)) = largest {
                dedup_flush.flush(*shard, tail, tail.end, None);
            }
        }
        dedup_flush
    }

    /// The round is durable.
    pub fn done<'a>(&self, dedup_flush: DedupFlush, batches: impl Iterator<Item = &'a Batch>) {
        let mut tails = self.0.write();
        for shard in std::mem::take(&mut tails.overdue) {
            tails.change(shard, |tail, _| tail.forget_upto(tail.mark));
        }
        for ((shard, generation), mark) in &dedup_flush.marks {
            match mark {
                None => tails.forget(*shard),
                Some(mark) => {
                    let new = || Tail::new(*generation, *mark);
                    tails.of.entry(*shard).or_insert_with(new);
                    tails.change(*shard, |tail, _| tail.is_flushed(*mark));
                }
            }
        }
        for batch in batches {
            if !dedup_flush.writes_entries(batch.shard) {
                tails.change(batch.shard, |tail, limits| tail.note(batch, limits));
            }
            for change in &batch.changes {
                match change {
                    StoreChange::PutMeta(meta) => {
                        tails.live.insert(batch.shard, meta.live.generation);
                    }
                    StoreChange::DropCopy | StoreChange::DropPromise => {
                        tails.live.remove(&batch.shard);
                    }
                    _ => {}
                }
            }
        }
    }

    // ---- the store opens

    /// The generation that a copy's meta names.
    pub fn is_live(&self, shard: ShardId, generation: Generation) {
        self.0.write().live.insert(shard, generation);
    }

    /// Reads again what the log tells after a mark. `records` gives some from a version on, or the next that can be read.
    pub fn read_again(
        &self,
        (shard, generation): GenerationOf,
        mark: Version,
        mut records: impl FnMut(Version) -> Result<Vec<EncodedRecord>, StoreError>,
    ) {
        let mut tail = Tail::new(generation, mark);
        let mut tails = self.0.write();
        loop {
            let page = records(tail.end.next());
            match page.map(|page| tail.read(&page, &tails.limits)) {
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
        tails.of.insert(shard, tail);
    }

    pub fn records_after_mark(&self, of: GenerationOf) -> u64 {
        let tails = self.0.read();
        tails.at(of).map_or(0, |tail| tail.end.0 - tail.mark.0)
    }

    /// Records up to the mark tell these, and the family lacks them.
    pub fn were_not_flushed(&self, of: GenerationOf, entries: Entries) {
        let mut tails = self.0.write();
        if entries.is_empty() || tails.at(of).is_none() {
            return;
        }
        tails.overdue.insert(of.0);
        tails.change(of.0, |tail, _| {
            for (id, entry) in entries {
                tail.tell(tail.mark, id, entry, true);
            }
        });
    }

    /// Why the entries of a copy are not all known.
    pub fn damage(&self, shard: ShardId) -> Option<StoreError> {
        self.0.read().of.get(&shard)?.damage.clone()
    }

    // ---- reads

    /// What the log tells of a request. `None`: nothing, the family has what there is.
    pub fn get(&self, of: GenerationOf, id: RequestId) -> Option<Option<DedupEntry>> {
        let tails = self.0.read();
        let told = tails.at(of)?.entries.get(id)?;
        Some(told.entry.clone())
    }

    /// The highest number of a client of which it tells anything, be it that there is no entry any more.
    pub fn newest_of(&self, of: GenerationOf, client: ClientId) -> Option<Sequence> {
        self.0.read().at(of)?.entries.last_of(client)
    }

    /// What it tells of requests after one and up to another, in the order of their ids, and no more than so many.
    pub fn after(
        &self,
        of: GenerationOf,
        after: Option<RequestId>,
        upto: Option<RequestId>,
        count: usize,
    ) -> Entries {
        let tails = self.0.read();
        let Some(tail) = tails.at(of) else {
            return Entries::new();
        };
        let told = tail.entries.after(after, upto).take(count);
        told.map(|(id, told)| (id, told.entry.clone())).collect()
    }

    /// The last id of which it tells an entry.
    pub fn last(&self, of: GenerationOf) -> Option<RequestId> {
        let tails = self.0.read();
        let mut entries = tails.at(of)?.entries.iter().rev();
        let last = entries.find(|(_, told)| told.entry.is_some());
        last.map(|(id, _)| id)
    }

    pub fn len(&self) -> usize {
        let tails = self.0.read();
        tails.of.values().map(|tail| tail.entries.len()).sum()
    }
}

impl Tails {
    fn at(&self, (shard, generation): GenerationOf) -> Option<&Tail> {
        let tail = self.of.get(&shard)?;
        (tail.generation == generation).then_some(tail)
    }

    fn are_full(&self) -> bool {
        self.entry_bytes > self.limits.entry_bytes || self.log_bytes > self.limits.log_bytes
    }

    /// Changes a tail, where there is one, and what all take together.
    fn change(&mut self, shard: ShardId, how: impl FnOnce(&mut Tail, &Limits)) {
        let Some(tail) = self.of.get_mut(&shard) else {
            return;
        };
        self.entry_bytes -= tail.entry_bytes;
        self.log_bytes -= tail.log_bytes;
        how(tail, &self.limits);
        self.entry_bytes += tail.entry_bytes;
        self.log_bytes += tail.log_bytes;
    }

    /// All of it is flushed, or gone with its copy.
    fn forget(&mut self, shard: ShardId) {
        if let Some(tail) = self.of.remove(&shard) {
            self.entry_bytes -= tail.entry_bytes;
            self.log_bytes -= tail.log_bytes;
        }
    }

    /// Whether a batch only adds records to the live generation, and what these tell. (`store::Batch` says that their entries
    /// are no others.)
    fn leaves_entries_to_log(&self, batch: &Batch) -> bool {
        let live = self.live.get(&batch.shard).copied().unwrap_or_default();
        let (mut appends, mut puts) = (false, false);
        for change in &batch.changes {
            match change {
                StoreChange::AppendRecord { generation, .. } if *generation == live => {
                    appends = true;
                }
                StoreChange::PutDedup {
                    generation, entry, ..
                } if *generation == live => {
                    let outcome = entry.as_ref().map(|entry| &entry.outcome);
                    if outcome.is_some_and(|outcome| outcome.size() > OUTCOME_BYTES_MAX) {
                        return false;
                    }
                    puts = true;
                }
                StoreChange::PutMeta(meta) if meta.live.generation == live => {}
                // What the log is to tell may not leave it. Without a tail this round may set a mark.
                StoreChange::TrimLog { generation, upto } if *generation == live => {
                    let tail = self.of.get(&batch.shard);
                    if tail.is_none_or(|tail| *upto > tail.mark) {
                        return false;
                    }
                }
                StoreChange::PutObject { .. } | StoreChange::DropOrphan { .. } => {}
                _ => return false,
            }
        }
        appends || !puts
    }
}

/// The generation and the first record of a batch that tells entries.
fn first_told(batch: &Batch) -> Option<(GenerationOf, Version)> {
    let told = batch.changes.iter().find_map(|change| match change {
        StoreChange::PutDedup { generation, .. } => Some(*generation),
        _ => None,
    })?;
    batch.changes.iter().find_map(|change| match change {
        StoreChange::AppendRecord { generation, record } if *generation == told => {
            Some(((batch.shard, told), record.pair.version))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests;
