//! The node's inventory, from which new managers are rebuilt after all old ones were lost: its replicas, and the newest
//! *tables* (cluster metadata) that it knows.

pub use super::tables_file::load_tables;

use super::recovery_fence::RecoveryFence;
use crate::directory::Directory;
use parking_lot::RwLock;
use std::sync::Arc;
use understudy_proto::{ClusterId, NodeId, ProcessId, Revision, ShardId, StoreId};
use understudy_protocol::record::expiry::{ShardState, shard_state_id};
use understudy_protocol::store::{Generation, StoreError, Stored};
use understudy_protocol::tables::Registration;
use understudy_protocol::tables::recovery::{CachedTables, HeldReplica, Inventory};
use understudy_store::storage::Database;

/// A store and the identity of its node, from which an inventory is built.
#[derive(Clone, Debug)]
pub struct InventorySource {
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
    pub store: StoreId,
    pub database: Arc<Database>,
    /// `None`, like `process`, for the data directory of a stopped node.
    pub registration: Option<Registration>,
    pub process: Option<ProcessId>,
    /// The tables that the running process follows.
    pub directory: Option<Arc<RwLock<Directory>>>,
    /// The tables that an earlier process saved.
    pub saved_tables: Option<CachedTables>,
    pub fence: Arc<RecoveryFence>,
}

impl InventorySource {
    /// Builds the inventory, which reads the tail of every replica's log. The node is first fenced for the recovery
    /// `fence`, unless that is 0.
    pub fn inventory(&self, fence: u64) -> Result<Inventory, StoreError> {
        let raised = self.fence.raise(fence);
        raised.map_err(|error| {
            StoreError::Io(format!("cannot store the recovery's number: {error}"))
        })?;
        let mut copies = Vec::new();
        let mut newest_client_ms = 0;
        let mut forgot = Revision::ZERO;
        for shard in self.database.shards()? {
            let saved = self.database.open_shard(shard)?;
            let generation = saved.meta.live.generation;
            let newest = self.database.newest_client(shard, generation)?;
            newest_client_ms = newest_client_ms.max(newest.map_or(0, |client| client.unix_ms()));
            forgot = forgot.max(sessions_revision(&self.database, shard, generation)?);
            copies.push(HeldReplica::of(shard, &saved));
        }
        // Read the tables after the replicas, so that the replicas show nothing from tables newer than the reported
        // ones.
        let tables = self.newest_tables();
        Ok(Inventory {
            cluster: self.cluster,
            node: self.node,
            store: self.store,
            process: self.process,
            registration: self.registration.clone(),
            copies,
            newest_client_ms,
            forgot_by: forgot,
            tables,
            feature_level: self.database.feature_level(),
            fence: Some(self.fence.number()),
            cluster_time_ms: 0,
        })
    }

    pub(super) fn newest_tables(&self) -> Option<CachedTables> {
        let live = self.directory.as_ref().and_then(|it| it.read().export());
        live.or_else(|| self.saved_tables.clone())
    }
}

/// Returns the newest revision of the tables from which the replica learned that a session had ended, and so dropped
/// the session's dedup entries.
pub(super) fn sessions_revision(
    database: &Database,
    shard: ShardId,
    generation: Generation,
) -> Result<Revision, StoreError> {
    match database.dedup(shard, generation, shard_state_id()) {
        Ok(Some(state)) => Ok(ShardState::from_entry(&state).sessions),
        // A replica that cannot read this state runs no new request.
        Ok(None) | Err(StoreError::Corrupt(_)) => Ok(Revision::ZERO),
        Err(error) => Err(error),
    }
}
