//! Restores a backed-up shard under new shard ids: into one shard, or split into several *targets* (`split.rs`).
//!
//! # Why the invariants hold
//!
//! - Records contain their shard's id, and may have keys of several targets. So they are applied and not stored. Each
//!   target ends like a replica whose log is fully trimmed: its base is the source's last position, with the source's
//!   checksum and epoch starts. Log positions in objects, conditions and tokens therefore keep their meaning.
//! - The base may skip versions. The target then looks as if a further epoch had records that changed nothing and were
//!   trimmed. That epoch lies between the source's and the first new one, so no lost write has a position in the log (I9).
//! - The uncommitted records of an `in_sync` shard are applied too, as a promotion of this replica would commit them.
//! - A dedup entry does not name its keys, so every target gets all entries and floors. A retry finds its entry in
//!   whichever target it reaches (I8).
//! - The shard's expiry state names a revision of the tables that knows the ended sessions. It is replaced by the revision
//!   of the restore, because another cluster's revisions mean nothing here.
//! - Subscribers belong to the source namespace, and are left out. So are the updates that wait for their consent, which
//!   have not taken effect and would otherwise be applied without it (I10).
//! - Intents and decisions name shards by index and log position. An attempt's coordinator is the first target of its source,
//!   which keeps the index and gets the decision. Each intent is divided among the targets of its keys, at its old position, and
//!   each decision names all targets of its writers. Ordinary recovery then applies every piece of a part if the decision
//!   exists, and otherwise none (I16). A target without a piece responds like a participant that has finished. Pieces that only
//!   read are dropped, because no attempt of the backup can still be decided.

use super::split::Split;
use super::{GENERATION, Restoring, SavedHead, SavedPart};
use crate::codec::Malformed;
use crate::consent::{SUBSCRIBER_PREFIX, is_open_key};
use crate::object::Object;
use crate::record::conflict::is_conflict_key;
use crate::record::expiry::{ShardState, shard_state_id};
use crate::store::{StoreChange, StoreError, Stored};
use crate::tables::{EPOCH_MARGIN, ReplicationMode, Reservation};
use crate::transaction::is_transaction_key;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, Revision, ShardId};

/// Converts the parts of one source shard into store changes for its targets.
#[derive(Debug)]
pub struct Relocation {
    source: Restoring,
    split: Split,
    attempt: Revision,
    mode: ReplicationMode,
    /// The encoded intents and decisions, by key, if the shard is split. They are in the first target until the end.
    transactions: BTreeMap<Bytes, Bytes>,
}

/// The store changes of one step.
#[derive(Debug)]
pub struct TargetChanges {
    /// Has an entry for every target.
    own: BTreeMap<ShardId, Vec<StoreChange>>,
    shared: Vec<StoreChange>,
}

impl TargetChanges {
    /// Returns one batch for each target that changes. The shared changes are copied only as the iterator advances.
    pub fn into_batches(self) -> impl Iterator<Item = (ShardId, Vec<StoreChange>)> {
        let TargetChanges { own, shared } = self;
        own.into_iter().filter_map(move |(shard, mut changes)| {
            changes.extend_from_slice(&shared);
            (!changes.is_empty()).then_some((shard, changes))
        })
    }
}

impl Relocation {
    /// Keeps versions exact in clients that hold them as floating-point numbers.
    pub const SKIPPED_VERSIONS_MAX: u64 = 1 << 52;

    /// Starts with the head of the source shard `shard`. The changes discard the data of an earlier attempt.
    pub fn begin(
        reservation: &Reservation,
        shard: ShardId,
        head: SavedHead,
        until_ms: Option<u64>,
    ) -> Result<(Relocation, TargetChanges), Malformed> {
        let index = reservation.source_index(shard);
        let index = index.ok_or(Malformed("a shard of another namespace"))?;
        let (source, changes) = Restoring::begin(shard, head, 0, until_ms)?;
        let relocation = Relocation {
            source,
            split: Split::new(reservation, index),
            attempt: reservation.attempt(),
            mode: reservation.namespace.settings.mode,
            transactions: BTreeMap::new(),
        };
        let changes = relocation.distribute(changes);
        Ok((relocation, changes))
    }

    /// Returns the progress of the source shard.
    pub fn source(&self) -> &Restoring {
        &self.source
    }

    /// Returns the changes for the next part. After each part, call `apply_records` while the source has unapplied
    /// records. After the end marker, call `finish` too.
    pub fn add_part(&mut self, part: SavedPart) -> Result<TargetChanges, Malformed> {
        let changes = match part {
            SavedPart::Objects(mut objects) => {
                objects.retain(|(key, _)| is_restored(key));
                self.source.add_part(SavedPart::Objects(objects))?
            }
            SavedPart::Orphans(_) => return Err(Malformed("orphans inside a shard")),
            SavedPart::End => {
                // Without a commit point, all records are due.
                self.source.head.contents.applied = None;
                Vec::new()
            }
            part => self.source.add_part(part)?,
        };
        self.track_transactions(&changes);
        Ok(self.distribute(changes))
    }

