//! The requests other than heartbeats that nodes and agents send to the managers: payloads of the `Heartbeat` service.
//!
//! They are encoded as MessagePack with named fields, like the protocol crate's messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_proto::{ClientId, ClusterId, NodeId, ProcessId, RequestId, Revision};
use understudy_protocol::control::SafetyQuery;
use understudy_protocol::control::message::ExitReport;
use understudy_protocol::tables::recovery::{LeaderMark, SeenTables, TablesVersion};
use understudy_protocol::tables::{Registration, Session, TableChange};

/// The name prefix in the naming table under which every manager binds its public address.
pub const MANAGER_BINDINGS: &str = "understudy/managers/";
/// The name prefix under which the leader records the id of the data directory with which each manager joined the
/// group.
pub const DIR_BINDINGS: &str = "understudy/folders/";
pub use understudy_protocol::tables::bindings::NAME_BINDINGS;

/// Registers a starting process. A retry by the same launch of the process, with the same id, gets the same response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RegisterRequest {
    pub id: RequestId,
    pub registration: Registration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterResponse {
    pub cluster: ClusterId,
    pub process: ProcessId,
    /// Id and internal address of every manager.
    pub managers: Vec<(u64, String)>,
}

/// A request of a node or an agent, other than a heartbeat.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Registers a new client. The response is its session.
    RegisterSession {
        id: RequestId,
        client: ClientId,
        /// The session's owner. `None` if it has none, or the node runs an earlier version.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<Box<str>>,
    },
    /// An agent reports that a process has exited. The report is forwarded to the leader.
    Exit(ExitReport),
    /// A node asks for the verdict of its probe `/safez`. Managers of earlier versions refuse this request.
    Safety(SafetyQuery),
    /// Makes this node the primary of the namespace `etcd`, for an etcd client. Needs feature level 15.
    MoveEtcdPrimary(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeResponse {
    Session(Session),
    /// The state of the exit report, as far as the called manager knows.
    Exit(ExitReportState),
    /// One sentence for each obstacle to taking the next node down.
    Safety(Vec<String>),
    Moved,
}

/// The state of an agent's report that a process has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitReportState {
    /// The exit is recorded in the tables, so the agent can stop reporting it.
    Ended,
    /// The tables still list the process as possibly running.
    NotYet,
    /// No node's newest process has this launch id: the process has not registered yet, or a later one has.
    Unknown,
}

/// A request for the stream of changes to the managers' tables.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FollowRequest {
    /// Requests the changes after this revision. `None`: begin with a snapshot of the tables.
    pub after: Option<Revision>,
}

/// One message of the stream of table changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FollowItem {
    /// A part of `Tables::encode`. The first part invalidates the receiver's previous tables.
    Snapshot { part: Bytes, last: bool },
    /// All changes up to and including `revision`.
    Changes {
        revision: Revision,
        changes: Vec<TableChange>,
    },
}

/// Converts a process's record of the newest tables that it has seen. Returns `None` if no tables were seen, which
/// leaves the message's field unset.
pub fn from_seen_tables(seen: SeenTables) -> Option<v1::TablesVersion> {
    let SeenTables {
        newest,
        leader: led,
    } = seen;
    let version = v1::TablesVersion {
        recovery: newest.recovery,
        revision: newest.revision.0,
        term: led.term,
        led_revision: led.revision.0,
        leader: led.process,
    };
    (seen != SeenTables::default()).then_some(version)
}

pub fn to_seen_tables(version: v1::TablesVersion) -> SeenTables {
    SeenTables {
        newest: TablesVersion {
            recovery: version.recovery,
            revision: Revision(version.revision),
        },
        leader: LeaderMark {
            term: version.term,
            revision: Revision(version.led_revision),
            process: version.leader,
        },
    }
}

/// The metadata keys with which a refusal names the tables that a node has seen, if these are newer than the caller's.
const SEEN_RECOVERY: &str = "seen_recovery";
const SEEN_REVISION: &str = "seen_revision";

pub fn with_seen_tables(refusal: Failure, seen: TablesVersion) -> Failure {
    refusal
        .with(SEEN_RECOVERY, seen.recovery.to_string())
        .with(SEEN_REVISION, seen.revision.to_string())
}

pub fn seen_tables_in(refusal: &Failure) -> Option<TablesVersion> {
    let number = |name| refusal.metadata.get(name)?.parse().ok();
    Some(TablesVersion {
        recovery: number(SEEN_RECOVERY)?,
        revision: Revision(number(SEEN_REVISION)?),
    })
}
