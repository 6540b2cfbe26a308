//! Saves the newest *tables* (cluster metadata) in the data directory, so that the node still knows them after a restart.
//!
//! `TABLES` has a checksum and the whole tables. `TABLES.changes` has the later changes, each with its length and a
//! checksum that continues the previous one. So changes apply only to the `TABLES` for which they were written, and in their
//! order. Any prefix of them gives the complete tables of some revision, which is all that a recovery needs.
//!
//! The files are optional: if `TABLES` is missing or corrupt, the node acts as if it had never followed any tables.

use super::manager_client::ManagerClient;
use crate::directory::Directory;
use parking_lot::{RwLock, RwLockWriteGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use understudy_proto::{Revision, ShardId};
use understudy_protocol::control::message;
use understudy_protocol::tables::recovery::{CachedTables, LeaderMark};

const FILE: &str = "TABLES";
const CHANGES_FILE: &str = "TABLES.changes";
/// The minimum interval between checks whether the tables changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a save is at least this many times as long as the save took.
const PAUSE_FACTOR: u32 = 20;

/// Reads the tables that an earlier process saved in the directory.
pub fn load_tables(dir: &Path) -> Option<CachedTables> {
    let mut checksum = 0;
    let mut tables = decode(&mut checksum, &fs::read(dir.join(FILE)).ok()?)?;
    let mut sessions = BTreeMap::from_iter(take(&mut tables.sessions));
    let mut owners = BTreeMap::from_iter(take(&mut tables.owners));
    let changes = fs::read(dir.join(CHANGES_FILE)).unwrap_or_default();
    let mut rest = &changes[..];
    while let Some((length, after)) = rest.split_first_chunk::<8>()
        && let Some((bytes, after)) = after.split_at_checked(u64::from_be_bytes(*length) as usize)
        && let Some(mut change) = decode(&mut checksum, bytes)
    {
        sessions.extend(take(&mut change.sessions));
        owners.extend(take(&mut change.owners));
        (tables.revision, tables.led) = (change.revision, change.led);
        tables.registration_floor_ms = change.registration_floor_ms;
        if change.settings.is_some() {
            tables = change;
        }
        rest = after;
    }
    sessions.retain(|client, is_open| *is_open || client.unix_ms() > tables.registration_floor_ms);
    owners.retain(|client, _| sessions.contains_key(client));
    (tables.sessions, tables.owners) = (Vec::from_iter(sessions), Vec::from_iter(owners));
    Some(tables)
}

/// Encodes the tables, and advances the running checksum.
fn encode(checksum: &mut u32, tables: &CachedTables) -> Vec<u8> {
    let body = message::encode(tables);
    *checksum = crc32c::crc32c_append(*checksum, &body);
    [&checksum.to_be_bytes()[..], &body].concat()
}

fn decode(checksum: &mut u32, bytes: &[u8]) -> Option<CachedTables> {
    let (stored, body) = bytes.split_first_chunk::<4>()?;
    *checksum = crc32c::crc32c_append(*checksum, body);
    (*checksum == u32::from_be_bytes(*stored)).then(|| message::decode(body).ok())?
}

fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_data()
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
    write_synced(&path, &encode(&mut 0, &old))?;
    tracing::warn!(
        ?namespaces,
        ?path,
        "tables: the recovered managers lack namespaces that this node knew; keeping its old tables. To get these namespaces back, stop all \
         managers and nodes, copy this file over TABLES, start the nodes, and recover again with --tables-from and this node's name; that \
         drops the namespaces that were created since the recovery"
    );
    Ok(())
}

#[derive(Default)]
struct Saver {
    dir: PathBuf,
    saved: (Revision, LeaderMark),
    recovery: u64,
    /// `None` at the start and after an error, so that the next save writes the whole tables.
    changes: Option<Changes>,
}

struct Changes {
    file: File,
    checksum: u32,
    /// The bytes that may still be appended before `TABLES` is rewritten.
    room: usize,
}

impl Saver {
    fn save(&mut self, directory: &RwLock<Directory>, led: LeaderMark) -> io::Result<()> {
        let mut locked = directory.write();
        let unsaved = locked.take_unsaved();
        let locked = RwLockWriteGuard::downgrade(locked);
        let change = unsaved.map(|unsaved| CachedTables {
            led,
            ..locked.export_changes(&unsaved)
        });
        drop(locked);
        if let (Some(mut changes), Some(change)) = (self.changes.take(), change) {
            let bytes = encode(&mut changes.checksum, &change);
            let bytes = [&(bytes.len() as u64).to_be_bytes()[..], &bytes].concat();
            if bytes.len() <= changes.room && change.recovery == self.recovery {
                changes.room -= bytes.len();
                changes.file.write_all(&bytes)?;
                changes.file.sync_data()?;
                (self.saved, self.changes) = ((change.revision, led), Some(changes));
                return Ok(());
            }
        }
        let tables = directory.read().export();
        tables.map_or(Ok(()), |tables| {
            self.rewrite(&CachedTables { led, ..tables })
        })
    }

    fn rewrite(&mut self, tables: &CachedTables) -> io::Result<()> {
        if tables.recovery != self.recovery {
            preserve_tables_before_recovery(&self.dir, tables)?;
        }
        let (mut checksum, temporary) = (0, self.dir.join("TABLES.new"));
        let bytes = encode(&mut checksum, tables);
        write_synced(&temporary, &bytes)?;
        fs::rename(temporary, self.dir.join(FILE))?;
        // After a power cut, the old `TABLES` must not return without its changes.
        File::open(&self.dir)?.sync_all()?;
        self.changes = Some(Changes {
            file: File::create(self.dir.join(CHANGES_FILE))?,
            checksum,
            room: bytes.len() / 2,
        });
        (self.saved, self.recovery) = ((tables.revision, tables.led), tables.recovery);
        Ok(())
    }
}

