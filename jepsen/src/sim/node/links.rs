//! A process's bandwidth-limited links to other nodes. Shard messages pass through the real send queue and window, and
//! then through the faulty network. The queues advance on each send and each tick.

use super::platform::Platform;
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use std::cell::RefCell;
use std::collections::BTreeMap;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::pace::SnapshotPace;
use understudy_protocol::shard::effect::{Bulk, InTransit, Pace};
use understudy_protocol::shard::message::Message;
use understudy_protocol::testing::LimitedLink;
use understudy_protocol::time::{Duration, Instant};

/// The factor applied to message sizes. Simulated records have only about 100 bytes. With scaling, a few of them fill
/// one transmission unit of the send queue, and one chunk of a snapshot fills the send window.
const SCALE: usize = 20;
/// A link whose limit has ended drains at this rate.
const UNLIMITED_BYTES_PER_SECOND: u64 = 10_000_000_000;

#[derive(Debug)]
pub struct Links {
    snapshot_pace: RefCell<SnapshotPace>,
    limited: BTreeMap<NodeId, (Endpoint, LimitedLink)>,
}

impl Links {
    pub fn new(snapshot_pace: SnapshotPace) -> Links {
        Links {
            snapshot_pace: RefCell::new(snapshot_pace),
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
            // A partition closes the connection and drops its queue.
            platform.env.network.reaches(from, *to) && (rate.is_some() || !link.is_idle())
        });
    }
}

#[cfg(test)]
thread_local! {
    /// Plants a bug: no replica makes progress with its copy into its children.
    pub static STALLS_SPLITS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl Pace for Links {
    #[cfg(test)]
    fn may_split_chunk(&self, now: Instant) -> bool {
        !STALLS_SPLITS.get() && self.may_send_chunk(now)
    }

    fn may_send_chunk(&self, now: Instant) -> bool {
        self.snapshot_pace.may_send_chunk(now)
    }

    fn on_chunk_sent(&self, bytes: u64, now: Instant) {
        self.snapshot_pace.on_chunk_sent(bytes, now);
    }

    fn has_capacity(&self, to: NodeId, bulk: Bulk) -> bool {
        let link = self.limited.get(&to);
        link.is_none_or(|(_, link)| link.queue.has_room(bulk))
    }

    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        self.limited.get(&to)?.1.queue.in_transit(shard)
    }
}
