//! Commands about nodes: their registrations, states and ends.

use super::{Changes, expect_revision};
use crate::tables::answers::CommandResult;
use crate::tables::command::Answer;
use crate::tables::membership::{LaunchId, NodeRow, NodeState, Registration};
use crate::tables::refusal::{Refusal, not_allowed};
use crate::tables::row::ShardRow;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use understudy_proto::ids::{CopyId, Incarnation, NodeId, Revision};

fn given_up(copy: CopyId, strict: bool) -> Refusal {
    // Managers of earlier versions keep the same answers.
    if !strict {
        return not_allowed("a person declared this data folder lost: start with an empty one");
    }
    let CopyId { node, store } = copy;
    not_allowed(&format!(
        "a person declared this data folder lost: start with an empty one, or take it back with \
         'understudy cluster declare-lost {node} {store} --undo'"
    ))
}

impl Tables {
    pub(super) fn register_node(
        &mut self,
        r: &Registration,
        changes: &mut Changes,
    ) -> CommandResult {
        if let Some(lost) = self.naming.lost.iter().find(|c| c.store == r.store) {
            return Err(given_up(*lost, self.is_strict()));
        }
        self.check_knows(r)?;
        let before = self.membership.by_name(&r.name).map(NodeRow::copy);
        let strict = self.is_strict();
        let lost = strict && before.is_some_and(|before| self.is_lost(before));
        let recovered = self.version().recovery > 0;
        let (row, new) = self.membership.register(r, lost, recovered, strict)?;
        let process = row.process();
        if new {
            if let Some(before) = before.filter(|before| before.store != r.store) {
                self.forget_eligible(before, changes);
            }
            if let Some(revision) = r.forgot_by {
                let ended = self
                    .sessions
                    .end_if_unremembered(revision, changes.revision);
                for (client, session) in ended {
                    changes.push(Changed::Session(client, session));
                }
            }
            self.set_node(row, changes);
        }
        Ok(Answer::Registered { process })
    }

    pub(super) fn set_node(&mut self, mut row: NodeRow, changes: &mut Changes) {
        assert!(row.ended <= row.incarnation, "{} ended later", row.id);
        row.revision = changes.revision;
        let old = self.membership.nodes.insert(row.id, row.clone());
        if let Some(old) = old {
            let (from, to) = (old.incarnation, row.incarnation);
            assert!(from <= to, "incarnation of {} falls", row.id);
        }
        changes.push(Changed::Node(row));
    }

    fn living_node(&self, node: NodeId) -> Result<NodeRow, Refusal> {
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
        let mut row = self.living_node(node)?;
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
        self.done(changes)
    }

    pub(super) fn report_exit(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        launch: &LaunchId,
        changes: &mut Changes,
    ) -> CommandResult {
        let mut row = self.living_node(node)?;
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
        self.done(changes)
    }

    pub(super) fn drain(
        &mut self,
        node: NodeId,
        drain: bool,
        changes: &mut Changes,
    ) -> CommandResult {
        let mut row = self.living_node(node)?;
        if row.drain != drain {
            row.drain = drain;
            if matches!(row.state, NodeState::Up | NodeState::Draining) {
                row.state = row.alive_state();
            }
            self.set_node(row, changes);
        }
        self.done(changes)
    }

    pub(super) fn remove_node(&mut self, node: NodeId, changes: &mut Changes) -> CommandResult {
        if self
            .node(node)
            .is_some_and(|n| n.state == NodeState::Removed)
        {
            return self.done(changes);
        }
        let mut row = self.living_node(node)?;
        let holds = |c: CopyId| c.node == node;
        let named = |s: &ShardRow| {
            s.copies().any(holds)
                || s.open_cuts
                    .iter()
                    .any(|c| c.stores.iter().any(|s| holds(*s)))
        };
        if self.naming.shards.values().any(named) {
            let why = "shards name copies of the node: drain it first, or declare its store lost";
            return Err(not_allowed(why));
        }
        row.state = NodeState::Removed;
        self.set_node(row, changes);
        self.done(changes)
    }
}
