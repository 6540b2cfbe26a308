//! The node's inventory, from which new managers are rebuilt after all old ones were lost: its replicas, and the newest
//! *tables* (cluster metadata) that it knows.
//!
//! The tables are saved in the file `TABLES` of the data directory, so that the node still knows them after a restart.
//! The file is optional: if it is missing or corrupt, the node acts as if it had never followed any tables.

use super::manager_client::ManagerClient;
use super::recovery_fence::RecoveryFence;
use crate::directory::Directory;
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_proto::{ClusterId, NodeId, ProcessId, Revision, ShardId, StoreId};
use understudy_protocol::control::message;
use understudy_protocol::record::expiry::{ShardState, shard_state_id};
use understudy_protocol::store::{Generation, StoreError, Stored};
use understudy_protocol::tables::Registration;
use understudy_protocol::tables::recovery::{CachedTables, HeldReplica, Inventory, LeaderMark};
use understudy_store::storage::Database;

const FILE: &str = "TABLES";
/// The minimum interval between checks whether the tables changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a save is at least this many times as long as the save took.
const PAUSE_FACTOR: u32 = 20;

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
        let live_tables = self.directory.as_ref();
        let live_tables = live_tables.and_then(|directory| directory.read().export());
        Ok(Inventory {
            cluster: self.cluster,
            node: self.node,
            store: self.store,
            process: self.process,
            registration: self.registration.clone(),
            copies,
            newest_client_ms,
            forgot_by: forgot,
            tables: live_tables.or_else(|| self.saved_tables.clone()),
            feature_level: self.database.feature_level(),
            fence: Some(self.fence.number()),
            cluster_time_ms: 0,
        })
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

/// Reads the tables that an earlier process saved in the directory.
pub fn load_tables(dir: &Path) -> Option<CachedTables> {
    let bytes = fs::read(dir.join(FILE)).ok()?;
    let (crc, tables) = bytes.split_first_chunk::<4>()?;
    if crc32c::crc32c(tables) != u32::from_be_bytes(*crc) {
        return None;
    }
    message::decode(tables).ok()
}

fn save_tables(dir: &Path, tables: &CachedTables) -> io::Result<()> {
    let tables = message::encode(tables);
    let temporary = dir.join("TABLES.new");
    let mut file = File::create(&temporary)?;
    file.write_all(&crc32c::crc32c(&tables).to_be_bytes())?;
    file.write_all(&tables)?;
    file.sync_data()?;
    fs::rename(temporary, dir.join(FILE))
}

/// Keeps a copy of the saved tables if they predate `new`'s recovery and have a namespace that `new` lacks. If this node
/// was missing in that recovery, they may be the only record of the namespace.
fn preserve_tables_before_recovery(dir: &Path, new: &CachedTables) -> io::Result<()> {
    let Some(old) = load_tables(dir).filter(|old| old.recovery < new.recovery) else {
        return Ok(());
    };
    let kept: BTreeSet<ShardId> = new.shards.iter().map(|(shard, _)| *shard).collect();
    let left_out = old
        .namespaces
        .iter()
        .filter(|it| !kept.contains(&it.first_shard));
    let namespaces: Vec<&str> = left_out.map(|it| it.name.as_str()).collect();
    if namespaces.is_empty() {
        return Ok(());
    }
    let path = dir.join(format!("{FILE}.before-{}", new.recovery));
    fs::copy(dir.join(FILE), &path)?;
    tracing::warn!(
        ?namespaces,
        ?path,
        "tables: the recovered managers lack namespaces that this node knew; keeping its old tables"
    );
    File::open(path)?.sync_data()
}

/// Keeps the file up to date with the tables that the node follows.
pub(super) async fn keep_tables_saved(
    managers: Arc<ManagerClient>,
    directory: Arc<RwLock<Directory>>,
    dir: PathBuf,
) {
    let mut last_saved = (Revision::ZERO, LeaderMark::default());
    let mut pause = SAVE_INTERVAL;
    let mut warned = false;
    let mut saved_recovery = 0;
    loop {
        tokio::time::sleep(pause).await;
        let led = managers.seen().leader;
        if (directory.read().revision, led) == last_saved {
            continue;
        }
        let (directory, dir) = (directory.clone(), dir.clone());
        let began = Instant::now();
        let saving = tokio::task::spawn_blocking(move || {
            let Some(cached) = directory.read().export() else {
                return Ok(((Revision::ZERO, led), saved_recovery));
            };
            let tables = CachedTables { led, ..cached };
            let preserved = match tables.recovery == saved_recovery {
                true => Ok(()),
                false => preserve_tables_before_recovery(&dir, &tables),
            };
            let saved = preserved.and_then(|()| save_tables(&dir, &tables));
            saved.map(|()| ((tables.revision, led), tables.recovery))
        });
        match saving.await {
            Ok(Ok(saved)) => (last_saved, saved_recovery) = saved,
            Ok(Err(error)) if !warned => {
                warned = true;
                tracing::warn!(%error, "tables: cannot save the managers' tables in the data directory");
            }
            _ => {}
        }
        pause = SAVE_INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_tables_load_intact_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load_tables(dir.path()), None);
        let tables = CachedTables {
            revision: Revision(7),
            managers: vec![1, 2],
            ..CachedTables::default()
        };
        save_tables(dir.path(), &tables).unwrap();
        assert_eq!(load_tables(dir.path()), Some(tables));
        let path = dir.path().join(FILE);
        let mut bytes = fs::read(&path).unwrap();
        bytes[9] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(load_tables(dir.path()), None);
    }
}
