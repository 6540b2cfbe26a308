//! Stores that a person gives up, and takes back.
//!
//! A store that was declared lost gets no copies, and nothing waits for it. When it is taken back, it gives the other copies what they
//! lack.

use super::Changes;
use crate::tables::answers::CommandResult;
use crate::tables::membership::NodeState;
use crate::tables::refusal::{Refusal, not_allowed};
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use understudy_proto::ids::{CopyId, Incarnation, LogPosition, ProcessId, ShardId};
use understudy_proto::limits::LOST_STORES_MAX;

impl Tables {
    pub(super) fn declare_lost(&mut self, copy: CopyId, changes: &mut Changes) -> CommandResult {
        if self.node(copy.node).is_none() {
            return Err(unknown_node(copy));
        }
        let lives = self.process_of(copy).is_some_and(|p| !self.has_ended(p));
        let state = self.node(copy.node).map(|n| n.state);
        if lives && !matches!(state, Some(NodeState::Down | NodeState::Removed)) {
            return Err(not_allowed("the store is in use: its node is not down"));
        }
        if self.is_strict() {
            self.check_may_be_lost(copy)?;
        }
        let strict = self.is_strict();
        self.naming.lost.insert(copy);
        let rows: Vec<ShardId> = self.naming.shards.keys().copied().collect();
        for shard in rows {
            let row = self
                .naming
                .shards
                .get_mut(&shard)
                .expect("the key was listed above");
            if row.declare_lost(copy, strict) {
                row.revision = changes.revision;
                changes.push(Changed::Shard(shard, row.clone()));
            }
        }
        self.done(changes)
    }

    /// Whoever takes a wrong line of a list names a store that is well, or none at all.
    fn check_may_be_lost(&self, copy: CopyId) -> Result<(), Refusal> {
        let CopyId { node, store } = copy;
        let mut nodes = self.nodes().filter(|n| n.state != NodeState::Removed);
        if let Some(owner) = nodes.find(|n| n.store == store && n.id != node) {
            let (name, owner) = (&owner.name, owner.id);
            let why = format!("store {store} is not of node {node}, but of {name} (node {owner})");
            return Err(not_allowed(&why));
        }
        let mut rows = self.naming.shards.values();
        let is_known = self.process_of(copy).is_some()
            || self.is_lost(copy)
            || rows.any(|row| row.names(copy) || row.cut_lists(copy));
        if !is_known {
            let what = format!("store {store} of node {node}, nor a shard that waits for it");
            return Err(Refusal::NotFound { what });
        }
        if self.naming.lost.len() >= LOST_STORES_MAX {
            return Err(Refusal::TooMany {
                field: "stores that were declared lost".to_string(),
                limit: LOST_STORES_MAX as u64,
            });
        }
        Ok(())
    }

    /// Whatever its copies have that others lack they give back. One that is still a secondary may be promoted before that, and the cuts
    /// that told where its log parts are gone. So it gets one before the first record. So does one that a recovery named in the
    /// primary's place, as a process that never was.
    pub(super) fn take_store_back(&mut self, copy: CopyId, changes: &mut Changes) -> CommandResult {
        let Some(node) = self.node(copy.node).cloned() else {
            return Err(unknown_node(copy));
        };
        // The leader looks at the copies of a node whose row has changed.
        if self.naming.lost.remove(&copy) {
            self.set_node(node, changes);
            let is_named = |it: ProcessId| it.copy() == copy && it.incarnation == Incarnation::ZERO;
            let rows = self.naming.shards.iter_mut();
            let rows =
                rows.filter(|(_, row)| row.is_secondary(copy) || row.primary.is_some_and(is_named));
            for (shard, row) in rows {
                row.open_cut(row.epoch, LogPosition::ZERO, [copy].into());
                row.revision = changes.revision;
                changes.push(Changed::Shard(*shard, row.clone()));
            }
        }
        self.done(changes)
    }
}

fn unknown_node(copy: CopyId) -> Refusal {
    Refusal::NotFound {
        what: format!("node {}", copy.node),
    }
}
