//! A process's links to other nodes where bandwidth is limited. Messages of shards pass the real send queue and window there, and then
//! the network with all its faults. They move when a message is sent and with each tick.

use super::platform::Platform;
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use std::cell::RefCell;
use std::collections::BTreeMap;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::pace::CopyPace;
use understudy_protocol::shard::effect::{Bulk, InTransit, Pace};
use understudy_protocol::shard::message::Message;
use understudy_protocol::testing::LimitedLink;
use understudy_protocol::time::{Duration, Instant};

/// Simulated records have about a hundred bytes. Each byte counts so often that a few of them fill a piece, and a chunk fills a window.
const SCALE: usize = 20;
/// A link whose limit has ended drains at this rate.
const UNLIMITED_BYTES_PER_SECOND: u64 = 10_000_000_000;

#[derive(Debug)]
pub struct Links {
    copies: RefCell<CopyPace>,
    limited: BTreeMap<NodeId, (Endpoint, LimitedLink)>,
}

impl Links {
    pub fn new(copies: CopyPace) -> Links {
        Links {
            copies: RefCell::new(copies),
            limited: BTreeMap::new(),
        }
    }

    pub fn send(&mut self, to: NodeId, shard: ShardId, message: Message, platform: &mut Platform) {
        let Some(endpoint) = platform.env.endpoint(to) else {
            return;
        };
        let from = Endpoint::Node(platform.node);
        if let Some(rate) = platform.env.network.bandwidth(from, endpoint) {
            self.limited.entry(to).or_insert_with(|| {
                let mut link = LimitedLink::new(rate, Duration::ZERO);
                link.scale = SCALE;
                (endpoint, link)
            });
        }
        match self.limited.get_mut(&to) {
            Some((_, link)) => link.send(shard, message),
            None => return platform.send(endpoint, Packet::Shard { shard, message }),
        }
        self.advance(platform);
    }

    pub fn advance(&mut self, platform: &mut Platform) {
        let from = Endpoint::Node(platform.node);
        self.limited.retain(|_, (to, link)| {
            let rate = platform.env.network.bandwidth(from, *to);
            link.bytes_per_second = rate.unwrap_or(UNLIMITED_BYTES_PER_SECOND);
            for (shard, message) in link.advance(platform.now()) {
                platform.send(*to, Packet::Shard { shard, message });
            }
            // A cut ends the connection, with all that is queued for it.
            platform.env.network.reaches(from, *to) && (rate.is_some() || !link.is_idle())
        });
    }
}

impl Pace for Links {
    fn may_copy(&self, now: Instant) -> bool {
        self.copies.may_copy(now)
    }

    fn copied(&self, bytes: u64, now: Instant) {
        self.copies.copied(bytes, now);
    }

    fn has_room(&self, to: NodeId, bulk: Bulk) -> bool {
        let link = self.limited.get(&to);
        link.is_none_or(|(_, link)| link.queue.has_room(bulk))
    }

    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        self.limited.get(&to)?.1.queue.in_transit(shard)
    }
}
