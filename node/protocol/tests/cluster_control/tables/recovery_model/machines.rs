//! What happens to machines and networks. Each event gives `None` if it does not fit.

use super::events::ALL_CHANGES;
use super::store::{Life, Store, index};
use super::world::World;

pub const SITES: [&str; 2] = ["eu", "us"];
/// Their numbers are shown by one digit.
const STORES_MAX: usize = 9;

impl World {
    pub fn running(&mut self) -> Option<usize> {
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
        let s = self.running()?;
        self.stores[s].end_process(Life::Stopped);
        self.say_of(s, format_args!("crashes"));
        Some(())
    }

    /// The primary is away until another has taken over.
    pub fn change_primary(&mut self) -> Option<()> {
        let shard = self.pick(&self.shards())?;
        let s = index(self.tables().shard(shard)?.primary?.copy());
        self.stores[s].reaches_managers().then_some(())?;
        self.fail_somehow(s);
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

    pub fn cut_off(&mut self) -> Option<()> {
        let s = self.running()?;
        self.stores[s].is_cut_off = true;
        self.say_of(s, format_args!("is cut off"));
        Some(())
    }

    pub fn deafen(&mut self) -> Option<()> {
        let s = self.running()?;
        self.stores[s].is_deaf = true;
        self.say_of(s, format_args!("reaches no managers"));
        Some(())
    }

    /// A machine that was replaced takes its place again only if its successor is down.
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

    pub fn come_back(&mut self, s: usize) {
        if self.stores[s].life == Life::Gone {
            return;
        }
        if !self.stores[s].reaches_managers() {
            (self.stores[s].is_cut_off, self.stores[s].is_deaf) = (false, false);
            self.say_of(s, format_args!("reaches everybody again"));
        }
        self.hear();
        if self.stores[s].process().is_none() {
            self.start(s);
        }
    }

    /// So that the managers take its node for down.
    pub fn fail_somehow(&mut self, s: usize) {
        let store = &mut self.stores[s];
        if store.process().is_some() && store.reaches_managers() {
            let how = self.rng.below(3);
            match how {
                0 => store.end_process(Life::Stopped),
                1 => store.is_cut_off = true,
                _ => store.is_deaf = true,
            }
            let how = ["crashes", "is cut off", "reaches no managers"][how as usize];
            self.say_of(s, format_args!("{how}"));
        }
        self.hear();
    }

    fn has_room(&self) -> Option<()> {
        (self.stores.len() < STORES_MAX).then_some(())
    }

    pub fn join(&mut self) -> Option<()> {
        self.has_room()?;
        let site = SITES[usize::from(self.rng.percent(30))];
        let s = self.add_store(format!("n{}", self.stores.len() + 1), site);
        self.say_of(s, format_args!("is a new machine in {site}"));
        self.start(s);
        Some(())
    }

    /// Another machine gets the name of a node. The old one may still run, or take its place again.
    pub fn replace(&mut self) -> Option<()> {
        self.has_room()?;
        let old = self.pick_store(|world, store| {
            let node = store.node.and_then(|node| world.tables().node(node));
            node.is_some_and(|node| node.store == store.id)
        })?;
        self.fail_somehow(old);
        let s = self.add_store(self.stores[old].name.clone(), self.stores[old].site);
        self.say_of(s, format_args!("is a new machine"));
        self.start(s);
        if self.rng.percent(30) {
            self.work(ALL_CHANGES);
            self.copy_folder();
            self.keeps_percent = 0;
            self.fail_somehow(s);
            self.come_back(old);
        }
        Some(())
    }

    pub fn set_aside(&mut self) -> Option<()> {
        let old = self.running()?;
        let s = self.begin_empty(old)?;
        self.hear();
        self.start(s);
        Some(())
    }

    /// The store is damaged, and its folder gets another.
    pub fn begin_empty(&mut self, old: usize) -> Option<usize> {
        self.has_room()?;
        self.stores[old].end_process(Life::Gone);
        let s = self.add_store(self.stores[old].name.clone(), self.stores[old].site);
        let [was, new] = self.stores.get_disjoint_mut([old, s]).unwrap();
        (new.node, new.kept, new.registered) = (was.node, was.kept.clone(), was.registered);
        (new.is_cut_off, new.is_deaf) = (was.is_cut_off, was.is_deaf);
        new.is_unheard_of = was.is_unheard_of;
        self.say_of(old, format_args!("is set aside for store {}", s + 1));
        Some(s)
    }
}
