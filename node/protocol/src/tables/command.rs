//! What can be asked of the tables, under which request id, and what is answered.
//!
//! A command is applied at most once under its id. What the controllers propose about a shard is a compare-and-set on
//! the row's revision ([`RowChange`]), so that a stale or repeated proposal changes nothing.

use super::access::{AccessChange, Administrator};
use super::forced::Forced;
use super::membership::{LaunchId, NodeState, Registration};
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
    ClientId, ClusterId, CopyId, Epoch, Incarnation, LogPosition, NodeId, ProcessId, RequestId,
    Revision, ShardId,
};

/// Changes of shard rows in one command; beyond it the command is refused.
pub const ROW_CHANGES_MAX: usize = 1_024;
/// Client ids in one renewal of sessions; beyond it the command is refused.
pub const RENEWALS_MAX: usize = 4_096;

/// A command and the id under which it takes effect at most once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    pub id: RequestId,
    pub command: Command,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Gives the cluster its id; the first one wins and is answered to all.
    Found {
        cluster: ClusterId,
    },
    SetSettings(SettingsChange),
    /// By the leader, when the longer lease has certainly passed. Compare-and-set on the settings' revision.
    LowerLeaseLongest {
        revision: Revision,
        to: Duration,
    },

    RegisterNode(Registration),
    /// By the leader's detector. Compare-and-set on the node's revision.
    SetNodeState {
        node: NodeId,
        revision: Revision,
        state: NodeState,
    },
    /// An agent saw exactly that process end.
    ReportExit {
        node: NodeId,
        incarnation: Incarnation,
        launch: LaunchId,
    },
    DrainNode {
        node: NodeId,
        drain: bool,
    },
    /// Refused while a shard names a copy of the node.
    RemoveNode {
        node: NodeId,
    },

    CreateNamespace {
        name: String,
        shards: u32,
        settings: NamespaceSettings,
    },
    /// All settings at once, as members of earlier versions know it. `revision` is that of the namespace; `None` takes it as it is.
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
    /// A person says that the store will never come back: open cuts do not wait for it.
    DeclareStoreLost {
        copy: CopyId,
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
    /// Raises the table's clock from `from_ms`, a compare-and-set. `step`: by a new leader, to its wall clock.
    RaiseClock {
        from_ms: u64,
        to_ms: u64,
        step: bool,
    },

    /// Binds or binds anew. `revision` is that of the binding as it is now, zero for none; `None` takes either.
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
    /// The leader, which was told of all activity, found these silent for the horizon. Those that are not are passed over.
    ExpireSessions {
        clients: Vec<ClientId>,
    },
    /// A person makes that copy the shard's primary, whatever others have that cannot be asked. Compare-and-set on the row's
    /// revision; what is under way is replaced.
    ForcePromotion {
        shard: ShardId,
        revision: Revision,
        forced: Forced,
    },
    /// By the leader, when every member that counts knows that level. Compare-and-set on the revision of the membership: nobody
    /// registered since.
    RaiseFeatureLevel {
        to: FeatureLevel,
        membership: Revision,
    },
    /// A backup is put into a cluster without namespaces.
    Restore(Box<RestoreStep>),
    /// Registers a session that belongs to whoever has that name.
    OpenSession {
        client: ClientId,
        owner: Box<str>,
    },
    /// An admin changes who may do what.
    ChangeAccess {
        by: Administrator,
        change: AccessChange,
    },
    /// Of a namespace's settings only those that are to be others: what somebody else changes at the same time stays.
    ChangeNamespace {
        name: String,
        change: NamespaceChange,
    },
    /// A person declared that store lost, and has it again.
    TakeStoreBack {
        copy: CopyId,
    },
}

impl Command {
    /// What a manager has to know to apply it. Of a newer one than the first release whoever proposes it asks
    /// [`super::Tables::may_use`] before: a manager that does not know it can apply nothing that comes after it.
    pub fn needs(&self) -> FeatureLevel {
        match self {
            Command::Found { .. }
            | Command::SetSettings(_)
            | Command::LowerLeaseLongest { .. }
            | Command::RegisterNode(_)
            | Command::SetNodeState { .. }
            | Command::ReportExit { .. }
            | Command::DrainNode { .. }
            | Command::RemoveNode { .. }
            | Command::CreateNamespace { .. }
            | Command::AlterNamespace { .. }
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
            Command::RaiseFeatureLevel { to, .. } => *to,
            Command::Restore(step) => step.needs(),
            Command::OpenSession { .. } | Command::ChangeAccess { .. } => Feature::Access.level(),
            Command::ChangeNamespace { .. } | Command::TakeStoreBack { .. } => {
                Feature::StrictTables.level()
            }
        }
    }
}

/// One change of one shard's row, made only while the row has that revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowChange {
    pub shard: ShardId,
    pub revision: Revision,
    pub op: RowOp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowOp {
    /// The first placement, into epoch 1. All copies are empty, so all of them are complete.
    Place {
        primary: ProcessId,
        secondaries: Vec<CopyId>,
    },
    /// From here on nobody gets a lease for the shard below `epoch`. Again with a higher epoch when a copy
    /// promised a higher one.
    BeginFailover {
        epoch: Epoch,
        preferred: Option<CopyId>,
    },
    /// The end of the begun failover. `sealed` are all copies that promised `epoch`; the others are listed in an open cut.
    Promote {
        epoch: Epoch,
        promoted: ProcessId,
        last: LogPosition,
        sealed: BTreeSet<CopyId>,
    },
    /// Of one that leaves, without `leaving`: it stays.
    AddJoining {
        copy: CopyId,
        leaving: bool,
    },
    /// At the primary's request: the copy holds everything.
    Complete {
        epoch: Epoch,
        copy: CopyId,
    },
    MarkJoining {
        copy: CopyId,
    },
    /// The copy follows until it gave its orphans and is removed then.
    MarkLeaving {
        copy: CopyId,
    },
    Remove {
        copy: CopyId,
    },
    /// The store came back, followed that epoch's primary and has no orphans of the shard.
    CloseCuts {
        copy: CopyId,
        followed: Epoch,
    },
    /// At the request of the primary, which demands the copy's acknowledgements already; proposed with the revision that the
    /// primary knew, never with a later one.
    AddInSync {
        epoch: Epoch,
        copy: CopyId,
    },
    DropInSync {
        epoch: Epoch,
        copy: CopyId,
    },
    /// At the request of the primary, which demands the copy's answers already; proposed with the revision that the primary
    /// knew, never with a later one.
    AddWitness {
        epoch: Epoch,
        copy: CopyId,
    },
    /// Not of the last one.
    DropWitness {
        copy: CopyId,
    },
    /// At the request of the primary, which gave up the lease from it; proposed with the revision that the primary knew.
    DropLastWitness {
        epoch: Epoch,
        copy: CopyId,
    },
}

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The revision of the tables after it.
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
    /// Each change stands for itself; the first refusal is told.
    Entries {
        applied: u32,
        refused: Option<(ShardId, Box<Refusal>)>,
    },
    Session(Session),
}
