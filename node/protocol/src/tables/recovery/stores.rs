//! Classifies the stores as authoritative or missing, in a recovery of lost managers. The *base* tables come from a
//! manager's directory. An *inventory* lists the contents of a store that responded.
//!
//! **One store per node is authoritative:** the one that the newest tables name, or else one that no tables know, which
//! must be newer than they are. Any other store was replaced. It may respond, but its successor may be running, with
//! epochs and writes that are known nowhere else. A removed node has no authoritative store, because its name may
//! belong to another node by now.
//!
//! **Every other store is missing** if the tables name it anywhere or if it responds. Whatever the tables say, it may
//! have taken its node's place under the lost managers and continued any shard. Only its own inventory can disprove
//! that: it has no orphans, has promised no later epoch than the rows have, and each of its logs is a prefix of an
//! authoritative log. Two logs that end in the same epoch come from one primary, so the shorter is a prefix of the
//! longer. Logs that end in different epochs cannot be compared.
//!
//! **A replaced machine may run without responding.** The tables no longer have its address, and the operator is asked
//! only about nodes.

use super::{CachedTables, HeldCopy, Inventory};
use crate::tables::membership::{NodeRow, NodeState};
use crate::tables::row::ShardRow;
use crate::tables::state::Tables;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{CopyId, Epoch, LogPosition, NodeId, Revision, ShardId, StoreId};

/// All inventories that a recovery received, and the conclusions drawn from them.
pub(super) struct Inventories<'a> {
    pub(super) responses: &'a [Inventory],
    /// The inventories of the authoritative stores.
    pub(super) stores: BTreeMap<NodeId, &'a Inventory>,
    /// Each node's store in the newest tables.
    named: BTreeMap<NodeId, StoreId>,
    /// The newest cached tables, and the node that reported them. They are committed, so they count even if that store
    /// is not authoritative.
    pub(super) newest: Option<(NodeId, &'a CachedTables)>,
    /// The stores that may have data that none of `stores` has.
    pub(super) missing: BTreeSet<CopyId>,
    /// True if a running process knows the newest row change, so no later change can have reached it.
    pub(super) is_up_to_date: bool,
    /// True if no store is missing and some node had cached tables, so no data exists elsewhere. Never true if the base
    /// tables predate another recovery: only that recovery's managers knew which stores it missed, and those may have
    /// been replaced since.
    pub(super) none_missing: bool,
    /// True if the cluster has no members of an earlier version, which would apply changes differently.
    pub(super) strict: bool,
    /// The unique number of this recovery.
    pub(super) recovery: u64,
}

