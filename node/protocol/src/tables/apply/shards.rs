//! Applies the commands about namespaces and the rows of their shards.

use super::{Changes, expect_revision};
use crate::features::Feature;
use crate::tables::command::{CommandResponse, ROW_CHANGES_MAX, RowChange, RowOp};
use crate::tables::forced::{ETCD_NAMESPACE, Forced};
use crate::tables::membership::NodeState;
use crate::tables::naming::{Namespace, NamespaceChange, NamespaceSettings};
use crate::tables::refusal::{Refusal, invalid, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::row::RowContext;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use std::collections::BTreeSet;
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, Revision, ShardId};

impl Tables {
    pub(super) fn create_namespace(
        &mut self,
        name: &str,
        shards: u32,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        let revision = changes.revision;
        let strict = self.is_strict();
        let namespace = self
            .naming
            .create(name, shards, settings, revision, strict)?;
        changes.push(Changed::Namespace(Box::new(namespace.clone())));
        for shard in namespace.shard_ids() {
            changes.push(Changed::Shard(
                shard,
                Box::new(self.naming.shards[&shard].clone()),
            ));
        }
        Ok(CommandResponse::Namespace(Box::new(namespace)))
    }

    pub(in crate::tables) fn known_namespace(&self, name: &str) -> Result<Namespace, Refusal> {
        let known = self.naming.by_name(name).cloned();
        known.ok_or_else(|| Refusal::NotFound {
            what: format!("namespace {name}"),
        })
    }

    pub(super) fn alter_namespace(
        &mut self,
        name: &str,
        revision: Option<Revision>,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        let namespace = self.known_namespace(name)?;
        expect_revision(revision, namespace.revision)?;
        self.set_namespace(namespace, settings, changes)
    }

    pub(super) fn change_namespace(
        &mut self,
        name: &str,
        change: &NamespaceChange,
        changes: &mut Changes,
    ) -> CommandResult {
        let namespace = self.known_namespace(name)?;
        let settings = change.clone().apply_to(namespace.settings.clone());
        self.set_namespace(namespace, &settings, changes)
    }

    fn set_namespace(
        &mut self,
        mut namespace: Namespace,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        self.check_transactions(&namespace, settings)?;
        settings.check()?;
        if namespace.settings.mode != settings.mode {
            self.check_mode_change(&namespace)?;
        }
        if namespace.settings != *settings {
            self.set_min_in_sync(&namespace, settings, changes);
            namespace.settings = settings.clone();
            namespace.revision = changes.revision;
            let stored = namespace.clone();
            self.naming.namespaces.insert(namespace.id, stored);
            changes.push(Changed::Namespace(Box::new(namespace.clone())));
        }
        Ok(CommandResponse::Namespace(Box::new(namespace)))
    }

    fn set_min_in_sync(
        &mut self,
        namespace: &Namespace,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) {
        let min = settings.row_min_in_sync();
        let strict = self.is_strict();
        for shard in namespace.shard_ids() {
            let row = self.naming.shards.get_mut(&shard);
            let row = row.expect("a namespace has the rows of its shards");
            if row.set_min_in_sync(min, strict) {
                row.revision = changes.revision;
                changes.push(Changed::Shard(shard, Box::new(row.clone())));
            }
        }
    }

    /// Removes a replica whose store was replaced from all eligible sets, because its data will not return.
    pub(super) fn forget_eligible(&mut self, replica: ReplicaId, changes: &mut Changes) {
        for (shard, row) in &mut self.naming.shards {
            if row.eligible.remove(&replica) {
                row.revision = changes.revision;
                changes.push(Changed::Shard(*shard, Box::new(row.clone())));
            }
        }
    }

    pub(super) fn delete_namespace(&mut self, name: &str, changes: &mut Changes) -> CommandResult {
        if self.remove_restore(name, changes) {
            return self.done_response(changes);
        }
        let namespace = self.known_namespace(name)?;
        for shard in namespace.shard_ids() {
            let row = self.naming.shards.remove(&shard);
            if let Some(row) = row.filter(|_| self.is_strict()) {
                let spent = &mut self.naming.spent_epoch;
                *spent = row.epoch.max(*spent);
            }
            changes.push(Changed::ShardDeleted(shard));
        }
        self.naming.namespaces.remove(&namespace.id);
        self.naming.names.remove(name);
        changes.push(Changed::NamespaceDeleted(namespace.id));
        self.revoke_namespace_grants(name, changes);
        self.done_response(changes)
    }

