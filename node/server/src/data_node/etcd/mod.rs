//! The etcd v3 API on a node's public port, backed by the namespace `etcd`.
//!
//! The primary of the namespace's single shard evaluates every write and comparison, with the functions of
//! `understudy-etcd`. Any node accepts a call and forwards it there (`shard`).
//!
//! Each service has its own type and state. It uses `shard`, and only services above it in this list:
//!
//! - `cluster` lists the members.
//! - `auth` serves users and roles, and checks permissions.
//! - `kv` reads and writes keys.
//! - `lease`, `maintenance` and `watch` use `auth` and `kv`.
//! - `queue` serves locks and elections, with `kv` and `watch`.
//!
//! [`EtcdServer`] assembles the services. Calls reach them through `intercept`, which admits and counts them, or through
//! `direct`. `gateway` offers them as JSON over HTTP. `probes` and `metrics` serve etcd's other HTTP paths.

mod auth;
mod call_stats;
mod caller;
mod cluster;
mod direct;
mod gateway;
mod head;
mod intercept;
mod kv;
mod lease;
mod maintenance;
mod methods;
mod metrics;
mod native_clients;
mod object;
mod probes;
mod queue;
mod response;
mod shard;
mod status;
mod watch;

pub use native_clients::check_native_write;

use super::node::Node;
use auth::AuthService;
use axum::Router;
use call_stats::CallStats;
use cluster::ClusterService;
use intercept::Intercepted;
use kv::KvService;
use lease::LeaseService;
use maintenance::MaintenanceService;
use queue::QueueService;
use shard::EtcdShard;
use std::sync::Arc;
use tonic::service::RoutesBuilder;
use understudy_etcd::messages::{etcdserverpb as pb, v3electionpb, v3lockpb};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use understudy_runtime::access::Resource;
use understudy_runtime::config::EtcdSettings;
use watch::WatchService;

/// The namespace that etcd's clients use.
pub const NAMESPACE: &str = understudy_protocol::tables::ETCD_NAMESPACE;
/// All keys of that namespace, for checks of grants.
const ALL_KEYS: Resource = Resource::Keys {
    namespace: NAMESPACE,
    prefix: b"",
};
/// The maximum response size.
const RESPONSE_BYTES_MAX: usize = kv::index::BYTES_MAX;

/// All etcd services. Clones share their state.
#[derive(Clone, Debug)]
pub struct EtcdServer {
    shard: Arc<EtcdShard>,
    cluster: Arc<ClusterService>,
    auth: Arc<AuthService>,
    kv: Arc<KvService>,
    lease: Arc<LeaseService>,
    maintenance: Arc<MaintenanceService>,
    watch: Arc<WatchService>,
    queue: Arc<QueueService>,
    calls: Arc<CallStats>,
}

impl EtcdServer {
    pub fn new(
        node: Arc<Node>,
        encrypted: bool,
        settings: EtcdSettings,
        memory_limit: Option<u64>,
    ) -> EtcdServer {
        let shard = Arc::new(EtcdShard::new(node, settings));
        let auth = Arc::new(AuthService::new(shard.clone()));
        let kv = Arc::new(KvService::new(shard.clone(), auth.clone(), memory_limit));
        let watch = Arc::new(WatchService::new(shard.clone(), auth.clone(), kv.clone()));
        EtcdServer {
            cluster: ClusterService::new(shard.clone(), encrypted).into(),
            lease: LeaseService::new(shard.clone(), auth.clone(), kv.clone()).into(),
            maintenance: MaintenanceService::new(shard.clone(), auth.clone(), kv.clone()).into(),
            queue: QueueService::new(shard.clone(), kv.clone(), watch.clone()).into(),
            calls: Arc::default(),
            shard,
            auth,
            kv,
            watch,
        }
    }

    pub fn add_to(&self, routes: &mut RoutesBuilder) {
        let server = Arc::new(self.clone());
        macro_rules! add {
            ($bytes_max:expr, $($part:ident: $service:path),+) => {$(
                let service = <$service>::from_arc(self.$part.clone())
                    .max_decoding_message_size($bytes_max)
                    .max_encoding_message_size(RESPONSE_BYTES_MAX);
                routes.add_service(Intercepted { server: server.clone(), service });
            )+};
        }
        // The limit of a transaction depends on its content, so this service checks sizes itself.
        add!(PUBLIC_MESSAGE_BYTES_MAX, kv: pb::kv_server::KvServer<_>);
        add!(
            self.kv.message_bytes_max(),
            lease: pb::lease_server::LeaseServer<_>,
            watch: pb::watch_server::WatchServer<_>,
            cluster: pb::cluster_server::ClusterServer<_>,
            maintenance: pb::maintenance_server::MaintenanceServer<_>,
            auth: pb::auth_server::AuthServer<_>,
            queue: v3lockpb::lock_server::LockServer<_>,
            queue: v3electionpb::election_server::ElectionServer<_>
        );
    }

    /// Returns the routes of the JSON gateway, the probes and the metrics.
    pub fn http_routes(&self) -> Router {
        let metrics = Router::new().route("/metrics", axum::routing::get(metrics::serve));
        probes::router(self.shard.clone(), self.auth.clone())
            .merge(metrics.with_state(self.clone()))
            .merge(gateway::router(self))
    }

    /// Monitors the primary, maintains the index and sweeps tombstones, for as long as the node runs.
    pub async fn maintain(self) {
        tokio::join!(
            shard::monitor::run(&self.shard),
            kv::index::run(&self.kv),
            kv::tombstones::run(&self.kv)
        );
    }

    pub async fn follow_authentication(self) {
        self.auth.follow_authentication().await;
    }

    pub async fn expire_leases(self) {
        lease::expiry::run(&self.lease).await;
    }
}
