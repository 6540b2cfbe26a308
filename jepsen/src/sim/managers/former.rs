//! Managers with other tables than the cluster's: those that a recovery makes, and those from before it, which one node reaches.
//!
//! The former ones are a group that agrees at once, so one controller stands for them. Their leader ends when it hears that somebody has
//! seen later tables.

use super::{Managers, TICK_US};
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::{Event, Packet};
use crate::sim::network::Endpoint;
use understudy_proto::{RequestId, Sequence};
use understudy_protocol::control::{Action, Controller, Input};
use understudy_protocol::tables::recovery::{Seen, TablesVersion};
use understudy_protocol::tables::{Envelope, Tables};
use understudy_protocol::time::Instant;

#[derive(Debug)]
pub(super) struct Former {
    tables: Tables,
    controller: Controller,
}

impl Managers {
    /// The tables in a manager's folder that has so many thousandths of the log.
    pub fn folder(&mut self, permille: u64, env: &mut Env) -> Tables {
        let commands = self.tables().applied() * permille / 1_000;
        let old = self
            .tables_check
            .replay(&self.log[..commands as usize], env);
        match old.cluster() {
            Some(_) => old,
            None => self.tables().clone(),
        }
    }

    /// All were killed. New ones begin with these tables, as from a snapshot.
    pub fn replace(&mut self, tables: Tables, env: &mut Env) {
        self.log.truncate(tables.applied() as usize);
        self.tables_check.begin_with(&tables, env);
        for number in 0..self.members.len() {
            self.members[number].tables = tables.clone();
            self.restart(number, env);
        }
    }

    /// From now on the node's calls to managers go there.
    pub fn start_former(&mut self, tables: Tables, node: usize, env: &mut Env) {
        env.note(format_args!("FORMER MANAGERS START beside n{}", node + 1));
        env.asks_former = Some(node);
        let controller = Controller::new(self.control.clone());
        self.former = Some(Former { tables, controller });
        let term = self.term;
        self.control_former(0, Input::Elected { term }, env);
        self.control_former(0, Input::OwnTermApplied { term }, env);
        env.after(0, Event::FormerTick);
    }

    pub fn end_former(&mut self, env: &mut Env) {
        (self.former, env.asks_former) = (None, None);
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

    /// `seen`: the newest tables that the sender ever followed, which it tells with every call.
    pub fn on_former_packet(
        &mut self,
        manager: usize,
        seen: TablesVersion,
        packet: Packet,
        env: &mut Env,
    ) {
        let outdated = |former: &mut Former| former.tables.judge(seen) != Seen::Known;
        if self.former.take_if(outdated).is_some() {
            env.note(format_args!("FORMER MANAGERS END"));
        }
        if let Packet::Heartbeat(request) = packet {
            self.control_former(manager, Input::Heartbeat(request), env);
        }
    }

    /// `manager`: at whose address they were asked.
    fn control_former(&mut self, manager: usize, input: Input, env: &mut Env) {
        let Some(Former { tables, controller }) = &mut self.former else {
            return;
        };
        let mut actions = Vec::new();
        controller.step(Instant(env.now_us()), tables, input, &mut actions);
        for action in actions {
            match (action, env.asks_former) {
                (Action::Propose(command), _) => {
                    self.sequence += 1;
                    let (client, sequence) = (self.client, Sequence(self.sequence));
                    let id = RequestId { client, sequence };
                    tables.apply(tables.applied() + 1, &Envelope { id, command });
                }
                (Action::AnswerHeartbeat(answer), Some(node)) => {
                    let (from, to) = (Endpoint::Former(manager), Endpoint::Node(node));
                    env.send(from, to, Packet::HeartbeatAnswer(answer));
                }
                // They reach nobody else.
                _ => {}
            }
        }
    }
}
