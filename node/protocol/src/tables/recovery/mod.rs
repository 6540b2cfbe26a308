//! Disaster recovery: rebuilds the tables after the managers were lost.
//!
//! The inputs are the *base* tables from one manager's directory, which may be stale, and an *inventory* from each
//! reachable store. With stale tables, two primaries could share an epoch, an id could be assigned twice, or a replica
//! that lacks committed records could be promoted. So the recovery does three things:
//!
//! - It adopts a node's cached tables if they are newer.
//! - It raises every counter above all values found, with a margin if a store did not respond.
//! - It starts a failover for each shard whose primary is not running (`rows`).
//!
//! A store is *missing* if it may have data that the responding stores lack. The recovery relies on the operator's
//! statement that no process of an unresponsive store is still active.

mod branch;
mod clients;
mod epochs;
mod held;
mod left_out;
mod modes;
mod report;
mod rows;
mod stores;
mod version;

pub use held::{CachedTables, HeldCopy, Inventory};
pub use report::{
    CopyFound, NodeFound, NodeResponse, RecoveryAction, RecoveryReport, ShardFound, UnknownShard,
};
pub use version::{
    Freshness, LeaderMark, RECOVERY, SeenTables, TablesVersion, Terms, recovery_number,
};

use super::invariants::violations;
use super::membership::{LaunchId, NodeRow, NodeState, Registration};
use super::state::Tables;
use crate::features::{Feature, FeatureLevel};
use stores::Inventories;
use understudy_proto::ids::{Epoch, Incarnation, NamespaceId, NodeId, Revision, ShardId};

/// The margin for revisions that the lost managers may have issued beyond the newest known one: a thousand per second
/// for eleven days.
pub(super) const REVISION_MARGIN: u64 = 1_000_000_000;
/// Converts a time to a revision. The rate is far above that of real managers.
pub(super) const REVISIONS_PER_MS: u64 = 100;
/// The margin for incarnations, epochs and ids that may have been issued beyond those that the responding stores know.
pub(super) const UNKNOWN_MARGIN: u64 = 1_000_000;

/// The recovered tables, and a report on how they were derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub tables: Tables,
    pub report: RecoveryReport,
}

/// Builds the tables that new managers start with. `tables` must contain only committed changes. `managers` is the
/// binding prefix under which the lost managers published their addresses. `now_ms` is the wall-clock time.
pub fn recover(
    mut tables: Tables,
    inventories: &[Inventory],
    managers: &str,
    now_ms: u64,
) -> Result<Recovered, String> {
    let cluster = tables.cluster();
    let cluster =
        cluster.ok_or("the directory belongs to a manager whose cluster was never founded")?;
    let foreign = |inventory: &&Inventory| inventory.cluster.is_some_and(|other| other != cluster);
    if let Some(inventory) = inventories.iter().find(foreign) {
        let node = inventory.node.unwrap_or_default();
        return Err(format!(
            "node {node} belongs to another cluster than the manager's directory"
        ));
    }
    let mut report = RecoveryReport {
        revision: tables.revision,
        ..RecoveryReport::default()
    };
    let mut inputs = Inventories::new(inventories, &tables);
    let base = tables.clone();
    report.newer = tables.adopt_newest(&inputs);
    tables.reinstate_left_out(&base, &mut inputs);
    let has_no_row = |(id, inventory): &(&NodeId, &&Inventory)| {
        let holds = inventory.copies.iter().any(|held| held.present);
        holds && inventory.registration.is_none() && tables.node(**id).is_none()
    };
    // Only a running process reports the node's name. Without a row, no open cut could list the node, and its replicas
    // would be ignored.
    if let Some((node, _)) = inputs.stores.iter().find(has_no_row) {
        return Err(format!(
            "no tables know node {node}, whose folder was read: start that node, and name its address with --nodes"
        ));
    }
    tables.keep_feature_level(base.feature_level(), inventories)?;
    inputs.strict = tables.is_strict();
    inputs.recovery = tables.next_recovery(inventories, now_ms);
    inputs.missing = tables.missing_stores(&inputs);
    tables.recover_nodes(&base, &mut inputs, &mut report);
    tables.take_stores_back(&inputs, base.revision);
    tables.mark_earlier_revisions_lost(&base, &inputs, now_ms);
    let known_upto = tables.close_doubtful_sessions(inventories, now_ms);
    tables.revision = inputs.revision_after(tables.newest_revision(inventories));
    report.new_revision = tables.revision;
    if !inputs.none_missing {
        tables.record_lost_range(known_upto, now_ms);
    }
    tables.distrust_deletions(&base, &inputs, report.newer.is_some());
    tables.recover_modes(inventories);
    tables.recover_rows(&inputs, &mut report);
    tables.reserve_ids(&inputs, &mut report);
    tables.raise_floor(inventories);
    report.registration_floor_ms = tables.sessions.floor_ms;
    let lost: Vec<String> = tables
        .bindings
        .list(managers.trim_end_matches('/'))
        .map(|(name, _)| name.to_string())
        .collect();
    for name in lost {
        tables.bindings.rows.remove(&name);
    }
    tables.set_recovery_number(inputs.recovery);
    tables.reset_revisions();
    match violations(&tables).first() {
        Some(fault) => Err(format!(
            "the recovered tables would be inconsistent: {fault}"
        )),
        None => Ok(Recovered { tables, report }),
    }
}

