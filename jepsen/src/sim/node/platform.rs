//! The environment of a simulated process: its machine's clock and disk, the network, and its leases.

use super::disk::Disk;
use super::links::Links;
use super::running::INTERVAL;
use crate::sim::env::{Clock, Env};
use crate::sim::event::Packet;
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use understudy_proto::{Epoch, ShardId};
use understudy_protocol::control::NodeControl;
use understudy_protocol::invariants::{Checked, Invariants};
use understudy_protocol::shard::effect::{self, Context};
use understudy_protocol::testing::{KnownClients, TestFunctions};
use understudy_protocol::time::{ClusterTime, Duration, Instant};

/// The resources that a process can use while it handles one event.
pub struct Platform<'a> {
    pub node: usize,
    pub clock: Clock,
    pub disk: &'a mut Disk,
    pub env: &'a mut Env,
}

impl Platform<'_> {
    pub fn now(&self) -> Instant {
        self.clock.read(self.env.now_us())
    }

    pub fn wall_ms(&self) -> u64 {
        self.env.wall_ms_of(Endpoint::Node(self.node))
    }

    /// Returns whether the disk is idle, or has completed a sync within two heartbeat intervals.
    pub fn disk_makes_progress(&mut self) -> bool {
        self.disk.makes_progress(self.env.now_us(), INTERVAL.0 * 2)
    }

    pub fn send(&mut self, to: Endpoint, packet: Packet) {
        let to = match to {
            Endpoint::Manager(index) if self.env.former_node == Some(self.node) => {
                Endpoint::Former(index)
            }
            to => to,
        };
        self.env.send(Endpoint::Node(self.node), to, packet);
    }

    /// Runs one check of the invariants, and records its violation.
    pub fn verify(&mut self, check: impl FnOnce(&mut Invariants) -> Checked) {
        let checked = check(&mut self.env.invariants);
        self.env.check(checked);
    }

    /// Adds a line to the trace.
    pub fn note(&mut self, line: std::fmt::Arguments<'_>) {
        self.env.note(line);
    }

    /// Records a moment of this node's replica, to which follow-up faults may react.
    pub fn trigger(&mut self, moment: Moment, shard: ShardId) {
        self.env.trigger(moment, Some(shard), Some(self.node));
    }
}

/// Gives the replicas access to the leases that the process holds.
pub struct Leases<'a>(pub &'a NodeControl);

impl effect::Lease for Leases<'_> {
    fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        self.0.holds(shard, epoch, now)
    }

    fn beacon_lease(&self, now: Instant) -> Option<Duration> {
        self.0.beacon_lease(now)
    }

    fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        self.0.cluster_time(now)
    }

    fn is_retired(&self) -> bool {
        self.0.is_retired()
    }
}

/// Builds the context that replicas get with every step and read.
pub fn context<'a>(
    platform: &'a Platform,
    leases: &'a Leases,
    clients: &'a KnownClients,
    pace: &'a Links,
) -> Context<'a> {
    Context {
        now: platform.now(),
        wall_ms: platform.wall_ms(),
        stored: &platform.disk.store,
        lease: leases,
        clients,
        pace,
        functions: &TestFunctions,
    }
}
