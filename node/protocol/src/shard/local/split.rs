//! Copies a replica's contents into its shard's *children*, within the same store, while the namespace grows. Every replica
//! does this by itself, so no data crosses the network. `tables/growth.rs` describes the other steps.
//!
//! # Why the children equal the parent
//!
//! - From the start, each batch that changes a live object or dedup entry makes the same change in the children. This covers
//!   commits, undos and deltas alike. A snapshot replaces the live generation, and the copy then starts again.
//! - Once the first batch is durable, a scan copies the stored items in chunks. It skips those that a batch in flight changes,
//!   and batches are ordered. So a chunk never overwrites a newer state.
//! - When the replica is sealed, it adds the changes that a promotion would commit, divides the intents and decisions, and writes
//!   the children's metadata. A sealed replica changes nothing, so the children stay final until it gets a role again.
//!   It then takes these *provisional* changes back.
//!
//! Items go to the same shards as in a splitting restore, whose argument applies (`backup/relocation.rs`). A child's log begins
//! one record after its parent's, in an epoch that had no primary. So all earlier positions keep their meaning, and a reader that
//! continues from the parent's log learns of a gap.
//!
//! The progress is only in memory. A replica that was restarted, or has failed, begins again.

use super::heir::{drop_inherited, put_marker};
use super::replica::{AssignedRole, LocalReplica};
use crate::assignment::Children;
use crate::backup::Split;
use crate::consent::{SUBSCRIBER_PREFIX, is_open_key};
use crate::control::message::{SplitObstacle, SplitReport, SplitStage};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::conflict::is_conflict_key;
use crate::shard::effect::{Context, Effect};
use crate::store::{Contents, DiskSpace, Generation, INHERITED, StoreChange, StoreError};
use crate::transaction::{TRANSACTION_PREFIX, is_transaction_key};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, RequestId, ShardId};

/// A chunk is this fraction of a snapshot's, so that a tick delays the requests on its thread by a few milliseconds at most.
const CHUNKS_PER_SNAPSHOT_CHUNK: usize = 4;

#[derive(Debug)]
pub struct Splitting {
    children: Children,
    split: Split,
    /// The live generation that is being copied.
    generation: Generation,
    phase: Phase,
    /// The batch that must be durable before the phase continues, or is reported.
    batch: u64,
    /// The size of the keys and objects that the scan has copied.
    copied_bytes: u64,
    /// The changes for the next batch.
    pending: BTreeMap<ShardId, Vec<StoreChange>>,
    obstacle: Option<SplitObstacle>,
}

#[derive(Debug)]
enum Phase {
    Objects { after: Option<Bytes> },
    Dedup { after: Option<RequestId> },
    Copied,
    Sealed { provisional: Vec<Bytes> },
}

impl Splitting {
    /// Repeats a batch's changes of the live contents in the children, and adds the pending changes.
    pub(super) fn mirror(&mut self, changes: &mut Vec<StoreChange>) {
        for change in changes.iter() {
            match change {
                StoreChange::ApplyPut { generation, put } if *generation == self.generation => {
                    self.put_object(put.shared_key(), Some(put.object()));
                    self.put_dedup(put.id(), Some(put.entry()));
                }
                StoreChange::PutObject {
                    generation,
                    key,
                    object,
                } if *generation == self.generation => self.put_object(key.clone(), object.clone()),
                StoreChange::PutDedup {
                    generation,
                    id,
                    entry,
                } if *generation == self.generation => self.put_dedup(*id, entry.clone()),
                _ => {}
            }
        }
        let pending = std::mem::take(&mut self.pending).into_iter();
        changes.extend(pending.map(|(child, changes)| StoreChange::InChild { child, changes }));
    }

    /// Leaves out intents and decisions, which are divided at the seal.
    fn put_object(&mut self, key: Bytes, object: Option<Object>) {
        if key.starts_with(SUBSCRIBER_PREFIX) || is_open_key(&key) {
            self.obstacle = self.obstacle.or(object.map(|_| SplitObstacle::Subscribers));
            return;
        }
        if is_transaction_key(&key) {
            return;
        }
        // A conflict's child depends on its value, so any child may have an earlier value.
        if is_conflict_key(&key) {
            self.in_all(put_inherited(key.clone(), None));
        }
        let child = match &object {
            Some(object) => self.split.target_of_object(&key, object),
            None => self.split.target_of_key(&key),
        };
        self.in_child(child, put_inherited(key, object));
    }

