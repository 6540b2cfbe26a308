//! A model (shadow) of one replica's disk, derived only from the durable batches and the records.
//!
//! The objects are computed by this module's own *fold*, which applies the records in order. The protocol's code is not
//! used, so that a bug there is detected. In a lazy shard a record and its new values are in one batch. In an in_sync
//! shard the objects follow the commit point.
//!
//! A *generation* is one set of a replica's contents on disk. A snapshot is *staged* in a new generation, beside the
//! live one, until it is complete.

use super::i5_fold::fold;
use super::{Branches, Violation, i3_versions, i4_same_log, i7_acknowledged, i8_once};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::conflict::id_of_unreadable;
use crate::record::{Body, EncodedRecord, Record};
use crate::store::{Batch, Generation, INHERITED, Meta, StoreChange, Stored};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{LogPosition, ReplicaId, RequestId, ShardId};

#[derive(Debug, Default)]
pub struct ReplicaShadow {
    pub(super) meta: Option<Meta>,
    /// Every log position from version 1 on, including records that were trimmed or covered by a snapshot.
    pub(super) path: Vec<LogPosition>,
    /// The previous objects for each applied record. A lazy shard applies all records, an in_sync shard those up to the
    /// commit point.
    pub(super) undo_log: Vec<Vec<(Bytes, Option<Object>)>>,
    pub(super) objects: BTreeMap<Bytes, Object>,
    pub(super) dedup: BTreeMap<RequestId, DedupEntry>,
    /// The dedup entries that expiry records removed, oldest first. A late orphan gives a forgotten id a new entry.
    pub(super) expired: BTreeMap<RequestId, Vec<DedupEntry>>,
    pub(super) orphans: BTreeSet<LogPosition>,
    /// The time at which the log last grew.
    pub(super) advanced_us: u64,
    /// The orphans that mark lost records. Each maps the last lost position to the position before the first.
    pub(super) lost: BTreeMap<LogPosition, LogPosition>,
    /// True while the shadow describes a child's first contents, which the replica has not adopted yet.
    pub(super) awaits_adoption: bool,
}

/// The effects of one batch.
#[derive(Debug, Default)]
pub(super) struct Touched {
    pub keys: BTreeSet<Bytes>,
    pub ids: BTreeSet<RequestId>,
    /// Records that were undone, from the last to the first.
    pub undone: Vec<LogPosition>,
    /// True if a staged snapshot or delta was installed.
    pub installed: bool,
    /// True if a staged delta was installed.
    pub by_delta: bool,
    /// True if the replica was deleted.
    pub dropped: bool,
    /// True if a record may have been removed from the log or the orphan log.
    pub removed: bool,
    /// Orphans that left the orphan log.
    pub orphans_gone: Vec<LogPosition>,
}

impl ReplicaShadow {
    /// Returns the position of the log's last record.
    pub fn position(&self) -> LogPosition {
        self.path.last().copied().unwrap_or(LogPosition::ZERO)
    }

    /// Returns the position up to which the log is applied to the objects: its end if lazy, the known commit point if
    /// in_sync.
    pub(super) fn applied_upto(&self) -> LogPosition {
        let live = self.meta.as_ref().map(|meta| &meta.live);
        live.and_then(|live| live.applied)
            .unwrap_or(self.position())
    }

    /// Returns the position after which the stored log begins.
    pub(super) fn base(&self) -> LogPosition {
        let live = self.meta.as_ref().map(|meta| &meta.live);
        live.map_or(LogPosition::ZERO, |live| live.base)
    }

    pub fn generation(&self) -> Generation {
        self.meta.as_ref().map_or(0, |meta| meta.live.generation)
    }

    /// Returns whether the record at `position` is in the log.
    pub fn holds(&self, position: LogPosition) -> bool {
        let at = position.version.0.wrapping_sub(1) as usize;
        self.path.get(at) == Some(&position)
    }

