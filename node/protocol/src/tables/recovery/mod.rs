//! New tables after the managers were lost: from one manager's folder, maybe an old one, and what the nodes hold.
//!
//! Old tables let two primaries have one epoch, give an id twice, or promote a copy that lacks committed records. So what
//! the nodes know is taken over where it is newer; every counter is raised above all that was found, and further where a store
//! did not answer; and a shard whose primary does not run goes through a failover (`rows`). Relied upon: no process of a store
//! that did not answer acts any more, which a person says.

mod branch;
mod clients;
mod epochs;
mod held;
mod left_out;
mod report;
mod rows;
mod stores;
mod version;

pub use held::{HeldCopy, Inventory, KnownTables};
pub use report::{
    CopyFound, NodeFound, NodeResponse, RecoveryAction, RecoveryReport, ShardFound, UnknownShard,
};
pub use version::{Led, RECOVERY, Seen, SeenTables, TablesVersion, Terms, recovery_bound};

use super::invariants::faults;
use super::membership::{LaunchId, NodeRow, NodeState, Registration};
use super::state::Tables;
use crate::features::{Feature, FeatureLevel};
use stores::Inventories;
use understudy_proto::ids::{Epoch, Incarnation, NamespaceId, NodeId, Revision, ShardId};

/// Revisions that the lost managers may have given beyond all that anybody remembers: a thousand a second for eleven days.
pub(super) const REVISIONS: u64 = 1_000_000_000;
/// Far more than managers give.
pub(super) const REVISIONS_PER_MS: u64 = 100;
/// Process starts, epochs of a shard, and ids that may have been given beyond what answers.
pub(super) const UNKNOWN: u64 = 1_000_000;

/// The tables to go on with, and what they came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub tables: Tables,
    pub report: RecoveryReport,
}

/// Makes the tables that new managers begin with, from `tables` that have only committed changes. `managers`: below this name the lost ones
/// bound their addresses. `now_ms`: the time of day.
pub fn recover(
    mut tables: Tables,
    inventories: &[Inventory],
    managers: &str,
    now_ms: u64,
) -> Result<Recovered, String> {
    let cluster = tables.cluster();
    let cluster = cluster.ok_or("the folder is of a manager whose cluster was never founded")?;
    let foreign = |found: &&Inventory| found.cluster.is_some_and(|other| other != cluster);
    if let Some(found) = inventories.iter().find(foreign) {
        let node = found.node.unwrap_or_default();
        return Err(format!("node {node} is of another cluster than the folder"));
    }
    let mut report = RecoveryReport {
        revision: tables.revision,
        ..RecoveryReport::default()
    };
    let mut found = Inventories::new(inventories, &tables);
    let folder = tables.clone();
    report.newer = tables.take_over_newest(&found);
    tables.take_back_what_was_left_out(&folder, &mut found);
    let has_no_row = |(id, found): &(&NodeId, &&Inventory)| {
        let holds = found.copies.iter().any(|held| held.present);
        holds && found.registration.is_none() && tables.node(**id).is_none()
    };
    // Only its process tells how it is called. Without a row no cut can list it, and its copies would pass for none.
    if let Some((node, _)) = found.stores.iter().find(has_no_row) {
        return Err(format!(
            "no tables know node {node}, whose folder was read: start that node, and name its address with --nodes"
        ));
    }
    tables.keep_feature_level(folder.feature_level(), inventories)?;
    found.strict = tables.is_strict();
    found.recovery = tables.next_recovery(inventories, now_ms);
    found.missing = tables.missing_stores(&found);
    tables.take_in_nodes(&folder, &mut found, &mut report);
    tables.take_stores_back(&found, folder.revision);
    tables.doubt_time_before_last_recovery(&folder, &found, now_ms);
    let remembered = tables.end_forgotten_sessions(inventories, now_ms);
    tables.revision = found.revision_after(tables.newest_revision(inventories));
    report.new_revision = tables.revision;
    if !found.all {
        tables.note_unremembered(remembered, now_ms);
    }
    tables.doubt_deletions(&folder, &found, report.newer.is_some());
    tables.recover_rows(&found, &mut report);
    tables.reserve_ids(&found, &mut report);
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
    tables.number_recovery(found.recovery);
    tables.begin_anew();
    match faults(&tables).first() {
        Some(fault) => Err(format!("the tables would not be sound: {fault}")),
        None => Ok(Recovered { tables, report }),
    }
}

