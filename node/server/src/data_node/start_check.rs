//! The startup check of a data node's store. Before the node registers, the store is opened, and its replicas are
//! compared with their logs and repaired. An unusable store is set aside.
//!
//! - An object or dedup entry that differs from the last records of its log is repaired, counted and logged.
//! - A replica whose records fail verification, or whose objects the log cannot repair, is marked as damaged and rebuilt.
//! - A replica that cannot even be opened cannot be rebuilt in place. The store is then marked as damaged: it keeps serving
//!   its other replicas until other nodes have them (`damage.rs`).
//! - A store that does not open, or of which no replica opens, is *set aside*, which means renamed and kept. The node then
//!   starts with an empty store under a new store id, so that it is not trusted with the old store's promises.
//! - A store that is merely locked, of another format, or on a failing disk is left untouched.
//!
//! Nothing is deleted here.

use super::inventory::sessions_revision;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;
use understudy_proto::failure::Reason;
use understudy_proto::limits::DAMAGED_STORES_MAX;
use understudy_proto::{Revision, ShardId};
use understudy_protocol::startup::{StartupFindings, Window, check};
use understudy_protocol::store::{Batch, Saved, StoreError};
use understudy_runtime::data_dir::DataDir;
use understudy_runtime::process::RoleError;
use understudy_store::storage::{Database, OpenError, Options};

/// A store that has passed the check.
#[derive(Debug)]
pub struct CheckedStore {
    pub database: Database,
    pub start: StartCheck,
}

/// The results of the startup check, for the registration, the status page and the metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartCheck {
    pub copies: u64,
    /// The number of records that were compared with objects and dedup entries.
    pub records: u64,
    /// The repairs of each shard that needed any.
    pub repairs: BTreeMap<ShardId, Repairs>,
    /// The damaged replicas.
    pub damaged: BTreeMap<ShardId, StoreError>,
    /// The newest revision of the tables from which a replica learned that a session had ended, and so dropped the
    /// session's dedup entries.
    pub forgot_by: Revision,
    /// Whether the previous store was unusable, and was replaced by an empty one with a new store id.
    pub replaced: bool,
    /// The damaged stores kept in the data directory, from this and earlier starts.
    pub set_aside: Vec<PathBuf>,
}

/// The number of entries that differed from the log and were repaired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Repairs {
    pub objects: u64,
    pub dedup_entries: u64,
}

impl StartCheck {
    pub fn repaired(&self) -> Repairs {
        let sum = |field: fn(&Repairs) -> u64| self.repairs.values().map(field).sum();
        Repairs {
            objects: sum(|repairs| repairs.objects),
            dedup_entries: sum(|repairs| repairs.dedup_entries),
        }
    }
}

/// The reason why a store cannot be used.
enum Unusable {
    /// The stored data differs from what was written.
    Damaged(String),
    /// The store is left untouched, and the start fails.
    Refused(RoleError),
}

/// Opens and checks the directory's store. Afterwards, the directory's store id matches the returned store.
pub fn prepare(dir: &mut DataDir, options: &Options) -> Result<CheckedStore, RoleError> {
    let mut replaced = finish_setting_aside(dir)? || replace_missing(dir)?;
    let ready = match open_and_check(dir, options) {
        Err(Unusable::Damaged(why)) => {
            set_aside(dir, &why)?;
            replaced = true;
            open_and_check(dir, options)
        }
        other => other,
    };
    let mut ready = ready.map_err(|unusable| match unusable {
        Unusable::Refused(error) => error,
        Unusable::Damaged(why) => {
            RoleError::Failed(format!("the newly created store is damaged: {why}"))
        }
    })?;
    ready.start.replaced = replaced;
    ready.start.set_aside = damaged_stores(dir)?;
    Ok(ready)
}

/// Finishes the work of an earlier start that chose a new store id but ended before moving the files. Returns whether
/// there was such a start.
fn finish_setting_aside(dir: &mut DataDir) -> Result<bool, RoleError> {
    if dir.identity().to_set_aside.is_none() {
        return Ok(false);
    }
    if exists(dir)? {
        move_aside(dir, "an earlier start found it damaged")?;
    }
    dir.mark_store_set_aside()?;
    Ok(true)
}

