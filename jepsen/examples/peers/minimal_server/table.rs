//! The objects and the recent outcomes in memory, and their checkpoints in RocksDB.

use crate::record::Record;
use anyhow::Context;
use rustc_hash::FxHashMap;
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

const OBJECT_PREFIX: &[u8] = b"o";
const OUTCOMES_PREFIX: &[u8] = b"d";

/// The keys and values of one checkpoint.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Default)]
pub struct Table {
    objects: FxHashMap<Box<[u8]>, Object>,
    /// The keys of the objects that have `changed` set.
    changed: Vec<Box<[u8]>>,
    /// The outcomes of the requests that each client may still retry.
    outcomes: FxHashMap<u128, Vec<Outcome>>,
}

#[derive(Default)]
struct Object {
    value: Vec<u8>,
    version: u64,
    /// Whether the object has changed since the last checkpoint.
    changed: bool,
}

#[derive(Clone, Copy)]
pub struct Outcome {
    sequence: u64,
    pub version: u64,
    pub existed: bool,
}

impl Table {
    pub fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.objects.get(key).map(|object| &object.value[..])
    }

    pub fn outcome(&self, client: u128, sequence: u64) -> Option<Outcome> {
        let mut outcomes = self.outcomes.get(&client)?.iter().copied();
        outcomes.find(|outcome| outcome.sequence == sequence)
    }

    pub fn apply(&mut self, record: &Record) -> Outcome {
        let (object, existed) = match self.objects.get_mut(record.key) {
            Some(object) => (object, true),
            None => (self.objects.entry(record.key.into()).or_default(), false),
        };
        record.value.clone_into(&mut object.value);
        object.version = record.version;
        if !object.changed {
            object.changed = true;
            self.changed.push(record.key.into());
        }
        let outcome = Outcome {
            sequence: record.sequence,
            version: record.version,
            existed,
        };
        let outcomes = self.outcomes.entry(record.client).or_default();
        outcomes.retain(|outcome| outcome.sequence > record.answered_upto);
        outcomes.push(outcome);
        outcome
    }

    /// Returns the objects that have changed since the last call, and all outcomes.
    pub fn checkpoint(&mut self) -> Rows {
        let mut rows = Rows::new();
        for key in self.changed.drain(..) {
            let object = self.objects.get_mut(&key).expect("no object is deleted");
            object.changed = false;
            let value = [&object.version.to_be_bytes(), &object.value[..]].concat();
            rows.push(([OBJECT_PREFIX, &key].concat(), value));
        }
        for (client, outcomes) in &self.outcomes {
            let numbers = outcomes.iter().flat_map(|it| [it.sequence, it.version]);
            let value = numbers.flat_map(u64::to_be_bytes).collect();
            rows.push(([OUTCOMES_PREFIX, &client.to_be_bytes()].concat(), value));
        }
        rows
    }
}

/// The handle of the thread that writes checkpoints.
pub struct Checkpoints(SyncSender<Rows>);

impl Checkpoints {
    pub fn open(path: &Path) -> anyhow::Result<Checkpoints> {
        let database = rocksdb::DB::open_default(path)?;
        let (sender, receiver) = sync_channel(1);
        std::thread::spawn(move || {
            for rows in receiver {
                store(&database, rows).expect("the disk of a benchmark must work");
            }
        });
        Ok(Checkpoints(sender))
    }

    /// Queues a checkpoint. Blocks while another one is queued.
    pub fn submit(&self, rows: Rows) -> anyhow::Result<()> {
        self.0
            .send(rows)
            .context("the checkpoint thread has failed")
    }
}

fn store(database: &rocksdb::DB, mut rows: Rows) -> Result<(), rocksdb::Error> {
    // A memtable inserts sorted keys faster.
    rows.sort_unstable();
    let mut batch = rocksdb::WriteBatch::default();
    for (key, value) in rows {
        batch.put(key, value);
    }
    database.write_without_wal(batch)?;
    database.flush()
}
