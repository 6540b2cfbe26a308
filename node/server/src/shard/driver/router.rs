//! Carries the messages of transactions from a local primary to the primary of another shard, on any node.

use crate::directory::Directory;
use crate::peers::Peers;
use crate::shard::delivery::Delivery;
use crate::shard::environment::Environment;
use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use tokio::sync::watch;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::shard::message::Message;
use understudy_protocol::transaction::Kind;

pub(super) struct Router {
    me: NodeId,
    peers: Arc<Peers>,
    directory: Arc<RwLock<Directory>>,
    /// The primaries that were looked up since the last of `route_changes`. All threads share the directory's lock.
    primaries: FxHashMap<ShardId, Option<NodeId>>,
    route_changes: watch::Receiver<()>,
    /// The messages for this node's primaries, until the next `flush`.
    local: Delivery,
    has_local: bool,
}

impl Router {
    pub fn new(environment: &Environment, local: Delivery) -> Router {
        Router {
            me: environment.me.node,
            peers: environment.peers.clone(),
            directory: environment.directory.clone(),
            primaries: FxHashMap::default(),
            route_changes: environment.directory.read().route_changes(),
            local,
            has_local: false,
        }
    }

    /// Drops the message if the shard has no primary. The sender repeats it.
    pub fn send(&mut self, shard: ShardId, mut message: Message) {
        let Some(mut to) = self.primary(shard) else {
            return;
        };
        let mut is_awaited = true;
        if let Message::Transaction(message) = &mut message {
            // `Done` only lets the coordinator delete its decision.
            is_awaited = message.kind != Kind::Done;
            to = message
                .route
                .next_hop(self.me, to, || self.directory.read().running_nodes());
        }
        if to == self.me {
            self.local.push(shard, message);
            self.has_local = true;
        } else {
            self.peers.send(to, shard, message, is_awaited);
        }
    }

    /// Passes the messages for this node to their data threads, which may include the calling one.
    #[inline]
    pub fn flush(&mut self) {
        if std::mem::take(&mut self.has_local) {
            self.local.deliver(self.me);
        }
    }

    fn primary(&mut self, shard: ShardId) -> Option<NodeId> {
        if self.route_changes.has_changed().unwrap_or(true) {
            self.route_changes.mark_unchanged();
            self.primaries.clear();
        }
        let look_up = || self.directory.read().primary(shard);
        *self.primaries.entry(shard).or_insert_with(look_up)
    }
}
