//! Ends faults: each one when its time is over, and all that remain when the cluster heals.

use super::forced_promotion::ForcedPromotion;
use crate::sim::network::{Endpoint, Link, Noise};
use crate::sim::simulation::Simulation;

/// The action that ends a fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Undo {
    StartNodes(Vec<usize>),
    RestartNode(usize),
    StartManager(usize),
    ResumeNode(usize),
    ResumeManager(usize),
    Reconnect(Vec<Link>),
    /// Reconnects the links. The `lossy` ones then lose packets until the cluster heals.
    ReconnectLossy {
        links: Vec<Link>,
        lossy: Vec<Link>,
        loss_permille: u32,
    },
    /// Reconnects the links and makes this manager the leader.
    ReconnectAndElect(Vec<Link>, usize),
    RemoveNoise(Noise),
    RemoveLoss(Vec<Link>),
    Undrain(usize),
    Unhang(usize),
    StartOldMachine(usize),
    FreeSpace(usize),
    SpeedUp(Endpoint, Endpoint, u64),
    Reopen(usize),
    All(Vec<Undo>),
    /// Reconnects the links. Then the shard's other replicas crash, and the operator forces the promotion of the
    /// remaining one.
    ReconnectAndForce(Vec<Link>, ForcedPromotion),
    /// Starts the nodes, with empty disks if the fault loses their stores.
    StartOrLose(Vec<usize>, ForcedPromotion),
}

impl Simulation {
    pub(in crate::sim) fn end_fault(&mut self, number: usize) {
        if let Some(undo) = self.undos.remove(&number) {
            self.env.note(format_args!("FAULT {number} ENDS"));
            let promotion = match &undo {
                Undo::ReconnectAndForce(_, forcing) => Some(forcing.clone()),
                _ => None,
            };
            self.finish_fault(number, undo);
            if let Some(forcing) = promotion {
                self.crash_others(number, forcing);
            }
        }
    }

    fn finish_fault(&mut self, number: usize, undo: Undo) {
        self.check_failover(number);
        self.disturbances.on_fault_end(&undo, self.env.now_us());
        self.undo(undo);
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::All(undos) => undos.into_iter().for_each(|undo| self.undo(undo)),
            Undo::StartNodes(nodes) => {
                for node in nodes {
                    self.hosts[node].held_down -= 1;
                    self.hosts[node].start(&mut self.env);
                }
            }
            Undo::RestartNode(node) => {
                self.hosts[node].kill(&mut self.env);
                self.undo(Undo::StartNodes(vec![node]));
            }
            Undo::StartManager(manager) => self.managers.restart(manager, &mut self.env),
            Undo::ResumeNode(node) => self.hosts[node].resume(&mut self.env),
            Undo::ResumeManager(manager) => self.managers.resume(manager, &mut self.env),
            Undo::ReconnectLossy {
                links,
                lossy,
                loss_permille,
            } => {
                self.undo(Undo::Reconnect(links));
                self.make_lossy(lossy, loss_permille);
            }
            Undo::ReconnectAndElect(pairs, manager) => {
                self.undo(Undo::Reconnect(pairs));
                self.managers.make_leader(manager, &mut self.env);
            }
            Undo::StartOrLose(nodes, forcing) => {
                self.destroy_stores(&nodes, &forcing);
                self.undo(Undo::StartNodes(nodes));
            }
            Undo::Reconnect(pairs) | Undo::ReconnectAndForce(pairs, _) => {
                for (from, to) in pairs {
                    self.env.network.reconnect(from, to);
                }
            }
            Undo::RemoveLoss(pairs) => {
                for (one, other) in pairs {
                    self.env.network.set_flaky(one, other, None);
                }
            }
            Undo::Undrain(node) => self.drain(node, false),
            Undo::RemoveNoise(noise) => self.env.network.remove_noise(noise),
            Undo::StartOldMachine(node) => {
                if self.may_lose_store(node) {
                    self.hosts[node].start_old_machine(&mut self.env);
                }
            }
            Undo::FreeSpace(node) => self.hosts[node].free_space(),
            Undo::SpeedUp(from, to, delay_us) => self.env.network.speed_up(from, to, delay_us),
            Undo::Unhang(node) => self.hosts[node].unhang(&mut self.env),
            Undo::Reopen(node) => self.hosts[node].reopen(&mut self.env),
        }
    }

    /// Ends all faults and repairs the network.
    pub(in crate::sim) fn heal(&mut self) {
        self.env.note(format_args!("HEAL"));
        for (number, undo) in std::mem::take(&mut self.undos) {
            self.finish_fault(number, undo);
        }
        self.env.network.heal();
        for host in &mut self.hosts {
            host.disk.slow_us = 0;
            host.process.iter_mut().for_each(|process| process.heal());
        }
        self.end_slow_phase();
        self.healed = true;
    }

    /// Cancels all drains.
    pub(in crate::sim) fn undrain_all(&mut self) {
        let drained: Vec<usize> = (0..self.hosts.len())
            .filter(|node| {
                let replica = self.env.replica_at(*node);
                let entry = replica.and_then(|replica| self.managers.tables().node(replica.node));
                entry.is_some_and(|entry| entry.drain)
            })
            .collect();
        for node in drained {
            self.drain(node, false);
        }
    }
}