    /// Returns the positions of the records in the orphan log.
    pub fn orphans(&self) -> impl Iterator<Item = LogPosition> + '_ {
        self.orphans.iter().copied()
    }

    /// Returns true if the batch neither adopts nor drops the contents that await adoption.
    pub(super) fn still_awaits_adoption(&mut self, batch: &Batch) -> bool {
        let ends_wait = |change: &StoreChange| match change {
            StoreChange::PutMeta(meta) => meta.live.generation == INHERITED,
            change => matches!(change, StoreChange::DropGeneration { .. }),
        };
        if self.awaits_adoption && batch.changes.iter().any(ends_wait) {
            *self = ReplicaShadow::default();
        }
        self.awaits_adoption
    }

    /// Applies a durable batch to the shadow.
    pub(super) fn apply_batch(
        &mut self,
        replica: ReplicaId,
        batch: &Batch,
        branches: &mut Branches,
        stored: &dyn Stored,
    ) -> Result<Touched, Violation> {
        let mut touched = Touched::default();
        let shard = batch.shard;
        for change in batch.expanded().iter() {
            match change {
                StoreChange::ApplyPut { .. } => unreachable!("the batch is expanded"),
                StoreChange::AppendRecord { generation, record } => {
                    i4_same_log::same_record(branches, replica, shard, record)?;
                    let installed = touched.installed && self.holds(record.position);
                    if *generation == self.generation() && !installed {
                        self.append(replica, shard, record, branches, &mut touched)?;
                    }
                }
                StoreChange::PutObject {
                    generation, key, ..
                } if *generation == self.generation() => {
                    touched.keys.insert(key.clone());
                }
                StoreChange::PutDedup { generation, id, .. }
                    if *generation == self.generation() =>
                {
                    touched.ids.insert(*id);
                }
                StoreChange::PutObject { .. } | StoreChange::PutDedup { .. } => {}
                StoreChange::PutMeta(meta) => {
                    self.put_meta(replica, shard, meta, branches, stored, &mut touched)?;
                }
                StoreChange::MoveToOrphans {
                    generation, record, ..
                } => {
                    if *generation == self.generation() {
                        self.undo(replica, shard, record.position, branches, &mut touched)?;
                    }
                    self.orphans.insert(record.position);
                    let decoded = Record::decode(&record.bytes).ok();
                    let last_kept = decoded.and_then(|(record, _)| record.lost_after());
                    self.lost
                        .extend(last_kept.map(|last_kept| (record.position, last_kept)));
                    touched.removed = true;
                }
                StoreChange::RemoveRecord { generation, .. } => {
                    if *generation == self.generation() {
                        let position = self.position();
                        if !self.is_in_sync() {
                            i7_acknowledged::only_internal_dropped(
                                replica, shard, position, branches,
                            )?;
                        }
                        self.undo(replica, shard, position, branches, &mut touched)?;
                    }
                    touched.removed = true;
                }
                StoreChange::DropOrphan { position } => {
                    self.orphans.remove(position);
                    self.lost.remove(position);
                    touched.orphans_gone.push(*position);
                    touched.removed = true;
                }
                StoreChange::DropReplica => {
                    self.clear();
                    touched.dropped = true;
                    touched.removed = true;
                }
                StoreChange::TrimLog { .. }
                | StoreChange::DropPromise
                | StoreChange::DropGeneration { .. }
                | StoreChange::InChild { .. }
                | StoreChange::PutStaged { .. } => {}
            }
        }
        i3_versions::check_epoch_starts(replica, shard, self, branches)?;
        Ok(touched)
    }

    fn append(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        encoded: &EncodedRecord,
        branches: &Branches,
        touched: &mut Touched,
    ) -> Result<(), Violation> {
        let known = branches.get(shard, encoded.position).expect("just learned");
        i3_versions::check_next(replica, shard, self.position(), &known.record)?;
        i8_once::takes_effect_once(replica, shard, self, &known.record)?;
        i8_once::check_reapplied(replica, shard, &known.record, branches)?;
        self.push(&known.record);
        touched
            .keys
            .extend(known.record.changes().iter().map(|c| c.key.clone()));
        let entries = known.record.dedup_after();
        touched.ids.extend(entries.map(|(id, _)| id));
        Ok(())
    }

    pub(super) fn is_in_sync(&self) -> bool {
        let live = self.meta.as_ref().map(|meta| &meta.live);
        live.is_some_and(|live| live.applied.is_some())
    }

    pub(super) fn push(&mut self, record: &Record) {
        self.put_dedup(record.dedup_after());
        for (id, entry) in expired_by(record) {
            self.expired.entry(id).or_default().push(entry.clone());
        }
        self.path.push(record.position);
        if !self.is_in_sync() {
            self.apply_record(record);
        }
    }

    fn put_dedup(&mut self, entries: impl IntoIterator<Item = (RequestId, Option<DedupEntry>)>) {
        for (id, entry) in entries {
            match entry {
                Some(entry) => self.dedup.insert(id, entry),
                None => self.dedup.remove(&id),
            };
        }
    }

    /// Returns the log's dedup entry for `id`, even if it has expired.
    pub(super) fn any_entry(&self, id: RequestId) -> Option<&DedupEntry> {
        self.all_entries(id).next()
    }

    /// Returns the log's dedup entry for `id` and its expired ones, newest first.
    pub(super) fn all_entries(&self, id: RequestId) -> impl Iterator<Item = &DedupEntry> {
        self.dedup
            .get(&id)
            .into_iter()
            .chain(self.expired_entries(id))
    }

    pub(super) fn expired_entries(&self, id: RequestId) -> impl Iterator<Item = &DedupEntry> {
        self.expired.get(&id).into_iter().flatten().rev()
    }

    /// Returns whether the log marks the record at `position` as lost.
    pub(super) fn marks_lost(
        &self,
        position: LogPosition,
        shard: ShardId,
        branches: &Branches,
    ) -> bool {
        let ids =
            id_of_unreadable(position)..id_of_unreadable(LogPosition::new(u64::MAX, u64::MAX));
        let expired = self
            .expired
            .range(ids.clone())
            .flat_map(|(_, entries)| entries);
        let entries = self.dedup.range(ids).map(|(_, entry)| entry).chain(expired);
        let logged = entries.filter_map(|entry| branches.get(shard, entry.position));
        let mut lost = logged.filter_map(|logged| logged.record.lost_after());
        lost.any(|before| before < position)
    }

    /// Returns whether an orphan is the record at `position`, or marks it as lost.
    pub(super) fn has_orphan(&self, position: LogPosition) -> bool {
        let mut lost = self.lost.range(position..);
        self.orphans.contains(&position) || lost.any(|(_, before)| *before < position)
    }

    /// Returns the number of records that are applied to the objects.
    pub(super) fn applied_count(&self) -> usize {
        self.undo_log.len()
    }

    /// Applies or reverts records until the objects match the commit point `applied`.
    pub(super) fn apply_upto(
        &mut self,
        shard: ShardId,
        applied: LogPosition,
        branches: &Branches,
    ) -> Result<(), Violation> {
        let violation = |what: String| Violation::new("I5", format!("shard {shard}: {what}"));
        if applied != LogPosition::ZERO && !self.holds(applied) {
            return Err(violation(format!(
                "the commit point {applied} is not there"
            )));
        }
        let target = applied.version.0 as usize;
        while self.applied_count() < target {
            let position = self.path[self.applied_count()];
            let known = branches.get(shard, position);
            let known = known.ok_or_else(|| violation(format!("{position} was never formed")))?;
            self.apply_record(&known.record);
        }
        while self.applied_count() > target {
            self.revert_last();
        }
        Ok(())
    }

    fn revert_last(&mut self) -> Vec<Bytes> {
        let previous = self.undo_log.pop().unwrap_or_default();
        let keys = previous.iter().map(|(key, _)| key.clone()).collect();
        for (key, old) in previous {
            match old {
                Some(old) => self.objects.insert(key, old),
                None => self.objects.remove(&key),
            };
        }
        keys
    }

    fn apply_record(&mut self, record: &Record) {
        let mut old_objects = Vec::new();
        if let Some(request) = record.request_id() {
            for change in record.changes().iter().filter(|c| c.is_write()) {
                let old = self.objects.remove(&change.key);
                if let Some(new) = fold(old.as_ref(), change, record.position, request) {
                    self.objects.insert(change.key.clone(), new);
                }
                old_objects.push((change.key.clone(), old));
            }
        }
        self.undo_log.push(old_objects);
    }

    fn undo(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        position: LogPosition,
        branches: &Branches,
        touched: &mut Touched,
    ) -> Result<(), Violation> {
        if self.position() != position {
            let what = format!(
                "shard {shard} at {replica}: {} is undone while the log ends with {}",
                position,
                self.position()
            );
            return Err(Violation::new("I12", what));
        }
        if self.applied_count() == self.path.len() {
            let keys = self.revert_last();
            touched.keys.extend(keys);
        }
        self.path.pop();
        if let Some(known) = branches.get(shard, position) {
            let entries = known.record.dedup_before();
            touched.ids.extend(entries.iter().map(|(id, _)| *id));
            self.put_dedup(entries);
            for (id, _) in expired_by(&known.record) {
                self.expired.get_mut(&id).and_then(Vec::pop);
            }
        }
        touched.undone.push(position);
        Ok(())
    }

    fn put_meta(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        meta: &Meta,
        branches: &Branches,
        stored: &dyn Stored,
        touched: &mut Touched,
    ) -> Result<(), Violation> {
        let old = self.meta.replace(meta.clone());
        let promise = old.as_ref().map(|old| old.promise).unwrap_or_default();
        if meta.promise < promise {
            let what = format!(
                "shard {shard} at {replica}: the promise falls to {}",
                meta.promise
            );
            return Err(Violation::new("I1", what));
        }
        let live = old.map_or(0, |old| old.live.generation);
        if meta.live.generation != live && !touched.dropped {
            touched.installed = true;
            touched.removed = true;
            return self.rebuild(replica, shard, meta, branches, stored);
        }
        if meta.live.base > self.position() && !touched.dropped {
            // A trim never passes the log's end, so a delta was installed.
            touched.installed = true;
            touched.by_delta = true;
            touched.removed = true;
            return self.rebuild(replica, shard, meta, branches, stored);
        }
        match meta.live.applied {
            Some(applied) if !touched.dropped => self.apply_upto(shard, applied, branches),
            // Contents that have become lazy apply the rest of their log.
            _ => self.apply_upto(shard, self.position(), branches),
        }
    }

    /// Rebuilds the shadow after staged contents became live. The log position is read from the disk, and the contents
    /// are derived from the records.
    fn rebuild(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        meta: &Meta,
        branches: &Branches,
        stored: &dyn Stored,
    ) -> Result<(), Violation> {
        let violation = |what: String| {
            Violation::new(
                "I5",
                format!("shard {shard} at {replica}, switched in: {what}"),
            )
        };
        let from = meta.live.base.version.next();
        let records = stored
            .records(shard, meta.live.generation, from, usize::MAX)
            .map_err(|error| violation(error.to_string()))?;
        let end = records
            .last()
            .map_or(meta.live.base, |record| record.position);
        let path = branches
            .path(shard, end)
            .map_err(|at| violation(format!("{at} was never formed")))?;
        self.clear();
        for position in path {
            self.push(&branches.get(shard, position).expect("on the path").record);
        }
        if let Some(applied) = meta.live.applied {
            self.apply_upto(shard, applied, branches)?;
        }
        i8_once::all_entries(replica, shard, self, stored)?;
        super::i5_fold::stored_objects(replica, shard, self, stored)
    }

    fn clear(&mut self) {
        self.path.clear();
        self.undo_log.clear();
        self.objects.clear();
        self.dedup.clear();
        self.expired.clear();
    }
}

fn expired_by(record: &Record) -> impl Iterator<Item = (RequestId, &DedupEntry)> {
    let body = match &record.body {
        Body::Expiry(body) => Some(&**body),
        _ => None,
    };
    let clients = body.into_iter().flat_map(|body| &body.clients);
    clients.flat_map(|client| {
        client
            .ids()
            .zip(client.removed.iter().map(|(_, entry)| entry))
    })
}
