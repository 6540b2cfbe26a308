//! Applies the commands that restore the tables of a backup into a cluster without namespaces.
//!
//! The lost cluster may have run on after the backup, and its clients continue with this cluster. So revisions and ids
//! resume far above the backup's, and each shard starts with a failover to an epoch that it cannot have reached. Shards
//! and namespaces keep their ids, because records and request fingerprints contain them.
//!
//! A backup may be restored more than once, and clients hold log positions and revisions from each restore. So epochs
//! and revisions are derived from the time of the restore, as in a recovery (`recovery/counters.rs`). The revisions of a
//! cluster that was itself restored or recovered may be ahead of that time. The time then determines the offset above
//! them.

use super::Changes;
use crate::tables::naming::Namespace;
use crate::tables::recovery::{REVISION_MARGIN, REVISIONS_PER_MS, UNKNOWN_MARGIN};
use crate::tables::refusal::{Refusal, check_name, invalid, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::row::{PendingFailover, ShardRow};
use crate::tables::saved::{RestoreStep, RestoredRow};
use crate::tables::sessions::{Session, SessionState};
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{
    ClientId, Epoch, Incarnation, NamespaceId, ProcessId, Revision, ShardId,
};

/// The margin for epochs that the lost cluster may have used beyond those of the backup.
pub(crate) const EPOCH_MARGIN: u64 = 1 << 32;
/// An upper bound that no real counter reaches. Adding margins to a number below it cannot overflow, however often a
/// cluster is restored.
pub(in crate::tables) const COUNTER_MAX: u64 = 1 << 62;

impl Tables {
    pub(super) fn restore(&mut self, step: &RestoreStep, changes: &mut Changes) -> CommandResult {
        if !self.naming.namespaces.is_empty() || !self.naming.restores.is_empty() {
            return Err(not_allowed(
                "a backup is restored into a cluster without namespaces, and this one has some",
            ));
        }
        if !self.naming.unknown.is_empty() {
            return Err(not_allowed(
                "nodes may hold shards that were lost with the managers, and a restore removes them; restore into a new cluster",
            ));
        }
        match step {
            RestoreStep::Begin {
                revision,
                last_namespace,
                last_shard,
                registration_floor_ms,
            } => {
                let numbers = [
                    revision.0,
                    last_namespace.0,
                    last_shard.0,
                    *registration_floor_ms,
                ];
                if numbers.iter().any(|number| *number > COUNTER_MAX) {
                    return Err(invalid("part", "has numbers that no cluster reaches"));
                }
                let minimum = Revision(revision.0 + REVISION_MARGIN);
                changes.revision = changes.revision.max(minimum);
                self.reserve(*last_namespace, *last_shard);
                if self.is_strict() {
                    let by_time = self.clock_ms().saturating_mul(REVISIONS_PER_MS);
                    let by_time = match by_time.min(COUNTER_MAX) {
                        by_time if by_time >= minimum.0 => by_time,
                        by_time => minimum.0 + by_time % REVISION_MARGIN,
                    };
                    changes.revision = changes.revision.max(Revision(by_time));
                    // Clients may hold log positions of shards that the lost cluster deleted, or placed after the
                    // backup.
                    self.naming.skip_unrecorded_epochs(changes.revision);
                }
                self.naming.restore = Some(changes.revision);
                self.naming.staged.clear();
                let sessions = &mut self.sessions;
                sessions.floor_ms = sessions.floor_ms.max(*registration_floor_ms);
                sessions.clock_ms = sessions.clock_ms.max(sessions.floor_ms + 1);
                // Rewrite the settings only to advance the revision.
                self.set_settings(self.settings.clone(), changes)
            }
            RestoreStep::Sessions { restore, clients } => {
                self.check_current_restore(*restore)?;
                for (client, open) in clients {
                    self.restore_session(*client, *open, changes);
                }
                self.done_response(changes)
            }
            RestoreStep::Owners { restore, owners } => {
                self.check_current_restore(*restore)?;
                for (client, owner) in owners {
                    self.restore_owner(*client, owner, changes);
                }
                self.done_response(changes)
            }
            RestoreStep::Bindings { restore, bindings } => {
                self.check_current_restore(*restore)?;
                for (name, endpoints, lease_ms) in bindings {
                    self.bind(name, endpoints, *lease_ms, None, changes)?;
                }
                self.done_response(changes)
            }
            RestoreStep::Grants {
                restore,
                by,
                grants,
            } => {
                self.check_current_restore(*restore)?;
                self.restore_grants(by, grants, changes)?;
                self.done_response(changes)
            }
            RestoreStep::Staged {
                restore,
                namespaces,
            } => {
                self.check_current_restore(*restore)?;
                self.naming
                    .staged
                    .extend(namespaces.iter().map(|it| (it.0.id, it.clone())));
                self.done_response(changes)
            }
            RestoreStep::Namespaces {
                restore,
                copies,
                namespaces,
            } => {
                self.check_current_restore(*restore)?;
                let namespaces: &Vec<_> = &self
                    .naming
                    .staged
                    .values()
                    .chain(namespaces)
                    .cloned()
                    .collect();
                self.check_restored(copies, namespaces)?;
                self.naming.staged.clear();
                for (namespace, rows) in namespaces {
                    self.restore_namespace(namespace, rows, copies, changes);
                }
                self.naming.restore = None;
                self.done_response(changes)
            }
        }
    }

    fn check_current_restore(&self, restore: Revision) -> Result<(), Refusal> {
        match self.naming.restore == Some(restore) {
            true => Ok(()),
            false => Err(not_allowed("another restore began since")),
        }
    }

    /// Moves the id counters past all ids that the lost cluster may have assigned. Idempotent.
    fn reserve(&mut self, namespace: NamespaceId, shard: ShardId) {
        let naming = &mut self.naming;
        let namespace = NamespaceId(namespace.0 + UNKNOWN_MARGIN);
        naming.last_namespace = naming.last_namespace.max(namespace);
        naming.last_shard = naming.last_shard.max(ShardId(shard.0 + UNKNOWN_MARGIN));
    }

    /// Restores one session. A session that is closed in the backup is closed here too.
    pub(super) fn restore_session(&mut self, client: ClientId, open: bool, changes: &mut Changes) {
        let known = self.sessions.rows.get(&client);
        if known.is_some_and(|row| open || row.state == SessionState::Closed) {
            return;
        }
        let row = Session {
            state: match open {
                true => SessionState::Open,
                false => SessionState::Closed,
            },
            revision: changes.revision,
            registered_ms: self.sessions.clock_ms,
            active_ms: self.sessions.clock_ms,
            owner: None,
        };
        self.sessions.rows.insert(client, row.clone());
        changes.push(Changed::Session(client, row));
    }

    /// Sets the owner of a restored session. A session that already has an owner keeps it.
    pub(super) fn restore_owner(&mut self, client: ClientId, owner: &str, changes: &mut Changes) {
        let known = self.sessions.rows.get(&client);
        if let Some(mut row) = known.filter(|row| row.owner.is_none()).cloned() {
            row.owner = Some(owner.into());
            row.revision = changes.revision;
            self.sessions.rows.insert(client, row.clone());
            changes.push(Changed::Session(client, row));
        }
    }

    /// Validates the last step before anything changes. If a process has ended, its restored replicas may have been
    /// deleted.
    fn check_restored(
        &self,
        replicas: &[ProcessId],
        namespaces: &[(Namespace, Vec<RestoredRow>)],
    ) -> Result<(), Refusal> {
        for process in replicas {
            let runs = self.process_of(process.copy()) == Some(*process);
            if !runs || self.has_ended(*process) {
                let node = process.node;
                let why = format!("node {node} was started again since its shards were restored");
                return Err(not_allowed(&why));
            }
        }
        let (mut names, mut ids, mut shards) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        for (namespace, rows) in namespaces {
            namespace.settings.check()?;
            check_name("name", &namespace.name)?;
            let is_new = names.insert(&namespace.name) && ids.insert(namespace.id);
            let first = namespace.first_shard;
            let is_new = is_new && shards.insert(first, namespace.shards).is_none();
            let is_valid = |row: &RestoredRow| {
                let placed = row.0 == Epoch::ZERO || replicas.get(row.1 as usize).is_some();
                placed && row.0.0 <= COUNTER_MAX
            };
            let fits = rows.len() == namespace.shards as usize && rows.iter().all(is_valid);
            if !is_new || !fits || namespace.id > self.naming.last_namespace {
                return Err(foreign_shards());
            }
        }
        let mut previous = ShardId::ZERO;
        for (first, count) in shards {
            let last = ShardId(first.0.saturating_add(u64::from(count)).saturating_sub(1));
            if first <= previous || last < first || last > self.naming.last_shard {
                return Err(foreign_shards());
            }
            previous = last;
        }
        Ok(())
    }

    pub(super) fn restore_namespace(
        &mut self,
        namespace: &Namespace,
        rows: &[RestoredRow],
        replicas: &[ProcessId],
        changes: &mut Changes,
    ) {
        let namespace = Namespace {
            revision: changes.revision,
            growth: None,
            ..namespace.clone()
        };
        changes.push(Changed::Namespace(Box::new(namespace.clone())));
        for (shard, restored) in namespace.shard_ids().zip(rows) {
            let mut row = restored_row(&namespace, *restored, replicas);
            if let Some(begun) = row.begun.as_mut().filter(|_| self.is_strict()) {
                begun.epoch = timestamped_epoch(begun.epoch, self.clock_ms());
            }
            row.revision = changes.revision;
            let faults = row.violations();
            assert!(faults.is_empty(), "shard {shard}: {faults:?} in {row:?}");
            let reused = self.naming.shards.insert(shard, row.clone());
            assert!(reused.is_none(), "shard {shard} exists already");
            changes.push(Changed::Shard(shard, Box::new(row)));
        }
        let naming = &mut self.naming;
        naming.names.insert(namespace.name.clone(), namespace.id);
        naming.namespaces.insert(namespace.id, namespace);
    }
}

/// Returns the first epoch at or above `min` whose low 32 bits encode the current second.
fn timestamped_epoch(min: Epoch, now_ms: u64) -> Epoch {
    let second = (UNKNOWN_MARGIN + now_ms / 1_000) % EPOCH_MARGIN;
    Epoch(min.0 + (second + EPOCH_MARGIN - min.0 % EPOCH_MARGIN) % EPOCH_MARGIN)
}

fn foreign_shards() -> Refusal {
    invalid("shards", "are not those of the backup")
}

/// Builds a restored shard's row. The primary is a placeholder (incarnation zero), so that no process acts before the
/// promotion.
fn restored_row(namespace: &Namespace, restored: RestoredRow, replicas: &[ProcessId]) -> ShardRow {
    let RestoredRow(epoch, replica, forced, forced_epoch) = restored;
    let mut row = ShardRow::new(namespace.id, namespace.settings.row_min_in_sync());
    if epoch == Epoch::ZERO {
        return row;
    }
    let process = replicas[replica as usize];
    row.epoch = epoch;
    row.primary = Some(ProcessId {
        incarnation: Incarnation::ZERO,
        ..process
    });
    row.init_in_sync();
    row.forced = (forced_epoch.map(|it| it.min(epoch))).or(forced.then_some(epoch));
    row.begun = Some(PendingFailover {
        epoch: Epoch(epoch.0 + EPOCH_MARGIN),
        preferred: Some(process.copy()),
        forced: None,
        uncertain: false,
    });
    row
}