    /// Applies some of the waiting records. `stored` must reflect all earlier changes.
    pub fn apply_records(&mut self, stored: &dyn Stored) -> Result<TargetChanges, StoreError> {
        let lookup = |key: &Bytes| find_object(&self.split, stored, key);
        let changes = self.source.apply_with(is_restored, lookup)?;
        self.track_transactions(&changes);
        Ok(self.distribute(changes))
    }

    fn track_transactions(&mut self, changes: &[StoreChange]) {
        for change in changes {
            if let StoreChange::PutObject { key, object, .. } = change
                && is_transaction_key(key)
                && self.split.targets().len() > 1
            {
                // Both are copied, so that they do not keep their whole part in memory.
                let key = Bytes::copy_from_slice(key);
                match object {
                    Some(object) => self.transactions.insert(key, object.encode()),
                    None => self.transactions.remove(&key),
                };
            }
        }
    }

    /// Returns the changes that make the targets' contents live. Their logs skip `skipped_versions`.
    pub fn finish(&self, skipped_versions: u64) -> Result<TargetChanges, Malformed> {
        if skipped_versions > Self::SKIPPED_VERSIONS_MAX {
            return Err(Malformed("too many skipped versions"));
        }
        let (mut meta, mut last) = (self.source.final_meta()?, self.source.last);
        if skipped_versions > 0 {
            let (epoch, version) = (
                last.position.epoch.0 + EPOCH_MARGIN - 1,
                last.position.version.0,
            );
            meta.live
                .epoch_starts
                .push(LogPosition::new(epoch, version + 1));
            last.position = LogPosition::new(epoch, version + skipped_versions);
            meta.promise = meta.promise.max(last.position.epoch);
        }
        (meta.live.base, meta.live.base_checksum) = (last.position, last.checksum);
        meta.live.applied = (self.mode == ReplicationMode::InSync).then_some(last.position);
        let mut changes = self.distribute(vec![StoreChange::PutMeta(Box::new(meta))]);
        for (key, encoded) in &self.transactions {
            let object = Object::decode(encoded.clone())?;
            for (target, value) in self.split.divide_transaction(&object)? {
                let put = StoreChange::PutObject {
                    generation: GENERATION,
                    key: key.clone(),
                    object: value.map(|value| Object::plain(value, object.last)),
                };
                changes.own.entry(target).or_default().push(put);
            }
        }
        Ok(changes)
    }

    /// Assigns the source's changes to the targets. They contain each object at most once, so their order matters only
    /// among the shared changes.
    fn distribute(&self, changes: Vec<StoreChange>) -> TargetChanges {
        let targets = self.split.targets().iter();
        let mut own: BTreeMap<_, _> = targets.map(|shard| (*shard, Vec::new())).collect();
        let mut shared = Vec::new();
        for mut change in changes {
            let target = match &mut change {
                StoreChange::AppendRecord { .. } | StoreChange::TrimLog { .. } => continue,
                StoreChange::PutObject {
                    key,
                    object: Some(object),
                    ..
                } => Some(self.split.target_of_object(key, object)),
                StoreChange::PutObject { key, .. } if !is_conflict_key(key) => {
                    Some(self.split.target_of_key(key))
                }
                StoreChange::PutDedup {
                    id,
                    entry: Some(entry),
                    ..
                } if *id == shard_state_id() => {
                    let mut state = ShardState::from_entry(entry);
                    state.sessions = self.attempt;
                    *entry = state.entry();
                    None
                }
                _ => None,
            };
            match target {
                Some(target) => own.entry(target).or_default().push(change),
                None => shared.push(change),
            }
        }
        TargetChanges { own, shared }
    }
}

fn is_restored(key: &[u8]) -> bool {
    !key.starts_with(SUBSCRIBER_PREFIX) && !is_open_key(key)
}

/// Reads an object from its target. The key of a conflict does not show the target, so all are searched.
fn find_object(
    split: &Split,
    stored: &dyn Stored,
    key: &Bytes,
) -> Result<Option<Object>, StoreError> {
    let read = |shard| stored.object(shard, GENERATION, key);
    if !is_conflict_key(key) {
        return read(split.target_of_key(key));
    }
    let mut targets = split.targets().iter();
    targets
        .find_map(|shard| read(*shard).transpose())
        .transpose()
}