    /// An entry does not name its keys, so every child gets it.
    fn put_dedup(&mut self, id: RequestId, entry: Option<DedupEntry>) {
        self.in_all(StoreChange::PutDedup {
            generation: INHERITED,
            id,
            entry,
        });
    }

    fn in_child(&mut self, child: ShardId, change: StoreChange) {
        self.pending.entry(child).or_default().push(change);
    }

    fn in_all(&mut self, change: StoreChange) {
        for child in self.split.targets() {
            self.pending.entry(*child).or_default().push(change.clone());
        }
    }
}

fn put_inherited(key: Bytes, object: Option<Object>) -> StoreChange {
    StoreChange::PutObject {
        generation: INHERITED,
        key,
        object,
    }
}

impl LocalReplica {
    /// Whether the namespace is growing, or the replica still has data for children.
    #[inline]
    pub fn has_split(&self) -> bool {
        let is_assigned = || (self.try_assignment()).is_some_and(|it| it.children.is_some());
        self.meta.children.is_some() || is_assigned()
    }

    pub fn is_copying_to_children(&self) -> bool {
        self.splitting.as_ref().is_some_and(|it| {
            it.obstacle.is_none() && matches!(it.phase, Phase::Objects { .. } | Phase::Dedup { .. })
        })
    }

    pub fn split_report(&self) -> Option<SplitReport> {
        let splitting = self.splitting.as_ref()?;
        let is_durable = splitting.batch <= self.persisted();
        let stage = match (splitting.obstacle, &splitting.phase) {
            (Some(obstacle), _) => SplitStage::Blocked(obstacle),
            (None, Phase::Objects { .. } | Phase::Dedup { .. }) => SplitStage::Copying,
            (None, Phase::Sealed { .. }) if is_durable => SplitStage::Sealed,
            (None, Phase::Copied | Phase::Sealed { .. }) => SplitStage::Copied,
        };
        Some(SplitReport {
            first_child: splitting.children.first,
            stage,
            copied_bytes: splitting.copied_bytes,
        })
    }

    /// Starts, resumes or abandons the copy, as the assignment demands. Call this after each step.
    pub fn update_split(
        &mut self,
        context: &Context<'_>,
        has_role: bool,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let Some(assignment) = self.try_assignment().filter(|_| !self.is_broken()) else {
            return Ok(());
        };
        if assignment.is_deleted() {
            // The children may be running. `release_children` precedes the replica's deletion.
            self.splitting = None;
            return Ok(());
        }
        let is_complete = self.assigned_role(assignment) != AssignedRole::Joining;
        let (wanted, generation) = (assignment.children, self.live.generation);
        let is_outdated = self.meta.children.is_some_and(|it| Some(it) != wanted);
        if is_outdated && !self.release_children(context, out) {
            return Ok(());
        }
        self.splitting.take_if(|it| it.generation != generation);
        match wanted.filter(|_| has_role) {
            Some(_) if self.splitting.is_some() => self.resume_split(context, out)?,
            Some(children) if is_complete && self.is_complete() => self.begin_split(children, out),
            _ => {}
        }
        Ok(())
    }

    fn begin_split(&mut self, children: Children, out: &mut Vec<Effect>) {
        let mut splitting = Box::new(Splitting {
            children,
            split: Split::of_children(children),
            generation: self.live.generation,
            phase: Phase::Objects { after: None },
            batch: self.batches.next(),
            copied_bytes: 0,
            pending: BTreeMap::new(),
            obstacle: None,
        });
        if self.meta.children.replace(children).is_some() {
            for change in drop_inherited() {
                splitting.in_all(change);
            }
        }
        splitting.in_all(put_marker(None));
        self.splitting = Some(splitting);
        let changes = vec![self.put_meta()];
        self.markers_batch = self.persist(changes, out);
    }

    /// Takes back the provisional changes of a seal that ended in a promotion. The records behind them may yet be undone.
    fn resume_split(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let Some(splitting) = &mut self.splitting else {
            return Ok(());
        };
        if context.stored.disk_space() != DiskSpace::Enough {
            splitting.obstacle = Some(SplitObstacle::DiskSpace);
        }
        let Phase::Sealed { provisional } = &mut splitting.phase else {
            return Ok(());
        };
        for key in std::mem::take(provisional) {
            if is_transaction_key(&key) {
                splitting.in_all(put_inherited(key, None));
            } else {
                let object = self.live.committed(self.shard, context.stored, &key)?;
                splitting.put_object(key, object);
            }
        }
        splitting.in_all(put_marker(None));
        splitting.phase = Phase::Copied;
        self.persist(Vec::new(), out);
        Ok(())
    }

