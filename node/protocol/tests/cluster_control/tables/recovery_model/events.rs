//! Generates a history: random events, normal operation after each, and losses of the managers.
//!
//! Each history uses only a few kinds of events. If all kinds were equally likely, bugs that need one kind three times
//! would be hit too rarely.

use super::store::Life;
use super::world::World;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// An event returns `None` if it does not apply in the current state.
type Event = fn(&mut World) -> Option<()>;

const EVENTS: &[Event] = &[
    World::crash,
    World::change_primary,
    World::change_primary,
    World::restart,
    World::partition_store,
    World::isolate_from_managers,
    World::bring_back,
    World::join,
    World::replace,
    World::replace,
    World::set_aside,
    World::declare_lost,
    World::take_back,
    World::drain,
    World::remove,
    World::create,
    World::delete,
    World::alter,
    World::exclude_site,
    World::hand_over,
    World::rebuild,
    World::use_session,
    World::use_session,
    World::force,
    World::force,
];

/// More changes than a shard's row needs to converge.
pub const ALL_CHANGES: u64 = 14;

impl World {
    pub fn run_history(&mut self) {
        let kinds = 2 + self.rng.below(6);
        let kinds: Vec<Event> = (0..kinds).filter_map(|_| self.pick(EVENTS)).collect();
        self.bootstrap();
        for recovery in 0..3 {
            self.persist_percent = self.pick(&[100, 100, 40, 5]).unwrap();
            self.run_events(&kinds, 4);
            self.partition();
            self.run_events(&kinds, 5);
            if self.broken.is_some() {
                return;
            }
            self.lose_managers();
            if recovery == 2 || self.rng.percent(60) {
                break;
            }
        }
        self.end_failovers();
        (0..self.stores.len()).for_each(|s| self.come_back(s));
        self.end_failovers();
    }

    fn bootstrap(&mut self) {
        let cluster = ClusterId(7);
        self.run(Command::Found { cluster });
        self.snapshot_manager_dir();
        for _ in 0..self.pick(&[3, 3, 4, 4, 5]).unwrap() {
            self.join();
        }
        self.newcomer = None;
        self.create();
        self.work(ALL_CHANGES);
    }

    /// Runs a random number of events, fewer than `events`.
    fn run_events(&mut self, kinds: &[Event], events: u64) {
        for _ in 0..self.rng.below(events) {
            let event = self.pick(kinds).unwrap();
            if event(self).is_some() && self.broken.is_none() {
                let changes = self.pick(&[0, 1, 3, ALL_CHANGES, ALL_CHANGES, ALL_CHANGES]);
                self.work(changes.unwrap());
                if self.rng.percent(50) {
                    self.newcomer = None;
                }
            }
            if self.rng.percent(15) {
                self.snapshot_manager_dir();
            }
        }
    }

    /// Runs normal operation: the leader changes rows, most processes get the new tables, and clients write.
    pub fn work(&mut self, changes: u64) {
        if changes > 0 {
            self.lead(changes);
        }
        if changes == ALL_CHANGES && self.rng.percent(25) {
            self.unblock_shards();
        }
        for s in 0..self.stores.len() {
            if self.rng.percent(75) {
                self.follow(s);
            }
        }
        for s in 0..self.stores.len() {
            let view = self.stores[s].follows.clone();
            for (shard, _) in view.iter().flat_map(|view| &view.known.shards) {
                if self.rng.percent(80) {
                    self.write(s, *shard);
                }
            }
        }
        self.check_writes();
    }

    /// Partitions some nodes, possibly together with the manager whose directory will survive. The other nodes
    /// continue, and may not persist the tables that they follow.
    fn partition(&mut self) {
        for _ in 0..self.pick(&[0, 0, 1, 1, 2, 2, 3]).unwrap() {
            self.partition_store();
        }
        self.snapshot_manager_dir();
        self.persist_percent = self.pick(&[100, 20, 0, 0, 0]).unwrap();
        if self.rng.percent(60) {
            self.work(ALL_CHANGES);
        }
    }

    /// Lets started processes register and failovers finish. The operator chooses a replica where the rules cannot.
    fn end_failovers(&mut self) {
        for s in 0..self.stores.len() {
            if self.stores[s].life == Life::Registering {
                self.start(s);
            }
        }
        self.lead(2);
        for shard in self.shards() {
            self.choose(shard);
        }
        self.lead(ALL_CHANGES / 2);
        self.check_writes();
    }

    /// Lets the operator unblock stalled shards, by forcing a promotion or by lowering `min_in_sync`.
    fn unblock_shards(&mut self) {
        for namespace in self.tables().namespaces().cloned().collect::<Vec<_>>() {
            self.choose(namespace.first_shard);
            if !self.tables().shards()[&namespace.first_shard].can_commit() && self.rng.percent(50)
            {
                let change = NamespaceChange {
                    min_in_sync: Some(1),
                    ..NamespaceChange::default()
                };
                let name = namespace.name;
                self.run(Command::ChangeNamespace { name, change });
            }
        }
        self.lead(ALL_CHANGES);
    }

    pub fn snapshot_manager_dir(&mut self) {
        self.dirs.push(self.tables().clone());
    }
}
