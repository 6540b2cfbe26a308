//! Requests, expiries, repairs, trims and kills in random order: memory and family together always tell what the records told.

use super::tail::ENTRY_HEAD_BYTES;
use super::*;
use understudy_protocol::record::expiry::ClientExpiry;
use understudy_protocol::testing::History;

const SHARD: ShardId = ShardId(3);
const OF: GenerationOf = (SHARD, 0);
const SMALL: Limits = Limits {
    records: 12,
    entry_bytes: 10 * ENTRY_HEAD_BYTES,
    log_bytes: 4 * 1024,
};

/// A store of one copy: what is durable of it, and what its process has in memory.
struct Model {
    history: History,
    /// What is there, whoever has it.
    truth: BTreeMap<RequestId, DedupEntry>,
    family: BTreeMap<RequestId, DedupEntry>,
    mark: Option<Version>,
    base: Version,
    dedup_memtable: DedupMemtable,
    /// What the tests are there to see.
    passes: usize,
}

fn dedup_memtable() -> DedupMemtable {
    DedupMemtable(RwLock::new(Tails {
        limits: SMALL,
        ..Tails::default()
    }))
}

/// The next number below a bound: the same ones for each seed.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }
}

impl Model {
    fn changes(&mut self, dice: &mut Dice) -> Vec<StoreChange> {
        match dice.below(20) {
            0..12 => self.record(dice),
            // As a secondary takes them.
            12..17 => (0..4).flat_map(|_| self.record(dice)).collect(),
            17 => {
                // A repair: an entry that no record of its batch tells.
                let some = self.truth.iter().nth(dice.below(self.truth.len().max(1)));
                let put = |(id, entry): (&RequestId, &DedupEntry)| StoreChange::PutDedup {
                    generation: 0,
                    id: *id,
                    entry: Some(entry.clone()),
                };
                some.map(put).into_iter().collect()
            }
            _ => {
                let length = self.history.position().version.0 - self.base.0;
                self.base = Version(self.base.0 + dice.below(length as usize + 1) as u64);
                vec![StoreChange::TrimLog {
                    generation: 0,
                    upto: self.base,
                }]
            }
        }
    }

    fn record(&mut self, dice: &mut Dice) -> Vec<StoreChange> {
        let changes = match dice.below(17) {
            0..12 => self.history.put("key", "value"),
            _ => self.expire(dice),
        };
        for change in &changes {
            if let StoreChange::PutDedup { id, entry, .. } = change {
                put(&mut self.truth, *id, entry.clone());
            }
        }
        changes
    }

    fn expire(&mut self, dice: &mut Dice) -> Vec<StoreChange> {
        let requests = self
            .truth
            .iter()
            .filter(|(id, _)| id.sequence > Sequence(0));
        let oldest: Vec<_> = requests.take(dice.below(6)).collect();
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

    /// Several batches with one write, as the writer does it.
    fn round(&mut self, number: u64, dice: &mut Dice) {
        let batches: Vec<Batch> = (0..1 + dice.below(4))
            .map(|_| Batch {
                shard: SHARD,
                number,
                changes: self.changes(dice),
            })
            .collect();
        let dedup_flush = self.dedup_memtable.dedup_flush(batches.iter(), true);
        for (id, entry) in dedup_flush.flushed.iter().flat_map(|(_, entries)| entries) {
            put(&mut self.family, *id, entry.clone());
        }
        for change in batches.iter().flat_map(|batch| &batch.changes) {
            match change {
                StoreChange::PutDedup { id, entry, .. } if dedup_flush.writes_entries(SHARD) => {
                    put(&mut self.family, *id, entry.clone());
                }
                _ => {}
            }
        }
        for (_, mark) in &dedup_flush.marks {
            self.passes += usize::from(self.mark.is_some() && mark.is_some());
            self.mark = *mark;
        }
        self.dedup_memtable.done(dedup_flush, batches.iter());
        assert!(
            self.mark.is_none_or(|mark| self.base <= mark),
            "the log tells what is not flushed"
        );
    }

    fn kill(&mut self) {
        self.dedup_memtable = dedup_memtable();
        let records = &self.history.records;
        if let Some(mark) = self.mark {
            let page = |from: Version| {
                let after = records.iter().filter(|record| record.pair.version >= from);
                Ok(after.take(7).cloned().collect())
            };
            self.dedup_memtable.read_again(OF, mark, page);
        }
    }

    fn compare(&self) {
        let mut told = self.family.clone();
        for (id, entry) in self.dedup_memtable.after(OF, None, None, usize::MAX) {
            assert_eq!(self.dedup_memtable.get(OF, id), Some(entry.clone()));
            put(&mut told, id, entry);
        }
        assert_eq!(told, self.truth);
        assert_eq!(
            self.dedup_memtable.len(),
            self.dedup_memtable.after(OF, None, None, usize::MAX).len()
        );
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
    let (mut passes, mut flushed) = (0, 0);
    for seed in 0..200 {
        let mut dice = Dice(seed);
        let mut history = History::new(SHARD);
        history.start_epoch();
        let mut model = Model {
            history,
            truth: BTreeMap::new(),
            family: BTreeMap::new(),
            mark: None,
            base: Version(0),
            dedup_memtable: dedup_memtable(),
            passes: 0,
        };
        for number in 1..150 {
            model.round(number, &mut dice);
            model.compare();
            if dice.below(25) == 0 {
                model.kill();
                model.compare();
            }
        }
        passes += model.passes;
        flushed += model.family.len();
    }
    assert!(
        passes > 100 && flushed > 100,
        "{passes} passes, {flushed} entries flushed"
    );
}

#[test]
fn what_a_client_marked_soon_is_never_written() {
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
        let dedup_flush = dedup_memtable.dedup_flush(std::iter::once(&batch), true);
        let written: usize = dedup_flush
            .flushed
            .iter()
            .map(|(_, entries)| entries.len())
            .sum();
        assert!(written <= 1, "only the client's floor is flushed");
        dedup_memtable.done(dedup_flush, std::iter::once(&batch));
        history.records.clear();
    }
}
