//! The state machine: applies the log to the tables, and builds and installs snapshots of them.
//!
//! The tables live in memory, and are rebuilt from the newest snapshot and the log after it. A snapshot is therefore made durable before
//! the log is purged. Readers use [`TablesView`], which holds a lock only while a closure runs.

use super::codec;
use super::compaction::EntrySizes;
use super::snapshot::{self, Header, Snapshots};
use super::types::{LogId, Membership, Reply, Snapshot, SnapshotMeta, TypeConfig};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use understudy_proto::Revision;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::Tables;
use understudy_protocol::tables::recovery::{TablesVersion, Terms};
use understudy_runtime::machine::Machine;
use understudy_runtime::memory::heap;

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
type Payload = openraft::type_config::alias::EntryPayloadOf<TypeConfig>;

/// A snapshot waits until the log has grown by this much for each client id. So the cost of snapshots for each entry does
/// not grow with the number of ids.
const LOG_BYTES_PER_CLIENT: u64 = 16;

/// The state that results from applying the log up to one index.
#[derive(Clone, Debug, Default)]
struct State {
    tables: Tables,
    applied: Option<LogId>,
    membership: Membership,
    /// Every manager that was ever in the group.
    ever: BTreeSet<u64>,
    /// The revision of the tables at the start of each recent term.
    terms: Terms,
}

/// The tables as this manager has applied them; clones share them.
#[derive(Clone, Debug)]
pub struct TablesView {
    state: Arc<RwLock<State>>,
    revision: watch::Sender<Revision>,
    /// Closed when the [`StateMachine`] is gone.
    machine: watch::Receiver<()>,
}

impl TablesView {
    /// Runs `read` on the tables. The closure must be short, because it blocks the state machine.
    pub fn with<T>(&self, read: impl FnOnce(&Tables) -> T) -> T {
        read(&self.state.read().tables)
    }

    /// Every manager that was ever in the group.
    pub(crate) fn all_ids(&self) -> BTreeSet<u64> {
        self.state.read().ever.clone()
    }

    /// Returns the applied membership and the applied index.
    pub(super) fn members(&self) -> (Membership, u64) {
        let state = self.state.read();
        let applied = state.applied.map_or(0, |id| id.index);
        (state.membership.clone(), applied)
    }

    /// Returns the version of the tables and the term of the last applied entry.
    pub(super) fn newest(&self) -> (TablesVersion, u64) {
        let state = self.state.read();
        (state.tables.version(), state.terms.last())
    }

    /// Runs `read` on the history of terms.
    pub(super) fn terms<T>(&self, read: impl FnOnce(&Terms) -> T) -> T {
        read(&self.state.read().terms)
    }

    /// Returns the last applied entry.
    pub(super) fn applied(&self) -> Option<LogId> {
        self.state.read().applied
    }

    /// Wakes at each new revision of the tables.
    pub fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Waits until the state machine has ended, because the group has stopped or its task has panicked.
    pub(crate) async fn state_machine_ended(&self) {
        let mut machine = self.machine.clone();
        // Nothing is ever sent.
        while machine.changed().await.is_ok() {}
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let (result, revision) = {
            let mut state = self.state.write();
            (change(&mut state), state.tables.revision())
        };
        self.revision.send_if_modified(|known| {
            let newer = *known != revision;
            *known = revision;
            newer
        });
        result
    }
}

pub(crate) struct StateMachine {
    view: TablesView,
    snapshots: Snapshots,
    log: EntrySizes,
    /// The index of the last snapshot that this process began.
    snapshot_index: Option<u64>,
    _alive: watch::Sender<()>,
}

impl StateMachine {
    pub(crate) fn new(snapshots: Snapshots) -> StateMachine {
        let (alive, machine) = watch::channel(());
        let horizon_ms = Machine::current().session_horizon_ms;
        let state = State {
            tables: horizon_ms.map_or_else(Tables::default, Tables::with_session_horizon),
            ..State::default()
        };
        let view = TablesView {
            state: Arc::new(RwLock::new(state)),
            revision: watch::Sender::new(Revision::ZERO),
            machine,
        };
        StateMachine {
            view,
            snapshots,
            log: EntrySizes::default(),
            snapshot_index: None,
            _alive: alive,
        }
    }

    pub(super) fn with_log(self, log: EntrySizes) -> StateMachine {
        StateMachine { log, ..self }
    }

    pub(crate) fn view(&self) -> TablesView {
        self.view.clone()
    }
}

