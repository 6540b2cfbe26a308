//! Stops the whole cluster gracefully, as before a move or an upgrade, and starts it again. Every acknowledged write
//! must then be on all replicas, so that whichever returns first can become primary without losing records.

use super::simulation::Simulation;
use crate::rng::{Purpose, SeededRng};
use std::collections::BTreeMap;
use understudy_proto::{Epoch, ReplicaId, ShardId};

/// The time for which the clients work beforehand.
const WORK_US: u64 = 1_000_000;
/// The interval between two checks.
const POLL_US: u64 = 5_000;
/// All processes have exited after this time, which is a node's shutdown timeout plus a margin.
const EXIT_US: u64 = 7_000_000;

#[derive(Clone, Debug)]
pub struct StopAll {
    /// The spread of the nodes' stop signals, less than a second.
    pub apart_us: u64,
    /// True if the managers stop too, so that no failover is possible.
    pub managers_too: bool,
    /// The spread of the nodes' restarts.
    pub back_us: u64,
}

impl StopAll {
    pub fn draw(rng: &mut SeededRng) -> StopAll {
        StopAll {
            apart_us: *rng.pick(&[1, 50_000, 300_000, 900_000]),
            managers_too: rng.permille(400),
            back_us: *rng.pick(&[1, 1_000_000, 5_000_000]),
        }
    }
}

impl Simulation {
    pub(super) fn stop_all(&mut self, stop: &StopAll) {
        self.wake_clients();
        self.run_into_growth(self.env.now_us() + WORK_US);
        self.env.note(format_args!("EVERYTHING STOPS"));
        self.disturbances.disturb_all(self.env.now_us() + EXIT_US);
        let mut rng = SeededRng::new(self.env.seed, Purpose::Stops, 0);
        let began_us = self.env.now_us();
        let signals = (0..self.hosts.len()).map(|node| (began_us + rng.below(stop.apart_us), node));
        let mut signals: Vec<(u64, usize)> = signals.collect();
        signals.sort_unstable();
        let managers_us = began_us + rng.below(stop.apart_us);
        let mut kill_managers = stop.managers_too;
        let mut epochs = BTreeMap::new();
        while self.hosts.iter().any(|host| host.process.is_some())
            && self.env.now_us() < began_us + EXIT_US
            && !self.is_over()
        {
            while let Some((_, node)) = signals.first().filter(|(at, _)| *at <= self.env.now_us()) {
                self.hosts[*node].stop(&mut self.env);
                signals.remove(0);
            }
            if kill_managers && managers_us <= self.env.now_us() {
                kill_managers = false;
                (0..self.managers.count()).for_each(|m| self.managers.kill(m, &mut self.env));
            }
            self.run_for(POLL_US);
            if stop.managers_too {
                epochs.extend(self.epochs_known());
            }
        }
        if !self.is_over() {
            self.check_all_replicated(&epochs);
        }
        self.start_all(stop, &mut rng);
        self.disturbances
            .disturb_all(self.env.now_us() + stop.back_us);
    }

    /// Returns the newest epoch that each replica knows of.
    fn epochs_known(&self) -> Vec<((ShardId, ReplicaId), Epoch)> {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let known = processes.flat_map(|process| {
            self.all_shards().filter_map(|shard| {
                let row = process.replica(shard).and_then(|it| it.assignment());
                // A node that has not learned of a switch knows no epoch of the children.
                let unknown = (self.env.growths.switches > 0).then_some(Epoch::ZERO);
                let epoch = row.map(|row| row.epoch).or(unknown)?;
                Some(((shard, process.id()?.copy()), epoch))
            })
        });
        known.collect()
    }

    /// Checks that no replica lacks an acknowledged write. Managers that stop with the nodes may not have announced
    /// their last promotion to every replica. Such a replica follows no primary, and is exempt.
    fn check_all_replicated(&mut self, epochs: &BTreeMap<(ShardId, ReplicaId), Epoch>) {
        let shards: Vec<_> = self.all_shards().collect();
        for shard in shards {
            let knows_epoch =
                |replica, epoch| epochs.get(&(shard, replica)).is_none_or(|it| *it >= epoch);
            let checked = self.env.invariants.on_all_stopped(shard, knows_epoch);
            self.env.check(checked);
        }
    }

    fn start_all(&mut self, stop: &StopAll, rng: &mut SeededRng) {
        if stop.managers_too {
            (0..self.managers.count()).for_each(|m| self.managers.restart(m, &mut self.env));
        }
        for host in &mut self.hosts {
            host.held_down -= 1;
            let (node, at_us) = (host.number, rng.below(stop.back_us));
            self.env
                .after(at_us, super::event::Event::StartNode { node });
        }
    }
}