    /// Copies the next chunk, if the previous one is durable.
    pub fn copy_to_children(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let (is_due, persisted) = (self.is_copying_to_children(), self.persisted());
        let splitting = self.splitting.as_mut();
        let Some(splitting) = splitting.filter(|it| is_due && it.batch <= persisted) else {
            return Ok(());
        };
        if context.pace.is_writer_full() || !context.pace.may_split_chunk(context.now) {
            return Ok(());
        }
        let (stored, overlay) = (context.stored, &self.live.overlay);
        let (shard, generation) = (self.shard, splitting.generation);
        let mut bytes = self.settings.steps.chunk_bytes / CHUNKS_PER_SNAPSHOT_CHUNK;
        splitting.phase = match &splitting.phase {
            Phase::Objects { after } => {
                let page = stored.objects_after(shard, generation, after.as_deref(), bytes)?;
                let after = page.items.last().map(|(key, _)| key.clone());
                bytes = 0;
                for (key, object) in page.items {
                    bytes += key.len() + object.size();
                    if overlay.newest(&key).is_none() {
                        splitting.put_object(key, Some(object));
                    }
                }
                splitting.copied_bytes += bytes as u64;
                match page.done {
                    true => Phase::Dedup { after: None },
                    false => Phase::Objects { after },
                }
            }
            Phase::Dedup { after } => {
                let share = bytes / splitting.children.count as usize;
                let page = stored.dedup_after(shard, generation, *after, share)?;
                let after = page.items.last().map(|(id, _)| *id);
                bytes = 0;
                for (id, entry) in page.items {
                    bytes += entry.encode().len() * splitting.children.count as usize;
                    if overlay.dedup(id).is_none() {
                        splitting.put_dedup(id, Some(entry));
                    }
                }
                match page.done {
                    true => Phase::Copied,
                    false => Phase::Dedup { after },
                }
            }
            Phase::Copied | Phase::Sealed { .. } => return Ok(()),
        };
        context.pace.on_chunk_split(bytes as u64, context.now);
        splitting.batch = self.batches.next();
        self.persist(Vec::new(), out);
        Ok(())
    }

    /// Makes complete children final. The replica must be sealed, and have no role.
    pub fn seal_children(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let splitting = self.splitting.as_ref();
        if !splitting.is_some_and(|it| matches!(it.phase, Phase::Copied)) {
            return Ok(());
        }
        let (provisional, contents) = (self.provisional_objects(context)?, self.child_contents());
        let (shard, batch) = (self.shard, self.batches.next());
        let splitting = self.splitting.as_mut().expect("checked above");
        for (key, object) in &provisional {
            let Some(object) = object.as_ref().filter(|_| is_transaction_key(key)) else {
                splitting.put_object(key.clone(), object.clone());
                continue;
            };
            let pieces = splitting.split.divide_transaction(object);
            let pieces =
                pieces.map_err(|it| StoreError::Corrupt(format!("shard {shard}: {}", it.0)))?;
            for (child, value) in pieces {
                let piece = value.map(|value| Object::plain(value, object.last));
                splitting.in_child(child, put_inherited(key.clone(), piece));
            }
        }
        splitting.in_all(put_marker(Some(contents)));
        let provisional = provisional.into_keys().collect();
        (splitting.phase, splitting.batch) = (Phase::Sealed { provisional }, batch);
        self.persist(Vec::new(), out);
        Ok(())
    }

    /// Returns the intents, the decisions, and the objects that uncommitted records write, as of the end of the log.
    fn provisional_objects(
        &mut self,
        context: &Context<'_>,
    ) -> Result<BTreeMap<Bytes, Option<Object>>, StoreError> {
        let slots = self.committed_with_prefix(context, TRANSACTION_PREFIX)?;
        let mut objects = BTreeMap::from_iter(slots.into_iter().map(|(key, it)| (key, Some(it))));
        self.live.load_uncommitted(self.shard, context.stored)?;
        self.live.replay_uncommitted(self.shard, context.stored)?;
        objects.extend(self.live.uncommitted.newest_from(b""));
        self.clear_object_cache();
        Ok(objects)
    }

    fn child_contents(&self) -> Contents {
        let end = self.position();
        let base = LogPosition {
            epoch: end.epoch.next(),
            version: end.version.next(),
        };
        Contents {
            generation: INHERITED,
            base,
            base_checksum: self.checksum(),
            epoch_starts: [self.epoch_starts(), &[base]].concat(),
            applied: self.is_in_sync().then_some(base),
        }
    }
}
