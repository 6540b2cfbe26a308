//! Models the managers from before a recovery coming back to life. Their leader is unaware of the recovery, and some
//! nodes send it heartbeats. A node that has applied the recovered tables must reject the former leader's leases.
//! Otherwise two groups of managers would grant leases.

use super::world::{Manager, Node, World};
use std::collections::BTreeSet;
use understudy_proto::ids::*;
use understudy_protocol::control::message::HeartbeatRequest;
use understudy_protocol::control::{Action, ControlSettings, Controller, Input};
use understudy_protocol::tables::recovery::Freshness;
use understudy_protocol::tables::{Envelope, Tables};

pub struct FormerManagers {
    manager: Manager,
    /// The nodes that reach only the former managers.
    pub reached_by: BTreeSet<NodeId>,
    term: u64,
    proposals: u64,
}

impl World {
    /// Starts the former managers with the tables that they had when they were lost.
    pub fn start_former_managers(&mut self, tables: Tables, reached_by: BTreeSet<NodeId>) {
        let manager = Manager {
            controller: Controller::new(ControlSettings::default()),
            reached: tables.applied() as usize,
            tables,
            partitioned: false,
        };
        let term = self.term + 1;
        let mut former = FormerManagers {
            manager,
            reached_by,
            term,
            proposals: 0,
        };
        former.input(self, Input::Elected { term });
        former.input(self, Input::OwnTermApplied { term });
        self.former = Some(former);
    }

    pub(super) fn step_former(&mut self) {
        if let Some(mut former) = self.former.take() {
            let sent = self.now;
            former.input(self, Input::QuorumAcked { sent });
            former.input(self, Input::TablesChanged);
            let wall_ms = super::world::WALL_MS + self.now.0 / 1_000;
            former.input(self, Input::Tick { wall_ms });
            self.former = Some(former);
        }
    }

    /// Delivers the heartbeat to the former managers if the node reaches only them, and returns whether it does.
    pub(super) fn send_to_former(
        &mut self,
        node: &mut Node,
        manager: NodeId,
        request: &HeartbeatRequest,
    ) -> bool {
        let id = node.process.node;
        let taken = self
            .former
            .take_if(|former| former.reached_by.contains(&id));
        let Some(mut former) = taken else {
            return false;
        };
        if former.manager.tables.freshness(node.seen) != Freshness::Known {
            return true;
        }
        let now = self.local(node);
        for action in former.input(self, Input::Heartbeat(request.clone())) {
            if let Action::RespondToHeartbeat(response) = action {
                node.control.on_response(now, manager, response);
            }
        }
        self.former = Some(former);
        true
    }
}

impl FormerManagers {
    fn input(&mut self, world: &World, input: Input) -> Vec<Action> {
        let Manager {
            controller, tables, ..
        } = &mut self.manager;
        let mut out = Vec::new();
        controller.step(world.now, tables, input, &mut out);
        for action in &out {
            if let Action::Propose(command) = action {
                self.proposals += 1;
                let id = RequestId {
                    client: ClientId::from_parts(1, 1_000 + u128::from(self.term)),
                    sequence: Sequence(self.proposals),
                };
                let command = command.clone();
                tables.apply(tables.applied() + 1, &Envelope { id, command });
            }
        }
        out
    }
}
