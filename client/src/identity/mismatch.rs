//! Detects that a request reached the wrong server, and builds the error that reports it.

use super::server_id::ServerId;
use tonic::Status;
use understudy_proto::failure::{Failure, Reason};

/// The header that marks a mismatch error as coming from the server at the other end of the connection. The error alone
/// does not show that, because a node that forwards a request also returns the errors of other nodes.
pub const MISMATCH_HEADER: &str = "understudy-mismatch";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    Cluster,
    Member,
    /// The server has not learned its cluster yet, and may turn out to belong to another one.
    ClusterUnknown,
}

impl Mismatch {
    /// Returns `None` for a server of an earlier version, which reports no ids.
    pub fn between(expected: ServerId, actual: ServerId) -> Option<Mismatch> {
        if differ(expected.cluster, actual.cluster) {
            return Some(Mismatch::Cluster);
        }
        if differ(expected.member, actual.member) {
            return Some(Mismatch::Member);
        }
        let unknown = actual.member.is_some() && actual.cluster.is_none();
        (unknown && expected.cluster.is_some()).then_some(Mismatch::ClusterUnknown)
    }

    /// Returns the mismatch for which the server refused the request. Such a request has not run.
    pub fn of(status: &Status) -> Option<Mismatch> {
        let value = status.metadata().get(MISMATCH_HEADER)?;
        let all = [Self::Cluster, Self::Member, Self::ClusterUnknown];
        all.into_iter().find(|known| value == known.as_str())
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Mismatch::Cluster => "cluster",
            Mismatch::Member => "member",
            Mismatch::ClusterUnknown => "cluster-unknown",
        }
    }

    /// Builds the error for this mismatch. Its reasons are ones that clients of all releases know, and after which they
    /// try another server.
    pub fn failure(self, expected: ServerId, actual: ServerId) -> Failure {
        let (expected, actual) = (describe(expected), describe(actual));
        let (reason, problem) = match self {
            Mismatch::Cluster => (Reason::PeerUnreachable, "cluster id mismatch"),
            Mismatch::Member => (Reason::PeerUnreachable, "member id mismatch"),
            Mismatch::ClusterUnknown => (Reason::Starting, "the server has not joined a cluster"),
        };
        let message = format!("{problem}: the request is for {expected}, but reached {actual}");
        Failure::no(reason, message)
    }
}

fn differ<T: PartialEq>(expected: Option<T>, actual: Option<T>) -> bool {
    expected.is_some() && actual.is_some() && expected != actual
}

fn describe(id: ServerId) -> String {
    // The form of the header, such as `manager-1`, could be another member's name.
    let member = id.member.map(|it| it.to_string().replace('-', " id "));
    match (member, id.cluster) {
        (Some(member), Some(cluster)) => format!("{member} of cluster {cluster}"),
        (Some(member), None) => member,
        (None, Some(cluster)) => format!("cluster {cluster}"),
        (None, None) => "any server".to_string(),
    }
}
