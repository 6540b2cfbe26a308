//! The rate limits for full copies and for expiry, and the state of the send queues, shared by all data threads of a node.

use crate::peers::Peers;
use parking_lot::Mutex;
use std::sync::Arc;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::expiry_pace::ExpiryPace;
use understudy_protocol::pace::CopyPace;
use understudy_protocol::shard::effect::{Bulk, InTransit, Pace};
use understudy_protocol::time::Instant;
use understudy_runtime::clock;

/// The node's budgets, across all its shards.
pub struct NodePace {
    copy_rate: Mutex<CopyPace>,
    expiry_rate: Mutex<ExpiryPace>,
    peers: Arc<Peers>,
}

impl NodePace {
    /// A rate of zero means unlimited.
    pub fn new(bytes_per_second: u64, data_threads: usize, peers: Arc<Peers>) -> NodePace {
        let copies = Mutex::new(CopyPace::new(bytes_per_second, clock::now()));
        NodePace {
            copy_rate: copies,
            expiry_rate: Mutex::new(ExpiryPace::new(data_threads)),
            peers,
        }
    }
}

impl Pace for NodePace {
    fn may_send_chunk(&self, now: Instant) -> bool {
        self.copy_rate.lock().try_copy(now)
    }

    fn on_chunk_sent(&self, bytes: u64, now: Instant) {
        self.copy_rate.lock().spend(bytes, now);
    }

    fn expiries_allowed(&self, now: Instant) -> usize {
        self.expiry_rate.lock().allowed(now)
    }

    fn on_expired(&self, objects: usize, now: Instant) {
        self.expiry_rate.lock().spend(objects, now);
    }

    fn has_capacity(&self, to: NodeId, bulk: Bulk) -> bool {
        self.peers.has_capacity(to, bulk)
    }

    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        self.peers.in_transit(to, shard)
    }
}