/// Chooses a new store id if the node has joined before but its store is missing. The node must not return under the id
/// of the lost store. Returns whether the id was replaced.
fn replace_missing(dir: &mut DataDir) -> Result<bool, RoleError> {
    if dir.identity().id.is_none() || exists(dir)? {
        return Ok(false);
    }
    let lost = dir.identity().store;
    dir.discard_store()?;
    dir.mark_store_set_aside()?;
    tracing::error!(
        lost = lost.map(|id| id.to_string()),
        store = dir.identity().store.map(|id| id.to_string()),
        "the store is missing from the data directory; starting with an empty store and rebuilding its copies from other nodes"
    );
    Ok(true)
}

fn exists(dir: &DataDir) -> Result<bool, RoleError> {
    Database::exists(dir.path()).map_err(|error| RoleError::Failed(error.to_string()))
}

fn open_and_check(dir: &DataDir, options: &Options) -> Result<CheckedStore, Unusable> {
    let database = Database::open(dir.path(), options).map_err(unusable_to_open)?;
    if let Some(store) = dir.identity().store {
        database.ensure_id(store).map_err(unusable_to_open)?;
    }
    let start = check_replicas(&database)?;
    let unopened: Vec<_> = start
        .damaged
        .iter()
        .filter(|(shard, _)| database.open_shard(**shard).is_err())
        .collect();
    if let Some((_, error)) = unopened.first().filter(|_| database.damage().is_none()) {
        if unopened.len() as u64 == start.copies {
            return Err(unusable_to_read((*error).clone()));
        }
        let marked = database.mark_damaged(&error.to_string());
        marked.map_err(|error| unusable_to_read(StoreError::Io(error.to_string())))?;
        // The mark takes effect when the store is opened.
        drop(database);
        return open_and_check(dir, options);
    }
    Ok(CheckedStore { database, start })
}

fn unusable_to_open(error: OpenError) -> Unusable {
    match error {
        OpenError::Damaged(why) => Unusable::Damaged(why),
        OpenError::Io(_) => Unusable::Refused(RoleError::Failed(error.to_string())),
        OpenError::Locked { .. } | OpenError::Format { .. } | OpenError::WrongId { .. } => {
            Unusable::Refused(RoleError::DirUnusable(error.to_string()))
        }
    }
}

/// Compares every replica with the end of its log, and repairs each in one write.
fn check_replicas(database: &Database) -> Result<StartCheck, Unusable> {
    let began = Instant::now();
    let shards = database.shards().map_err(unusable_to_read)?;
    let window = Window::per_replica(shards.len());
    let mut start = StartCheck::default();
    for shard in shards {
        start.copies += 1;
        match check_replica(database, shard, window, &mut start) {
            Err(Unusable::Damaged(why)) => {
                tracing::error!(%shard, why, "startup check: a copy is damaged");
                start.damaged.insert(shard, StoreError::Corrupt(why));
            }
            checked => checked?,
        }
    }
    let (replicas, records) = (start.copies, start.records);
    tracing::info!(copies = replicas, records, took = ?began.elapsed(), "startup check finished: compared copies with the ends of their logs");
    Ok(start)
}

fn check_replica(
    database: &Database,
    shard: ShardId,
    window: Window,
    start: &mut StartCheck,
) -> Result<(), Unusable> {
    let saved = database.open_shard(shard).map_err(unusable_to_read)?;
    let compared = compare(database, shard, &saved, window, start);
    // This is read after the repairs, and even if another part of the replica is damaged.
    let revision =
        sessions_revision(database, shard, saved.meta.live.generation).map_err(unusable_to_read)?;
    start.forgot_by = start.forgot_by.max(revision);
    compared
}

fn compare(
    database: &Database,
    shard: ShardId,
    saved: &Saved,
    window: Window,
    start: &mut StartCheck,
) -> Result<(), Unusable> {
    if let Some(damage) = database.log_damage(shard) {
        return Err(unusable_to_read(damage));
    }
    let findings = check(shard, saved, database, window).map_err(unusable_to_read)?;
    start.records += findings.examined;
    repair(database, shard, findings, start)
}

