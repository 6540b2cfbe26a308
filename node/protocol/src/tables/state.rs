//! All tables together, and how they are read.

use super::access::AccessTable;
use super::answers::KeptAnswers;
use super::bindings::{Binding, Bindings};
use super::membership::{LaunchId, Membership, NodeRow};
use super::naming::{Namespace, Naming};
use super::row::ShardRow;
use super::sessions::{Session, Sessions};
use super::settings::ClusterSettings;
use super::watch::{ChangeLog, Compacted, TableChange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{
    ClientId, ClusterId, CopyId, NamespaceId, NodeId, ProcessId, Revision, ShardId,
};

/// The manager's replicated tables. `Default` is the state before the first command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tables {
    /// Rises by one with each command that changed something that watchers see.
    pub(super) revision: Revision,
    /// The index of the last command applied.
    pub(super) applied: u64,
    pub(super) settings: ClusterSettings,
    pub(super) membership: Membership,
    pub(super) naming: Naming,
    pub(super) sessions: Sessions,
    pub(super) bindings: Bindings,
    #[serde(default, skip_serializing_if = "AccessTable::is_unused")]
    pub(super) access: AccessTable,
    pub(super) answers: KeptAnswers,
    pub(super) changes: ChangeLog,
}

impl Tables {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The index of the managers' log up to which this state holds.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        self.settings.cluster
    }

    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    pub fn node(&self, node: NodeId) -> Option<&NodeRow> {
        self.membership.nodes.get(&node)
    }

    pub fn node_by_name(&self, name: &str) -> Option<&NodeRow> {
        self.membership.by_name(name)
    }

    /// The node whose newest process was started under that launch id.
    pub fn launched(&self, launch: &LaunchId) -> Option<&NodeRow> {
        self.membership.launched(launch)
    }

    /// In the order of their ids; the removed ones too.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRow> {
        self.membership.nodes.values()
    }

    /// The newest process that holds this copy's store; `None` when the node has another store now or is unknown.
    pub fn process_of(&self, copy: CopyId) -> Option<ProcessId> {
        let node = self.node(copy.node)?;
        (node.store == copy.store).then(|| node.process())
    }

    /// Whether that process, or a later one of its store, is the node's.
    pub fn has_registered(&self, process: ProcessId) -> bool {
        self.process_of(process.copy())
            .is_some_and(|known| known.incarnation >= process.incarnation)
    }

    /// Whether that process has certainly ended (exit report, or a later process of the same store).
    pub fn has_ended(&self, process: ProcessId) -> bool {
        self.node(process.node)
            .is_some_and(|n| n.has_ended(process))
    }

    pub fn namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        self.naming.namespaces.get(&id)
    }

    pub fn namespace_by_name(&self, name: &str) -> Option<&Namespace> {
        self.naming.by_name(name)
    }

    /// By name.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        let ids = self.naming.names.values();
        ids.filter_map(|id| self.naming.namespaces.get(id))
    }

    pub fn shard(&self, shard: ShardId) -> Option<&ShardRow> {
        self.naming.shards.get(&shard)
    }

    pub fn shards(&self) -> &BTreeMap<ShardId, ShardRow> {
        &self.naming.shards
    }

    /// Whether there was such a shard and its namespace was deleted. Its copies may be deleted.
    pub fn shard_is_deleted(&self, shard: ShardId) -> bool {
        let mut unknown = self.naming.unknown.iter();
        !unknown.any(|(first, last)| (*first..=*last).contains(&shard))
            && shard <= self.naming.last_shard
            && shard > ShardId::ZERO
            && !self.naming.shards.contains_key(&shard)
    }

    pub fn is_lost(&self, copy: CopyId) -> bool {
        self.naming.lost.contains(&copy)
    }

    pub fn session(&self, client: ClientId) -> Option<&Session> {
        self.sessions.rows.get(&client)
    }

    pub fn sessions(&self) -> &BTreeMap<ClientId, Session> {
        &self.sessions.rows
    }

    /// The clients of which nothing was heard for the horizon, at most so many.
    pub fn silent_clients(&self, most: usize) -> Vec<ClientId> {
        let rows = self.sessions.rows.iter();
        let silent = rows.filter(|(_, row)| self.sessions.is_silent(row));
        silent.map(|(client, _)| *client).take(most).collect()
    }

    /// Of the last change of a session.
    pub fn sessions_revision(&self) -> Revision {
        self.sessions.revision
    }

    /// The revisions of membership, naming and bindings: of their last change.
    pub fn membership_revision(&self) -> Revision {
        self.membership.revision
    }

    pub fn naming_revision(&self) -> Revision {
        self.naming.revision
    }

    pub fn bindings_revision(&self) -> Revision {
        self.bindings.revision
    }

    /// The tables' clock in milliseconds since 1970; zero before a leader stepped it.
    pub fn clock_ms(&self) -> u64 {
        self.sessions.clock_ms
    }

    /// Client ids dated at or before it are refused.
    pub fn registration_floor_ms(&self) -> u64 {
        self.sessions.floor_ms
    }

    /// The id under which a server sends a command of its own, as the one that it drew for itself. The answers to a client that was
    /// silent for long are forgotten, and its next command is refused, as is that of every client that is dated earlier: also by a
    /// clock that has been mended since. A server's own commands are no repetitions from that time, and must run.
    pub fn id_of_server(&self, drawn: ClientId) -> ClientId {
        self.answers.dated_to_run(drawn, self.clock_ms())
    }

    pub fn binding(&self, name: &str) -> Option<&Binding> {
        self.bindings.rows.get(name)
    }

    /// The binding of that name and those below it, in the order of their names.
    pub fn bindings<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Binding)> + 'a {
        self.bindings.list(prefix)
    }

    /// Who may do what.
    pub fn access(&self) -> &AccessTable {
        &self.access
    }

    /// What changed after that revision, oldest first, without a hole; or that it is no longer kept.
    pub fn changes_after(
        &self,
        after: Revision,
    ) -> Result<impl Iterator<Item = &TableChange> + '_, Compacted> {
        self.changes.after(after)
    }

    /// The same for a client, whose revision may be of a cluster that this one was restored from. Revisions rise by one but for a restore.
    /// So one from before such a leap is refused, and one that these tables have not reached: they have to be as new as the leader's
    /// were when the watch began.
    pub fn changes_to_watch(
        &self,
        after: Revision,
    ) -> Result<impl Iterator<Item = &TableChange> + '_, Compacted> {
        let mut before = after;
        let leaps = self.changes.after(after)?.any(|change| {
            let last = std::mem::replace(&mut before, change.revision);
            change.revision.0 - last.0 > 1
        });
        if leaps || after > self.revision {
            let first = self.revision.next();
            return Err(Compacted { first });
        }
        self.changes.after(after)
    }
}
