//! Callers without ids of their own, as over HTTP: a node numbers the writes of them all as those of one client. So the outcome of a write
//! may be forgotten before its answer has arrived. What the node then does is decided by `shard/forwarding.rs`.

use super::Client;
use super::requests::PreparedStep;
use crate::sim::env::{Env, wall_ms};
use crate::sim::history::{EventKind, History};
use crate::sim::workload::Step;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::shard::forwarding::{after_repeat, needs_another_id};

impl Client {
    /// Before it numbers a request.
    pub(super) fn take_shared_id(&mut self, env: &Env) {
        let Some(last) = env.gateway.filter(|_| self.shares_id) else {
            return;
        };
        if last.client != self.id {
            self.last = None;
        }
        (self.id, self.sequence) = (last.client, last.sequence.0);
    }

    /// After it did, or began another session.
    pub(super) fn share_id(&self, env: &mut Env) {
        if self.shares_id {
            let (client, sequence) = (self.id, Sequence(self.sequence));
            env.gateway = Some(RequestId { client, sequence });
        }
    }

    /// True: the write is sent again under another id, and nothing under the old one may ever run.
    pub(super) fn takes_another_id(
        &mut self,
        refusal: &Failure,
        env: &mut Env,
        history: &mut History,
    ) -> bool {
        let Some(task) = self.task.as_ref().filter(|_| self.shares_id) else {
            return false;
        };
        let (Step::Update { .. }, PreparedStep::Write { request, .. }) =
            (&task.step, &task.prepared)
        else {
            return false;
        };
        let refusal = match task.open {
            true => after_repeat(refusal.clone()),
            false => refusal.clone(),
        };
        if !needs_another_id(&refusal) {
            return false;
        }
        let refused = request.id;
        let checked = env.invariants.on_sent_anew(task.shard, refused);
        env.check(checked);
        (self.anew, self.last) = (Some(task.step.clone()), None);
        let why = Some(refusal.reason.to_string());
        self.record(env, history, EventKind::Failed, why, None);
        if let Some(last) = env.gateway.filter(|last| last.client == refused.client) {
            let now_ms = wall_ms(env.now_us());
            let client = ClientId::from_parts(now_ms, self.dice.wide() >> 54);
            env.gateway = Some(RequestId { client, ..last });
        }
        self.close(env);
        true
    }
}