impl Tables {
    fn newest_revision(&self, inventories: &[Inventory]) -> Revision {
        let cached = inventories.iter().filter_map(|it| it.tables.as_ref());
        let cached = cached.map(|tables| tables.revision);
        let recorded = inventories.iter().map(|it| it.forgot_by);
        cached.chain(recorded).fold(self.revision, Revision::max)
    }

    /// Adopts a node's cached tables if they are newer. They hold only committed changes, and are complete as of their
    /// revision.
    fn adopt_newest(&mut self, inputs: &Inventories) -> Option<(NodeId, Revision)> {
        let (node, cached) = inputs.newest?;
        if !self.is_older_than(cached) {
            return None;
        }
        self.revision = cached.revision;
        if let Some(settings) = &cached.settings {
            self.settings = settings.clone();
        }
        self.membership.nodes = cached.nodes.iter().map(|n| (n.id, n.clone())).collect();
        let naming = &mut self.naming;
        naming.namespaces = cached
            .namespaces
            .iter()
            .map(|n| (n.id, n.clone()))
            .collect();
        let names = cached.namespaces.iter().map(|n| (n.name.clone(), n.id));
        naming.names = names.collect();
        naming.shards = cached.shards.iter().cloned().collect();
        if let Some(access) = &cached.access {
            self.access = access.clone();
        }
        self.adopt_sessions(cached);
        Some((node, cached.revision))
    }

    /// Keeps the highest feature level found, because any disk may hold data of that level. `base` is the level of the
    /// base tables.
    fn keep_feature_level(
        &mut self,
        base: FeatureLevel,
        inventories: &[Inventory],
    ) -> Result<(), String> {
        let stores = inventories.iter().map(|it| it.feature_level);
        let level = stores.fold(self.feature_level().max(base), FeatureLevel::max);
        if level > FeatureLevel::KNOWN {
            let known = FeatureLevel::KNOWN;
            return Err(format!(
                "the cluster has risen to feature level {level}, and this version knows {known}: use the version that the nodes run"
            ));
        }
        self.settings.feature_level = level;
        Ok(())
    }

