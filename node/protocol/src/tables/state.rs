//! The `Tables` type, which holds all tables, and its read accessors.

use super::access::AccessTable;
use super::bindings::{Binding, Bindings};
use super::membership::{LaunchId, Membership, NodeRow};
use super::naming::{Namespace, Naming};
use super::responses::KeptResponses;
use super::row::ShardRow;
use super::sessions::{Session, Sessions};
use super::settings::ClusterSettings;
use super::watch::{ChangeLog, Compacted, TableChange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{
    ClientId, ClusterId, NamespaceId, NodeId, ProcessId, ReplicaId, Revision, ShardId,
};
use understudy_proto::limits;

/// The manager's replicated tables. `Default` is the state before the first command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tables {
    /// Incremented by each command that makes a change visible to watchers.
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
    pub(super) answers: KeptResponses,
    pub(super) changes: ChangeLog,
}

impl Tables {
    /// For tests: empty tables in which idle sessions end after this time. All managers must start with the same.
    pub fn with_session_horizon(horizon_ms: u64) -> Tables {
        let mut tables = Tables::default();
        tables.sessions.horizon_ms = horizon_ms;
        tables
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the Raft log index up to which entries are applied.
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

    /// Returns the node whose newest process was started with this launch id.
    pub fn node_by_launch(&self, launch: &LaunchId) -> Option<&NodeRow> {
        self.membership.by_launch(launch)
    }

    /// Returns all nodes in id order, including removed ones.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRow> {
        self.membership.nodes.values()
    }

    /// Returns the newest process of the replica's store. `None` if the node is unknown or has another store now.
    pub fn process_of(&self, replica: ReplicaId) -> Option<ProcessId> {
        let node = self.node(replica.node)?;
        (node.store == replica.store).then(|| node.process())
    }

    /// Whether the process, or a later process of the same store, is the node's current one.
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

    /// Returns the namespaces sorted by name.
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

    /// Whether the shard existed and its namespace was deleted or has grown, so that its replicas may be deleted.
    pub fn shard_is_deleted(&self, shard: ShardId) -> bool {
        let mut unknown = self.naming.unknown.iter();
        let is_unknown = unknown.any(|(first, last)| (*first..=*last).contains(&shard));
        (!is_unknown || self.naming.is_replaced(shard))
            && shard <= self.naming.last_shard
            && shard > ShardId::ZERO
            && !self
                .naming
                .reserved()
                .any(|it| it.shard_range().contains(&shard))
            && !self.naming.shards.contains_key(&shard)
    }

    pub fn is_lost(&self, replica: ReplicaId) -> bool {
        self.naming.lost.contains(&replica)
    }

    /// Whether another store of the same node was declared lost.
    pub fn replaces_lost_store(&self, replica: ReplicaId) -> bool {
        self.naming
            .lost
            .iter()
            .any(|lost| lost.node == replica.node && *lost != replica)
    }

    pub fn session(&self, client: ClientId) -> Option<&Session> {
        self.sessions.rows.get(&client)
    }

    pub fn sessions(&self) -> &BTreeMap<ClientId, Session> {
        &self.sessions.rows
    }

    /// Returns up to `limit` clients whose sessions have been idle for longer than the horizon.
    pub fn idle_clients(&self, limit: usize) -> Vec<ClientId> {
        let since_ms = self.clock_ms().saturating_sub(self.sessions.horizon_ms);
        self.sessions
            .rows
            .idle_since(since_ms)
            .take(limit)
            .collect()
    }

    /// Returns the name, the usage and the maximum of each limit at which the tables refuse to grow.
    pub fn limits(&self) -> [(&'static str, usize, usize); 8] {
        let naming = &self.naming;
        let tokens = self
            .access
            .tokens()
            .filter(|it| it.until_ms > self.clock_ms());
        [
            ("client_ids", self.sessions.rows.len(), limits::SESSIONS_MAX),
            (
                "namespaces",
                naming.namespaces.len(),
                limits::NAMESPACES_MAX,
            ),
            ("shards", naming.shards.len(), limits::SHARDS_MAX),
            ("lost_stores", naming.lost.len(), limits::LOST_STORES_MAX),
            ("bindings", self.bindings.rows.len(), limits::BINDINGS_MAX),
            (
                "binding_bytes",
                self.bindings.bytes(),
                limits::BINDINGS_BYTES_MAX,
            ),
            ("grants", self.access.grants().count(), limits::GRANTS_MAX),
            ("tokens", tokens.count(), limits::TOKENS_MAX),
        ]
    }

    /// Returns the revision of the last change to the membership.
    pub fn membership_revision(&self) -> Revision {
        self.membership.revision
    }

    /// The tables' clock in milliseconds since 1970; zero before a leader stepped it.
    pub fn clock_ms(&self) -> u64 {
        self.sessions.clock_ms
    }

    /// Returns the registration floor: new client ids with a timestamp at or before it are rejected.
    pub fn registration_floor_ms(&self) -> u64 {
        self.sessions.floor_ms
    }

    /// Returns the client id under which a server sends its own commands, derived from the id that it generated.
    ///
    /// The response cache evicts idle clients, and then rejects every unknown id that is as old or older, also one from
    /// a clock that was corrected since. A server's own commands are not retries from that time and must run, so the id
    /// may get a newer timestamp.
    pub fn id_of_server(&self, generated: ClientId) -> ClientId {
        self.answers.usable_id(generated, self.clock_ms())
    }

    pub fn binding(&self, name: &str) -> Option<&Binding> {
        self.bindings.rows.get(name)
    }

    /// Returns the binding with this name and those below it, sorted by name.
    pub fn bindings<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Binding)> + 'a {
        self.bindings.list(prefix)
    }

    pub fn access(&self) -> &AccessTable {
        &self.access
    }

    /// Returns all changes after the revision, oldest first, or `Compacted` if some are no longer kept.
    pub fn changes_after(
        &self,
        after: Revision,
    ) -> Result<impl Iterator<Item = &TableChange> + '_, Compacted> {
        self.changes.after(after)
    }

    /// Like `changes_after`, for a client whose revision may come from the cluster that this one was restored from.
    ///
    /// Revisions rise by one except at a restore. So a revision from before such a jump is rejected. So is one that
    /// these tables have not reached: they must be as new as the leader's were when the watch began.
    pub fn changes_to_watch(
        &self,
        after: Revision,
    ) -> Result<impl Iterator<Item = &TableChange> + '_, Compacted> {
        let mut previous = after;
        let jumps = self.changes.after(after)?.any(|change| {
            let last = std::mem::replace(&mut previous, change.revision);
            change.revision.0 - last.0 > 1
        });
        if jumps || after > self.revision {
            let first = self.revision.next();
            return Err(Compacted { first });
        }
        self.changes.after(after)
    }
}
