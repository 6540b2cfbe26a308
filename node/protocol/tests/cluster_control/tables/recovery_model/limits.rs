//! Where the manual promises less than `demands` asks, because no recovery can know better. Each case is counted among the situations.
//! It has its words in docs/limits.md, "Known limitations", or in docs/repair.md, "When the managers are lost".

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
    pub fn allow_for_limits(&mut self, loss: &Loss) {
        for (s, store) in self.stores.iter_mut().enumerate() {
            let came_later = store.registered > loss.remembered.known.version();
            store.is_unheard_of = (store.is_unheard_of || came_later)
                && !loss.answering.contains(&s)
                && !store.copy().is_some_and(|copy| loss.remembered.names(copy));
        }
        let mut writes = std::mem::take(&mut self.truth.writes);
        for write in &mut writes {
            self.allow_for_stores_that_no_cut_lists(loss, write);
            self.allow_for_a_set_that_nobody_knows(loss, write);
        }
        self.truth.writes = writes;
        self.allow_for_numbers_beside_a_process_that_runs(loss);
        self.allow_for_numbers_of_nodes_without_a_row();
        self.allow_for_ids_given_again(loss);
    }

    fn holders(&self, write: &Write) -> Vec<&Store> {
        let stores = self.stores.iter();
        stores
            .filter(|it| it.position_of(write).is_some())
            .collect()
    }

    /// Whether it answered, and is its node's store now.
    fn speaks(&self, loss: &Loss, store: &Store) -> bool {
        let is_the_node = |copy| self.tables().process_of(copy).is_some();
        (store.copy()).is_some_and(|copy| loss.answers(copy) && is_the_node(copy))
    }

    /// (a) does not hold for a write that only such stores have.
    fn allow_for_stores_that_no_cut_lists(&mut self, loss: &Loss, write: &mut Write) {
        let mut views = [&loss.remembered, &loss.folder].into_iter();
        let view = views.find(|it| it.row(write.shard).is_some());
        let view = view.unwrap_or(&loss.remembered);
        let limit = |store: &Store| {
            let copy = store.copy()?;
            let speaks = self.speaks(loss, store);
            match () {
                () if store.is_unheard_of => Some(UNHEARD_OF),
                () if !speaks && loss.remembered.lost.contains(&copy) => Some(LOST),
                () if !speaks && is_excluded(view, store, write) => Some(EXCLUDED),
                () => None,
            }
        };
        let limits: Option<Vec<&str>> = self.holders(write).into_iter().map(limit).collect();
        if let Some(limits) = limits.filter(|it| write.is_owed && !it.is_empty()) {
            write.is_owed = false;
            self.reached.extend(limits);
        }
    }

    /// (b) does not hold where the missing stores were enough to commit, and more were needed by all that anybody can know.
    fn allow_for_a_set_that_nobody_knows(&mut self, loss: &Loss, write: &mut Write) {
        let leaders = self.may_lead(write.shard);
        if !write.is_firm || !leaders.iter().any(|copy| self.lacks(*copy, write)) {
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
            () if holders.iter().any(|it| self.speaks(loss, it)) => return,
            () if holders.iter().any(|it| it.is_unheard_of) => UNHEARD_OF,
            () if !write.is_owed && !holders.is_empty() && holders.iter().all(is_removed) => {
                REMOVED
            }
            () if was_lowered && loss.answering.iter().any(runs) => LOWERED,
            () => return,
        };
        write.is_firm = false;
        self.reached.insert(limit);
    }

    /// A process that runs keeps its number, and its node counts on from there. So (d) does not hold for the processes of a store that took
    /// its place later.
    fn allow_for_numbers_beside_a_process_that_runs(&mut self, loss: &Loss) {
        let speaking = self.stores.iter().filter(|it| self.speaks(loss, it));
        for runs in speaking.filter_map(Store::process).collect::<Vec<_>>() {
            let is_later =
                |it: &ProcessId| it.node == runs.node && it.incarnation > runs.incarnation;
            if self.truth.processes.iter().any(is_later) {
                self.truth.processes.retain(|it| !is_later(it));
                self.reached.insert(REPLACED);
            }
        }
    }

    /// Such a node counts on from the same number after each recovery that does not know it. No row names its earlier processes.
    fn allow_for_numbers_of_nodes_without_a_row(&mut self) {
        let mut processes = std::mem::take(&mut self.truth.processes);
        let before = processes.len();
        processes.retain(|it| self.tables().node(it.node).is_some());
        if processes.len() < before {
            self.reached.insert(FORGOTTEN);
        }
        self.truth.processes = processes;
    }

    /// The recovery takes it that everybody has answered, so (c) and (d) do not hold for what only the others have. They stay away.
    fn allow_for_ids_given_again(&mut self, loss: &Loss) {
        let stores = self.stores.iter().filter_map(Store::copy);
        let mut silent = stores.filter(|copy| !loss.answers(*copy));
        if silent.any(|copy| loss.remembered.names(copy)) {
            return;
        }
        for (s, store) in self.stores.iter_mut().enumerate() {
            if std::mem::take(&mut store.is_unheard_of) {
                self.reached.insert(UNSUSPECTED);
                self.truth.epochs.retain(|_, began| *began != s);
                store.end_process(Life::Gone);
                store.copies.clear();
                store.node = None;
            }
        }
        let mut writes = std::mem::take(&mut self.truth.writes);
        writes.retain(|it| it.is_owed || !self.holders(it).is_empty());
        self.truth.writes = writes;
    }
}

fn is_excluded(view: &View, store: &Store, write: &Write) -> bool {
    view.row(write.shard).is_some_and(|row| {
        let mut namespaces = view.known.namespaces.iter();
        let excludes =
            namespaces.any(|it| it.id == row.namespace && !it.settings.allows_site(store.site));
        excludes && !store.copy().is_some_and(|copy| row.names(copy))
    })
}