impl Tables {
    fn newest_revision(&self, inventories: &[Inventory]) -> Revision {
        let told = inventories.iter().filter_map(|found| found.tables.as_ref());
        let told = told.map(|known| known.revision);
        let noted = inventories.iter().map(|found| found.forgot_by);
        told.chain(noted).fold(self.revision, Revision::max)
    }

    /// What a node followed is what the managers agreed on, and whole as of its revision.
    fn take_over_newest(&mut self, found: &Inventories) -> Option<(NodeId, Revision)> {
        let (node, known) = found.newest?;
        if !self.is_older_than(known) {
            return None;
        }
        self.revision = known.revision;
        if let Some(settings) = &known.settings {
            self.settings = settings.clone();
        }
        self.membership.nodes = known.nodes.iter().map(|n| (n.id, n.clone())).collect();
        let naming = &mut self.naming;
        naming.namespaces = known.namespaces.iter().map(|n| (n.id, n.clone())).collect();
        let names = known.namespaces.iter().map(|n| (n.name.clone(), n.id));
        naming.names = names.collect();
        naming.shards = known.shards.iter().cloned().collect();
        if let Some(access) = &known.access {
            self.access = access.clone();
        }
        self.take_over_sessions(known);
        Some((node, known.revision))
    }

    /// What was allowed once may be on any disk. `folder`: the level of the manager's own tables.
    fn keep_feature_level(
        &mut self,
        folder: FeatureLevel,
        inventories: &[Inventory],
    ) -> Result<(), String> {
        let stores = inventories.iter().map(|found| found.feature_level);
        let level = stores.fold(self.feature_level().max(folder), FeatureLevel::max);
        if level > FeatureLevel::KNOWN {
            let known = FeatureLevel::KNOWN;
            return Err(format!(
                "the cluster has risen to feature level {level}, and this version knows {known}: use the version that the nodes run"
            ));
        }
        self.settings.feature_level = level;
        Ok(())
    }

    /// Every node as its store says it is, and whoever joined since. A node of the tables keeps its name, whatever its process calls itself
    /// before managers answer. Of two nodes with one name the one with the higher id came later.
    fn take_in_nodes(
        &mut self,
        folder: &Tables,
        found: &mut Inventories,
        report: &mut RecoveryReport,
    ) {
        for (id, inventory) in &found.stores {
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
                // The name was given to another node since, or the store was.
                let same = has_name(other) || other.store == inventory.store;
                if other.id != *id && same {
                    other.state = NodeState::Removed;
                }
            }
            let known = nodes
                .entry(*id)
                .or_insert_with(|| joined(*id, registration));
            known.take_registration(registration);
        }
        for node in self.membership.nodes.values_mut() {
            if node.state == NodeState::Removed {
                found.missing.retain(|copy| copy.node != node.id);
                continue;
            }
            let inventory = found.stores.get(&node.id);
            node.go_on(inventory.copied());
            report.nodes.push(NodeFound {
                node: node.id,
                name: node.name.clone(),
                address: node.internal.inside.clone(),
                answered: match inventory.map(|inventory| inventory.process) {
                    Some(Some(_)) => NodeResponse::Runs,
                    Some(None) => NodeResponse::Holds,
                    None => NodeResponse::No,
                },
                store: node.store,
                incarnation: node.incarnation,
                copies: inventory.map_or(0, |found| {
                    found.copies.iter().filter(|copy| copy.present).count()
                }),
            });
        }
        let known = found.stores.values().any(|found| found.tables.is_some());
        found.all = known && found.missing.is_empty() && !found.were_recovered_since(folder);
        let ids = self.membership.nodes.keys().chain(found.stores.keys());
        let last = ids.copied().max().unwrap_or_default();
        let last = last.max(self.membership.last_id);
        self.membership.last_id = NodeId(last.0 + found.margin(folder));
    }

    /// Ids are given once. Copies of shards that the tables do not know are of namespaces that were made since: nobody deletes
    /// them, and no other shard gets their ids.
    fn reserve_ids(&mut self, found: &Inventories, report: &mut RecoveryReport) {
        let naming = &mut self.naming;
        let named = naming.shards.keys().next_back().copied();
        let known = naming.last_shard.max(named.unwrap_or_default());
        let mut last = known;
        for (shard, copies) in found.copies() {
            let mut unknown = naming.unknown.iter();
            let was_left_out = unknown.any(|(first, last)| (*first..=*last).contains(&shard))
                && copies.iter().any(|(_, held)| held.present);
            let copies: Vec<CopyFound> = copies.iter().map(rows::shown).collect();
            if shard > known || was_left_out {
                last = last.max(shard);
                report.unknown.push(UnknownShard { shard, copies });
            }
        }
        last = ShardId(last.0 + found.apart());
        if last > known {
            naming.unknown.push((known.next(), last));
        }
        naming.last_shard = last;
        let named = naming.namespaces.keys().next_back().copied();
        let last = naming.last_namespace.max(named.unwrap_or_default());
        // What was deleted since may have had any epoch.
        let epochs = naming.shards.values().map(|row| row.epoch);
        let spent = epochs.fold(naming.spent_epoch, Epoch::max);
        if self.settings.feature_level.has(Feature::StrictTables) {
            naming.spent_epoch = match found.all {
                true => Epoch(spent.0 + UNKNOWN),
                false => found.epoch_after(spent),
            };
        }
        // Each of those ids may be of another namespace, also where no copy is left.
        naming.last_namespace = NamespaceId(last.0 + (naming.last_shard.0 - known.0));
    }

    /// Whoever followed the lost managers reads everything anew.
    fn begin_anew(&mut self) {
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
        self.changes.forget(revision);
    }
}

