//! Everything is stopped in good order, as before a move or an update, and started again: what was acknowledged is on all copies, so
//! whoever comes back first may lead, and nothing is cut off.

use super::simulation::Simulation;
use crate::dice::{Dice, Purpose};
use std::collections::BTreeMap;
use understudy_proto::{CopyId, Epoch, ShardId};

/// The clients work for so long before.
const WORK_US: u64 = 1_000_000;
/// Between two looks.
const LOOK_US: u64 = 5_000;
/// All have ended by then: what a node may take, and a little.
const ENDED_US: u64 = 7_000_000;

#[derive(Clone, Debug)]
pub struct StopAll {
    /// The last node is told so much later than the first; less than a second.
    pub apart_us: u64,
    /// The managers end meanwhile, so that nobody can take over.
    pub managers_too: bool,
    /// The last one starts so much later than the first.
    pub back_us: u64,
}

impl StopAll {
    pub fn draw(dice: &mut Dice) -> StopAll {
        StopAll {
            apart_us: *dice.pick(&[1, 50_000, 300_000, 900_000]),
            managers_too: dice.permille(400),
            back_us: *dice.pick(&[1, 1_000_000, 5_000_000]),
        }
    }
}

impl Simulation {
    pub(super) fn stop_all(&mut self, stop: &StopAll) {
        self.wake_clients();
        self.run_until(self.env.now_us() + WORK_US);
        self.env.note(format_args!("EVERYTHING STOPS"));
        self.disturbances.everything(self.env.now_us() + ENDED_US);
        let mut dice = Dice::new(self.env.seed, Purpose::Stops, 0);
        let began_us = self.env.now_us();
        let told = (0..self.hosts.len()).map(|node| (began_us + dice.below(stop.apart_us), node));
        let mut told: Vec<(u64, usize)> = told.collect();
        told.sort_unstable();
        let managers_us = began_us + dice.below(stop.apart_us);
        let mut managers = stop.managers_too;
        let mut epochs = BTreeMap::new();
        while self.hosts.iter().any(|host| host.process.is_some())
            && self.env.now_us() < began_us + ENDED_US
            && !self.is_over()
        {
            while let Some((_, node)) = told.first().filter(|(at, _)| *at <= self.env.now_us()) {
                self.hosts[*node].stop(&mut self.env);
                told.remove(0);
            }
            if managers && managers_us <= self.env.now_us() {
                managers = false;
                (0..self.managers.count()).for_each(|m| self.managers.kill(m, &mut self.env));
            }
            self.run_until(self.env.now_us() + LOOK_US);
            if stop.managers_too {
                epochs.extend(self.epochs_known());
            }
        }
        if !self.is_over() {
            self.nothing_is_cut_off(&epochs);
        }
        self.start_all(stop, &mut dice);
        self.disturbances
            .everything(self.env.now_us() + stop.back_us);
    }

    /// The epoch of the newest row that each copy has heard of.
    fn epochs_known(&self) -> Vec<((ShardId, CopyId), Epoch)> {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let known = processes.flat_map(|process| {
            self.all_shards().filter_map(|shard| {
                let row = process.replica(shard)?.assignment()?;
                Some(((shard, process.id()?.copy()), row.epoch))
            })
        });
        known.collect()
    }

    /// Managers that end with the nodes may not have told every copy of their last promotion. Such a copy follows nobody.
    fn nothing_is_cut_off(&mut self, epochs: &BTreeMap<(ShardId, CopyId), Epoch>) {
        let shards: Vec<_> = self.all_shards().collect();
        for shard in shards {
            let was_told = |copy, epoch| epochs.get(&(shard, copy)).is_none_or(|it| *it >= epoch);
            let checked = self.env.invariants.on_all_stopped(shard, was_told);
            self.env.check(checked);
        }
    }

    fn start_all(&mut self, stop: &StopAll, dice: &mut Dice) {
        if stop.managers_too {
            (0..self.managers.count()).for_each(|m| self.managers.restart(m, &mut self.env));
        }
        for host in &mut self.hosts {
            host.held_down -= 1;
            let (node, at_us) = (host.number, dice.below(stop.back_us));
            self.env
                .after(at_us, super::event::Event::StartNode { node });
        }
    }
}
