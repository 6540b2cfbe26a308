//! Exceptions to the checks in `invariants`. Each needs a store that is missing in the recovery, and counts as a reached
//! situation. docs/internals/manager.md, "After the loss of the managers", describes them.

use super::invariants::Write;
use super::loss::Loss;
use super::store::{Store, View};
use super::world::World;
use understudy_proto::ids::ProcessId;

const UNNAMED: &str = "limit: no surviving tables name a missing store";
const EXCLUDED: &str = "limit: a missing store is at a site that the namespace excludes";
const REPLACED: &str = "limit: a machine runs that was replaced with the lost managers";
const FORGOTTEN: &str = "limit: the tables have no row of a node";

impl World {
    /// Exempts from the invariants whatever this recovery could not know.
    pub fn allow_for_limits(&mut self, loss: &Loss) {
        let mut writes = std::mem::take(&mut self.truth.writes);
        for write in &mut writes {
            self.allow_for_unlisted_stores(loss, write);
        }
        self.truth.writes = writes;
        self.allow_for_replaced_process(loss);
        self.allow_for_nodes_without_row();
    }

    fn holders(&self, write: &Write) -> Vec<&Store> {
        let stores = self.stores.iter();
        stores
            .filter(|it| it.position_of(write).is_some())
            .collect()
    }

    /// Returns whether the store responded to the recovery and is now its node's store.
    fn represents_node(&self, loss: &Loss, store: &Store) -> bool {
        let is_the_node = |replica| self.tables().process_of(replica).is_some();
        (store.copy()).is_some_and(|replica| loss.answers(replica) && is_the_node(replica))
    }

    /// Exempts a write from (a) if no open cut can list any of the stores that have it.
    fn allow_for_unlisted_stores(&mut self, loss: &Loss, write: &mut Write) {
        let limit = |store: &Store| {
            let replica = store.copy()?;
            match () {
                () if self.represents_node(loss, store) => None,
                () if !loss.answers(replica) && !loss.remembered.names(replica) => Some(UNNAMED),
                () if is_excluded(&loss.remembered, store, write) => Some(EXCLUDED),
                () => None,
            }
        };
        let limits: Option<Vec<&str>> = self.holders(write).into_iter().map(limit).collect();
        if let Some(limits) = limits.filter(|it| write.must_survive && !it.is_empty()) {
            write.must_survive = false;
            self.reached.extend(limits);
        }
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
}

fn is_excluded(view: &View, store: &Store, write: &Write) -> bool {
    view.row(write.shard).is_some_and(|row| {
        let mut namespaces = view.known.namespaces.iter();
        let excludes =
            namespaces.any(|it| it.id == row.namespace && !it.settings.allows_site(store.site));
        excludes && !store.copy().is_some_and(|replica| row.has_replica(replica))
    })
}
