//! The graceful shutdown of a node's process. As in the real node, `control::shutdown` makes the decisions.

use super::platform::Platform;
use super::running::Running;
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use std::collections::BTreeMap;
use understudy_protocol::control::message::Condition;
use understudy_protocol::control::shutdown::{Leaving, Observation, Stage, Step};
use understudy_protocol::time::Duration;

/// The time allowed for a graceful shutdown: four fifths of the default of `shutdown_timeout_ms`.
const TIMEOUT: Duration = Duration::from_millis(4_000);

/// The state of this process's shutdown, and the stages that other nodes have reported.
#[derive(Debug, Default)]
pub struct Shutdown {
    own: Option<Leaving>,
    others: BTreeMap<usize, Stage>,
}

impl Shutdown {
    pub fn has_begun(&self) -> bool {
        self.own.is_some()
    }
}

impl Running {
    pub fn begin_shutdown(&mut self, platform: &Platform) {
        self.control.set_condition(Condition::Stopping);
        let has_replicas = self.copies.iter().next().is_some();
        self.shutdown.own = Some(Leaving::new(platform.now(), TIMEOUT, has_replicas));
    }

    pub fn on_peer_shutdown(&mut self, host: usize, stage: Stage) {
        self.shutdown.others.insert(host, stage);
    }

    /// Advances the shutdown. Returns true if the process may exit.
    pub fn poll_shutdown(&mut self, platform: &mut Platform) -> bool {
        let Some(mut leaving) = self.shutdown.own.take() else {
            return false;
        };
        let step = leaving.next(&self.observe(platform));
        if step == Step::StopWriting {
            self.control.retire();
        }
        // The stage `Written` says that a node writes nothing more. That holds for a node that exits, whichever stage
        // it reported before.
        let stage = match step {
            Step::End => Stage::Written,
            _ => leaving.stage(),
        };
        if stage == Stage::Written {
            self.control.stop_heartbeats();
        }
        let (own, nodes) = (platform.node, platform.env.world.cluster.nodes);
        for host in (0..nodes).filter(|host| *host != own) {
            platform.send(Endpoint::Node(host), Packet::Shutdown(stage));
        }
        self.shutdown.own = Some(leaving);
        step == Step::End
    }

    fn observe(&self, platform: &Platform) -> Observation {
        let (now, others) = (platform.now(), &self.shutdown.others);
        let ahead = self.copies.iter();
        let ahead = ahead.filter(|(_, replica)| replica.is_ahead_of_replicas(now));
        let writing = others.values().filter(|stage| **stage == Stage::Stopping);
        Observation {
            now,
            primaries: self.control.leases().claims().count(),
            lacking: ahead.count(),
            serving: platform.env.world.cluster.nodes - 1 - others.len(),
            writing: writing.count(),
        }
    }
}
