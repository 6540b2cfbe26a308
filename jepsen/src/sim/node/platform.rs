//! What is around a simulated process: its machine's clock and disk, the network, and the leases that it holds.

use super::disk::Disk;
use super::links::Links;
use crate::sim::env::{Clock, Env, wall_ms};
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use understudy_proto::{Epoch, ShardId};
use understudy_protocol::control::NodeControl;
use understudy_protocol::shard::effect::{self, Context};
use understudy_protocol::testing::{KnownClients, TestFunctions};
use understudy_protocol::time::{Duration, Instant};

/// What a process reaches while it handles one event.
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

    pub fn send(&mut self, to: Endpoint, packet: Packet) {
        let to = match to {
            Endpoint::Manager(at) if self.env.asks_former == Some(self.node) => {
                Endpoint::Former(at)
            }
            to => to,
        };
        self.env.send(Endpoint::Node(self.node), to, packet);
    }
}

/// What a process knows of its leases, for the copies.
pub struct Leases<'a>(pub &'a NodeControl);

impl effect::Lease for Leases<'_> {
    fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        self.0.holds(shard, epoch, now)
    }

    fn beacon(&self, now: Instant) -> Option<Duration> {
        self.0.beacon(now)
    }

    fn retired(&self) -> bool {
        self.0.is_retired()
    }
}

/// What the copies are given with every step and every read.
pub fn context<'a>(
    platform: &'a Platform,
    leases: &'a Leases,
    clients: &'a KnownClients,
    pace: &'a Links,
) -> Context<'a> {
    Context {
        now: platform.now(),
        wall_ms: wall_ms(platform.env.now_us()),
        stored: &platform.disk.store,
        lease: leases,
        clients,
        pace,
        functions: &TestFunctions,
    }
}