    pub(super) fn change_rows(
        &mut self,
        list: &[RowChange],
        changes: &mut Changes,
    ) -> CommandResult {
        if list.len() > ROW_CHANGES_MAX {
            return Err(Refusal::TooMany {
                field: "changes".to_string(),
                limit: ROW_CHANGES_MAX as u64,
            });
        }
        let mut applied = 0;
        let mut refused = None;
        for change in list {
            match self.change_row(change, changes) {
                Ok(()) => applied += 1,
                Err(why) => refused = refused.or(Some((change.shard, Box::new(why)))),
            }
        }
        Ok(CommandResponse::Entries { applied, refused })
    }

    fn change_row(&mut self, change: &RowChange, changes: &mut Changes) -> Result<(), Refusal> {
        let shard = change.shard;
        let Some(old) = self.naming.shards.get(&shard) else {
            return Err(Refusal::NotFound {
                what: format!("shard {shard}"),
            });
        };
        expect_revision(Some(change.revision), old.revision)?;
        self.check_op_targets(&change.op)?;
        let mut new = old.clone();
        let namespace = self.naming.namespaces.get(&old.namespace);
        let ctx = RowContext {
            min_in_sync: namespace.and_then(|it| it.settings.row_min_in_sync()),
            lost: &self.naming.lost,
            present: &|copy| self.is_present(copy),
            first_epoch: self.naming.spent_epoch.next(),
            strict: self.is_strict(),
        };
        new.change(&change.op, ctx)?;
        if let RowOp::Promote { promoted, last, .. } = &change.op
            && self.is_strict()
        {
            new.lower_divergence_points(old, promoted.copy(), *last);
        }
        new.revision = changes.revision;
        let faults = new.violations();
        assert!(faults.is_empty(), "shard {shard}: {faults:?} in {new:?}");
        assert!(new.epoch >= old.epoch, "the epoch of shard {shard} falls");
        assert!(
            new.primary == old.primary || new.epoch > old.epoch,
            "shard {shard} has two primaries in epoch {}",
            new.epoch
        );
        self.naming.shards.insert(shard, new.clone());
        changes.push(Changed::Shard(shard, Box::new(new)));
        Ok(())
    }

    pub(super) fn force_promotion(
        &mut self,
        shard: ShardId,
        revision: Revision,
        forced: Forced,
        changes: &mut Changes,
    ) -> CommandResult {
        let Some(old) = self.naming.shards.get(&shard) else {
            return Err(Refusal::NotFound {
                what: format!("shard {shard}"),
            });
        };
        expect_revision(Some(revision), old.revision)?;
        self.check_forced(old, &forced)?;
        let mut new = old.clone();
        let etcd = self.naming.by_name(ETCD_NAMESPACE);
        let is_etcd = etcd.is_some_and(|etcd| etcd.id == old.namespace);
        new.force(forced, is_etcd && self.may_use(Feature::Eras));
        new.revision = changes.revision;
        self.naming.shards.insert(shard, new.clone());
        changes.push(Changed::Shard(shard, Box::new(new)));
        self.done_response(changes)
    }

    /// Whether the store is the current store of a node that was not removed, and is not declared lost.
    pub(crate) fn is_present(&self, replica: ReplicaId) -> bool {
        let row = self.node(replica.node);
        let stays = row.is_some_and(|node| node.state != NodeState::Removed);
        stays && self.process_of(replica).is_some() && !self.is_lost(replica)
    }

    /// Checks that a replica gets a role only on a node's current store, and that only a node's newest process becomes
    /// primary.
    pub(super) fn check_op_targets(&self, op: &RowOp) -> Result<(), Refusal> {
        let check_present = |replica: ReplicaId| match self.is_present(replica) {
            true => Ok(()),
            false => Err(not_allowed("no node has that store now")),
        };
        let check_newest = |process: ProcessId| {
            check_present(process.copy())?;
            let current = self.process_of(process.copy()) == Some(process);
            if current && !self.has_ended(process) {
                Ok(())
            } else {
                Err(not_allowed("that process is not the node's newest"))
            }
        };
        match op {
            RowOp::Place {
                primary,
                secondaries,
            } => {
                check_newest(*primary)?;
                secondaries.iter().try_for_each(|c| check_present(*c))?;
                let nodes = secondaries.iter().map(|c| c.node).chain([primary.node]);
                let distinct: BTreeSet<NodeId> = nodes.collect();
                if distinct.len() <= secondaries.len() {
                    return Err(invalid("secondaries", "has a node twice"));
                }
                Ok(())
            }
            RowOp::Promote { promoted, .. } => check_newest(*promoted),
            RowOp::AddJoining { copy: replica, .. }
            | RowOp::Complete { copy: replica, .. }
            | RowOp::AddInSync { copy: replica, .. }
            | RowOp::AddWitness { copy: replica, .. } => check_present(*replica),
            _ => Ok(()),
        }
    }
}
