//! Access to the single shard of the etcd namespace, on which all services build.
//!
//! `execute` runs commands on the primary, under request ids from `sessions`. `read` reads objects, and `log` reads
//! records. The `monitor` tracks whether there is a primary.

mod execute;
mod log;
pub mod monitor;
mod read;
mod sessions;

use execute::REQUEST_TIMEOUT_MS;
pub(super) use execute::answered;
pub use execute::{CommandError, Executed};
pub use read::KeyRead;

use super::NAMESPACE;
use crate::data_node::node::Node;
use crate::data_node::services::{objects::ObjectsServer, request_log::RequestLogServer};
use crate::request_stats::{Operation, Timer};
use parking_lot::Mutex;
use std::sync::Arc;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::revision;
use understudy_proto::{Epoch, LogPosition, ShardId};
use understudy_protocol::tables::ShardRow;
use understudy_runtime::access::Principal;
use understudy_runtime::config::EtcdSettings;

/// Epochs from this one on follow a restore or a recovery of the managers.
const FIRST_RESTORED_EPOCH: u64 = 1 << 32;

#[derive(Debug)]
pub struct EtcdShard {
    pub node: Arc<Node>,
    pub objects: ObjectsServer,
    pub settings: EtcdSettings,
    log: RequestLogServer,
    sessions: Arc<sessions::Sessions>,
    /// The newest log position that this node has named in a response. The node's replica may learn of a commit later
    /// than the client. Every response locks it, so the box keeps it out of the cache line of the other fields.
    newest_reported: Box<Mutex<LogPosition>>,
    primary_state: tokio::sync::watch::Sender<monitor::PrimaryState>,
}

impl EtcdShard {
    pub fn new(node: Arc<Node>, settings: EtcdSettings) -> Self {
        Self {
            objects: ObjectsServer::new(node.clone()),
            log: RequestLogServer::new(node.clone()),
            node,
            settings,
            sessions: Arc::default(),
            newest_reported: Box::new(Mutex::new(LogPosition::ZERO)),
            primary_state: Default::default(),
        }
    }

    /// Builds a response header. The term is the newest known epoch, because clients abandon a server whose term
    /// decreases.
    pub fn header(&self, at: LogPosition) -> Option<pb::ResponseHeader> {
        self.record_reported(at);
        let epoch = self.epoch().map_or(at.epoch, |(_, it)| it.max(at.epoch));
        Some(pb::ResponseHeader {
            cluster_id: self.node.cluster.0 as u64,
            member_id: self.node.me.node.0,
            revision: revision::of(at),
            raft_term: epoch.0,
        })
    }

    fn record_reported(&self, at: LogPosition) {
        let mut newest = self.newest_reported.lock();
        *newest = at.max(*newest);
    }

    pub fn own_principal(&self) -> Principal {
        self.node.access.own_principal()
    }

    pub fn time_request(&self, operation: Operation) -> Timer<'_> {
        self.node.time_request(NAMESPACE, operation)
    }

    pub fn newest_reported(&self) -> LogPosition {
        *self.newest_reported.lock()
    }

    pub fn shard_id(&self) -> Option<ShardId> {
        self.node.directory.read().namespace(NAMESPACE)?.shard(0)
    }

    /// Returns the id of the primary's node, or 0.
    pub fn primary(&self) -> u64 {
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE);
        let shard = namespace.and_then(|namespace| namespace.shard(0));
        let primary = shard.and_then(|shard| directory.primary(shard));
        primary.map_or(0, |primary| primary.0)
    }

    fn with_shard_row<T>(&self, read: impl FnOnce(ShardId, &ShardRow) -> T) -> Option<T> {
        let directory = self.node.directory.read();
        let shard = directory.namespace(NAMESPACE)?.shard(0)?;
        Some(read(shard, directory.shard(shard)?))
    }

    pub fn epoch(&self) -> Option<(ShardId, Epoch)> {
        self.with_shard_row(|shard, row| (shard, row.epoch))
    }

    /// Returns whether clients may have seen revisions that no longer exist, after a forced promotion or a restore.
    pub fn may_have_rolled_back(&self) -> bool {
        self.with_shard_row(|_, row| row.forced.is_some() || row.epoch.0 >= FIRST_RESTORED_EPOCH)
            == Some(true)
    }
}
