//! Runs requests, expiries, repairs, trims and kills in random order. The memtable and the family together must always
//! match the log.

use super::tail::ENTRY_OVERHEAD;
use super::*;
use std::collections::BTreeMap;
use understudy_protocol::record::expiry::ClientExpiry;
use understudy_protocol::testing::History;

const SHARD: ShardId = ShardId(3);
const OF: ShardGeneration = (SHARD, 0);
const SMALL: Limits = Limits {
    records: 12,
    entry_bytes: 10 * ENTRY_OVERHEAD,
    log_bytes: 4 * 1024,
};

/// A model of a store with one replica: its durable state and its in-memory state.
struct Model {
    history: History,
    /// The expected entries.
    expected: BTreeMap<RequestId, DedupEntry>,
    family: BTreeMap<RequestId, DedupEntry>,
    mark: Option<Version>,
    base: Version,
    dedup_memtable: DedupMemtable,
    /// Counts the moves of the mark, to check the test's coverage.
    mark_moves: usize,
}

fn dedup_memtable() -> DedupMemtable {
    DedupMemtable(RwLock::new(Tails {
        limits: SMALL,
        ..Tails::default()
    }))
}

/// A small deterministic random number generator.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }
}

impl Model {
    fn changes(&mut self, rng: &mut Lcg) -> Vec<StoreChange> {
        match rng.below(20) {
            0..12 => self.record(rng),
            // Several records in one batch, as on a secondary.
            12..17 => (0..4).flat_map(|_| self.record(rng)).collect(),
            17 => {
                // A repair: an entry without a record in its batch.
                let some = self
                    .expected
                    .iter()
                    .nth(rng.below(self.expected.len().max(1)));
                let put = |(id, entry): (&RequestId, &DedupEntry)| StoreChange::PutDedup {
                    generation: 0,
                    id: *id,
                    entry: Some(entry.clone()),
                };
                some.map(put).into_iter().collect()
            }
            _ => {
                let length = self.history.position().version.0 - self.base.0;
                self.base = Version(self.base.0 + rng.below(length as usize + 1) as u64);
                vec![StoreChange::TrimLog {
                    generation: 0,
                    upto: self.base,
                }]
            }
        }
    }

    fn record(&mut self, rng: &mut Lcg) -> Vec<StoreChange> {
        let changes = match rng.below(17) {
            0..5 => self.history.put("key", "value"),
            5..12 => self.history.apply_put("key", "value"),
            _ => self.expire(rng),
        };
        for (id, entry) in changes.iter().filter_map(entry_of) {
            put(&mut self.expected, id, entry);
        }
        changes
    }

    fn expire(&mut self, rng: &mut Lcg) -> Vec<StoreChange> {
        let requests = self
            .expected
            .iter()
            .filter(|(id, _)| id.sequence > Sequence(0));
        let oldest: Vec<_> = requests.take(rng.below(6)).collect();
        let Some((last, _)) = oldest.last() else {
            return self.history.put("key", "other");
        };
        let client = last.client;
        let floor = Some(last.sequence);
        let removed = oldest
            .iter()
            .map(|(id, entry)| (id.sequence, (*entry).clone()));
        let expiry = ClientExpiry {
            client,
            floor,
            before: None,
            removed: removed.collect(),
        };
        self.history.expire(vec![expiry])
    }

    /// Commits several batches with one write, as the writer does.
    fn round(&mut self, number: u64, rng: &mut Lcg) {
        let batches: Vec<Batch> = (0..1 + rng.below(4))
            .map(|_| Batch {
                shard: SHARD,
                number,
                changes: self.changes(rng),
            })
            .collect();
        let dedup_flush = self.dedup_memtable.plan_flush(batches.iter(), true);
        for (id, entry) in dedup_flush.flushed.iter().flat_map(|(_, entries)| entries) {
            put(&mut self.family, *id, entry.clone());
        }
        if dedup_flush.writes_entries(SHARD) {
            let changes = batches.iter().flat_map(|batch| &batch.changes);
            for (id, entry) in changes.filter_map(entry_of) {
                put(&mut self.family, id, entry);
            }
        }
        for (_, mark) in &dedup_flush.marks {
            self.mark_moves += usize::from(self.mark.is_some() && mark.is_some());
            self.mark = *mark;
        }
        self.dedup_memtable.on_durable(dedup_flush, batches.iter());
        assert!(
            self.mark.is_none_or(|mark| self.base <= mark),
            "the log must keep the records of unflushed entries"
        );
    }

