//! The etcd v3 API on a node's public port, backed by the namespace `etcd`.
//!
//! The primary of the namespace's single shard evaluates every write and comparison, with the functions of
//! `understudy-etcd`. Any node accepts a call and forwards it there (`execute`).
//!
//! - `range` serves reads. `get` reads one key. `pages` reads large ranges and older revisions, with the `index`.
//! - `deferred` completes large responses to writes, and `tombstones` completes large deletions.
//! - `watch` streams changes.
//! - `expiry` sends the commands that time and expire leases.
//! - `queue` orders the waiters of a lock or an election.
//! - `caller` identifies the caller, `permit` checks the permissions of an etcd user, and `passwords` hashes passwords.
//! - `snapshot` streams a backup, and `reclaim` returns the disk space of compacted revisions.
//! - `intercept` wraps every call. It admits `password_callers`, and asks the `monitor` whether there is a primary.
//! - `probes` and `metrics` serve etcd's other HTTP paths.
//! - The other files implement the gRPC services, and `gateway` offers them as JSON over HTTP.

mod answer;
mod auth;
mod call_stats;
mod caller;
mod cluster;
mod deferred;
mod direct;
mod election;
mod execute;
pub mod expiry;
mod gateway;
mod get;
mod hash;
mod head;
mod index;
mod intercept;
mod kv;
mod lease;
mod lock;
mod log;
mod maintenance;
mod methods;
mod metrics;
mod monitor;
mod move_leader;
pub mod native_clients;
mod object;
mod pages;
mod password_callers;
mod passwords;
mod permit;
mod probes;
mod queue;
mod range;
mod reclaim;
mod request_size;
mod scan;
mod sessions;
mod snapshot;
mod status;
mod tombstones;
mod transaction;
mod watch;

pub use execute::has_small_response;
pub use tombstones::check_native_write;

use super::node::Node;
use super::services::objects::ObjectsServer;
use super::services::request_log::RequestLogServer;
use axum::Router;
use call_stats::CallStats;
use index::SharedIndex;
use intercept::Intercepted;
use monitor::PrimaryState;
use parking_lot::Mutex;
use password_callers::VerifiedTokens;
use sessions::Sessions;
use std::sync::Arc;
use tonic::service::RoutesBuilder;
use understudy_etcd::messages::{etcdserverpb as pb, v3electionpb, v3lockpb};
use understudy_etcd::revision;
use understudy_proto::LogPosition;
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use understudy_runtime::config::EtcdSettings;
use watch::hub::Hub;

/// The namespace that etcd's clients use.
pub const NAMESPACE: &str = understudy_protocol::tables::ETCD_NAMESPACE;
/// The maximum response size.
const ANSWER_BYTES_MAX: usize = index::BYTES_MAX;

/// The implementation of all etcd services. Clones share their state.
#[derive(Clone, Debug)]
pub struct EtcdServer {
    node: Arc<Node>,
    objects: ObjectsServer,
    log: RequestLogServer,
    sessions: Arc<Sessions>,
    index: Arc<SharedIndex>,
    /// The state that all watches share.
    hub: Arc<Hub>,
    /// The newest log position that this node has named in a response. The node's replica may learn of a commit later
    /// than the client.
    newest_reported: Arc<Mutex<LogPosition>>,
    /// Whether the port uses TLS.
    encrypted: bool,
    settings: Arc<EtcdSettings>,
    calls: Arc<CallStats>,
    primary_state: Arc<tokio::sync::watch::Sender<PrimaryState>>,
    verified_tokens: Arc<VerifiedTokens>,
}

impl EtcdServer {
    pub fn new(
        node: Arc<Node>,
        encrypted: bool,
        settings: EtcdSettings,
        memory_limit: Option<u64>,
    ) -> EtcdServer {
        EtcdServer {
            objects: ObjectsServer::new(node.clone()),
            log: RequestLogServer::new(node.clone()),
            sessions: Arc::default(),
            index: Arc::new(SharedIndex::new(memory_limit)),
            hub: Arc::new(Hub::new(node.host.admission.queue_bytes())),
            newest_reported: Arc::new(Mutex::new(LogPosition::ZERO)),
            node,
            encrypted,
            settings: Arc::new(settings),
            calls: Arc::default(),
            primary_state: Arc::default(),
            verified_tokens: Arc::default(),
        }
    }

    pub fn add_to(&self, routes: &mut RoutesBuilder) {
        let server = Arc::new(self.clone());
        macro_rules! add {
            ($bytes_max:expr, $($service:path),+) => {$(
                let service = <$service>::from_arc(server.clone())
                    .max_decoding_message_size($bytes_max)
                    .max_encoding_message_size(ANSWER_BYTES_MAX);
                routes.add_service(Intercepted { server: server.clone(), service });
            )+};
        }
        // The limit of a transaction depends on its content, so this service checks sizes itself.
        add!(
            PUBLIC_MESSAGE_BYTES_MAX,
            pb::kv_server::KvServer<EtcdServer>
        );
        add!(
            self.message_bytes_max(),
            pb::lease_server::LeaseServer<EtcdServer>,
            pb::watch_server::WatchServer<EtcdServer>,
            pb::cluster_server::ClusterServer<EtcdServer>,
            pb::maintenance_server::MaintenanceServer<EtcdServer>,
            pb::auth_server::AuthServer<EtcdServer>,
            v3lockpb::lock_server::LockServer<EtcdServer>,
            v3electionpb::election_server::ElectionServer<EtcdServer>
        );
    }

    /// Returns the routes of the JSON gateway, the probes and the metrics.
    pub fn http_routes(&self) -> Router {
        let routes = probes::router().route("/metrics", axum::routing::get(metrics::serve));
        routes.with_state(self.clone()).merge(gateway::router(self))
    }

    /// Monitors the primary, maintains the index and sweeps tombstones, for as long as the node runs.
    pub async fn maintain(self) {
        tokio::join!(
            monitor::run(&self),
            index::run(&self),
            tombstones::run(&self)
        );
    }

    /// Builds a response header. The term is the newest known epoch, because clients abandon a server whose term
    /// decreases.
    fn header(&self, at: LogPosition) -> Option<pb::ResponseHeader> {
        self.record_reported(at);
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE);
        let shard = namespace.and_then(|namespace| namespace.shard(0));
        let row = shard.and_then(|shard| directory.shard(shard));
        let epoch = row.map_or(at.epoch, |row| row.epoch.max(at.epoch));
        Some(pb::ResponseHeader {
            cluster_id: self.cluster_id(),
            member_id: self.node.me.node.0,
            revision: revision::of(at),
            raft_term: epoch.0,
        })
    }

    fn record_reported(&self, at: LogPosition) {
        let mut newest = self.newest_reported.lock();
        *newest = at.max(*newest);
    }

    fn cluster_id(&self) -> u64 {
        self.node.cluster.0 as u64
    }
}
