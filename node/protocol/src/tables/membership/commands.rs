//! Applies the commands about nodes: state changes, exit reports, draining and removal.

use super::{LaunchId, Membership, NodeRow, NodeState};
use crate::tables::changes::Changes;
use crate::tables::refusal::{Refusal, expect_revision, not_allowed, not_found};
use crate::tables::row::ShardRow;
use crate::tables::watch::Changed;
use std::collections::BTreeMap;
use understudy_proto::ids::{Incarnation, NodeId, ReplicaId, Revision, ShardId};

impl Membership {
    /// Stores the row with the command's revision, and records the change.
    pub fn publish(&mut self, mut row: NodeRow, changes: &mut Changes) {
        assert!(row.ended <= row.incarnation, "{} ended later", row.id);
        row.revision = changes.revision;
        let old = self.nodes.insert(row.id, row.clone());
        if let Some(old) = old {
            let (from, to) = (old.incarnation, row.incarnation);
            assert!(from <= to, "incarnation of {} falls", row.id);
        }
        changes.push(Changed::Node(Box::new(row)));
    }

    fn unremoved_node(&self, node: NodeId) -> Result<NodeRow, Refusal> {
        let row = self.get(node).filter(|n| n.state != NodeState::Removed);
        row.cloned()
            .ok_or_else(|| not_found(format!("node {node}")))
    }

    pub fn set_state(
        &mut self,
        node: NodeId,
        revision: Revision,
        state: NodeState,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let mut row = self.unremoved_node(node)?;
        expect_revision(Some(revision), row.revision)?;
        let allowed = match state {
            NodeState::Up => !row.drain,
            NodeState::Draining => row.drain,
            NodeState::Suspect | NodeState::Down => true,
            NodeState::Joining | NodeState::Removed => false,
        };
        if !allowed {
            return Err(not_allowed("the node cannot be in that state"));
        }
        if row.state != state {
            row.state = state;
            self.publish(row, changes);
        }
        Ok(())
    }

    pub fn report_exit(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        launch: &LaunchId,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let mut row = self.unremoved_node(node)?;
        if row.incarnation != incarnation || row.launch != *launch {
            return Err(not_allowed("that is not the node's newest process"));
        }
        if row.ended < incarnation {
            row.ended = incarnation;
            row.state = NodeState::Down;
            self.publish(row, changes);
        }
        Ok(())
    }

    pub fn drain(
        &mut self,
        node: NodeId,
        drain: bool,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let mut row = self.unremoved_node(node)?;
        if row.drain != drain {
            row.drain = drain;
            if matches!(row.state, NodeState::Up | NodeState::Draining) {
                row.state = row.alive_state();
            }
            self.publish(row, changes);
        }
        Ok(())
    }

    pub fn remove(
        &mut self,
        node: NodeId,
        shards: &BTreeMap<ShardId, ShardRow>,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        if self
            .get(node)
            .is_some_and(|n| n.state == NodeState::Removed)
        {
            return Ok(());
        }
        let mut row = self.unremoved_node(node)?;
        let is_on_node = |c: ReplicaId| c.node == node;
        let names_node = |s: &ShardRow| {
            s.copies().any(is_on_node)
                || s.open_cuts
                    .iter()
                    .any(|c| c.stores.iter().any(|s| is_on_node(*s)))
        };
        if shards.values().any(names_node) {
            let why = "shards name copies of the node: drain it first, or declare its store lost";
            return Err(not_allowed(why));
        }
        row.state = NodeState::Removed;
        self.publish(row, changes);
        Ok(())
    }
}