impl State {
    fn apply(&mut self, id: LogId, payload: Payload) -> Reply {
        self.terms.record(id.leader_id.term, self.tables.revision());
        self.applied = Some(id);
        let response = match payload {
            EntryPayload::Normal(proposal) => {
                Some(self.tables.apply(id.index, &proposal.0).response)
            }
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.ever.extend(membership.nodes().map(|(id, _)| *id));
                self.membership = Membership::new(Some(id), membership);
                None
            }
        };
        // The first entry of all has index 0, which the tables start from.
        if response.is_none() && id.index > self.tables.applied() {
            self.tables.skip(id.index);
        }
        Reply(response)
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let state = self.view.state.read();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            check_known(&entry.payload)?;
            let reply = self
                .view
                .change(|state| state.apply(entry.log_id, entry.payload));
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    /// After a refusal, openraft asks again when `snapshot_every` more entries are committed.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let applied = self.view.applied().map(|id| id.index);
        let clients = self.view.with(|tables| tables.sessions().len() as u64);
        if !force
            && self.log.bytes_between(self.snapshot_index, applied) < clients * LOG_BYTES_PER_CLIENT
        {
            return None;
        }
        self.snapshot_index = applied;
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            state: Some(self.view.state.read().clone()),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let (meta, snapshots) = (meta.clone(), self.snapshots.clone());
        let state = on_a_thread(move || {
            let (header, tables) = snapshot::decode(&snapshot)?;
            snapshots.save(&meta, &snapshot)?;
            Ok(State {
                tables,
                applied: meta.last_log_id,
                membership: meta.last_membership,
                ever: header.ever,
                terms: header.terms,
            })
        });
        let state = state.await?;
        self.view.change(|current| *current = state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = self.snapshots.load()?;
        Ok(stored.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Rejects a command of a later feature level. This version can apply neither that command nor anything after it.
fn check_known(payload: &Payload) -> io::Result<()> {
    let needs = match payload {
        EntryPayload::Normal(proposal) => proposal.0.command.required_level(),
        _ => FeatureLevel::RELEASED,
    };
    let knows = FeatureLevel::KNOWN;
    match needs <= knows {
        true => Ok(()),
        false => Err(codec::invalid(format!(
            "the cluster has risen to feature level {needs}, and this version knows {knows}: start the version of the other managers"
        ))),
    }
}

/// Holds a copy of the state at one index, so that the state machine continues while the snapshot is encoded and written.
pub(crate) struct Builder {
    /// The snapshot's thread takes the copy, and frees it.
    state: Option<State>,
    snapshots: Snapshots,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.state.take().expect("openraft uses a builder once");
        let snapshots = self.snapshots.clone();
        on_a_thread(move || {
            let header = Header {
                meta: state.meta(),
                ever: state.ever,
                terms: state.terms,
            };
            let bytes = snapshot::encode(&header, &state.tables)?;
            snapshots.save(&header.meta, &bytes)?;
            Ok(Snapshot {
                meta: header.meta,
                snapshot: bytes,
            })
        })
        .await
    }
}

/// Runs long, blocking work outside the runtime's threads, and then returns the freed memory to the kernel.
async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (response, result) = oneshot::channel();
    std::thread::Builder::new()
        .name("raft-snapshot".to_string())
        .spawn(move || {
            drop(response.send(work()));
            heap::release();
        })?;
    result
        .await
        .map_err(|_| io::Error::other("the snapshot's thread has ended"))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Proposal;
    use openraft::testing::log_id;
    use understudy_proto::{ClientId, RequestId, Sequence};
    use understudy_protocol::tables::{Command, Envelope};

    #[tokio::test]
    async fn the_rows_in_snapshots_grow_linearly_with_the_number_of_clients() {
        const CLIENTS: u64 = 4_000;
        let (dir, log) = (tempfile::tempdir().unwrap(), EntrySizes::default());
        let snapshots = Snapshots::open(&dir.path().join("snapshot")).unwrap();
        let mut machine = StateMachine::new(snapshots).with_log(log.clone());
        let mut rows = 0;
        for index in 1..=CLIENTS {
            let client = ClientId::from_parts(index, 0);
            let id = RequestId {
                client,
                sequence: Sequence(1),
            };
            let proposal = Proposal::new(Envelope {
                id,
                command: Command::RegisterSession { client },
            });
            let payload = EntryPayload::Normal(proposal.unwrap());
            machine
                .view
                .change(|state| state.apply(log_id::<TypeConfig>(1, 1, index), payload));
            log.push(index, 128);
            if index % 10 == 0
                && let Some(builder) = machine.try_create_snapshot_builder(false).await
            {
                rows += builder.state.unwrap().tables.sessions().len() as u64;
            }
        }
        assert!((CLIENTS..10 * CLIENTS).contains(&rows), "{rows}");
    }
}
