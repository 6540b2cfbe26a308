//! Exceptions to the invariants in `demands`: cases in which no recovery can have enough information, so the manual
//! promises less. Each case counts as a reached situation, and is documented in docs/limits.md, "Known limitations", or
//! in docs/repair.md, "When the managers are lost".

use super::demands::Write;
use super::loss::Loss;
use super::store::{Life, Store, View};
use super::world::World;
use understudy_proto::ids::ProcessId;
use understudy_protocol::tables::NodeState;

const UNHEARD_OF: &str = "limit: a store joined only with the lost managers";
const LOST: &str = "limit: a store counts as lost";
const EXCLUDED: &str = "limit: a store is at a site that the namespace excludes";
const LOWERED: &str = "limit: those that run have not heard of a lower minimum";
const REPLACED: &str = "limit: a machine runs that was replaced with the lost managers";
const REMOVED: &str = "limit: a person removed a node for which no cut waited";
const FORGOTTEN: &str = "limit: the tables have no row of a node";
const UNSUSPECTED: &str = "limit: only stores that nobody knows are missing";

impl World {
    /// Exempts from the invariants whatever this recovery could not know.
    pub fn allow_for_limits(&mut self, loss: &Loss) {
        for (s, store) in self.stores.iter_mut().enumerate() {
            let came_later = store.registered > loss.remembered.known.version();
            store.is_unknown = (store.is_unknown || came_later)
                && !loss.answering.contains(&s)
                && !store.copy().is_some_and(|copy| loss.remembered.names(copy));
        }
        let mut writes = std::mem::take(&mut self.truth.writes);
        for write in &mut writes {
            self.allow_for_unlisted_stores(loss, write);
            self.allow_for_unknown_in_sync_set(loss, write);
        }
        self.truth.writes = writes;
        self.allow_for_replaced_process(loss);
        self.allow_for_nodes_without_row();
        self.allow_for_reused_ids(loss);
    }

    fn holders(&self, write: &Write) -> Vec<&Store> {
        let stores = self.stores.iter();
        stores
            .filter(|it| it.position_of(write).is_some())
            .collect()
    }

    /// Returns whether the store responded to the recovery and is now its node's store.
    fn represents_node(&self, loss: &Loss, store: &Store) -> bool {
        let is_the_node = |copy| self.tables().process_of(copy).is_some();
        (store.copy()).is_some_and(|copy| loss.answers(copy) && is_the_node(copy))
    }

    /// Exempts a write from (a) if all stores that have it are unknown, declared lost, or at an excluded site.
    fn allow_for_unlisted_stores(&mut self, loss: &Loss, write: &mut Write) {
        let mut views = [&loss.remembered, &loss.dir].into_iter();
        let view = views.find(|it| it.row(write.shard).is_some());
        let view = view.unwrap_or(&loss.remembered);
        let limit = |store: &Store| {
            let copy = store.copy()?;
            let responded = self.represents_node(loss, store);
            match () {
                () if store.is_unknown => Some(UNHEARD_OF),
                () if !responded && loss.remembered.lost.contains(&copy) => Some(LOST),
                () if !responded && is_excluded(view, store, write) => Some(EXCLUDED),
                () => None,
            }
        };
        let limits: Option<Vec<&str>> = self.holders(write).into_iter().map(limit).collect();
        if let Some(limits) = limits.filter(|it| write.must_survive && !it.is_empty()) {
            write.must_survive = false;
            self.reached.extend(limits);
        }
    }

    /// Exempts a write from (b) if the missing stores were enough to commit it, although all surviving information says
    /// that more were needed.
    fn allow_for_unknown_in_sync_set(&mut self, loss: &Loss, write: &mut Write) {
        let primaries = self.possible_primaries(write.shard);
        if !write.must_be_on_primary || !primaries.iter().any(|copy| self.lacks(*copy, write)) {
            return;
        }
        let row = &self.tables().shards()[&write.shard];
        let namespace = self.tables().namespace(row.namespace).unwrap();
        let min = row.min_in_sync.unwrap().min(namespace.settings.min_in_sync);
        let mut lower = (self.truth.minimums).range((write.shard, 0)..(write.shard, min));
        let was_lowered = lower.any(|(_, until)| *until > loss.remembered.known.version());
        let runs = |s: &usize| self.stores[*s].follows.is_some();
        let holders = self.holders(write);
        let is_removed = |store: &&Store| {
            let node = store.node.and_then(|node| self.tables().node(node));
            node.is_some_and(|node| node.state == NodeState::Removed)
        };
        let limit = match () {
            () if holders.iter().any(|it| self.represents_node(loss, it)) => return,
            () if holders.iter().any(|it| it.is_unknown) => UNHEARD_OF,
            () if !write.must_survive && !holders.is_empty() && holders.iter().all(is_removed) => {
                REMOVED
            }
            () if was_lowered && loss.answering.iter().any(runs) => LOWERED,
            () => return,
        };
        write.must_be_on_primary = false;
        self.reached.insert(limit);
    }

    /// A running process keeps its incarnation, and its node counts on from there. So (d) does not hold for the
    /// processes of a store that replaced it later.
    fn allow_for_replaced_process(&mut self, loss: &Loss) {
        let current = self
            .stores
            .iter()
            .filter(|it| self.represents_node(loss, it));
        for running in current.filter_map(Store::process).collect::<Vec<_>>() {
            let is_later =
                |it: &ProcessId| it.node == running.node && it.incarnation > running.incarnation;
            if self.truth.processes.iter().any(is_later) {
                self.truth.processes.retain(|it| !is_later(it));
                self.reached.insert(REPLACED);
            }
        }
    }

    /// A node without a row restarts from the same incarnation after each recovery that does not know the node. No row
    /// names its earlier processes.
    fn allow_for_nodes_without_row(&mut self) {
        let mut processes = std::mem::take(&mut self.truth.processes);
        let old_len = processes.len();
        processes.retain(|it| self.tables().node(it.node).is_some());
        if processes.len() < old_len {
            self.reached.insert(FORGOTTEN);
        }
        self.truth.processes = processes;
    }

    /// If the recovery believes that all stores responded, (c) and (d) do not hold for data that only unknown stores
    /// have. Those stores never return.
    fn allow_for_reused_ids(&mut self, loss: &Loss) {
        let stores = self.stores.iter().filter_map(Store::copy);
        let mut silent = stores.filter(|copy| !loss.answers(*copy));
        if silent.any(|copy| loss.remembered.names(copy)) {
            return;
        }
        for (s, store) in self.stores.iter_mut().enumerate() {
            if std::mem::take(&mut store.is_unknown) {
                self.reached.insert(UNSUSPECTED);
                self.truth.epochs.retain(|_, began| *began != s);
                store.end_process(Life::Gone);
                store.copies.clear();
                store.node = None;
            }
        }
        let mut writes = std::mem::take(&mut self.truth.writes);
        writes.retain(|it| it.must_survive || !self.holders(it).is_empty());
        self.truth.writes = writes;
    }
}

fn is_excluded(view: &View, store: &Store, write: &Write) -> bool {
    view.row(write.shard).is_some_and(|row| {
        let mut namespaces = view.known.namespaces.iter();
        let excludes =
            namespaces.any(|it| it.id == row.namespace && !it.settings.allows_site(store.site));
        excludes && !store.copy().is_some_and(|copy| row.has_copy(copy))
    })
}
