//! How a node's process stops when it is told to, as the real node does it: what is decided is decided in `control::leaving`.

use super::platform::Platform;
use super::running::Running;
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use std::collections::BTreeMap;
use understudy_protocol::control::leaving::{Leaving, Seen, Stage, Step};
use understudy_protocol::control::message::Condition;
use understudy_protocol::time::Duration;

/// Four fifths of the default of `shutdown_timeout_ms`.
const LIMIT: Duration = Duration::from_millis(4_000);

/// This process's stop, and what the others told of theirs.
#[derive(Debug, Default)]
pub struct Stops {
    own: Option<Leaving>,
    others: BTreeMap<usize, Stage>,
}

impl Stops {
    pub fn has_begun(&self) -> bool {
        self.own.is_some()
    }
}

impl Running {
    pub fn begin_to_stop(&mut self, platform: &Platform) {
        self.control.set_condition(Condition::Stopping);
        let has_copies = self.copies.iter().next().is_some();
        self.stops.own = Some(Leaving::new(platform.now(), LIMIT, has_copies));
    }

    pub fn on_other_stops(&mut self, host: usize, stage: Stage) {
        self.stops.others.insert(host, stage);
    }

    /// True: the process may end.
    pub fn stops_now(&mut self, platform: &mut Platform) -> bool {
        let Some(mut leaving) = self.stops.own.take() else {
            return false;
        };
        let step = leaving.next(&self.look_around(platform));
        if step == Step::WriteNoMore {
            self.control.retire();
        }
        // Whose stream ended writes nothing more, whatever it told before.
        let stage = match step {
            Step::End => Stage::Written,
            _ => leaving.stage(),
        };
        if stage == Stage::Written {
            self.control.fall_silent();
        }
        let (own, nodes) = (platform.node, platform.env.world.cluster.nodes);
        for host in (0..nodes).filter(|host| *host != own) {
            platform.send(Endpoint::Node(host), Packet::Stops(stage));
        }
        self.stops.own = Some(leaving);
        step == Step::End
    }

    fn look_around(&self, platform: &Platform) -> Seen {
        let (now, others) = (platform.now(), &self.stops.others);
        let ahead = self.copies.iter();
        let ahead = ahead.filter(|(_, copy)| copy.is_ahead_of_copies(now));
        let writing = others.values().filter(|stage| **stage == Stage::Stopping);
        Seen {
            now,
            primaries: self.control.leases().claims().count(),
            lacking: ahead.count(),
            serving: platform.env.world.cluster.nodes - 1 - others.len(),
            writing: writing.count(),
        }
    }
}
