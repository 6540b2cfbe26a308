//! What this node can tell new managers after the old ones were lost: its copies, and the newest tables that it knows.
//!
//! The tables are kept in the file `TABLES` of the data folder, so that a node that was restarted since knows them, too. The
//! file is a help and nothing more: a missing or damaged one is as if the node had never followed any.

use super::manager_client::ManagerClient;
use crate::directory::Directory;
use parking_lot::RwLock;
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
use understudy_protocol::tables::recovery::{HeldCopy, Inventory, KnownTables, Led};
use understudy_store::storage::Database;

const FILE: &str = "TABLES";
/// Between two looks whether the tables changed; longer where writing them takes long.
const SAVE_EVERY: Duration = Duration::from_secs(1);
const SHARE_OF_TIME: u32 = 20;

/// One store and who it is of.
#[derive(Clone, Debug)]
pub struct Holder {
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
    pub store: StoreId,
    pub database: Arc<Database>,
    /// `None`, like the process: the folder of a stopped node.
    pub registration: Option<Registration>,
    pub process: Option<ProcessId>,
    /// What the process follows.
    pub directory: Option<Arc<RwLock<Directory>>>,
    /// What an earlier one followed.
    pub remembered: Option<KnownTables>,
}

impl Holder {
    /// Reads the ends of all logs.
    pub fn inventory(&self) -> Result<Inventory, StoreError> {
        let mut copies = Vec::new();
        let mut newest_client_ms = 0;
        let mut forgot = Revision::ZERO;
        for shard in self.database.shards()? {
            let saved = self.database.open_shard(shard)?;
            let generation = saved.meta.live.generation;
            let newest = self.database.newest_client(shard, generation)?;
            newest_client_ms = newest_client_ms.max(newest.map_or(0, |client| client.unix_ms()));
            forgot = forgot.max(forgot_by(&self.database, shard, generation)?);
            copies.push(HeldCopy::of(shard, &saved));
        }
        // After the copies: nothing that they show came from newer tables than those that are told.
        let followed = self.directory.as_ref();
        let followed = followed.and_then(|directory| directory.read().known());
        Ok(Inventory {
            cluster: self.cluster,
            node: self.node,
            store: self.store,
            process: self.process,
            registration: self.registration.clone(),
            copies,
            newest_client_ms,
            forgot_by: forgot,
            follows: followed.is_some(),
            tables: followed.or_else(|| self.remembered.clone()),
            feature_level: self.database.feature_level(),
        })
    }
}

/// The newest tables by which the copy found that a session had ended, and forgot its requests.
pub(super) fn forgot_by(
    database: &Database,
    shard: ShardId,
    generation: Generation,
) -> Result<Revision, StoreError> {
    match database.dedup(shard, generation, shard_state_id()) {
        Ok(Some(state)) => Ok(ShardState::of(&state).sessions),
        // A copy that cannot read it runs no new request.
        Ok(None) | Err(StoreError::Corrupt(_)) => Ok(Revision::ZERO),
        Err(error) => Err(error),
    }
}

/// What an earlier process of the folder followed last.
pub fn remembered(folder: &Path) -> Option<KnownTables> {
    let bytes = fs::read(folder.join(FILE)).ok()?;
    let (crc, tables) = bytes.split_first_chunk::<4>()?;
    if crc32c::crc32c(tables) != u32::from_be_bytes(*crc) {
        return None;
    }
    message::decode(tables).ok()
}

fn remember(folder: &Path, tables: &KnownTables) -> io::Result<()> {
    let tables = message::encode(tables);
    let beside = folder.join("TABLES.new");
    let mut file = File::create(&beside)?;
    file.write_all(&crc32c::crc32c(&tables).to_be_bytes())?;
    file.write_all(&tables)?;
    file.sync_data()?;
    fs::rename(beside, folder.join(FILE))
}

/// Keeps the file as new as the tables that the node follows.
pub(super) async fn keep(
    managers: Arc<ManagerClient>,
    directory: Arc<RwLock<Directory>>,
    folder: PathBuf,
) {
    let mut kept = (Revision::ZERO, Led::default());
    let mut pause = SAVE_EVERY;
    let mut told = false;
    loop {
        tokio::time::sleep(pause).await;
        let led = managers.seen().led;
        if (directory.read().revision, led) == kept {
            continue;
        }
        let (directory, folder) = (directory.clone(), folder.clone());
        let began = Instant::now();
        let saving = tokio::task::spawn_blocking(move || {
            let Some(known) = directory.read().known() else {
                return Ok((Revision::ZERO, led));
            };
            let tables = KnownTables { led, ..known };
            remember(&folder, &tables).map(|()| (tables.revision, led))
        });
        match saving.await {
            Ok(Ok(saved)) => kept = saved,
            Ok(Err(error)) if !told => {
                told = true;
                tracing::warn!(%error, "the tables that this node follows are not kept in its folder");
            }
            _ => {}
        }
        pause = SAVE_EVERY.max(began.elapsed() * SHARE_OF_TIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_come_back_whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(remembered(folder.path()), None);
        let tables = KnownTables {
            revision: Revision(7),
            managers: vec![1, 2],
            ..KnownTables::default()
        };
        remember(folder.path(), &tables).unwrap();
        assert_eq!(remembered(folder.path()), Some(tables));
        let path = folder.path().join(FILE);
        let mut bytes = fs::read(&path).unwrap();
        bytes[9] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(remembered(folder.path()), None);
    }
}
