//! Polls the feature levels that the managers' versions support. The leader's controller raises the cluster's feature level by them.
//! The responses also have the managers' wall clocks, for the status.

use super::inbox::Event;
use super::member::Manager;
use super::probe::{ProbeResult, Prober};
use futures::future::join_all;
use std::time::Duration;
use tokio::sync::mpsc;
use understudy_proto::NodeId;
use understudy_protocol::control::Input;
use understudy_protocol::features::FeatureLevel;
use understudy_runtime::clock;

const PAUSE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs until the group or the control task stops.
pub(super) async fn poll_feature_levels(prober: Prober, control: mpsc::WeakSender<Event>) {
    while !prober.member.has_stopped() {
        if prober.member.leader().here {
            let managers = prober.member.managers();
            let probed = join_all(managers.iter().map(|manager| probe(&prober, manager))).await;
            let probed = managers.iter().map(|it| NodeId(it.id)).zip(probed);
            let levels = probed
                .clone()
                .map(|(id, it)| (id, it.map(|(level, _)| level)))
                .collect();
            let clocks = probed.filter_map(|(id, it)| Some((id, it?.1?))).collect();
            let Some(control) = control.upgrade() else {
                return;
            };
            // If the inbox is full, the next poll delivers the levels.
            let _ = control.try_send(Event::Input(Box::new(Input::ManagerLevels(levels))));
            let _ = control.try_send(Event::Input(Box::new(Input::ManagerClocks(clocks))));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the manager's feature level and wall clock, or `None` if it does not respond.
async fn probe(prober: &Prober, manager: &Manager) -> Option<(FeatureLevel, Option<u64>)> {
    if manager.id == prober.member.id() {
        return Some((FeatureLevel::KNOWN, Some(clock::unix_ms())));
    }
    let probing = prober.probe_manager(manager.id, &manager.node, PROBE_TIMEOUT);
    match probing.await {
        ProbeResult::Manager(greeting) => Some((
            FeatureLevel::from_wire(greeting.feature_level),
            Some(greeting.wall_ms).filter(|ms| *ms > 0),
        )),
        ProbeResult::OlderManager => Some((FeatureLevel::RELEASED, None)),
        _ => None,
    }
}
