//! Which stores speak for their nodes in a recovery, and which are missing.
//!
//! **One store speaks for a node:** the one that the newest tables name, or else one that no tables know, for that came after them. Any
//! other was replaced. It may answer, but its successor may run, and have epochs and writes of which nobody else knows. Nothing speaks for
//! a node that was removed: its name may be another's by now.
//!
//! **Every other store is missing** that the tables name anywhere, or that answers. Whatever they say of it, it may have taken its node's
//! place with the lost managers and gone on with any shard. Only its own answer can show that it has not: it has no orphans, has promised
//! no later epoch than the rows have, and each of its logs is the beginning of one that speaks. Two logs that end in one epoch are of one
//! primary, so the shorter is the beginning of the longer. Of logs that end in two epochs nobody can tell.
//!
//! **A replaced machine may run without answering.** The tables no longer have its address, and a person is asked only about nodes.

use super::{HeldCopy, Inventory, KnownTables};
use crate::tables::membership::{NodeRow, NodeState};
use crate::tables::row::ShardRow;
use crate::tables::state::Tables;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{CopyId, Epoch, LogPosition, NodeId, Revision, ShardId, StoreId};

/// Everything that answered.
pub(super) struct Inventories<'a> {
    pub(super) answers: &'a [Inventory],
    /// Those of them that speak for their nodes.
    pub(super) stores: BTreeMap<NodeId, &'a Inventory>,
    /// Each node's store in the newest tables.
    named: BTreeMap<NodeId, StoreId>,
    /// The newest tables, and who told them. They count also if that store does not: the managers agreed on them.
    pub(super) newest: Option<(NodeId, &'a KnownTables)>,
    /// The stores that may have what none of `stores` has.
    pub(super) missing: BTreeSet<CopyId>,
    /// A process that runs knows the newest change of a row: none changed since in a way that it could hear of.
    pub(super) current: bool,
    /// Everybody answered, and the tables were followed by somebody: nothing is anywhere else. Never with a folder from before another
    /// recovery: only its managers knew what that one missed, and the missing stores may have been replaced since.
    pub(super) all: bool,
    /// As in the surroundings of a row's change.
    pub(super) strict: bool,
    /// The number of this recovery, which no other has.
    pub(super) recovery: u64,
}

