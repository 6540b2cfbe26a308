//! Finds the running nodes that this node cannot reach, so that forwarded requests take a third node as a relay.
//!
//! A node becomes a suspect when a forwarded request fails, and is probed until it responds. The relay forwards a request like
//! any other, with half of the time.

use super::Node;
use futures::future::join_all;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use understudy_proto::NodeId;
use understudy_proto::failure::{Failure, Reason};
use understudy_runtime::clock;

const PROBE_PAUSE: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// By the time of this many failed probes, the managers would suspect a node that is down.
const FAILED_PROBES_MIN: u32 = 3;

/// The number of consecutive failed probes of each suspect.
pub type Suspects = RwLock<BTreeMap<NodeId, u32>>;

impl Node {
    /// Makes the node a suspect if the failure shows that it was not reached or did not respond. Returns whether it does.
    pub(in crate::data_node) fn suspect_link(&self, to: NodeId, failure: &Failure) -> bool {
        let is_silent = matches!(
            failure.reason,
            Reason::PeerUnreachable | Reason::DeadlinePassed
        );
        if is_silent {
            self.suspects.write().entry(to).or_default();
        }
        is_silent
    }

    /// Returns a third node through which to reach `to`, if the link to that node is broken.
    pub(in crate::data_node) fn relay_to(&self, to: NodeId) -> Option<NodeId> {
        let is_broken = |node: &NodeId| self.suspects.read().get(node) >= Some(&FAILED_PROBES_MIN);
        if !is_broken(&to) {
            return None;
        }
        let running = self.directory.read().running_nodes();
        let mut others = running
            .iter()
            .filter(|it| **it != self.me.node && !is_broken(it));
        others.next().copied().filter(|_| running.contains(&to))
    }

    pub(in crate::data_node) async fn probe_suspects(&self) {
        loop {
            let began = clock::now();
            sleep(PROBE_PAUSE).await;
            let suspects = Vec::from_iter(self.suspects.read().keys().copied());
            let probes = suspects.into_iter().map(|suspect| async move {
                let is_running = self.directory.read().running_nodes().contains(&suspect);
                if !is_running || self.reaches(suspect).await {
                    self.suspects.write().remove(&suspect);
                    return;
                }
                // Without managers, the tables show a dead node as running.
                let has_managers = self.control().accepted_at() >= Some(began);
                *self.suspects.write().entry(suspect).or_default() += u32::from(has_managers);
            });
            join_all(probes).await;
        }
    }

    async fn reaches(&self, to: NodeId) -> bool {
        let Ok(mut client) = self.channel_to(to).map(HealthClient::new) else {
            return false;
        };
        let check = client.check(HealthCheckRequest::default());
        matches!(timeout(PROBE_TIMEOUT, check).await, Ok(Ok(_)))
    }
}
