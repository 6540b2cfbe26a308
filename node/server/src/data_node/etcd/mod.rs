//! etcd v3 on a node's public port: whoever speaks it finds the namespace `etcd`.
//!
//! What changes or compares something is worked out by the primary of the namespace's one shard, by `understudy-etcd`. Any node takes a
//! call and passes it on there (`ask`). `range` reads, `pages` and `past` what is large or older; `watch` tells what changes; `leases` knows, at
//! the node of the primary, what nobody renewed, and `ending` ends it. `queue` has those who wait for a lock or to lead.
//! `asker` is who calls, `permit` asks what he may do as a user of etcd, and `passwords` hashes.
//! The other files are services, and `gateway` the same with JSON.

mod answer;
mod ask;
mod asker;
mod auth;
mod cluster;
mod election;
pub mod ending;
pub mod gateway;
mod head;
mod kv;
mod lease;
pub mod leases;
mod lock;
mod maintenance;
mod object;
mod pages;
mod passwords;
mod past;
mod permit;
mod queue;
mod range;
mod sessions;
mod status;
mod transaction;
mod watch;

use super::node::Node;
use super::services::objects::ObjectsServer;
use super::services::request_log::RequestLogServer;
use parking_lot::Mutex;
use past::Pasts;
use sessions::Sessions;
use std::sync::Arc;
use tonic::service::RoutesBuilder;
use understudy_etcd::messages::{etcdserverpb as pb, v3electionpb, v3lockpb};
use understudy_proto::LogPosition;
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use watch::hub::Hub;

/// The namespace that etcd's clients use.
pub const NAMESPACE: &str = "etcd";
/// A range comes in one message: 64 MiB of keys and values, and what is told beside each.
const ANSWER_BYTES_MAX: usize = 256 * 1024 * 1024;

/// All of etcd's services. Clones are the same.
#[derive(Clone, Debug)]
pub struct EtcdServer {
    node: Arc<Node>,
    objects: ObjectsServer,
    log: RequestLogServer,
    sessions: Arc<Sessions>,
    pasts: Arc<Pasts>,
    hub: Arc<Hub>,
    /// The newest position that an answer of this node named. Its copy hears of a commit after the client does.
    told: Arc<Mutex<LogPosition>>,
    /// The port has TLS.
    encrypted: bool,
}

impl EtcdServer {
    pub fn new(node: Arc<Node>, encrypted: bool) -> EtcdServer {
        EtcdServer {
            objects: ObjectsServer::new(node.clone()),
            log: RequestLogServer::new(node.clone()),
            sessions: Arc::default(),
            pasts: Arc::default(),
            hub: Arc::default(),
            told: Arc::new(Mutex::new(LogPosition::ZERO)),
            node,
            encrypted,
        }
    }

    pub fn add_to(&self, routes: &mut RoutesBuilder) {
        macro_rules! add {
            ($($service:path),+) => {$(
                routes.add_service(
                    <$service>::new(self.clone())
                        .max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX)
                        .max_encoding_message_size(ANSWER_BYTES_MAX),
                );
            )+};
        }
        add!(
            pb::kv_server::KvServer<EtcdServer>,
            pb::lease_server::LeaseServer<EtcdServer>,
            pb::watch_server::WatchServer<EtcdServer>,
            pb::cluster_server::ClusterServer<EtcdServer>,
            pb::maintenance_server::MaintenanceServer<EtcdServer>,
            pb::auth_server::AuthServer<EtcdServer>,
            v3lockpb::lock_server::LockServer<EtcdServer>,
            v3electionpb::election_server::ElectionServer<EtcdServer>
        );
    }

    /// What stands at the head of an answer. Clients leave a server whose term falls.
    fn header(&self, at: LogPosition) -> Option<pb::ResponseHeader> {
        self.note_told(at);
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE);
        let shard = namespace.and_then(|namespace| namespace.shard(0));
        let row = shard.and_then(|shard| directory.shard(shard));
        let epoch = row.map_or(at.epoch, |row| row.epoch.max(at.epoch));
        Some(pb::ResponseHeader {
            cluster_id: self.cluster_id(),
            member_id: self.node.me.node.0,
            revision: at.version.0 as i64,
            raft_term: epoch.0,
        })
    }

    fn note_told(&self, at: LogPosition) {
        let mut told = self.told.lock();
        *told = at.max(*told);
    }

    fn cluster_id(&self) -> u64 {
        self.node.cluster.0 as u64
    }
}