impl<'a> Inventories<'a> {
    pub(super) fn new(answers: &'a [Inventory], folder: &Tables) -> Inventories<'a> {
        let told = |it: &'a Inventory| Some((it.node?, it.tables.as_ref()?));
        let told = || answers.iter().filter_map(told);
        let newest = told().max_by_key(|(node, known)| (known.version(), *node));
        let nodes: BTreeMap<NodeId, &NodeRow> =
            match newest.filter(|(_, it)| folder.is_older_than(it)) {
                Some((_, known)) => known.nodes.iter().map(|it| (it.id, it)).collect(),
                None => folder.nodes().map(|it| (it.id, it)).collect(),
            };
        let ever = told().flat_map(|(_, known)| &known.nodes);
        let ever = ever.chain(folder.nodes()).map(NodeRow::copy);
        let ever: BTreeSet<CopyId> = ever.chain(folder.naming.lost.iter().copied()).collect();
        let mut speaking = Vec::new();
        for (copy, answer) in answers.iter().filter_map(|it| Some((it.copy()?, it))) {
            let node = nodes.get(&copy.node);
            let is_named = node.is_some_and(|node| node.store == copy.store);
            let may_speak = |node: &&NodeRow| {
                node.state != NodeState::Removed && (is_named || !ever.contains(&copy))
            };
            if node.is_none_or(may_speak) {
                speaking.push(((is_named, answer.process.is_some()), copy.node, answer));
            }
        }
        // Of several the one that is named, or else one that runs.
        speaking.sort_by_key(|(rank, ..)| std::cmp::Reverse(*rank));
        let mut stores: BTreeMap<NodeId, &Inventory> = BTreeMap::new();
        for (_, node, answer) in speaking {
            stores.entry(node).or_insert(answer);
        }
        let changed = told().map(|(_, known)| known.naming_revision()).max();
        let followed = stores.values().filter(|found| found.follows);
        let followed = followed.filter_map(|found| Some(found.tables.as_ref()?.revision));
        let followed = followed.max();
        Inventories {
            current: followed.is_some() && followed >= changed.max(Some(folder.naming.revision)),
            answers,
            stores,
            named: nodes.values().map(|it| (it.id, it.store)).collect(),
            newest,
            missing: BTreeSet::new(),
            all: false,
            strict: false,
            recovery: 0,
        }
    }

    /// Whether a node has heard of a later recovery than the folder has.
    pub(super) fn were_recovered_since(&self, folder: &Tables) -> bool {
        let recovery = folder.version().recovery;
        self.newest.is_some_and(|(_, it)| it.recovery > recovery)
    }

    /// Whether that store speaks for its node.
    pub(super) fn has_store(&self, copy: CopyId) -> bool {
        let found = self.stores.get(&copy.node);
        found.is_some_and(|found| found.store == copy.store)
    }

    /// Whether that store did not answer, and nobody says that it is stopped: its node has another one.
    pub(super) fn may_run_unasked(&self, copy: CopyId) -> bool {
        let named = self.named.get(&copy.node);
        named.is_some_and(|store| *store != copy.store) && self.answer_of(copy).is_none()
    }

    /// Whether a process of that store runs, or may.
    pub(super) fn may_run(&self, copy: CopyId) -> bool {
        let answer = self.answer_of(copy);
        answer.is_some_and(|it| it.process.is_some()) || self.may_run_unasked(copy)
    }

    fn answer_of(&self, copy: CopyId) -> Option<&Inventory> {
        self.answers.iter().find(|it| it.copy() == Some(copy))
    }

    /// What those that speak have of each shard.
    pub(super) fn copies(&self) -> BTreeMap<ShardId, Vec<(CopyId, HeldCopy)>> {
        let mut copies: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
        for found in self.stores.values() {
            let Some(copy) = found.copy() else { continue };
            for held in &found.copies {
                copies.entry(held.shard).or_default().push((copy, *held));
            }
        }
        copies
    }
}

impl Tables {
    /// These tables are the newest that anybody remembers.
    pub(super) fn missing_stores(&self, found: &Inventories) -> BTreeSet<CopyId> {
        let speaking = found.copies();
        let adds_nothing = |held: &HeldCopy| {
            let known = self.shard(held.shard).map_or(Epoch::ZERO, |row| row.epoch);
            let mut logs = speaking.get(&held.shard).into_iter().flatten();
            let is_elsewhere = held.last == LogPosition::ZERO
                || logs.any(|(_, it)| it.last.epoch == held.last.epoch && it.last >= held.last);
            is_elsewhere && held.orphans == 0 && held.promise <= known
        };
        let mut stores: BTreeSet<CopyId> = self.stores_named_after(None).collect();
        for (copy, answer) in found.answers.iter().filter_map(|it| Some((it.copy()?, it))) {
            match found.has_store(copy) || answer.copies.iter().all(adds_nothing) {
                true => stores.remove(&copy),
                false => stores.insert(copy),
            };
        }
        stores
    }

    /// The folder, of that revision, may be of a time at which a person had given a store up by mistake, and nodes are not told what is
    /// lost. A store that speaks is not. Nor need one be of which later tables tell, so open cuts have to wait for it: to take a store back
    /// changes the row of its node.
    pub(super) fn take_stores_back(&mut self, found: &Inventories, folder: Revision) {
        let later: BTreeSet<CopyId> = self.stores_named_after(Some(folder)).collect();
        let is_back = |copy: &CopyId| found.has_store(*copy) || later.contains(copy);
        self.naming.lost.retain(|copy| !is_back(copy));
    }

    /// Those of nodes, of shards and of their open cuts, in the rows that changed after that revision, or in all.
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
