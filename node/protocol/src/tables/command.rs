//! The commands of the tables and their responses.
//!
//! A command is applied at most once per request id. A controller's proposal for a shard is a compare-and-set on the
//! revision of the shard's row ([`RowChange`]), so a stale or repeated proposal changes nothing.
//!
//! A *binding* maps a service name to endpoints. An *agent* is the supervisor that starts a node's process.

use super::access::{AccessChange, Administrator};
use super::forced::Forced;
use super::growth::GrowthStep;
use super::membership::{LaunchId, NodeState, Registration};
use super::namespace_restore::NamespaceRestoreStep;
use super::naming::{Namespace, NamespaceChange, NamespaceSettings};
use super::refusal::Refusal;
use super::saved::RestoreStep;
use super::sessions::Session;
use super::settings::SettingsChange;
use crate::features::{Feature, FeatureLevel};
use crate::time::Duration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use understudy_proto::ids::{
    ClientId, ClusterId, Epoch, Incarnation, LogPosition, NodeId, ProcessId, ReplicaId, RequestId,
    Revision, ShardId,
};

/// The maximum number of row changes in one command.
pub const ROW_CHANGES_MAX: usize = 1_024;
/// The maximum number of client ids in one command that renews or expires sessions.
pub const RENEWALS_MAX: usize = 4_096;

/// A command and the id under which it takes effect at most once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    pub id: RequestId,
    pub command: Command,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Founds the cluster with this id. The first such command wins, and all later ones get its id as the response.
    Found {
        cluster: ClusterId,
    },
    SetSettings(SettingsChange),
    /// Proposed by the leader once every longer lease has certainly expired. Compare-and-set on the settings' revision.
    LowerLeaseLongest {
        revision: Revision,
        to: Duration,
    },

    RegisterNode(Registration),
    /// Proposed by the leader's failure detector. Compare-and-set on the node's revision.
    SetNodeState {
        node: NodeId,
        revision: Revision,
        state: NodeState,
    },
    /// An agent saw exactly this process exit.
    ReportExit {
        node: NodeId,
        incarnation: Incarnation,
        launch: LaunchId,
    },
    DrainNode {
        node: NodeId,
        drain: bool,
    },
    /// Rejected while a shard's row names a replica on the node.
    RemoveNode {
        node: NodeId,
    },

    CreateNamespace {
        name: String,
        shards: u32,
        settings: NamespaceSettings,
    },
    /// Replaces all settings; the only form that earlier versions know. `revision` is the namespace's expected
    /// revision, if any.
    AlterNamespace {
        name: String,
        revision: Option<Revision>,
        settings: NamespaceSettings,
    },
    DeleteNamespace {
        name: String,
    },
    #[serde(rename = "ChangeEntries")]
    ChangeRows(Vec<RowChange>),
    /// The operator declares that the store will never return, so open cuts stop waiting for it.
    DeclareStoreLost {
        copy: ReplicaId,
    },

    RegisterSession {
        client: ClientId,
    },
    RenewSessions {
        clients: Vec<ClientId>,
    },
    CloseSession {
        client: ClientId,
    },
    /// Advances the tables' clock, as a compare-and-set on `from_ms`. `step` is true when a new leader jumps to its
    /// wall clock.
    RaiseClock {
        from_ms: u64,
        to_ms: u64,
        step: bool,
    },

    /// Creates or replaces a binding. `revision` is the binding's expected revision (zero: must not exist); `None`
    /// skips the check.
    Bind {
        name: String,
        endpoints: Vec<String>,
        lease_ms: Option<u64>,
        revision: Option<Revision>,
    },
    Unbind {
        name: String,
        revision: Option<Revision>,
    },
    /// The leader, which receives all activity reports, found these sessions idle for the expiry period. Sessions that
    /// are not idle are skipped.
    ExpireSessions {
        clients: Vec<ClientId>,
    },
    /// The operator makes a replica primary, even if unreachable replicas have more. Replaces a failover in progress.
    /// Compare-and-set on the row's revision.
    ForcePromotion {
        shard: ShardId,
        revision: Revision,
        forced: Forced,
    },
    /// Proposed by the leader when all relevant members support the level. The compare-and-set on the membership's
    /// revision proves that no node has registered since.
    RaiseFeatureLevel {
        to: FeatureLevel,
        membership: Revision,
    },
    /// One step of restoring a backup into a cluster without namespaces.
    Restore(Box<RestoreStep>),
    /// Registers a session that only callers authenticated as `owner` may use.
    OpenSession {
        client: ClientId,
        owner: Box<str>,
    },
    /// An admin changes the access table.
    ChangeAccess {
        by: Administrator,
        change: AccessChange,
    },
    /// Changes only the given settings of a namespace, so concurrent changes to other settings are kept.
    ChangeNamespace {
        name: String,
        change: NamespaceChange,
    },
    /// Undoes `DeclareStoreLost`.
    TakeStoreBack {
        copy: ReplicaId,
    },
    /// One step of restoring a single namespace beside the existing ones.
    RestoreNamespace(NamespaceRestoreStep),
    /// One step of multiplying a namespace's shards.
    Grow(GrowthStep),
}

