//! The course of a history: events, the work after each, and losses of the managers.
//!
//! Each history has its own few kinds of events: faults that need one kind three times are too rare where all are equally likely.

use super::store::Life;
use super::world::World;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// `None`: it did not fit.
type Event = fn(&mut World) -> Option<()>;

const EVENTS: &[Event] = &[
    World::crash,
    World::change_primary,
    World::change_primary,
    World::restart,
    World::cut_off,
    World::deafen,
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
    World::force,
    World::force,
];

/// More changes than a row needs to be at rest.
pub const ALL_CHANGES: u64 = 14;

impl World {
    pub fn live(&mut self) {
        let kinds = 2 + self.rng.below(6);
        let kinds: Vec<Event> = (0..kinds).filter_map(|_| self.pick(EVENTS)).collect();
        self.found();
        for recovery in 0..3 {
            self.keeps_percent = self.pick(&[100, 100, 40, 5]).unwrap();
            self.go_on(&kinds, 4);
            self.part();
            self.go_on(&kinds, 5);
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

    fn found(&mut self) {
        let cluster = ClusterId(7);
        self.run(Command::Found { cluster });
        self.copy_folder();
        for _ in 0..self.pick(&[3, 3, 4, 4, 5]).unwrap() {
            self.join();
        }
        self.newcomer = None;
        self.create();
        self.work(ALL_CHANGES);
    }

    /// With fewer events than that.
    fn go_on(&mut self, kinds: &[Event], events: u64) {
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
                self.copy_folder();
            }
        }
    }

    /// The leader changes rows, most processes hear of it, and clients write.
    pub fn work(&mut self, changes: u64) {
        if changes > 0 {
            self.lead(changes);
        }
        if changes == ALL_CHANGES && self.rng.percent(25) {
            self.help_out();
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
        self.demand_writes();
    }

    /// Some nodes may be cut off, perhaps with the manager whose folder is left. The others go on, and may not keep what they follow.
    fn part(&mut self) {
        for _ in 0..self.pick(&[0, 0, 1, 1, 2, 2, 3]).unwrap() {
            self.cut_off();
        }
        self.copy_folder();
        self.keeps_percent = self.pick(&[100, 20, 0, 0, 0]).unwrap();
        if self.rng.percent(60) {
            self.work(ALL_CHANGES);
        }
    }

    /// Those that have been started go on, and a person chooses where the rules cannot.
    fn end_failovers(&mut self) {
        for s in 0..self.stores.len() {
            if self.stores[s].life == Life::Waits {
                self.start(s);
            }
        }
        self.lead(2);
        for shard in self.shards() {
            self.choose(shard);
        }
        self.lead(ALL_CHANGES / 2);
        self.demand_writes();
    }

    /// A person gets going what stands still: by a choice, or by a lower minimum.
    fn help_out(&mut self) {
        for namespace in self.tables().namespaces().cloned().collect::<Vec<_>>() {
            self.choose(namespace.first_shard);
            if !self.tables().shards()[&namespace.first_shard].commits() && self.rng.percent(50) {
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

    pub fn copy_folder(&mut self) {
        self.folders.push(self.tables().clone());
    }
}
