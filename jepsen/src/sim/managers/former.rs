//! Managers whose tables differ from the cluster's: the new ones that a recovery creates, and the *former* ones from
//! before the recovery, which a single node reaches.
//!
//! The former managers are modelled as one controller that commits instantly. Their leader exits when it learns that a
//! node has seen newer tables.

use super::{Managers, TICK_US};
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::{Event, Packet};
use crate::sim::network::Endpoint;
use understudy_proto::{RequestId, Sequence};
use understudy_protocol::control::{Action, Controller, Input};
use understudy_protocol::tables::recovery::{Freshness, TablesVersion};
use understudy_protocol::tables::{Envelope, Tables};
use understudy_protocol::time::Instant;

#[derive(Debug)]
pub(super) struct Former {
    tables: Tables,
    controller: Controller,
}

impl Managers {
    /// Returns the tables in a manager's data directory that holds the first `permille` of the log.
    pub fn tables_at(&mut self, permille: u64, env: &mut Env) -> Tables {
        let commands = self.tables().applied() * permille / 1_000;
        let old = self
            .tables_check
            .replay(&self.log[..commands as usize], env);
        match old.cluster() {
            Some(_) => old,
            None => self.tables().clone(),
        }
    }

    /// Starts new managers with `tables` as their snapshot. All old managers must have been killed.
    pub fn replace(&mut self, tables: Tables, env: &mut Env) {
        self.log.truncate(tables.applied() as usize);
        self.tables_check.begin_with(&tables, env);
        for number in 0..self.members.len() {
            self.members[number].tables = tables.clone();
            self.restart(number, env);
        }
    }

    /// Starts the former managers, and routes the node's manager calls to them.
    pub fn start_former(&mut self, tables: Tables, node: usize, env: &mut Env) {
        env.note(format_args!("FORMER MANAGERS START beside n{}", node + 1));
        env.former_node = Some(node);
        let controller = Controller::new(self.control.clone());
        self.former = Some(Former { tables, controller });
        let term = self.term;
        self.control_former(0, Input::Elected { term }, env);
        self.control_former(0, Input::OwnTermApplied { term }, env);
        env.after(0, Event::FormerTick);
    }

    pub fn end_former(&mut self, env: &mut Env) {
        (self.former, env.former_node) = (None, None);
    }

    pub fn on_former_tick(&mut self, env: &mut Env) {
        if self.former.is_none() {
            return;
        }
        env.after(TICK_US, Event::FormerTick);
        let (sent, wall_ms) = (Instant(env.now_us()), wall_ms(env.now_us()));
        self.control_former(0, Input::QuorumAcked { sent }, env);
        self.control_former(0, Input::TablesChanged, env);
        self.control_former(0, Input::Tick { wall_ms }, env);
    }

    /// Handles a packet for the former managers. `seen` is the newest version of the tables that the sender has
    /// followed, which it reports with every call.
    pub fn on_former_packet(
        &mut self,
        manager: usize,
        seen: TablesVersion,
        packet: Packet,
        env: &mut Env,
    ) {
        let outdated = |former: &mut Former| former.tables.freshness(seen) != Freshness::Known;
        if self.former.take_if(outdated).is_some() {
            env.note(format_args!("FORMER MANAGERS END"));
        }
        if let Packet::Heartbeat(request) = packet {
            self.control_former(manager, Input::Heartbeat(request), env);
        }
    }

    /// Steps the former managers' controller. `manager` is the address at which they were called.
    fn control_former(&mut self, manager: usize, input: Input, env: &mut Env) {
        let Some(Former { tables, controller }) = &mut self.former else {
            return;
        };
        let mut actions = Vec::new();
        controller.step(Instant(env.now_us()), tables, input, &mut actions);
        for action in actions {
            match (action, env.former_node) {
                (Action::Propose(command), _) => {
                    self.sequence += 1;
                    let (client, sequence) = (self.client, Sequence(self.sequence));
                    let id = RequestId { client, sequence };
                    tables.apply(tables.applied() + 1, &Envelope { id, command });
                }
                (Action::RespondToHeartbeat(response), Some(node)) => {
                    let (from, to) = (Endpoint::Former(manager), Endpoint::Node(node));
                    env.send(from, to, Packet::HeartbeatResponse(response));
                }
                // The former managers reach no other node.
                _ => {}
            }
        }
    }
}
