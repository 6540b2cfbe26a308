//! Raises the cluster's feature level as soon as every relevant member supports a higher one.
//!
//! Every manager is relevant, because each applies the whole log. A manager that does not respond blocks the raise.
//! Every node is relevant too, unless it is down and holds no data that may be needed: if it returns with too old a
//! version, it is rejected at no loss. A node that is down and may be needed blocks the raise whatever it last
//! reported, because the operator may be about to start it with the old version.

use super::nodes::Nodes;
use super::shard_index::ShardIndex;
use super::step_context::StepContext;
use crate::features::FeatureLevel;
use crate::tables::{Command, NodeRow, NodeState, Tables};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::NodeId;

/// The highest feature level that each relevant member supports, as reported to the leader. `None` for a member that
/// does not respond.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberLevels {
    pub managers: BTreeMap<NodeId, Option<FeatureLevel>>,
    pub nodes: BTreeMap<NodeId, Option<FeatureLevel>>,
}

impl MemberLevels {
    /// Returns the highest level that all members support, or `None` if that is unknown.
    pub fn common(&self) -> Option<FeatureLevel> {
        let managers = *self.managers.values().min()?;
        let nodes = self.nodes.values().min().copied();
        managers.min(nodes.unwrap_or(managers))
    }

    /// Returns the highest level that any member supports.
    pub fn newest(&self) -> Option<FeatureLevel> {
        let all = self.managers.values().chain(self.nodes.values());
        all.max().copied().flatten()
    }
}

/// The feature level that each manager last reported. `None` if it did not respond.
#[derive(Debug, Default)]
pub(super) struct ManagerLevels(BTreeMap<NodeId, Option<FeatureLevel>>);

impl ManagerLevels {
    /// Raises the feature level if possible. The decision is made at once, because a manager may run another version a
    /// moment later.
    pub(super) fn on_report(
        &mut self,
        ctx: &mut StepContext,
        levels: BTreeMap<NodeId, Option<FeatureLevel>>,
    ) {
        self.0 = levels;
        let tables = ctx.tables;
        let level = tables.feature_level();
        // Usually no manager supports a higher level, so the nodes need not be checked.
        let newest = self.0.values().max().copied().flatten();
        if newest <= Some(level) {
            return;
        }
        let max = tables.feature_level_max();
        let common = self.members(tables, ctx.nodes, ctx.index).common();
        let to = common.map(|common| common.min(max.unwrap_or(common)));
        if let Some(to) = to.filter(|to| *to > level) {
            let membership = tables.membership_revision();
            ctx.out
                .propose(Command::RaiseFeatureLevel { to, membership });
        }
    }

    pub(super) fn members(
        &self,
        tables: &Tables,
        nodes: &Nodes,
        index: &ShardIndex,
    ) -> MemberLevels {
        let is_relevant = |node: &&NodeRow| match node.state {
            NodeState::Removed => false,
            NodeState::Down => may_be_needed(tables, index, node.id),
            _ => true,
        };
        let level_of = |node: &NodeRow| {
            let status = nodes.status(node.id)?;
            let newest = status.process() == node.process() && node.state != NodeState::Down;
            newest.then(|| status.feature_level())
        };
        let nodes = tables.nodes().filter(is_relevant);
        MemberLevels {
            managers: self.0.clone(),
            nodes: nodes.map(|node| (node.id, level_of(node))).collect(),
        }
    }
}

fn may_be_needed(tables: &Tables, index: &ShardIndex, node: NodeId) -> bool {
    let mut cuts = tables.shards().values().flat_map(|row| &row.open_cuts);
    !index.shards_at(node).is_empty()
        || cuts.any(|cut| cut.stores.iter().any(|replica| replica.node == node))
}
