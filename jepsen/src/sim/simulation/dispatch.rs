//! Passes each event and packet to the component that it is for, or defers it while that process is paused.

use super::Simulation;
use crate::sim::event::{CallResult, Event, Packet};
use crate::sim::network::Endpoint;
use understudy_protocol::shard::message::Message;

impl Simulation {
    pub(super) fn on_event(&mut self, event: Event) {
        if self.defer_if_paused(&event) {
            return;
        }
        match event {
            Event::Deliver { from, to, packet } => self.deliver(from, to, *packet),
            Event::Node { node, run, what } => self.hosts[node].on_event(run, what, &mut self.env),
            Event::StartNode { node } => self.hosts[node].start(&mut self.env),
            Event::Raft => self.managers.on_raft(&mut self.env),
            Event::Commit { manager, term } => {
                self.managers.on_commit(manager, term, &mut self.env);
            }
            Event::ManagerTick { manager, run } => {
                self.managers.on_tick(manager, run, &mut self.env);
            }
            Event::FormerTick => self.managers.on_former_tick(&mut self.env),
            Event::Client { client, wake } => {
                self.clients[client].on_wake(wake, &mut self.env, &mut self.history);
            }
            Event::FaultBegins { fault } => self.on_fault_due(fault),
            Event::FaultEnds { fault } => self.end_fault(fault),
            Event::AgentReports { node, report, more } => self.send_exit_report(node, report, more),
            Event::ConsiderForcing { fault } => self.consider_forcing(fault),
            Event::Program { number } => self.start_program(number),
            Event::Distribution(event) => {
                if let Some(distribution) = &mut self.distribution {
                    distribution.on_event(event, &mut self.env);
                }
            }
        }
    }

    /// Queues an event for a paused process, and returns whether it did.
    fn defer_if_paused(&mut self, event: &Event) -> bool {
        let (node, manager) = match event {
            // The agent is a separate process, which is not paused.
            Event::Deliver { packet, .. } if matches!(**packet, Packet::Restart(_)) => {
                return false;
            }
            Event::Deliver {
                to: Endpoint::Node(node),
                ..
            }
            | Event::Node { node, .. } => (Some(*node), None),
            Event::Deliver {
                to: Endpoint::Manager(manager),
                ..
            }
            | Event::ManagerTick { manager, .. }
            | Event::Commit { manager, .. } => (None, Some(*manager)),
            _ => return false,
        };
        if let Some(node) = node
            && self.hosts[node].is_paused()
        {
            self.hosts[node].defer(event.clone());
            return true;
        }
        manager.is_some_and(|manager| self.managers.defer_if_paused(manager, event))
    }

    fn deliver(&mut self, from: Endpoint, to: Endpoint, packet: Packet) {
        if matches!(from, Endpoint::Node(node) if !self.hosts[node].has_power) {
            return self
                .env
                .note(format_args!("{from} -> {to} LOST {}", packet.brief()));
        }
        self.env
            .note(format_args!("{from} -> {to} {}", packet.brief()));
        let may_grant = matches!(packet, Packet::HeartbeatResponse(_) | Packet::Tables(_));
        let witnessed = match &packet {
            Packet::Shard {
                shard,
                message: Message::Ack(ack),
            } => ack.beacon.map(|_| *shard),
            _ => None,
        };
        if let Packet::Answered {
            response: Ok(CallResult::Written(_)),
            ..
        } = &packet
        {
            let lease = self.managers.tables().settings().lease_longest;
            let leaderless_us = self
                .env
                .now_us()
                .saturating_sub(self.managers.last_quorum_us());
            self.env.statistics.without_managers += u64::from(leaderless_us > lease.0 * 2);
        }
        match to {
            Endpoint::Node(node) => {
                if let Packet::Restart(launch) = packet {
                    return self.on_restart_request(node, launch);
                }
                let from = match from {
                    Endpoint::Former(index) => Endpoint::Manager(index),
                    from => from,
                };
                self.hosts[node].on_packet(from, packet, &mut self.env);
            }
            Endpoint::Former(index) => {
                if let Endpoint::Node(node) = from {
                    let version = self.hosts[node].disk.tables_version;
                    self.managers
                        .on_former_packet(index, version, packet, &mut self.env);
                }
            }
            Endpoint::Manager(manager) => {
                self.managers
                    .on_packet(manager, from, packet, &mut self.env);
            }
            Endpoint::Client(client) => self.deliver_to_client(client, packet),
            Endpoint::Subscriber(_) | Endpoint::Publisher(_) | Endpoint::Relay(_) => {
                if let Some(distribution) = &mut self.distribution {
                    distribution.on_packet(from, to, packet, &mut self.env);
                }
            }
        }
        if may_grant {
            self.check_holders();
        }
        if let Some(shard) = witnessed {
            self.check_holders_of(shard);
        }
    }

    fn deliver_to_client(&mut self, client: usize, packet: Packet) {
        let Some(client) = self.clients.get_mut(client) else {
            if let Packet::Answered { call, response } = packet {
                self.trial.on_response(call, response);
            }
            return;
        };
        match packet {
            Packet::Answered { call, response } => {
                client.on_answered(call, response, &mut self.env, &mut self.history);
            }
            Packet::Located {
                call,
                shard,
                copies,
            } => {
                client.on_located(call, shard, copies, &mut self.env);
            }
            _ => {}
        }
    }
}
