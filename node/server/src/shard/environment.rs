//! The node's resources that a data thread uses, and the context that a replica's step gets from them.

use super::admission::Admission;
use super::counts::Counts;
use super::etcd_leases::EtcdLeases;
use super::pace::NodePace;
use crate::directory::Directory;
use crate::peers::Peers;
use crate::shared_control::SharedControl;
use crate::store_reads::StoreReads;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;
use understudy_etcd::EtcdFunctions;
use understudy_proto::{ProcessId, ShardId};
use understudy_protocol::control::message::Condition;
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::{Clients, Context};
use understudy_protocol::store::StoreError;
use understudy_protocol::time::Instant;
use understudy_store::storage::Database;

/// The callback for a replica that has failed.
pub type OnBroken = Arc<dyn Fn(ShardId, &StoreError) + Send + Sync>;

/// The state that a data thread shares with the rest of the node.
#[derive(Clone)]
pub struct Environment {
    pub me: ProcessId,
    pub settings: Settings,
    pub database: Arc<Database>,
    /// The threads that load the cache for the data threads. They run no scans, behind which a load would have to wait.
    pub(crate) cache_loads: Arc<StoreReads>,
    /// The node's state towards the managers: its lease, and the news for its next heartbeat.
    pub control: Arc<SharedControl>,
    /// Wakes the heartbeat task when `control` has news that must not wait for the next heartbeat.
    pub wake_heartbeat: Arc<Notify>,
    pub clients: Arc<dyn Clients + Send + Sync>,
    pub directory: Arc<RwLock<Directory>>,
    pub peers: Arc<Peers>,
    pub pace: Arc<NodePace>,
    pub admission: Arc<Admission>,
    /// Called once for each replica that fails.
    pub on_broken: OnBroken,
    /// The replicas that the startup check found damaged.
    pub damaged: Arc<BTreeMap<ShardId, StoreError>>,
    pub counts: Arc<Counts>,
    pub etcd_leases: Arc<EtcdLeases>,
}

/// Returns the condition to report for a node whose store accepts writes.
pub fn condition(database: &Database) -> Condition {
    match database.damage() {
        None => Condition::Serving,
        Some(_) => Condition::StoreUnwell,
    }
}

/// Returns the context for one step of a replica. `wall_ms` is `None` if the cluster time, which corrects it, was unknown when
/// it was read. The cluster time may have arrived since.
pub(super) fn context(
    environment: &Environment,
    now: Instant,
    wall_ms: Option<u64>,
) -> Context<'_> {
    Context {
        now,
        wall_ms: wall_ms.unwrap_or_else(|| environment.control.wall_ms(now)),
        stored: &*environment.database,
        lease: &*environment.control,
        clients: &*environment.clients,
        pace: &*environment.pace,
        functions: &EtcdFunctions,
    }
}
