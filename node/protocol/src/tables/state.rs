//! The `Tables` type, which holds all tables, and its read accessors.

use super::access::AccessTable;
use super::bindings::{Binding, Bindings, NAME_BINDINGS};
use super::clock::ClockLead;
use super::features::{FEATURE_LEVEL_MAX, level_cap};
use super::membership::{LaunchId, Membership, NodeRow};
use super::namespace_restore::PendingRestore;
use super::naming::{Namespace, Naming};
use super::refusal::Refusal;
use super::responses::KeptResponses;
use super::row::ShardRow;
use super::sessions::{Session, Sessions};
use super::settings::ClusterSettings;
use super::watch::{ChangeLog, Compacted, TableChange};
use crate::features::{Feature, FeatureLevel};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{
    ClientId, ClusterId, NamespaceId, NodeId, ProcessId, ReplicaId, RequestId, Revision, ShardId,
};
use understudy_proto::{limits, member_name};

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
        Tables {
            sessions: Sessions::with_horizon(horizon_ms),
            ..Tables::default()
        }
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

    /// Whether every member supports the feature. Check this before proposing or sending anything newer than the first
    /// release.
    pub fn may_use(&self, feature: Feature) -> bool {
        self.feature_level().has(feature)
    }

    pub fn feature_level(&self) -> FeatureLevel {
        self.settings.feature_level
    }

    /// Returns the operator's cap on the level. A value that is not a number blocks every rise, since the operator
    /// evidently intended a cap.
    pub fn feature_level_max(&self) -> Option<FeatureLevel> {
        level_cap(self.binding(FEATURE_LEVEL_MAX)?)
    }

    pub fn node(&self, node: NodeId) -> Option<&NodeRow> {
        self.membership.get(node)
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
        self.membership.rows()
    }

    /// Returns the newest process of the replica's store. `None` if the node is unknown or has another store now.
    pub fn process_of(&self, replica: ReplicaId) -> Option<ProcessId> {
        self.membership.process_of(replica)
    }

    /// Whether the process, or a later process of the same store, is the node's current one.
    pub fn has_registered(&self, process: ProcessId) -> bool {
        self.process_of(process.copy())
            .is_some_and(|known| known.incarnation >= process.incarnation)
    }

    /// Whether that process has certainly ended (exit report, or a later process of the same store).
    pub fn has_ended(&self, process: ProcessId) -> bool {
        self.membership.has_ended(process)
    }

    /// Returns the name that the manager has published, or the default name.
    pub fn manager_name(&self, id: u64) -> String {
        let binding = self.binding(&format!("{NAME_BINDINGS}{id}"));
        let name = binding.and_then(|it| it.endpoints.first().cloned());
        name.unwrap_or_else(|| format!("manager-{id}"))
    }

    pub fn describe_manager(&self, id: u64) -> String {
        member_name::manager(id, &self.manager_name(id))
    }

    pub fn describe_node(&self, id: NodeId) -> String {
        member_name::node(id.0, self.node(id).map_or("", |node| &node.name))
    }

    pub fn namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        self.naming.namespace(id)
    }

    pub fn namespace_by_name(&self, name: &str) -> Option<&Namespace> {
        self.naming.by_name(name)
    }

    /// Returns the namespaces sorted by name.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.naming.namespaces()
    }

    pub fn shard(&self, shard: ShardId) -> Option<&ShardRow> {
        self.shards().get(&shard)
    }

    pub fn shards(&self) -> &BTreeMap<ShardId, ShardRow> {
        self.naming.shards()
    }

    /// Whether the shard existed and its namespace was deleted or has grown, so that its replicas may be deleted.
    pub fn shard_is_deleted(&self, shard: ShardId) -> bool {
        self.naming.is_deleted(shard)
    }

    /// Whether the shard is not in the mode of its namespace yet.
    pub fn is_changing_mode(&self, row: &ShardRow) -> bool {
        let namespace = self.namespace(row.namespace);
        namespace.is_some_and(|namespace| namespace.settings.mode != row.mode())
    }

    /// Returns the number of the namespace's shards that are not in its mode yet.
    pub fn shards_changing_mode(&self, namespace: &Namespace) -> u32 {
        self.naming.shards_changing_mode(namespace)
    }

    /// Returns why the namespace may not grow to this number of shards. `with_transactions` assumes that it has them.
    pub fn check_growth_as_if(
        &self,
        name: &str,
        shards: u32,
        may_separate_keys: bool,
        with_transactions: bool,
    ) -> Result<(), Refusal> {
        self.naming
            .check_growth(name, shards, may_separate_keys, with_transactions)
    }

    pub fn pending_restores(&self) -> impl Iterator<Item = &PendingRestore> {
        self.naming.restores()
    }

    pub fn pending_restore(&self, name: &str) -> Option<&PendingRestore> {
        self.naming.restore_by_name(name)
    }

    /// Resolves the node that the operator named to a replica, preferring the node's current store. The row may also
    /// name a former store of the node, since no replica is removed during a failover.
    pub fn replica_at(&self, row: &ShardRow, node: NodeId) -> Option<ReplicaId> {
        let of_node = || row.copies().filter(|replica| replica.node == node);
        let present = of_node().find(|replica| self.process_of(*replica).is_some());
        present.or_else(|| of_node().next())
    }

    /// Checks that the operator may choose the replica in a forced promotion.
    pub fn check_choice(&self, row: &ShardRow, replica: ReplicaId) -> Result<(), Refusal> {
        let (nodes, level) = (&self.membership, self.feature_level());
        self.naming.check_choice(nodes, row, replica, level)
    }

    /// Whether the store is the current store of a node that was not removed, and is not declared lost.
    pub(crate) fn is_present(&self, replica: ReplicaId) -> bool {
        self.naming.is_present(&self.membership, replica)
    }

    pub fn is_lost(&self, replica: ReplicaId) -> bool {
        self.naming.lost().contains(&replica)
    }

    /// Whether another store of the same node was declared lost.
    pub fn replaces_lost_store(&self, replica: ReplicaId) -> bool {
        let mut lost = self.naming.lost().iter();
        lost.any(|lost| lost.node == replica.node && *lost != replica)
    }

    pub fn session(&self, client: ClientId) -> Option<&Session> {
        self.sessions().get(&client)
    }

    pub fn sessions(&self) -> &BTreeMap<ClientId, Session> {
        self.sessions.rows()
    }

    /// Returns up to `limit` clients whose sessions have been idle for longer than the horizon.
    pub fn idle_clients(&self, limit: usize) -> Vec<ClientId> {
        self.sessions.idle().take(limit).collect()
    }

    /// Returns the name, the usage and the maximum of each limit at which the tables refuse to grow.
    pub fn limits(&self) -> [(&'static str, usize, usize); 8] {
        let (namespaces, lost) = (self.namespaces().count(), self.naming.lost());
        let tokens = self
            .access
            .tokens()
            .filter(|it| it.until_ms > self.clock_ms());
        [
            ("client_ids", self.sessions().len(), limits::SESSIONS_MAX),
            ("namespaces", namespaces, limits::NAMESPACES_MAX),
            ("shards", self.shards().len(), limits::SHARDS_MAX),
            ("lost_stores", lost.len(), limits::LOST_STORES_MAX),
            ("bindings", self.bindings("").count(), limits::BINDINGS_MAX),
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
        self.sessions.clock_ms()
    }

    /// Returns the registration floor: new client ids with a timestamp at or before it are rejected.
    pub fn registration_floor_ms(&self) -> u64 {
        self.sessions.floor_ms()
    }

    pub fn clock_lead(&self) -> ClockLead {
        ClockLead::of(&self.bindings)
    }

    /// Returns the client id under which a server sends its own commands, derived from the id that it generated.
    ///
    /// The response cache evicts idle clients, and then rejects every unknown id that is as old or older, also one from
    /// a clock that was corrected since. A server's own commands are not retries from that time and must run, so the id
    /// may get a newer timestamp.
    pub fn id_of_server(&self, generated: ClientId) -> ClientId {
        self.answers.usable_id(generated, self.clock_ms())
    }

    /// Whether any command succeeded under this id, as far as the response cache remembers.
    pub fn has_succeeded(&self, id: RequestId) -> bool {
        self.answers.has_succeeded(id)
    }

    pub fn binding(&self, name: &str) -> Option<&Binding> {
        self.bindings.get(name)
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
