//! The revision of the leader's tables, as its heartbeat responses report it.

use tokio::sync::watch;
use understudy_proto::Revision;
use understudy_protocol::time::Instant;

/// The time at which a heartbeat was sent, and the leader's revision in the response.
#[derive(Debug)]
pub struct LeaderRevision(watch::Sender<(Instant, Revision)>);

impl Default for LeaderRevision {
    fn default() -> LeaderRevision {
        LeaderRevision(watch::Sender::new((Instant::ZERO, Revision::ZERO)))
    }
}

impl LeaderRevision {
    pub(super) fn update(&self, sent: Instant, revision: Revision) {
        self.0.send_replace((sent, revision));
    }

    /// Returns the revision in the leader's latest response.
    pub(super) fn revision(&self) -> Revision {
        self.0.borrow().1
    }

    /// Waits for a revision that the leader had at some time after `moment`. Returns `None` if this node stops.
    pub(super) async fn after(&self, moment: Instant) -> Option<Revision> {
        let mut leader = self.0.subscribe();
        let latest = leader.wait_for(|(sent, _)| *sent >= moment).await;
        latest.ok().map(|latest| latest.1)
    }
}
