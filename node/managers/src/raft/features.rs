//! Polls the feature levels that the managers' versions support. The leader's controller raises the cluster's feature level by them.

use super::inbox::Event;
use super::member::Manager;
use super::probe::{ProbeResult, Prober};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use understudy_proto::NodeId;
use understudy_protocol::control::Input;
use understudy_protocol::features::FeatureLevel;

const PAUSE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs until the group or the control task stops.
pub(super) async fn poll_feature_levels(prober: Prober, control: mpsc::WeakSender<Event>) {
    while !prober.member.has_stopped() {
        if prober.member.leader().here {
            let levels = feature_levels(&prober).await;
            let Some(control) = control.upgrade() else {
                return;
            };
            // If the inbox is full, the next poll delivers the levels.
            let _ = control.try_send(Event::Input(Box::new(Input::ManagerLevels(levels))));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// A manager that does not respond has `None`.
async fn feature_levels(prober: &Prober) -> BTreeMap<NodeId, Option<FeatureLevel>> {
    let managers = prober.member.managers().into_iter();
    let probing = managers.map(|manager| async move {
        let level = feature_level(prober, &manager).await;
        (NodeId(manager.id), level)
    });
    join_all(probing).await.into_iter().collect()
}

async fn feature_level(prober: &Prober, manager: &Manager) -> Option<FeatureLevel> {
    if manager.id == prober.member.id() {
        return Some(FeatureLevel::KNOWN);
    }
    let probing = prober.probe_manager(manager.id, &manager.node, PROBE_TIMEOUT);
    match probing.await {
        ProbeResult::Manager(greeting) => Some(FeatureLevel::from_wire(greeting.feature_level)),
        ProbeResult::OlderManager => Some(FeatureLevel::RELEASED),
        _ => None,
    }
}
