//! Records incoming traffic on other nodes' replication streams in the node's control state (`NodeControl`).
//!
//! One batch from a node of an earlier release may take many seconds on a slow link. So every frame counts, not only
//! complete batches.

use super::node::Node;
use understudy_proto::NodeId;
use understudy_protocol::control::Arrival;
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;

/// The minimum time between two records of one kind, because all data threads share the control state's lock. The
/// interval is a small fraction of any lease.
const RECORD_INTERVAL: Duration = Duration::from_millis(20);

/// The arrivals of one stream.
#[derive(Default)]
pub(super) struct StreamMeter {
    /// The sender, known from the first accepted batch on. The bytes of a refused sender never count.
    sender: Option<NodeId>,
    last_frame: Instant,
    bytes_recorded: Instant,
    message_recorded: Instant,
}

impl StreamMeter {
    pub(super) fn on_frame(&mut self, node: &Node) {
        self.last_frame = clock::now();
        self.record(node, Arrival::Bytes);
    }

    /// Records that the node has accepted a batch from `from`, which the last frame completed. A batch may hold only a
    /// part of a large message.
    pub(super) fn on_batch(&mut self, node: &Node, from: NodeId, arrival: Arrival) {
        self.sender = Some(from);
        self.record(node, arrival);
    }

    fn record(&mut self, node: &Node, arrival: Arrival) {
        let Some(from) = self.sender else {
            return;
        };
        let recorded = match arrival {
            Arrival::Bytes => &mut self.bytes_recorded,
            Arrival::Message => &mut self.message_recorded,
        };
        if self.last_frame.since(*recorded) >= RECORD_INTERVAL {
            *recorded = self.last_frame;
            node.control().received(from, arrival, self.last_frame);
        }
    }
}
