//! What the managers' versions know: a leader asks all of them, itself included, again and again, and raises the
//! cluster's feature level by the answers.

use super::control::Event;
use super::group::Group;
use super::membership::Manager;
use super::probe::ProbeResult;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use understudy_proto::NodeId;
use understudy_protocol::control::Input;
use understudy_protocol::features::FeatureLevel;

const PAUSE: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

/// Ends with the group, or with what it tells.
pub(super) async fn ask_feature_levels(group: Group, control: mpsc::WeakSender<Event>) {
    while !group.has_stopped() {
        if group.leader().here {
            let levels = group.managers_know().await;
            let Some(control) = control.upgrade() else {
                return;
            };
            // Where too much waits there already, it is told the next time.
            let _ = control.try_send(Event::Tell(Box::new(Input::ManagersKnow(levels))));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl Group {
    /// `None`: it does not answer.
    async fn managers_know(&self) -> BTreeMap<NodeId, Option<FeatureLevel>> {
        let managers = self.managers().into_iter();
        let asked = managers.map(|manager| async move {
            let knows = self.manager_knows(&manager).await;
            (NodeId(manager.id), knows)
        });
        join_all(asked).await.into_iter().collect()
    }

    async fn manager_knows(&self, manager: &Manager) -> Option<FeatureLevel> {
        if manager.id == self.id() {
            return Some(FeatureLevel::KNOWN);
        }
        let asked = self.probe_manager(manager.id, &manager.node, ANSWER_LIMIT);
        match asked.await {
            ProbeResult::Manager(met) => Some(FeatureLevel::told(met.feature_level)),
            ProbeResult::OlderManager => Some(FeatureLevel::RELEASED),
            _ => None,
        }
    }
}