impl<'a> Inventories<'a> {
    pub(super) fn new(answers: &'a [Inventory], base: &Tables) -> Inventories<'a> {
        let cached = |it: &'a Inventory| Some((it.node?, it.tables.as_ref()?));
        let cached = || answers.iter().filter_map(cached);
        let newest = cached().max_by_key(|(node, tables)| (tables.version(), *node));
        let nodes: BTreeMap<NodeId, &NodeRow> =
            match newest.filter(|(_, it)| base.is_older_than(it)) {
                Some((_, tables)) => tables.nodes.iter().map(|it| (it.id, it)).collect(),
                None => base.nodes().map(|it| (it.id, it)).collect(),
            };
        let known_stores = cached().flat_map(|(_, tables)| &tables.nodes);
        let known_stores = known_stores.chain(base.nodes()).map(NodeRow::copy);
        let known_stores: BTreeSet<CopyId> = known_stores
            .chain(base.naming.lost.iter().copied())
            .collect();
        let mut ranked = Vec::new();
        for (copy, answer) in answers.iter().filter_map(|it| Some((it.copy()?, it))) {
            let node = nodes.get(&copy.node);
            let is_named = node.is_some_and(|node| node.store == copy.store);
            let may_represent = |node: &&NodeRow| {
                node.state != NodeState::Removed && (is_named || !known_stores.contains(&copy))
            };
            if node.is_none_or(may_represent) {
                ranked.push(((is_named, answer.process.is_some()), copy.node, answer));
            }
        }
        // Among several stores of a node, prefer the one that the tables name, then a running one.
        ranked.sort_by_key(|(rank, ..)| std::cmp::Reverse(*rank));
        let mut stores: BTreeMap<NodeId, &Inventory> = BTreeMap::new();
        for (_, node, answer) in ranked {
            stores.entry(node).or_insert(answer);
        }
        let changed = cached().map(|(_, tables)| tables.naming_revision()).max();
        let followed = stores.values().filter(|it| it.follows);
        let followed = followed.filter_map(|it| Some(it.tables.as_ref()?.revision));
        let followed = followed.max();
        Inventories {
            is_up_to_date: followed.is_some()
                && followed >= changed.max(Some(base.naming.revision)),
            responses: answers,
            stores,
            named: nodes.values().map(|it| (it.id, it.store)).collect(),
            newest,
            missing: BTreeSet::new(),
            none_missing: false,
            strict: false,
            recovery: 0,
        }
    }

    /// Whether a node knows of a later recovery than the base tables do.
    pub(super) fn were_recovered_since(&self, base: &Tables) -> bool {
        let recovery = base.version().recovery;
        self.newest.is_some_and(|(_, it)| it.recovery > recovery)
    }

    /// Whether the store responded and is authoritative for its node.
    pub(super) fn has_store(&self, copy: CopyId) -> bool {
        let inventory = self.stores.get(&copy.node);
        inventory.is_some_and(|inventory| inventory.store == copy.store)
    }

    /// Whether the store did not respond and was replaced, so that the operator has not confirmed that it is stopped.
    pub(super) fn may_run_unnoticed(&self, copy: CopyId) -> bool {
        let named = self.named.get(&copy.node);
        named.is_some_and(|store| *store != copy.store) && self.answer_of(copy).is_none()
    }

    /// Whether a process of the store runs or may be running.
    pub(super) fn may_run(&self, copy: CopyId) -> bool {
        let answer = self.answer_of(copy);
        answer.is_some_and(|it| it.process.is_some()) || self.may_run_unnoticed(copy)
    }

    fn answer_of(&self, copy: CopyId) -> Option<&Inventory> {
        self.responses.iter().find(|it| it.copy() == Some(copy))
    }

    /// Returns the replicas of the authoritative stores, by shard.
    pub(super) fn copies(&self) -> BTreeMap<ShardId, Vec<(CopyId, HeldCopy)>> {
        let mut copies: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
        for inventory in self.stores.values() {
            let Some(copy) = inventory.copy() else {
                continue;
            };
            for held in &inventory.copies {
                copies.entry(held.shard).or_default().push((copy, *held));
            }
        }
        copies
    }
}

impl Tables {
    /// Returns the missing stores. `self` must be the newest surviving tables.
    pub(super) fn missing_stores(&self, inputs: &Inventories) -> BTreeSet<CopyId> {
        let authoritative = inputs.copies();
        let adds_nothing = |held: &HeldCopy| {
            let row_epoch = self.shard(held.shard).map_or(Epoch::ZERO, |row| row.epoch);
            let mut logs = authoritative.get(&held.shard).into_iter().flatten();
            let is_elsewhere = held.last == LogPosition::ZERO
                || logs.any(|(_, it)| it.last.epoch == held.last.epoch && it.last >= held.last);
            is_elsewhere && held.orphans == 0 && held.promise <= row_epoch
        };
        let mut stores: BTreeSet<CopyId> = self.stores_named_after(None).collect();
        for (copy, answer) in inputs
            .responses
            .iter()
            .filter_map(|it| Some((it.copy()?, it)))
        {
            match inputs.has_store(copy) || answer.copies.iter().all(adds_nothing) {
                true => stores.remove(&copy),
                false => stores.insert(copy),
            };
        }
        stores
    }

    /// Removes stores from the lost list. The base tables, of revision `base`, may list a store that was declared lost
    /// by mistake, and nodes are not sent that list. An authoritative store is not lost. A store that later rows name
    /// may not be lost either, so open cuts must wait for it: taking a store back changes its node's row.
    pub(super) fn take_stores_back(&mut self, inputs: &Inventories, base: Revision) {
        let later: BTreeSet<CopyId> = self.stores_named_after(Some(base)).collect();
        let is_back = |copy: &CopyId| inputs.has_store(*copy) || later.contains(copy);
        self.naming.lost.retain(|copy| !is_back(copy));
    }

    /// Returns the stores that nodes, shards and open cuts name, in the rows that changed after `revision` (`None`: in
    /// all rows).
    fn stores_named_after(&self, revision: Option<Revision>) -> impl Iterator<Item = CopyId> {
        fn named(row: &ShardRow) -> impl Iterator<Item = CopyId> {
            let listed = row.open_cuts.iter().flat_map(|cut| &cut.stores);
            row.copies().chain(listed.copied())
        }
        let is_later = move |changed| Some(changed) > revision;
        let nodes = self.nodes().filter(move |node| is_later(node.revision));
        let rows = self.shards().values();
        let rows = rows.filter(move |row| is_later(row.revision));
        nodes.map(NodeRow::copy).chain(rows.flat_map(named))
    }
}
