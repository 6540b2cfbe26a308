//! Applies the commands about nodes: registration, state changes, exit reports, draining and removal.

use super::{Changes, expect_revision};
use crate::tables::command::CommandResponse;
use crate::tables::membership::{LaunchId, NodeRow, NodeState, Registration};
use crate::tables::refusal::{Refusal, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::row::ShardRow;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use understudy_proto::ids::{Incarnation, NodeId, ReplicaId, Revision};

fn declared_lost_refusal(replica: ReplicaId, strict: bool) -> Refusal {
    // Refusals are cached in the tables, so the text must match that of managers of earlier versions.
    if !strict {
        return not_allowed("a person declared this data folder lost: start with an empty one");
    }
    let ReplicaId { node, store } = replica;
    not_allowed(&format!(
        "a person declared this data folder lost: start with an empty one, or take it back with \
         'understudy cluster declare-lost {node} {store} --undo'"
    ))
}

impl Tables {
    pub(super) fn register_node(
        &mut self,
        registration: &Registration,
        changes: &mut Changes,
    ) -> CommandResult {
        if let Some(lost) = self
            .naming
            .lost
            .iter()
            .find(|c| c.store == registration.store)
        {
            return Err(declared_lost_refusal(*lost, self.is_strict()));
        }
        self.check_feature_level(registration)?;
        let old_replica = self
            .membership
            .by_name(&registration.name)
            .map(NodeRow::copy);
        let strict = self.is_strict();
        let lost = strict && old_replica.is_some_and(|old| self.is_lost(old));
        let recovered = self.version().recovery > 0;
        let (row, new) = self
            .membership
            .register(registration, lost, recovered, strict)?;
        let process = row.process();
        if new {
            if let Some(old) = old_replica.filter(|old| old.store != registration.store) {
                self.forget_eligible(old, changes);
            }
            if let Some(revision) = registration.forgot_by {
                let closed = self.sessions.close_all_if_lost(revision, changes.revision);
                for (client, session) in closed {
                    changes.push(Changed::Session(client, session));
                }
            }
            self.set_node(row, changes);
        }
        Ok(CommandResponse::Registered { process })
    }

    pub(super) fn set_node(&mut self, mut row: NodeRow, changes: &mut Changes) {
        assert!(row.ended <= row.incarnation, "{} ended later", row.id);
        row.revision = changes.revision;
        let old = self.membership.nodes.insert(row.id, row.clone());
        if let Some(old) = old {
            let (from, to) = (old.incarnation, row.incarnation);
            assert!(from <= to, "incarnation of {} falls", row.id);
        }
        changes.push(Changed::Node(Box::new(row)));
    }

    fn unremoved_node(&self, node: NodeId) -> Result<NodeRow, Refusal> {
        let row = self.node(node).filter(|n| n.state != NodeState::Removed);
        row.cloned().ok_or_else(|| Refusal::NotFound {
            what: format!("node {node}"),
        })
    }

    pub(super) fn set_node_state(
        &mut self,
        node: NodeId,
        revision: Revision,
        state: NodeState,
        changes: &mut Changes,
    ) -> CommandResult {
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
            self.set_node(row, changes);
        }
        self.done_response(changes)
    }

    pub(super) fn report_exit(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        launch: &LaunchId,
        changes: &mut Changes,
    ) -> CommandResult {
        let mut row = self.unremoved_node(node)?;
        let exact = row.incarnation == incarnation && row.launch == *launch;
        let ended = exact.then_some(incarnation);
        let Some(incarnation) = ended else {
            return Err(not_allowed("that is not the node's newest process"));
        };
        if row.ended < incarnation {
            row.ended = incarnation;
            row.state = NodeState::Down;
            self.set_node(row, changes);
        }
        self.done_response(changes)
    }

    pub(super) fn drain(
        &mut self,
        node: NodeId,
        drain: bool,
        changes: &mut Changes,
    ) -> CommandResult {
        let mut row = self.unremoved_node(node)?;
        if row.drain != drain {
            row.drain = drain;
            if matches!(row.state, NodeState::Up | NodeState::Draining) {
                row.state = row.alive_state();
            }
            self.set_node(row, changes);
        }
        self.done_response(changes)
    }

    pub(super) fn remove_node(&mut self, node: NodeId, changes: &mut Changes) -> CommandResult {
        if self
            .node(node)
            .is_some_and(|n| n.state == NodeState::Removed)
        {
            return self.done_response(changes);
        }
        let mut row = self.unremoved_node(node)?;
        let is_on_node = |c: ReplicaId| c.node == node;
        let names_node = |s: &ShardRow| {
            s.copies().any(is_on_node)
                || s.open_cuts
                    .iter()
                    .any(|c| c.stores.iter().any(|s| is_on_node(*s)))
        };
        if self.naming.shards.values().any(names_node) {
            let why = "shards name copies of the node: drain it first, or declare its store lost";
            return Err(not_allowed(why));
        }
        row.state = NodeState::Removed;
        self.set_node(row, changes);
        self.done_response(changes)
    }
}
