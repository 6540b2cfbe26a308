//! Adds the namespaces of a backup to a cluster that has none. `apply/restore.rs` explains the new ids and epochs.

use super::{Namespace, Naming};
use crate::tables::apply::{COUNTER_MAX, EPOCH_MARGIN};
use crate::tables::changes::Changes;
use crate::tables::membership::Membership;
use crate::tables::recovery::UNKNOWN_MARGIN;
use crate::tables::refusal::{Refusal, check_name, invalid, not_allowed};
use crate::tables::row::{PendingFailover, ShardRow};
use crate::tables::saved::RestoredRow;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{Epoch, Incarnation, NamespaceId, ProcessId, Revision, ShardId};

impl Naming {
    pub fn check_restorable(&self) -> Result<(), Refusal> {
        if !self.namespaces.is_empty() || !self.restores.is_empty() {
            return Err(not_allowed(
                "a backup is restored into a cluster without namespaces, and this one has some",
            ));
        }
        if !self.unknown.is_empty() {
            return Err(not_allowed(
                "nodes may hold shards that were lost with the managers, and a restore removes them; restore into a new cluster",
            ));
        }
        Ok(())
    }

    /// Moves the id counters past all ids that the lost cluster may have assigned. Idempotent.
    pub fn begin_restore(&mut self, namespace: NamespaceId, shard: ShardId, changes: &Changes) {
        let namespace = NamespaceId(namespace.0 + UNKNOWN_MARGIN);
        self.last_namespace = self.last_namespace.max(namespace);
        self.last_shard = self.last_shard.max(ShardId(shard.0 + UNKNOWN_MARGIN));
        if changes.is_strict() {
            // Clients may hold log positions of shards that the lost cluster deleted, or placed after the backup.
            self.skip_unrecorded_epochs(changes.revision);
        }
        self.restore = Some(changes.revision);
        self.staged.clear();
    }

    pub fn stage(&mut self, namespaces: &[(Namespace, Vec<RestoredRow>)]) {
        let namespaces = namespaces.iter().map(|it| (it.0.id, it.clone()));
        self.staged.extend(namespaces);
    }

    /// Adds the staged namespaces and these further ones.
    pub fn finish_restore(
        &mut self,
        nodes: &Membership,
        clock_ms: u64,
        replicas: &[ProcessId],
        namespaces: &[(Namespace, Vec<RestoredRow>)],
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let namespaces = Vec::from_iter(self.staged.values().chain(namespaces).cloned());
        self.check_restored(nodes, replicas, &namespaces)?;
        self.staged.clear();
        for (namespace, rows) in &namespaces {
            self.restore_namespace(clock_ms, namespace, rows, replicas, changes);
        }
        self.restore = None;
        Ok(())
    }

    pub fn check_current_restore(&self, restore: Revision) -> Result<(), Refusal> {
        match self.restore == Some(restore) {
            true => Ok(()),
            false => Err(not_allowed("another restore began since")),
        }
    }

    /// Validates the last step before anything changes. If a process has ended, its restored replicas may have been
    /// deleted.
    fn check_restored(
        &self,
        nodes: &Membership,
        replicas: &[ProcessId],
        namespaces: &[(Namespace, Vec<RestoredRow>)],
    ) -> Result<(), Refusal> {
        for process in replicas {
            if !nodes.is_current(*process) {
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
            if !is_new || !fits || namespace.id > self.last_namespace {
                return Err(foreign_shards());
            }
        }
        let mut previous = ShardId::ZERO;
        for (first, count) in shards {
            let last = ShardId(first.0.saturating_add(u64::from(count)).saturating_sub(1));
            if first <= previous || last < first || last > self.last_shard {
                return Err(foreign_shards());
            }
            previous = last;
        }
        Ok(())
    }

    pub(super) fn restore_namespace(
        &mut self,
        clock_ms: u64,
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
        let is_strict = changes.is_strict();
        let rows = rows.iter().map(|restored| {
            let mut row = restored_row(&namespace, *restored, replicas);
            if let Some(begun) = row.begun.as_mut().filter(|_| is_strict) {
                begun.epoch = timestamped_epoch(begun.epoch, clock_ms);
            }
            row
        });
        self.add(&namespace, rows, changes);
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
