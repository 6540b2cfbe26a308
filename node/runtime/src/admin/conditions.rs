//! Health conditions: named problems that block this process or exist elsewhere in the cluster, each with a reason.
//!
//! A condition may be raised repeatedly, and stays until it is cleared. It is logged when it is raised, when the reason
//! of a blocking condition changes, and when it is cleared.

use super::Readiness;
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tokio::sync::watch;

/// One health problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// One sentence without a final period: the problem, and the remedy if that is not obvious.
    pub why: String,
    /// Whether the problem makes this process not ready.
    pub blocking: bool,
}

/// The life-cycle stage and the conditions of the process, which together decide its readiness.
pub(super) struct Conditions {
    state: Mutex<ConditionState>,
    readiness: watch::Sender<Readiness>,
    /// A gauge per condition: 1 while it is raised, then 0.
    gauges: Family<Vec<(&'static str, &'static str)>, Gauge>,
}

struct ConditionState {
    stage: Readiness,
    raised: BTreeMap<&'static str, Condition>,
}

impl Conditions {
    pub(super) fn new(stage: Readiness, registry: &mut Registry) -> Conditions {
        let gauges = Family::default();
        registry.register(
            "condition",
            "1 while the process reports the named health problem. /status gives the reason",
            gauges.clone(),
        );
        Conditions {
            readiness: watch::Sender::new(stage.clone()),
            state: Mutex::new(ConditionState {
                stage,
                raised: BTreeMap::new(),
            }),
            gauges,
        }
    }

    pub(super) fn set_stage(&self, stage: Readiness) {
        let mut state = self.state.lock();
        state.stage = stage;
        self.publish(&state);
    }

    pub(super) fn set(&self, name: &'static str, condition: Condition) {
        let mut state = self.state.lock();
        let previous = state.raised.get(name);
        if previous == Some(&condition) {
            return;
        }
        let why = &condition.why;
        match condition.blocking {
            true => {
                tracing::warn!(condition = name, %why, "health check failed: process is not ready")
            }
            // The reason changes often while the cluster recovers step by step. The status page shows each change.
            false if previous.is_some_and(|previous| !previous.blocking) => {}
            false => tracing::warn!(condition = name, %why, "health check degraded"),
        }
        state.raised.insert(name, condition);
        self.gauges.get_or_create(&vec![("name", name)]).set(1);
        self.publish(&state);
    }

    pub(super) fn clear(&self, name: &'static str) {
        let mut state = self.state.lock();
        if state.raised.remove(name).is_some() {
            tracing::info!(condition = name, "health check recovered");
            self.gauges.get_or_create(&vec![("name", name)]).set(0);
            self.publish(&state);
        }
    }

    pub(super) fn readiness(&self) -> Readiness {
        self.readiness.borrow().clone()
    }

    pub(super) fn changes(&self) -> watch::Receiver<Readiness> {
        self.readiness.subscribe()
    }

    pub(super) fn to_json(&self) -> Value {
        let state = self.state.lock();
        let named = state.raised.iter().map(|(name, condition)| {
            let value = json!({ "why": condition.why, "hinders": condition.blocking });
            (name.to_string(), value)
        });
        Value::Object(named.collect())
    }

    /// Publishes the readiness. Called under the lock, so that an older state cannot overwrite a newer one.
    fn publish(&self, state: &ConditionState) {
        let readiness = state.readiness();
        self.readiness.send_if_modified(|current| {
            let changed = *current != readiness;
            *current = readiness;
            changed
        });
    }
}

impl ConditionState {
    fn readiness(&self) -> Readiness {
        let blocking = self.raised.values().filter(|condition| condition.blocking);
        let mut reasons: Vec<&str> = blocking.map(|condition| condition.why.as_str()).collect();
        if let Readiness::NotReady(why) = &self.stage {
            reasons.insert(0, why);
        }
        match reasons.is_empty() {
            true => Readiness::Ready,
            false => Readiness::NotReady(reasons.join("; ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::{Admin, Readiness};

    fn not_ready(why: &str) -> Readiness {
        Readiness::NotReady(why.to_string())
    }

    #[test]
    fn a_process_is_ready_when_its_role_is_and_nothing_blocks_it() {
        let admin = Admin::default();
        assert_eq!(admin.readiness(), not_ready("starting"));
        admin.set_blocking("disk", "the disk is full");
        assert_eq!(admin.readiness(), not_ready("starting; the disk is full"));
        admin.set_readiness(Readiness::Ready);
        assert_eq!(admin.readiness(), not_ready("the disk is full"));
        admin.set_warning("copies", "shard 7 has one copy of 3");
        admin.clear("disk");
        assert_eq!(admin.readiness(), Readiness::Ready);
        assert_eq!(
            admin.inner.conditions.to_json(),
            serde_json::json!({ "copies": { "why": "shard 7 has one copy of 3", "hinders": false } })
        );
    }

    #[test]
    fn watchers_wake_only_when_the_readiness_changes() {
        let admin = Admin::default();
        admin.set_readiness(Readiness::Ready);
        let mut changes = admin.readiness_changes();
        admin.set_warning("copies", "shard 7 has one copy of 3");
        admin.clear("disk");
        assert!(!changes.has_changed().expect("the admin is there"));
        admin.set_blocking("disk", "the disk is full");
        assert!(changes.has_changed().expect("the admin is there"));
        assert_eq!(*changes.borrow_and_update(), not_ready("the disk is full"));
    }
}