    /// Updates the nodes' rows from the inventories, and adds the nodes that joined later. A known node keeps its name,
    /// whatever its process calls itself before managers respond. Of two nodes with the same name, the one with the
    /// higher id is newer.
    fn recover_nodes(
        &mut self,
        base: &Tables,
        inputs: &mut Inventories,
        report: &mut RecoveryReport,
    ) {
        for (id, inventory) in &inputs.stores {
            let Some(registration) = &inventory.registration else {
                continue;
            };
            let nodes = &mut self.membership.nodes;
            let is_new = !nodes.contains_key(id);
            let has_name = |other: &NodeRow| {
                is_new && other.name == registration.name && other.state != NodeState::Removed
            };
            if nodes.range(id..).any(|(_, later)| has_name(later)) {
                continue;
            }
            for other in nodes.values_mut() {
                // Another node has taken over the name or the store.
                let same = has_name(other) || other.store == inventory.store;
                if other.id != *id && same {
                    other.state = NodeState::Removed;
                }
            }
            let known = nodes
                .entry(*id)
                .or_insert_with(|| joined_row(*id, registration));
            known.apply_registration(registration);
        }
        for node in self.membership.nodes.values_mut() {
            if node.state == NodeState::Removed {
                inputs.missing.retain(|copy| copy.node != node.id);
                continue;
            }
            let inventory = inputs.stores.get(&node.id);
            node.recover(inventory.copied());
            report.nodes.push(NodeFound {
                node: node.id,
                name: node.name.clone(),
                address: node.internal.inside.clone(),
                response: match inventory.map(|inventory| inventory.process) {
                    Some(Some(_)) => NodeResponse::Running,
                    Some(None) => NodeResponse::Inactive,
                    None => NodeResponse::No,
                },
                store: node.store,
                incarnation: node.incarnation,
                copies: inventory
                    .map_or(0, |it| it.copies.iter().filter(|copy| copy.present).count()),
            });
        }
        let has_tables = inputs.stores.values().any(|it| it.tables.is_some());
        inputs.none_missing =
            has_tables && inputs.missing.is_empty() && !inputs.were_recovered_since(base);
        let ids = self.membership.nodes.keys().chain(inputs.stores.keys());
        let last = ids.copied().max().unwrap_or_default();
        let last = last.max(self.membership.last_id);
        self.membership.last_id = NodeId(last.0 + inputs.node_id_margin(base));
    }

    /// Raises the id counters so that no id is reused. Replicas of unknown shards belong to namespaces that were
    /// created later: they are not deleted, and no other shard gets their ids.
    fn reserve_ids(&mut self, inputs: &Inventories, report: &mut RecoveryReport) {
        let naming = &mut self.naming;
        naming.forget_restores();
        let named = naming.shards.keys().next_back().copied();
        let known = naming.last_shard.max(named.unwrap_or_default());
        let mut last = known;
        for (shard, copies) in inputs.copies() {
            let mut unknown = naming.unknown.iter();
            let was_left_out = unknown.any(|(first, last)| (*first..=*last).contains(&shard))
                && copies.iter().any(|(_, held)| held.present);
            let copies: Vec<CopyFound> = copies.iter().map(rows::copy_report).collect();
            if shard > known || was_left_out {
                last = last.max(shard);
                report.unknown.push(UnknownShard { shard, copies });
            }
        }
        last = ShardId(last.0 + inputs.unique_margin());
        if last > known {
            naming.unknown.push((known.next(), last));
        }
        naming.last_shard = last;
        let named = naming.namespaces.keys().next_back().copied();
        let last = naming.last_namespace.max(named.unwrap_or_default());
        // A shard that was deleted in the meantime may have had any epoch.
        let epochs = naming.shards.values().map(|row| row.epoch);
        let spent = epochs.fold(naming.spent_epoch, Epoch::max);
        if self.settings.feature_level.has(Feature::StrictTables) {
            naming.spent_epoch = match inputs.none_missing {
                true => Epoch(spent.0 + UNKNOWN_MARGIN),
                false => inputs.epoch_after(spent),
            };
        }
        // Each skipped shard id may belong to a namespace of its own, even if no replica is left.
        naming.last_namespace = NamespaceId(last.0 + (naming.last_shard.0 - known.0));
    }

