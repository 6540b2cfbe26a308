//! Models callers without their own client id, as over HTTP: a node acts as their gateway and numbers all their writes
//! as those of one client. A write's dedup entry may therefore be deleted before its response arrives.
//! `shard/forwarding.rs` decides what the node does then.

use super::Client;
use super::requests::PreparedStep;
use crate::sim::env::{Env, wall_ms};
use crate::sim::history::{EventKind, History};
use crate::sim::workload::Step;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::shard::forwarding::{after_retry, needs_new_id};

impl Client {
    /// Loads the shared client id and sequence number before a request is numbered.
    pub(super) fn load_shared_id(&mut self, env: &Env) {
        let Some(last) = env.gateway.filter(|_| self.shares_id) else {
            return;
        };
        if last.client != self.id {
            self.last = None;
        }
        (self.id, self.sequence) = (last.client, last.sequence.0);
    }

    /// Stores the shared client id and sequence number after a request was numbered or a new session began.
    pub(super) fn store_shared_id(&self, env: &mut Env) {
        if self.shares_id {
            let (client, sequence) = (self.id, Sequence(self.sequence));
            env.gateway = Some(RequestId { client, sequence });
        }
    }

    /// Returns true if the write is resent under a new id. Nothing may ever run under the old id then.
    pub(super) fn retry_with_new_id(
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
        let refusal = match task.may_have_run {
            true => after_retry(refusal.clone()),
            false => refusal.clone(),
        };
        if !needs_new_id(&refusal) {
            return false;
        }
        let refused = request.id;
        let checked = env.invariants.on_resent(task.shard, refused);
        env.check(checked);
        (self.redo, self.last) = (Some(task.step.clone()), None);
        let reason = Some(refusal.reason.to_string());
        self.record(env, history, EventKind::Failed, reason, None);
        if let Some(last) = env.gateway.filter(|last| last.client == refused.client) {
            let now_ms = wall_ms(env.now_us());
            let client = ClientId::from_parts(now_ms, self.rng.next_u128() >> 54);
            env.gateway = Some(RequestId { client, ..last });
        }
        self.end_step(env);
        true
    }
}
