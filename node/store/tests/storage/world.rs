//! Test support: one trait over the RocksDB store and the in-memory store, and builders for batches.

use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use tempfile::TempDir;
use understudy_proto::{LogPosition, ShardId, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::{Batch, Orphan, Page, Saved, StoreChange, StoreError, Stored};
use understudy_protocol::testing::{History, MemoryStore};
use understudy_protocol::time::Instant;
use understudy_store::storage::{
    Clock, Database, Hook, Options, Report, Sink, State, Submitter, Writer,
};

pub const SHARD: ShardId = ShardId(5);

/// The store operations that the contract tests need.
pub trait Store {
    fn new() -> Self;
    fn stored(&self) -> &dyn Stored;
    /// Writes a batch and waits until it is durable.
    fn write(&mut self, batch: Batch);
    fn reopen(&mut self);
    fn open_shard(&mut self, shard: ShardId) -> Result<Saved, StoreError>;
    fn shards(&self) -> Vec<ShardId>;
    fn orphans(&self, shard: ShardId, after: Option<LogPosition>, bytes_max: usize)
    -> Page<Orphan>;
}

impl Store for MemoryStore {
    fn new() -> Self {
        MemoryStore::new()
    }

    fn stored(&self) -> &dyn Stored {
        self
    }

    fn write(&mut self, batch: Batch) {
        let persisted = vec![(batch.shard, batch.number)];
        MemoryStore::write(self, batch).unwrap();
        assert_eq!(self.sync(), persisted);
    }

    fn reopen(&mut self) {
        self.crash(0);
    }

    fn open_shard(&mut self, shard: ShardId) -> Result<Saved, StoreError> {
        MemoryStore::open_shard(self, shard)
    }

    fn shards(&self) -> Vec<ShardId> {
        MemoryStore::shards(self).unwrap()
    }

    fn orphans(&self, shard: ShardId, after: Option<LogPosition>, max: usize) -> Page<Orphan> {
        MemoryStore::orphans(self, shard, after, max).unwrap()
    }
}

/// A store in a directory, with its writer.
pub struct Disk {
    pub database: Arc<Database>,
    pub node: Node,
    dir: TempDir,
}

/// A writer with one submitter, and that submitter's reports.
pub struct Node {
    pub submitter: Submitter,
    pub reports: Receiver<Report>,
    pub writer: Writer,
}

struct Mailbox(Sender<Report>);

impl Sink for Mailbox {
    fn report(&self, report: Report) {
        // The test may have dropped the receiver.
        let _ = self.0.send(report);
    }
}

/// Adds a submitter to a writer, and returns it with its reports.
pub fn submitter(writer: &Writer) -> (Submitter, Receiver<Report>) {
    let (sender, reports) = channel();
    (writer.submitter(Mailbox(sender)), reports)
}

/// A clock on which every sync looks slow, so that the writer's thread writes all rounds.
pub fn clock() -> Clock {
    let (start, ahead) = (std::time::Instant::now(), AtomicU64::new(1));
    Arc::new(move || Instant(ahead.fetch_add(301, Relaxed) + start.elapsed().as_micros() as u64))
}

impl Node {
    pub fn start(database: &Arc<Database>, hook: Hook) -> Node {
        let writer = Writer::start_with_hook(database.clone(), clock(), hook);
        let (submitter, reports) = submitter(&writer);
        Node {
            submitter,
            reports,
            writer,
        }
    }

    /// Returns the next report. Panics after 30 s.
    pub fn report(&self) -> Report {
        self.reports
            .recv_timeout(Duration::from_secs(30))
            .expect("the writer reports in time")
    }

    /// Waits until the writer reports this state.
    pub fn wait_for(&self, state: &State) {
        while self.report() != Report::State(state.clone()) {}
    }

    /// Waits until a shard's batch of this number is reported.
    pub fn wait_persisted(&self, shard: ShardId, number: u64) {
        loop {
            match self.report() {
                Report::Persisted(list) if list.contains(&(shard, number)) => return,
                _ => {}
            }
        }
    }
}

/// Options with little memory, so that many stores can be open at once.
pub fn small() -> Options {
    Options {
        cache_bytes: 8 << 20,
        write_buffer_bytes: 4 << 20,
        reserve_bytes: 0,
        ..crate::machines::options()
    }
}

pub fn open(dir: &Path) -> Arc<Database> {
    Arc::new(Database::open(dir, &small()).unwrap())
}

impl Disk {
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn submit(&self, batch: Batch) {
        self.node.submitter.submit(vec![batch]).unwrap();
    }

    /// Closes the store and returns its directory.
    pub fn close(self) -> TempDir {
        drop(self.node);
        let database = Arc::into_inner(self.database);
        drop(database.expect("nobody else has it open"));
        self.dir
    }

    pub fn of(dir: TempDir) -> Disk {
        Disk::with_hook(dir, Arc::new(|_| Ok(())))
    }

    pub fn with_hook(dir: TempDir, hook: Hook) -> Disk {
        let database = open(dir.path());
        let node = Node::start(&database, hook);
        Disk {
            database,
            node,
            dir,
        }
    }
}

impl Store for Disk {
    fn new() -> Self {
        Disk::of(tempfile::tempdir().unwrap())
    }

    fn stored(&self) -> &dyn Stored {
        &*self.database
    }

    fn write(&mut self, batch: Batch) {
        let (shard, number) = (batch.shard, batch.number);
        self.submit(batch);
        self.node.wait_persisted(shard, number);
    }

    fn reopen(&mut self) {
        take_mut(self, |disk| Disk::of(disk.close()));
    }

    fn open_shard(&mut self, shard: ShardId) -> Result<Saved, StoreError> {
        self.database.open_shard(shard)
    }

    fn shards(&self) -> Vec<ShardId> {
        self.database.shards().unwrap()
    }

    fn orphans(&self, shard: ShardId, after: Option<LogPosition>, max: usize) -> Page<Orphan> {
        self.database.orphans(shard, after, max).unwrap()
    }
}

/// The last level whose journal holds RocksDB's batches, and whose log has one key for each record.
pub const UNPACKED: FeatureLevel = FeatureLevel(12);

/// A store of the given format that is reopened as after a kill, without a clean close.
pub struct KilledAt<const LEVEL: u32>(pub Disk);
pub type Killed = KilledAt<{ FeatureLevel::KNOWN.0 }>;
pub type KilledUnpacked = KilledAt<{ UNPACKED.0 }>;

impl<const LEVEL: u32> KilledAt<LEVEL> {
    fn of(disk: Disk) -> Self {
        disk.database.raise_feature_level(FeatureLevel(LEVEL));
        KilledAt(disk)
    }
}

impl<const LEVEL: u32> Store for KilledAt<LEVEL> {
    fn new() -> Self {
        Self::of(Disk::new())
    }

    fn stored(&self) -> &dyn Stored {
        self.0.stored()
    }

    fn write(&mut self, batch: Batch) {
        self.0.write(batch);
    }

    /// Reopens a copy of the files, taken while the store is open.
    fn reopen(&mut self) {
        *self = Self::of(Disk::of(copied(self.0.dir())));
    }

    fn open_shard(&mut self, shard: ShardId) -> Result<Saved, StoreError> {
        self.0.open_shard(shard)
    }

    fn shards(&self) -> Vec<ShardId> {
        Store::shards(&self.0)
    }

    fn orphans(&self, shard: ShardId, after: Option<LogPosition>, max: usize) -> Page<Orphan> {
        Store::orphans(&self.0, shard, after, max)
    }
}

/// Copies a data directory, retrying until no file changed meanwhile. For an open store, the copy is what a kill would
/// leave.
pub fn copied(dir: &Path) -> TempDir {
    let files = || {
        let files = std::fs::read_dir(dir.join("store")).unwrap();
        let length = |file: &std::fs::DirEntry| file.metadata().map(|it| it.len()).ok();
        Vec::from_iter(files.flatten().map(|it| (it.file_name(), length(&it))))
    };
    loop {
        let before = files();
        let copy = try_copy(dir);
        if files() == before {
            return copy.unwrap();
        }
    }
}

/// Fails if a file is deleted during the copy.
fn try_copy(dir: &Path) -> std::io::Result<TempDir> {
    let copy = tempfile::tempdir()?;
    std::fs::create_dir(copy.path().join("store"))?;
    for file in std::fs::read_dir(dir.join("store"))? {
        let file = file?;
        let to = copy.path().join("store").join(file.file_name());
        std::fs::copy(file.path(), to)?;
    }
    Ok(copy)
}

/// Replaces `disk` by `change(disk)`, using an empty store as a placeholder.
fn take_mut(disk: &mut Disk, change: impl FnOnce(Disk) -> Disk) {
    let old = std::mem::replace(disk, Disk::new());
    *disk = change(old);
}

pub fn batch(shard: ShardId, number: u64, changes: Vec<StoreChange>) -> Batch {
    Batch {
        shard,
        number,
        changes,
    }
}

/// Returns the change that trims the log of generation 0.
pub fn trim_log(upto: Version) -> StoreChange {
    StoreChange::TrimLog {
        generation: 0,
        upto,
    }
}

/// Returns the batches that start an epoch and put `count` objects: `k1 = v1` and so on. Every other put is
/// a single `ApplyPut`.
pub fn puts(shard: ShardId, count: u64) -> (History, Vec<Batch>) {
    let mut history = History::new(shard);
    let mut batches = vec![batch(shard, 1, history.start_epoch())];
    for number in 1..=count {
        let (key, value) = (format!("k{number}"), format!("v{number}"));
        let changes = match number % 2 {
            0 => history.put(key, value),
            _ => history.apply_put(key, value),
        };
        batches.push(batch(shard, number + 1, changes));
    }
    (history, batches)
}

/// Returns a generation's object keys, log positions and number of dedup entries.
pub fn contents(
    stored: &dyn Stored,
    shard: ShardId,
    generation: u32,
) -> (Vec<Bytes>, Vec<LogPosition>, usize) {
    let objects = stored
        .objects_after(shard, generation, None, usize::MAX)
        .unwrap();
    let records = stored
        .records(shard, generation, Default::default(), usize::MAX)
        .unwrap();
    let dedup = stored
        .dedup_after(shard, generation, None, usize::MAX)
        .unwrap();
    (
        objects.items.into_iter().map(|(key, _)| key).collect(),
        records.into_iter().map(|record| record.position).collect(),
        dedup.items.len(),
    )
}

/// The record as an orphan of a branch with one epoch.
pub fn orphan(record: &understudy_protocol::record::EncodedRecord) -> Orphan {
    Orphan {
        record: record.clone(),
        epoch_starts: vec![LogPosition::new(1, 1)],
    }
}

/// The change that moves the record from the log to the orphan log.
pub fn undo(record: &understudy_protocol::record::EncodedRecord) -> StoreChange {
    StoreChange::MoveToOrphans {
        generation: 0,
        record: record.clone(),
        epoch_starts: orphan(record).epoch_starts,
    }
}
