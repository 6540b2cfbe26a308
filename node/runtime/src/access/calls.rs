//! The role or right that each call of each service requires.
//!
//! Both are enforced while grants are on. Roles are checked only with TLS, where a certificate proves them.

use crate::tls::Role;
use understudy_proto::Call;
use understudy_protocol::tables::access::Right;

/// The requirement that a caller has to meet before the service sees its call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    /// Any caller that the port accepts.
    Nothing,
    /// A certificate with one of these roles.
    Role(&'static [Role]),
    /// This right on the cluster.
    Cluster(Right),
    /// Rights that depend on the message's content. The service checks them.
    Content,
}

use Needs::{Cluster, Content};
use Right::{Admin, Read, Write};

const MANAGERS: Needs = Needs::Role(&[Role::Manager]);
const NODES: Needs = Needs::Role(&[Role::Node]);
/// Includes admins, who may need to find the managers, or to recover the cluster after the managers were lost.
const MEMBERS: Needs = Needs::Role(&[Role::Manager, Role::Node, Role::Agent, Role::Admin]);
/// For a node's inventory, which reveals all of the tables.
const FOR_RECOVERY: Needs = Needs::Role(&[Role::Manager, Role::Node, Role::Admin]);
/// An agent only reports that processes have exited.
const NODES_AND_AGENTS: Needs = Needs::Role(&[Role::Node, Role::Agent]);
const MANAGERS_AND_ADMINS: Needs = Needs::Role(&[Role::Manager, Role::Admin]);

/// Returns the requirement of a call. The match is exhaustive, so a call without a rule does not compile.
pub const fn needs_of(call: Call) -> Needs {
    match call {
        Call::ObjectsExecute
        | Call::ObjectsExecuteStream
        | Call::ObjectsRead
        | Call::ObjectsReadMany
        | Call::ObjectsCount
        | Call::ObjectsScan
        | Call::ObjectsWatch
        | Call::ObjectsVerify => Content,
        Call::RequestLogFollow
        | Call::RequestLogGetOutcome
        | Call::RequestLogListOrphans
        | Call::RequestLogListConflicts
        | Call::RequestLogGetConflict => Content,
        Call::NamingRoute
        | Call::NamingWatchRoutes
        | Call::NamingLookup
        | Call::NamingBind
        | Call::NamingUnbind
        | Call::NamingListBindings
        | Call::NamingWatch => Content,
        Call::ClusterStatus
        | Call::ClusterCheckSafety
        | Call::ClusterListNodes
        | Call::ClusterListShards
        | Call::ClusterListFailovers
        | Call::ClusterListManagers
        | Call::ClusterGetSettings
        | Call::ClusterShowPromotion
        | Call::ClusterListGrants
        | Call::ClusterListTokens => Cluster(Read),
        // Listing sessions needs the right to read the cluster. The service checks it, so that a refusal can include
        // the cluster's time.
        Call::ClusterCreateNamespace
        | Call::ClusterAlterNamespace
        | Call::ClusterDeleteNamespace
        | Call::ClusterListNamespaces
        | Call::ClusterListSessions
        | Call::ClusterCloseSession => Content,
        Call::ClusterAddManager
        | Call::ClusterRemoveManager
        | Call::ClusterChangeSettings
        | Call::ClusterDeclareStoreLost
        | Call::ClusterTakeStoreBack
        | Call::ClusterRemoveNode
        | Call::ClusterForcePromotion
        | Call::ClusterReadTables
        | Call::ClusterRestoreTables
        | Call::ClusterBeginNamespaceRestore
        | Call::ClusterAdvanceNamespaceRestore
        | Call::ClusterChangeGrants
        | Call::ClusterCreateToken
        | Call::ClusterRevokeToken => Cluster(Admin),
        Call::ClusterTransferShard | Call::ClusterDrainNode => Cluster(Write),
        Call::DistributionSubscribe
        | Call::DistributionListSubscribers
        | Call::DistributionTell => Content,
        Call::MaintenanceCompact => Cluster(Write),
        Call::UsageGet | Call::UsageGetSizes | Call::UsageGetLoadHistory => Cluster(Read),
        Call::BackupReadShard
        | Call::BackupReadOrphans
        | Call::BackupPrepareRestore
        | Call::BackupRestoreShard => Cluster(Admin),
        Call::RaftCall | Call::RaftInstallSnapshot | Call::RaftForward => MANAGERS,
        Call::RaftGreet => MANAGERS_AND_ADMINS,
        Call::ReplicationDeliver | Call::PeerSend => NODES,
        Call::HeartbeatRegister | Call::HeartbeatBeat | Call::HeartbeatFollow => NODES,
        Call::HeartbeatRequest => NODES_AND_AGENTS,
        Call::HeartbeatManagers => MEMBERS,
        Call::ReplicaSeal | Call::ReplicaHandOver | Call::ReplicaDescribe => MANAGERS,
        Call::ReplicaManagers => MEMBERS,
        Call::InventoryTake => FOR_RECOVERY,
        Call::AgentList | Call::AgentStart | Call::AgentStop | Call::AgentRestart => {
            MANAGERS_AND_ADMINS
        }
    }
}

const PACKAGE: &str = "/understudy.v1.";
/// The calls that a node passes on to a manager's internal port. Their rights depend on their content, so the node may name
/// the original caller.
pub const FORWARDED_TO_MANAGERS: [&str; 2] = [
    "/understudy.v1.Cluster/CreateNamespace",
    "/understudy.v1.Cluster/DeleteNamespace",
];
/// The path prefix of the HTTP API.
const HTTP: &str = "/v1/";
/// etcd's services, and the same over HTTP.
const ETCD: [&str; 10] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/",
    "/etcdserverpb.Cluster/",
    "/etcdserverpb.Maintenance/",
    "/etcdserverpb.Auth/",
    "/v3lockpb.Lock/",
    "/v3electionpb.Election/",
    "/v3/",
    "/v3beta/",
];

/// Whether a node routes the path to the etcd API.
pub fn is_etcd(path: &str) -> bool {
    is_below(path, &ETCD)
}

/// Whether the path is a probe that needs no credentials, as at the admin port.
pub(super) fn is_probe(path: &str) -> bool {
    ["/livez", "/readyz"].contains(&path) || is_below(path, &["/livez/", "/readyz/"])
}

fn is_below(path: &str, prefixes: &[&str]) -> bool {
    prefixes
        .iter()
        .any(|prefix| path.len() > prefix.len() && path.starts_with(prefix))
}

/// Returns the requirement of a request path. Health checks, reflection, the API description and unknown paths require
/// nothing.
pub fn needs(path: &str) -> Needs {
    if path.starts_with(HTTP) || is_etcd(path) {
        return Content;
    }
    let call = path
        .strip_prefix(PACKAGE)
        .and_then(|call| call.split_once('/'));
    let call = call.and_then(|call| {
        let mut all = Call::ALL.iter();
        all.find(|known| known.names() == call)
    });
    call.map_or(Needs::Nothing, |call| needs_of(*call))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_known_by_its_path() {
        assert_eq!(needs("/understudy.v1.Cluster/Status"), Cluster(Read));
        assert_eq!(needs("/etcdserverpb.KV/Put"), Content);
        assert_eq!(needs("/v3lockpb.Lock/Lock"), Content);
        assert_eq!(needs("/grpc.health.v1.Health/Check"), Needs::Nothing);
    }
}