    fn kill(&mut self) {
        self.dedup_memtable = dedup_memtable();
        let records = &self.history.records;
        if let Some(mark) = self.mark {
            let page = |from: Version| {
                let after = records
                    .iter()
                    .filter(|record| record.position.version >= from);
                Ok(after.take(7).cloned().collect())
            };
            self.dedup_memtable.replay(OF, mark, page);
        }
    }

    fn compare(&self) {
        let mut actual = self.family.clone();
        for (id, entry) in self.dedup_memtable.after(OF, None, None, usize::MAX) {
            assert_eq!(self.dedup_memtable.get(OF, id), Some(entry.clone()));
            put(&mut actual, id, entry);
        }
        assert_eq!(actual, self.expected);
        assert_eq!(
            self.dedup_memtable.len(),
            self.dedup_memtable.after(OF, None, None, usize::MAX).len()
        );
    }
}

fn entry_of(change: &StoreChange) -> Option<(RequestId, Option<DedupEntry>)> {
    match change {
        StoreChange::PutDedup { id, entry, .. } => Some((*id, entry.clone())),
        StoreChange::ApplyPut { put, .. } => Some((put.id(), Some(put.entry()))),
        _ => None,
    }
}

fn put(entries: &mut BTreeMap<RequestId, DedupEntry>, id: RequestId, entry: Option<DedupEntry>) {
    match entry {
        Some(entry) => drop(entries.insert(id, entry)),
        None => drop(entries.remove(&id)),
    }
}

#[test]
fn nothing_is_lost_between_log_memory_and_family() {
    let (mut moves, mut flushed) = (0, 0);
    for seed in 0..200 {
        let mut rng = Lcg(seed);
        let mut history = History::new(SHARD);
        history.start_epoch();
        let mut model = Model {
            history,
            expected: BTreeMap::new(),
            family: BTreeMap::new(),
            mark: None,
            base: Version(0),
            dedup_memtable: dedup_memtable(),
            mark_moves: 0,
        };
        for number in 1..150 {
            model.round(number, &mut rng);
            model.compare();
            if rng.below(25) == 0 {
                model.kill();
                model.compare();
            }
        }
        moves += model.mark_moves;
        flushed += model.family.len();
    }
    assert!(
        moves > 100 && flushed > 100,
        "{moves} mark moves, {flushed} entries flushed"
    );
}

#[test]
fn entries_that_expire_soon_are_never_written() {
    let dedup_memtable = DedupMemtable::default();
    let mut history = History::new(SHARD);
    history.start_epoch();
    for number in 0..40_000 {
        let changes = match number % 2 {
            0 => history.put("key", "value"),
            _ => {
                let (id, entry) = dedup_memtable
                    .after(OF, None, None, usize::MAX)
                    .pop()
                    .expect("it ran");
                let removed = vec![(id.sequence, entry.expect("it has an outcome"))];
                let expiry = ClientExpiry {
                    client: id.client,
                    floor: Some(id.sequence),
                    before: None,
                    removed,
                };
                history.expire(vec![expiry])
            }
        };
        let batch = Batch {
            shard: SHARD,
            number,
            changes,
        };
        let dedup_flush = dedup_memtable.plan_flush(std::iter::once(&batch), true);
        let written: usize = dedup_flush
            .flushed
            .iter()
            .map(|(_, entries)| entries.len())
            .sum();
        assert!(written <= 1, "only the client's floor is flushed");
        dedup_memtable.on_durable(dedup_flush, std::iter::once(&batch));
        history.records.clear();
    }
}