    /// Gives everything the new revision and drops the change history, so that watchers of the lost managers read the
    /// tables again.
    fn reset_revisions(&mut self) {
        let revision = self.revision;
        self.settings.revision = revision;
        self.membership.revision = revision;
        self.naming.revision = revision;
        self.sessions.revision = revision;
        self.bindings.revision = revision;
        if !self.access.is_unused() {
            self.access.revision = revision;
        }
        for node in self.membership.nodes.values_mut() {
            node.revision = revision;
        }
        for namespace in self.naming.namespaces.values_mut() {
            namespace.revision = revision;
        }
        for row in self.naming.shards.values_mut() {
            row.revision = revision;
        }
        self.changes.reset(revision);
    }
}

impl Inventories<'_> {
    /// Returns the margin for the ids of unknown nodes. Nodes are not sent the last assigned id, so `base` tables from
    /// before another recovery lack that recovery's margin.
    fn node_id_margin(&self, base: &Tables) -> u64 {
        match self.none_missing || self.were_recovered_since(base) {
            true => self.unique_margin(),
            false => UNKNOWN_MARGIN,
        }
    }

    /// Returns the margin for ids whose reuse would mix up data. Unresponsive nodes may be running under managers that
    /// were recovered separately from the same tables. So the margin includes this recovery's own millisecond.
    fn unique_margin(&self) -> u64 {
        match self.none_missing {
            true => 0,
            false => UNKNOWN_MARGIN + self.recovery,
        }
    }

    /// Returns a revision above `newest`, and above the revisions of managers that were recovered separately. Shards
    /// that ran under those managers have recorded their revisions, and run no new request under a lower one. As with
    /// epochs, the result is derived from the time, which is not added to `newest`.
    fn revision_after(&self, newest: Revision) -> Revision {
        let by_time = self.recovery * REVISIONS_PER_MS;
        match !self.none_missing && by_time > newest.0 + UNKNOWN_MARGIN {
            true => Revision(by_time),
            false => Revision(newest.0 + REVISION_MARGIN),
        }
    }
}

fn joined_row(id: NodeId, registration: &Registration) -> NodeRow {
    NodeRow {
        state: NodeState::Down,
        ..super::membership::new_row(id, registration)
    }
}

impl NodeRow {
    fn apply_registration(&mut self, registration: &Registration) {
        self.store = registration.store;
        self.public = registration.public.clone();
        self.internal = registration.internal.clone();
        self.site = registration.site.clone();
        self.launch = registration.launch.clone();
        self.agent = registration.agent.clone();
        self.store_damaged = registration.store_damaged;
    }

    /// Sets the incarnation and state after a recovery. A running process keeps its incarnation. All processes of any
    /// other store count as ended, however many there were: a directory admits only one process, and the operator
    /// vouches for the unresponsive stores.
    fn recover(&mut self, inventory: Option<&Inventory>) {
        match inventory {
            Some(Inventory {
                process: Some(process),
                ..
            }) => {
                self.store = process.store;
                self.incarnation = self.incarnation.max(process.incarnation);
                self.ended = self.ended.min(Incarnation(self.incarnation.0 - 1));
                self.state = self.alive_state();
            }
            Some(inventory) => {
                self.store = inventory.store;
                self.ended = Incarnation(self.incarnation.0 + UNKNOWN_MARGIN);
                // Treat the node as just registered. It is about to register, so failovers briefly wait for its
                // replicas.
                self.incarnation = self.ended.next();
                self.state = NodeState::Joining;
                self.launch = LaunchId::default();
            }
            None => {
                self.incarnation = Incarnation(self.incarnation.0 + UNKNOWN_MARGIN);
                self.ended = self.incarnation;
                self.state = NodeState::Down;
                self.launch = LaunchId::default();
            }
        }
    }
}