/// Lets other tasks wait for a save.
#[derive(Debug, Default)]
pub struct Saves {
    is_urgent: Notify,
    revision: watch::Sender<Revision>,
}

impl Saves {
    /// Requests a save at once, and waits until the files have this revision.
    pub async fn until_saved(&self, revision: Revision) {
        self.is_urgent.notify_one();
        let mut saved = self.revision.subscribe();
        let _ = saved.wait_for(|saved| *saved >= revision).await;
    }
}

/// Keeps the files up to date with the tables that the node follows.
pub(super) async fn keep_saved(
    managers: Arc<ManagerClient>,
    directory: Arc<RwLock<Directory>>,
    saves: Arc<Saves>,
    dir: PathBuf,
) {
    let mut saver = Saver {
        dir,
        ..Saver::default()
    };
    let mut pause = SAVE_INTERVAL;
    let mut warned = false;
    loop {
        let _ = timeout(pause, saves.is_urgent.notified()).await;
        let led = managers.seen().leader;
        if (directory.read().revision, led) == saver.saved {
            continue;
        }
        let (directory, began) = (directory.clone(), Instant::now());
        let saving = tokio::task::spawn_blocking(move || (saver.save(&directory, led), saver));
        let Ok((result, returned)) = saving.await else {
            return;
        };
        saver = returned;
        saves.revision.send_replace(saver.saved.0);
        if let Err(error) = result
            && !std::mem::replace(&mut warned, true)
        {
            tracing::warn!(%error, "tables: cannot save the managers' tables in the data directory");
        }
        pause = SAVE_INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::ClientId;
    use understudy_protocol::tables::{
        Changed, ClusterSettings, Session, SessionState, TableChange,
    };

    struct Node {
        dir: tempfile::TempDir,
        directory: RwLock<Directory>,
        saver: Saver,
    }

    impl Node {
        fn with_clients(count: u64) -> Node {
            let dir = tempfile::tempdir().unwrap();
            let saver = Saver {
                dir: dir.path().into(),
                ..Saver::default()
            };
            let mut node = Node {
                dir,
                directory: RwLock::default(),
                saver,
            };
            (1..=count).for_each(|ms| node.set_session(ms, SessionState::Open));
            node.save();
            node
        }

        fn apply(&self, what: Changed) {
            let mut directory = self.directory.write();
            let revision = directory.revision.next();
            directory.apply(TableChange { revision, what });
        }

        fn set_session(&self, ms: u64, state: SessionState) {
            let session = Session {
                state,
                revision: Revision(1),
                registered_ms: ms,
                active_ms: ms,
                owner: Some("shop".into()),
            };
            self.apply(Changed::Session(ClientId::from_parts(ms, 0), session));
        }

        /// Saves the tables, checks that they load unchanged, and returns them.
        fn save(&mut self) -> CachedTables {
            self.saver
                .save(&self.directory, LeaderMark::default())
                .unwrap();
            let mut expected = self.directory.read().export().unwrap();
            expected.sessions.sort();
            expected.owners.sort();
            assert_eq!(load_tables(self.dir.path()).as_ref(), Some(&expected));
            expected
        }

        fn read(&self, name: &str) -> Vec<u8> {
            fs::read(self.dir.path().join(name)).unwrap()
        }
    }

    #[test]
    fn changes_are_appended_until_they_have_half_the_size_of_the_tables() {
        let mut node = Node::with_clients(300);
        let mut versions = BTreeSet::new();
        for ms in 1..=60 {
            node.set_session(300 + ms, SessionState::Open);
            node.set_session(ms, SessionState::Closed);
            node.directory.write().forget_sessions(ms / 10 * 10);
            if ms % 7 == 0 {
                let revision = Revision(ms);
                node.apply(Changed::Settings(Box::new(ClusterSettings {
                    revision,
                    ..ClusterSettings::default()
                })));
            }
            node.save();
            assert!(node.read(CHANGES_FILE).len() <= node.read(FILE).len() / 2);
            versions.insert(node.read(FILE));
        }
        assert!((2..=4).contains(&versions.len()), "{}", versions.len());
    }

    #[test]
    fn damaged_files_give_the_tables_of_an_earlier_save_or_none() {
        let mut node = Node::with_clients(40);
        let mut saved = vec![node.save()];
        for ms in 1..=2 {
            node.set_session(ms, SessionState::Closed);
            saved.push(node.save());
        }
        let (dir, changes) = (node.dir.path(), node.read(CHANGES_FILE));
        assert!(!changes.is_empty());
        for at in 0..changes.len() {
            let mut flipped = changes.clone();
            flipped[at] ^= 1;
            for bytes in [&changes[..at], &flipped] {
                fs::write(dir.join(CHANGES_FILE), bytes).unwrap();
                assert!(saved[..2].contains(&load_tables(dir).unwrap()));
            }
        }
        // An operator or an earlier version replaces only `TABLES`.
        fs::write(dir.join(CHANGES_FILE), changes).unwrap();
        let mut other = encode(&mut 0, &CachedTables::default());
        fs::write(dir.join(FILE), &other).unwrap();
        assert_eq!(load_tables(dir), Some(CachedTables::default()));
        other[9] ^= 1;
        fs::write(dir.join(FILE), other).unwrap();
        assert_eq!(load_tables(dir), None);
    }
}