impl Command {
    /// Returns the feature level that a manager needs to apply the command. Check [`super::Tables::may_use`] before
    /// proposing a command that is newer than release 558b942: a manager that cannot apply it cannot apply any later
    /// entry either.
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            Command::Found { .. }
            | Command::SetSettings(_)
            | Command::LowerLeaseLongest { .. }
            | Command::RegisterNode(_)
            | Command::SetNodeState { .. }
            | Command::ReportExit { .. }
            | Command::DrainNode { .. }
            | Command::RemoveNode { .. }
            | Command::DeleteNamespace { .. }
            | Command::ChangeRows(_)
            | Command::DeclareStoreLost { .. }
            | Command::RegisterSession { .. }
            | Command::RenewSessions { .. }
            | Command::CloseSession { .. }
            | Command::RaiseClock { .. }
            | Command::Bind { .. }
            | Command::Unbind { .. }
            | Command::ExpireSessions { .. }
            | Command::ForcePromotion { .. } => Feature::Released.level(),
            Command::CreateNamespace { settings, .. }
            | Command::AlterNamespace { settings, .. } => settings.required_level(),
            Command::RaiseFeatureLevel { to, .. } => *to,
            Command::Restore(step) => step.required_level(),
            Command::RestoreNamespace(step) => step.required_level(),
            Command::Grow(_) => Feature::Growth.level(),
            Command::OpenSession { .. } | Command::ChangeAccess { .. } => Feature::Access.level(),
            Command::ChangeNamespace { change, .. } => {
                change.required_level().max(Feature::StrictTables.level())
            }
            Command::TakeStoreBack { .. } => Feature::StrictTables.level(),
        }
    }
}

/// One change to a shard's row, applied only if the row still has this revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowChange {
    pub shard: ShardId,
    pub revision: Revision,
    pub op: RowOp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowOp {
    /// The first placement of a shard. All replicas are empty, so all are complete.
    Place {
        primary: ProcessId,
        secondaries: Vec<ReplicaId>,
    },
    /// Stops all leases for the shard's epochs below `epoch`. Proposed again with a higher epoch if a replica has
    /// promised a higher one.
    BeginFailover {
        epoch: Epoch,
        preferred: Option<ReplicaId>,
    },
    /// Completes the failover. `sealed` are the replicas that promised `epoch`. The others are listed in an open cut.
    Promote {
        epoch: Epoch,
        promoted: ProcessId,
        last: LogPosition,
        sealed: BTreeSet<ReplicaId>,
        /// The sealed replicas whose logs end at `last`, if the shard is to take the mode of its namespace. Otherwise
        /// the field is empty and omitted, so that the command stays the same for older versions.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        caught_up: BTreeSet<ReplicaId>,
    },
    /// Adds a joining replica. For a replica that is leaving, `leaving: false` cancels the departure.
    AddJoining {
        copy: ReplicaId,
        leaving: bool,
    },
    /// Requested by the primary: the joining replica has caught up and becomes a secondary.
    Complete {
        epoch: Epoch,
        copy: ReplicaId,
    },
    MarkJoining {
        copy: ReplicaId,
    },
    /// The replica follows the primary until it has resubmitted its orphans, and is then removed.
    MarkLeaving {
        copy: ReplicaId,
    },
    Remove {
        copy: ReplicaId,
    },
    /// The store has returned, has followed the primary of epoch `followed`, and has no orphans of the shard.
    CloseCuts {
        copy: ReplicaId,
        followed: Epoch,
    },
    /// Requested by the primary, which already waits for the replica's acknowledgements. Must be proposed with the
    /// revision that the primary knew, never with a later one.
    AddInSync {
        epoch: Epoch,
        copy: ReplicaId,
    },
    DropInSync {
        epoch: Epoch,
        copy: ReplicaId,
    },
    /// Requested by the primary, which already needs the replica's responses for its lease. Must be proposed with the
    /// revision that the primary knew, never with a later one.
    AddWitness {
        epoch: Epoch,
        copy: ReplicaId,
    },
    /// Rejected for the last witness.
    DropWitness {
        copy: ReplicaId,
    },
    /// Requested by the primary, which has released its lease from this witness. Must be proposed with the revision
    /// that the primary knew.
    DropLastWitness {
        epoch: Epoch,
        copy: ReplicaId,
    },
}

/// The response to a successful command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResponse {
    /// Carries the revision of the tables after the command.
    Done {
        revision: Revision,
    },
    Founded {
        cluster: ClusterId,
    },
    Registered {
        process: ProcessId,
    },
    Namespace(Box<Namespace>),
    /// The response to `ChangeRows`. Each change succeeds or fails independently, and the first refusal is reported.
    Entries {
        applied: u32,
        refused: Option<(ShardId, Box<Refusal>)>,
    },
    Session(Session),
}