impl Inventories<'_> {
    /// By how much the id of a node that is not remembered may be higher than those that were found. Nodes are not told the last id, so a
    /// `folder` from before another recovery lacks the margin of that one.
    fn margin(&self, folder: &Tables) -> u64 {
        match self.all || self.were_recovered_since(folder) {
            true => self.apart(),
            false => UNKNOWN,
        }
    }

    /// The same for ids that mix up data when they are given twice. Who does not answer may have gone on with managers that somebody
    /// recovered there, from the same tables as here. So each recovery goes on from its own millisecond.
    fn apart(&self) -> u64 {
        match self.all {
            true => 0,
            false => UNKNOWN + self.recovery,
        }
    }

    /// Above the `newest` that was found, and above those of such managers: their shards have noted revisions, and run no new request by
    /// lower ones. Like the second in an epoch, the time takes the revision's place and is not added to it.
    fn revision_after(&self, newest: Revision) -> Revision {
        let by_time = self.recovery * REVISIONS_PER_MS;
        match !self.all && by_time > newest.0 + UNKNOWN {
            true => Revision(by_time),
            false => Revision(newest.0 + REVISIONS),
        }
    }
}

fn joined(id: NodeId, registration: &Registration) -> NodeRow {
    NodeRow {
        state: NodeState::Down,
        ..super::membership::new_row(id, registration)
    }
}

impl NodeRow {
    fn take_registration(&mut self, registration: &Registration) {
        self.store = registration.store;
        self.public = registration.public.clone();
        self.internal = registration.internal.clone();
        self.site = registration.site.clone();
        self.launch = registration.launch.clone();
        self.agent = registration.agent.clone();
        self.store_damaged = registration.store_damaged;
    }

    /// A process that runs keeps its number. Of any other store all processes ended, however many there were since: the folder
    /// admits one, and a person says so of those that do not answer.
    fn go_on(&mut self, found: Option<&Inventory>) {
        match found {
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
                self.ended = Incarnation(self.incarnation.0 + UNKNOWN);
                // As if one had just registered: its copies are waited for a moment, since it is about to.
                self.incarnation = self.ended.next();
                self.state = NodeState::Joining;
                self.launch = LaunchId::default();
            }
            None => {
                self.incarnation = Incarnation(self.incarnation.0 + UNKNOWN);
                self.ended = self.incarnation;
                self.state = NodeState::Down;
                self.launch = LaunchId::default();
            }
        }
    }
}
