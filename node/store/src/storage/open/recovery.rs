//! Replays the journal at startup, from the checkpoint that RocksDB has flushed. `durability.rs` explains why that
//! loses nothing.

use crate::journal::{self, Checkpoint, Journal, Replay};
use crate::storage::changes::{Change, Changes, Encoded, LogChange};
use crate::storage::database::Database;
use crate::storage::deferred::{Bulk, Layer, Origin};
use crate::storage::durability::{Durability, StoredCheckpoint};
use crate::storage::keys::Family;
use crate::storage::open_error::{OpenError, from_recovery, from_rocksdb, io_error};
use crate::wal::{RecoveredWal, RecoveryError};
use rocksdb::{ErrorKind, ReadTier, WriteBatch};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

/// A replay of at least this size is logged.
const LARGE_REPLAY_BYTES: u64 = 1 << 20;
/// The header of a `WriteBatch`: a sequence number (8) and the number of changes (4, little-endian).
const BATCH_HEAD_BYTES: usize = 12;

/// Replays the journal if the store has one, and selects the log for new writes. `logs` is the state of the WAL
/// files before RocksDB read them.
pub(super) fn recover(database: &Database, logs: RecoveredWal) -> Result<(), OpenError> {
    let stored = database.syncing().stored_checkpoint(ReadTier::All);
    let durability = match stored.map_err(|e| from_rocksdb(&e))? {
        StoredCheckpoint::Invalid => return Err(damaged("its journal checkpoint is invalid")),
        StoredCheckpoint::Valid(checkpoint) => {
            let journal = replay(database, checkpoint)?;
            logs.retire().map_err(from_recovery)?;
            // The level was read before the replay.
            database
                .syncing()
                .use_journal(journal, database.level.durable())
        }
        StoredCheckpoint::Absent => {
            let has_frames = journal::has_frames(&database.disk.dir);
            if has_frames.map_err(|e| io_error("look for a journal", &e))? {
                return Err(damaged("it has a journal but no checkpoint"));
            }
            let sequence = database.db.latest_sequence_number();
            Durability::Wal(logs.on_opened(sequence).map_err(from_recovery)?)
        }
    };
    *database.durability.lock() = durability;
    Ok(())
}

fn replay(database: &Database, from: Checkpoint) -> Result<Journal, OpenError> {
    let mut replay = Replay::begin(&database.disk.dir, from).map_err(from_recovery)?;
    let (rounds, bytes) = replay.size();
    if bytes >= LARGE_REPLAY_BYTES {
        tracing::info!(rounds, bytes, "store: replaying the journal");
    }
    let frames = Frames::read(&mut replay, database).map_err(from_recovery)?;
    if let Some(checkpoint) = frames.end {
        // Between two writes RocksDB may start a flush. If that failed on a full disk, RocksDB would reject the
        // next write, and the store would not open.
        let written = Bulk::write_at_once(&database.db, frames.batches, &frames.layer, checkpoint);
        database
            .dead
            .extend(written.map_err(|e| on_replay_error(database, &e))?);
        database.dropped.store(frames.has_drop, Relaxed);
    }
    let journal = replay.finish(database.journal_settings);
    journal.map_err(|e| io_error("open its journal", &e))
}

/// Replays a damaged journal up to the damage. The store must accept no writes afterwards.
pub(super) fn replay_readable(database: &Database) -> Result<(), OpenError> {
    let stored = database.syncing().stored_checkpoint(ReadTier::All);
    let StoredCheckpoint::Valid(from) = stored.map_err(|e| from_rocksdb(&e))? else {
        return Ok(());
    };
    let (mut replay, _) = Replay::readable(&database.disk.dir, from).map_err(from_recovery)?;
    let frames = Frames::read(&mut replay, database).map_err(from_recovery)?;
    let written = Bulk::write_at_once(
        &database.db,
        frames.batches,
        &frames.layer,
        frames.end.unwrap_or(from),
    );
    written.map(drop).map_err(|e| from_rocksdb(&e))
}

/// Handles a failed write during replay. RocksDB compacts as soon as it is open, and rejects writes once it has hit
/// a corrupt block. The store is then marked as damaged, as a running node would do, and the caller opens it again.
fn on_replay_error(database: &Database, error: &rocksdb::Error) -> OpenError {
    if error.kind() == ErrorKind::Corruption
        && database.damage.is_none()
        && let Err(error) = database.mark_damaged(error.as_ref())
    {
        return io_error("write the damage marker", &error);
    }
    from_rocksdb(error)
}

/// The frames after a checkpoint.
struct Frames {
    /// The frames of formats below 13, merged. They precede the others.
    batches: WriteBatch,
    layer: Layer,
    /// True if the layer drops a generation or a replica.
    has_drop: bool,
    /// The checkpoint after the last frame, if there is one.
    end: Option<Checkpoint>,
}

impl Frames {
    fn read(replay: &mut Replay, database: &Database) -> Result<Frames, RecoveryError> {
        let invalid = || RecoveryError::Damaged("a journal frame has invalid contents".into());
        let (mut batches, mut count) = (vec![0; BATCH_HEAD_BYTES], 0u32);
        let (mut layer, mut is_packed, mut has_drop) = (Layer::default(), false, false);
        let mut end = None;
        while let Some((payload, checkpoint)) = replay.next_frame()? {
            let is_first = end.replace(checkpoint).is_none();
            is_packed |= Encoded::is_format_of(&payload);
            if is_packed {
                let round = Encoded::parse(payload).ok_or_else(invalid)?;
                has_drop |= round.entries().any(|entry| {
                    matches!(
                        entry.change(),
                        Change::DropLogs | Change::Log(_, LogChange::Drop)
                    )
                });
                let bases = is_first.then(|| stored_bases(database, &round));
                for round in bases.into_iter().chain([round]) {
                    let appended = layer.append(round, Origin::Replayed, checkpoint);
                    appended.ok_or_else(invalid)?;
                }
            } else {
                let split = payload.split_first_chunk::<BATCH_HEAD_BYTES>();
                let (&[.., a, b, c, d], changes) = split.ok_or_else(invalid)?;
                // RocksDB refuses a batch whose count is wrong.
                count = count.saturating_add(u32::from_le_bytes([a, b, c, d]));
                batches.extend_from_slice(changes);
            }
        }
        batches[8..BATCH_HEAD_BYTES].copy_from_slice(&count.to_le_bytes());
        Ok(Frames {
            batches: WriteBatch::from_data(&batches),
            layer,
            has_drop,
            end,
        })
    }
}

/// Returns a round that sets each object which `first` patches to its value in RocksDB. Only a failed frame needs these
/// values (`deferred`). Any other first frame sets such an object before it patches the object.
fn stored_bases(database: &Database, first: &Encoded) -> Encoded {
    let mut bases = Changes::default();
    for key in BTreeSet::from_iter(first.entries().filter_map(|it| Some(it.patch()?.0))) {
        if let Ok(Some(base)) = database.find(Family::Objects, key) {
            bases.put(Family::Objects, key, base);
        }
    }
    bases.finish()
}

fn damaged(detail: &str) -> OpenError {
    OpenError::Damaged(detail.to_string())
}
