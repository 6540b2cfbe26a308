//! The pace of full copies and the state of the send queues, shared by all data threads of a node.

use crate::peers::Peers;
use parking_lot::Mutex;
use std::sync::Arc;
use understudy_ports::clock;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::pace::CopyPace;
use understudy_protocol::shard::effect::{Bulk, InTransit, Pace};
use understudy_protocol::time::Instant;

/// What the node may still send, over all its shards.
pub struct NodePace {
    copies: Mutex<CopyPace>,
    peers: Arc<Peers>,
}

impl NodePace {
    /// Zero: without a bound.
    pub fn new(bytes_per_second: u64, peers: Arc<Peers>) -> NodePace {
        let copies = Mutex::new(CopyPace::new(bytes_per_second, clock::now()));
        NodePace { copies, peers }
    }
}

impl Pace for NodePace {
    fn may_copy(&self, now: Instant) -> bool {
        self.copies.lock().may_copy(now)
    }

    fn copied(&self, bytes: u64, now: Instant) {
        self.copies.lock().copied(bytes, now);
    }

    fn has_room(&self, to: NodeId, bulk: Bulk) -> bool {
        self.peers.has_room(to, bulk)
    }

    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        self.peers.in_transit(to, shard)
    }
}