/// Classifies a read error. Corruption makes the store damaged. An I/O error only fails this start, because it may be
/// transient.
fn unusable_to_read(error: StoreError) -> Unusable {
    match error {
        StoreError::Corrupt(why) => Unusable::Damaged(why),
        StoreError::Io(why) => {
            let why =
                format!("the store cannot be read: {why}; check the disk and restart the node");
            Unusable::Refused(RoleError::Failed(why))
        }
    }
}

fn repair(
    database: &Database,
    shard: ShardId,
    findings: StartupFindings,
    start: &mut StartCheck,
) -> Result<(), Unusable> {
    if let Some(lost) = findings
        .mismatches
        .iter()
        .find(|mismatch| !mismatch.repaired)
    {
        return Err(Unusable::Damaged(format!(
            "shard {shard}: the object {} differs from the result of record {}, and the log does not reach back far enough to repair it",
            lost.key.escape_ascii(),
            lost.last
        )));
    }
    if findings.repairs.is_empty() {
        return Ok(());
    }
    let repairs = Repairs {
        objects: findings.mismatches.len() as u64,
        dedup_entries: findings.dedup_repaired,
    };
    for object in &findings.mismatches {
        tracing::warn!(%shard, key = %object.key.escape_ascii(), record = %object.last, "startup check: an object differs from the log");
    }
    let batch = Batch {
        shard,
        number: 0,
        changes: findings.repairs,
    };
    database.repair(&batch).map_err(|failure| {
        // A compaction has hit corruption meanwhile. With the damage marked, the next start runs no compactions.
        if failure.reason == Reason::StorageCorrupt
            && let Err(error) = database.mark_damaged(&failure.message)
        {
            tracing::error!(%error, "startup check: failed to mark the store as damaged");
        }
        let why = format!(
            "shard {shard} cannot be repaired: {failure}; free space on the disk or replace it"
        );
        Unusable::Refused(RoleError::Failed(why))
    })?;
    let Repairs {
        objects,
        dedup_entries,
    } = repairs;
    tracing::warn!(%shard, objects, dedup_entries, "repaired at start: objects or dedup entries differed from the log");
    start.repairs.insert(shard, repairs);
    Ok(())
}

/// Records the new store id first, and moves the files second. If the process ends in between, the next start finishes
/// the move.
fn set_aside(dir: &mut DataDir, why: &str) -> Result<(), RoleError> {
    let kept = damaged_stores(dir)?.len();
    if kept >= DAMAGED_STORES_MAX {
        let dir = dir.path().display();
        return Err(RoleError::DirUnusable(format!(
            "{dir}: the store is damaged ({why}), and {kept} damaged ones are kept here already; find out what damages \
             them, move store.damaged-* away and start again"
        )));
    }
    dir.discard_store()?;
    move_aside(dir, why)?;
    dir.mark_store_set_aside()
}

fn move_aside(dir: &DataDir, why: &str) -> Result<(), RoleError> {
    let path = Database::set_aside(dir.path())
        .map_err(|error| RoleError::DirUnusable(error.to_string()))?;
    let name = |id: Option<understudy_proto::StoreId>| id.map(|id| id.to_string());
    let (old, new) = (
        name(dir.identity().to_set_aside),
        name(dir.identity().store),
    );
    let note = format!(
        "Set aside by understudy, which never deletes it.\nstore id: {}\nwhy: {why}\n",
        old.as_deref().unwrap_or("unknown")
    );
    if let Err(error) = std::fs::write(path.join("SET-ASIDE"), note) {
        tracing::warn!(%error, "startup check: failed to write the SET-ASIDE note into the damaged store");
    }
    tracing::error!(
        why,
        kept_in = %path.display(),
        old,
        new,
        "the store is damaged and was set aside; starting with an empty store and rebuilding its copies from other nodes"
    );
    Ok(())
}

fn damaged_stores(dir: &DataDir) -> Result<Vec<PathBuf>, RoleError> {
    Database::list_set_aside(dir.path()).map_err(|error| RoleError::Failed(error.to_string()))
}
