//! A node's side of the probe `/safez`. The managers' leader decides, because the node's own tables may be stale, and
//! do not show the replicas that an empty store has yet to get.

use super::manager_client::ManagerClient;
use parking_lot::Mutex;
use std::sync::Arc;
use understudy_proto::ProcessId;
use understudy_protocol::control::{CHECK_GAP_MAX, SafetyQuery, SafetyScope};
use understudy_protocol::time::Instant;
use understudy_runtime::admin::{Admin, SAFETY_TIMEOUT, Verdict};
use understudy_runtime::clock;
use understudy_wire::manager_calls::{NodeRequest, NodeResponse};

pub(super) fn register(admin: &Admin, me: ProcessId, managers: Arc<ManagerClient>) {
    let check = Arc::new(SafetyCheck {
        me,
        managers,
        started_at: clock::now(),
        passed_at: Mutex::default(),
    });
    admin.set_safety_check(move || check.clone().run());
}

struct SafetyCheck {
    me: ProcessId,
    managers: Arc<ManagerClient>,
    started_at: Instant,
    passed_at: Mutex<Option<Instant>>,
}

impl SafetyCheck {
    async fn run(self: Arc<Self>) -> Verdict {
        let request = NodeRequest::Safety(self.query(clock::now()));
        match self.managers.call(&request, SAFETY_TIMEOUT).await {
            Ok(NodeResponse::Safety(obstacles)) if obstacles.is_empty() => {
                *self.passed_at.lock() = Some(clock::now());
                Ok(())
            }
            Ok(NodeResponse::Safety(obstacles)) => Err(obstacles.join("; ")),
            Ok(_) => Err("unexpected response type".to_string()),
            Err(failure) => Err(format!(
                "the managers do not confirm this node's copies: {}",
                failure.message
            )),
        }
    }

    fn query(&self, now: Instant) -> SafetyQuery {
        let passed_at = *self.passed_at.lock();
        let waited = now.since(passed_at.unwrap_or(self.started_at));
        let scope = match passed_at {
            None => SafetyScope::Returning(self.me),
            Some(_) if waited > CHECK_GAP_MAX => SafetyScope::Resuming(self.me),
            Some(_) => SafetyScope::Established(self.me),
        };
        SafetyQuery { scope, waited }
    }
}
