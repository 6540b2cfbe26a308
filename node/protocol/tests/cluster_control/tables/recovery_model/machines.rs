//! Events that affect machines and networks. Each event returns `None` if it does not apply.
//!
//! In the model, a machine has one store, and `s` is its index in `World::stores`. A node is a name in the tables, and
//! gets another store when its machine is replaced.

use super::events::ALL_CHANGES;
use super::store::{Life, Store, index};
use super::world::World;

pub const SITES: [&str; 2] = ["eu", "us"];
/// Keeps store numbers to one digit in the trace.
const STORES_MAX: usize = 9;

impl World {
    pub fn pick_running(&mut self) -> Option<usize> {
        let leads = |world: &World, store: &Store| {
            let mut rows = world.tables().shards().values();
            rows.any(|row| row.primary.is_some() && row.primary == store.process())
        };
        match self.rng.percent(40) {
            true => self.pick_store(leads),
            false => self.pick_store(|_, store| store.process().is_some()),
        }
    }

    pub fn crash(&mut self) -> Option<()> {
        let s = self.pick_running()?;
        self.stores[s].end_process(Life::Stopped);
        self.trace_store(s, format_args!("crashes"));
        Some(())
    }

    /// Takes a primary down until another replica has taken over.
    pub fn change_primary(&mut self) -> Option<()> {
        let shard = self.pick(&self.shards())?;
        let s = index(self.tables().shard(shard)?.primary?.copy());
        self.stores[s].reaches_managers().then_some(())?;
        self.fail_somehow(s);
        // Let the leader make all row changes of the failover.
        self.work(ALL_CHANGES);
        if self.rng.percent(70) {
            self.come_back(s);
        }
        Some(())
    }

    pub fn restart(&mut self) -> Option<()> {
        let s = self.pick_store(|_, store| store.life != Life::Gone)?;
        self.start(s);
        Some(())
    }

    pub fn partition_store(&mut self) -> Option<()> {
        let s = self.pick_running()?;
        self.stores[s].is_partitioned = true;
        self.trace_store(s, format_args!("is cut off"));
        Some(())
    }

    pub fn isolate_from_managers(&mut self) -> Option<()> {
        let s = self.pick_running()?;
        self.stores[s].lacks_managers = true;
        self.trace_store(s, format_args!("reaches no managers"));
        Some(())
    }

    /// Picks a store that is down or partitioned, and calls `come_back` for it. If the store was replaced, its
    /// successor is failed first.
    pub fn bring_back(&mut self) -> Option<()> {
        let is_away = |it: &Store| it.process().is_none() || !it.reaches_managers();
        let s = self.pick_store(|_, it| it.life != Life::Gone && is_away(it))?;
        let name = self.stores[s].name.clone();
        let other = self.pick_store(|_, it| it.name == name && !is_away(it));
        if let Some(other) = other {
            self.fail_somehow(other);
        }
        self.come_back(s);
        Some(())
    }

    /// Reconnects store `s`, and starts its process if none runs.
    pub fn come_back(&mut self, s: usize) {
        if self.stores[s].life == Life::Gone {
            return;
        }
        if !self.stores[s].reaches_managers() {
            (self.stores[s].is_partitioned, self.stores[s].lacks_managers) = (false, false);
            self.trace_store(s, format_args!("reaches everybody again"));
        }
        self.process_heartbeats();
        if self.stores[s].process().is_none() {
            self.start(s);
        }
    }

    /// Crashes or partitions the store, so that the managers consider its node down.
    pub fn fail_somehow(&mut self, s: usize) {
        let store = &mut self.stores[s];
        if store.process().is_some() && store.reaches_managers() {
            let how = self.rng.below(3);
            match how {
                0 => store.end_process(Life::Stopped),
                1 => store.is_partitioned = true,
                _ => store.lacks_managers = true,
            }
            let how = ["crashes", "is cut off", "reaches no managers"][how as usize];
            self.trace_store(s, format_args!("{how}"));
        }
        self.process_heartbeats();
    }

    fn check_store_limit(&self) -> Option<()> {
        (self.stores.len() < STORES_MAX).then_some(())
    }

    pub fn join(&mut self) -> Option<()> {
        self.check_store_limit()?;
        let site = SITES[usize::from(self.rng.percent(30))];
        let s = self.add_store(format!("n{}", self.stores.len() + 1), site);
        self.trace_store(s, format_args!("is a new machine in {site}"));
        self.start(s);
        Some(())
    }

    /// Gives a node's name to another machine. The old machine may still run, or take over again.
    pub fn replace(&mut self) -> Option<()> {
        self.check_store_limit()?;
        let old = self.pick_store(|world, store| {
            let node = store.node.and_then(|node| world.tables().node(node));
            node.is_some_and(|node| node.store == store.id)
        })?;
        self.fail_somehow(old);
        let s = self.add_store(self.stores[old].name.clone(), self.stores[old].site);
        self.trace_store(s, format_args!("is a new machine"));
        self.start(s);
        if self.rng.percent(30) {
            self.work(ALL_CHANGES);
            // The surviving manager directory may name the new store. From here on, no node persists newer tables.
            self.snapshot_manager_dir();
            self.persist_percent = 0;
            self.fail_somehow(s);
            self.come_back(old);
        }
        Some(())
    }

    /// Treats a running store as damaged, and restarts its node with an empty store.
    pub fn set_aside(&mut self) -> Option<()> {
        let old = self.pick_running()?;
        let s = self.reset_store(old)?;
        self.process_heartbeats();
        self.start(s);
        Some(())
    }

    /// Retires (sets aside) a damaged store, and creates an empty store in its directory. Returns the new store's
    /// index.
    pub fn reset_store(&mut self, old: usize) -> Option<usize> {
        self.check_store_limit()?;
        self.stores[old].end_process(Life::Gone);
        let s = self.add_store(self.stores[old].name.clone(), self.stores[old].site);
        let [retired, new] = self.stores.get_disjoint_mut([old, s]).unwrap();
        new.fence = retired.fence;
        (new.node, new.persisted) = (retired.node, retired.persisted.clone());
        (new.is_partitioned, new.lacks_managers) = (retired.is_partitioned, retired.lacks_managers);
        self.trace_store(old, format_args!("is set aside for store {}", s + 1));
        Some(s)
    }
}
