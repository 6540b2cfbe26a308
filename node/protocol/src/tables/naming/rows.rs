//! Applies the commands about the row of one shard. `row.rs` and `forced.rs` have the rules for the row itself.

use super::Naming;
use crate::features::{Feature, FeatureLevel};
use crate::tables::changes::Changes;
use crate::tables::command::{CommandResponse, ROW_CHANGES_MAX, RowChange, RowOp};
use crate::tables::forced::{ETCD_NAMESPACE, Forced};
use crate::tables::membership::{Membership, NodeState};
use crate::tables::refusal::{
    Refusal, check_count, expect_revision, invalid, not_allowed, not_found,
};
use crate::tables::responses::CommandResult;
use crate::tables::row::{RowContext, ShardRow};
use std::collections::BTreeSet;
use understudy_proto::ids::{LogPosition, NodeId, ProcessId, ReplicaId, Revision, ShardId};

impl Naming {
    pub fn change_rows(
        &mut self,
        nodes: &Membership,
        list: &[RowChange],
        changes: &mut Changes,
    ) -> CommandResult {
        check_count("changes", list.len(), ROW_CHANGES_MAX)?;
        let mut applied = 0;
        let mut refused = None;
        for change in list {
            match self.change_row(nodes, change, changes) {
                Ok(()) => applied += 1,
                Err(why) => refused = refused.or(Some((change.shard, Box::new(why)))),
            }
        }
        Ok(CommandResponse::Entries { applied, refused })
    }

    fn change_row(
        &mut self,
        nodes: &Membership,
        change: &RowChange,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let shard = change.shard;
        let old = self.expected_row(shard, change.revision)?;
        self.check_op_targets(nodes, &change.op)?;
        let mut new = old.clone();
        let namespace = self.namespaces.get(&old.namespace);
        let ctx = RowContext {
            min_in_sync: namespace.and_then(|it| it.settings.row_min_in_sync()),
            lost: &self.lost,
            present: &|copy| self.is_present(nodes, copy),
            first_epoch: self.first_epoch(),
            strict: changes.is_strict(),
        };
        new.change(&change.op, ctx)?;
        if let RowOp::Promote { promoted, last, .. } = &change.op
            && changes.is_strict()
        {
            new.lower_divergence_points(old, promoted.copy(), *last);
        }
        let faults = new.violations();
        assert!(faults.is_empty(), "shard {shard}: {faults:?} in {new:?}");
        assert!(new.epoch >= old.epoch, "the epoch of shard {shard} falls");
        assert!(
            new.primary == old.primary || new.epoch > old.epoch,
            "shard {shard} has two primaries in epoch {}",
            new.epoch
        );
        changes.push_row(shard, &mut new);
        self.shards.insert(shard, new);
        Ok(())
    }

    fn expected_row(&self, shard: ShardId, revision: Revision) -> Result<&ShardRow, Refusal> {
        let row = self.shards.get(&shard);
        let row = row.ok_or_else(|| not_found(format!("shard {shard}")))?;
        expect_revision(Some(revision), row.revision).map(|()| row)
    }

    pub fn force_promotion(
        &mut self,
        nodes: &Membership,
        shard: ShardId,
        revision: Revision,
        forced: Forced,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let old = self.expected_row(shard, revision)?;
        self.check_forced(nodes, old, &forced, changes.level)?;
        let mut new = old.clone();
        let etcd = self.by_name(ETCD_NAMESPACE);
        let is_etcd = etcd.is_some_and(|etcd| etcd.id == old.namespace);
        new.force(forced, is_etcd && changes.level.has(Feature::Eras));
        changes.push_row(shard, &mut new);
        self.shards.insert(shard, new);
        Ok(())
    }

    /// Checks that the operator's choice can be promoted.
    fn check_forced(
        &self,
        nodes: &Membership,
        row: &ShardRow,
        forced: &Forced,
        level: FeatureLevel,
    ) -> Result<(), Refusal> {
        let Some(primary) = row.primary else {
            return Err(not_allowed("the shard is not placed yet"));
        };
        if !self.is_available(nodes, forced.copy) {
            return Err(not_allowed(
                "the node of that copy is down, or has another store now",
            ));
        }
        let runs = self.is_available(nodes, primary.copy()) && nodes.is_current(primary);
        if runs && row.begun.is_none() {
            return Err(not_allowed("the shard's primary is up: transfer it"));
        }
        match forced.stopped {
            Some(stopped) if stopped != primary => {
                let why = "the process that was said to be stopped is not the shard's primary";
                Err(not_allowed(why))
            }
            Some(_) if runs => Err(not_allowed(
                "the old primary's process is not stopped: the managers hear it",
            )),
            _ if row.joining.contains(&forced.copy) && forced.least == LogPosition::ZERO => {
                Err(not_allowed("that copy has nothing yet"))
            }
            _ => self.check_choice(nodes, row, forced.copy, level),
        }
    }

    /// Checks that the operator may choose the replica: a complete one, or a joining one if no complete replica is up.
    pub fn check_choice(
        &self,
        nodes: &Membership,
        row: &ShardRow,
        replica: ReplicaId,
        level: FeatureLevel,
    ) -> Result<(), Refusal> {
        if row.complete_replicas().any(|other| other == replica) {
            return Ok(());
        }
        if !row.joining.contains(&replica) {
            return Err(not_allowed("that node has no copy of the shard"));
        }
        let joins = "that copy joins, and others may have trimmed what it lacks";
        if !level.has(Feature::StrictTables) {
            return Err(not_allowed(joins));
        }
        match row
            .complete_replicas()
            .find(|other| self.is_available(nodes, *other))
        {
            Some(ReplicaId { node, .. }) => {
                let why = format!("{joins}: choose that of node {node}, which is complete");
                Err(not_allowed(&why))
            }
            None => Ok(()),
        }
    }

    fn is_available(&self, nodes: &Membership, replica: ReplicaId) -> bool {
        let node = nodes
            .get(replica.node)
            .filter(|node| node.copy() == replica);
        node.is_some_and(|node| !matches!(node.state, NodeState::Down | NodeState::Removed))
            && !self.lost.contains(&replica)
    }

    /// Removes a replica whose store was replaced from all eligible sets, because its data will not return.
    pub fn forget_eligible(&mut self, replica: ReplicaId, changes: &mut Changes) {
        for (shard, row) in &mut self.shards {
            if row.eligible.remove(&replica) {
                changes.push_row(*shard, row);
            }
        }
    }

    /// Whether the store is the current store of a node that was not removed, and is not declared lost.
    pub fn is_present(&self, nodes: &Membership, replica: ReplicaId) -> bool {
        let row = nodes.get(replica.node);
        let stays = row.is_some_and(|node| node.state != NodeState::Removed);
        stays && nodes.process_of(replica).is_some() && !self.lost.contains(&replica)
    }

    /// Checks that a replica gets a role only on a node's current store, and that only a node's newest process becomes
    /// primary.
    pub(super) fn check_op_targets(&self, nodes: &Membership, op: &RowOp) -> Result<(), Refusal> {
        let check_present = |replica: ReplicaId| match self.is_present(nodes, replica) {
            true => Ok(()),
            false => Err(not_allowed("no node has that store now")),
        };
        let check_newest = |process: ProcessId| {
            check_present(process.copy())?;
            if nodes.is_current(process) {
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
