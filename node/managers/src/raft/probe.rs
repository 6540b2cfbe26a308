//! Probes an address with the `Greet` call, identifies other kinds of servers that respond there, and responds to greetings.

use super::generation;
use super::member::Member;
use super::network::Lane;
use super::outdated::OutdatedCheck;
use super::state_machine::TablesView;
use super::types::ManagerNode;
use openraft::async_runtime::WatchReceiver;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Response, Status};
use understudy_proto::v1::agent_client::AgentClient;
use understudy_proto::v1::cluster_client::ClusterClient;
use understudy_proto::v1::greet_response::Standing;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{
    ControlRequest, GreetRequest, GreetResponse, ListManagersRequest, ListProcessesRequest,
    RaftRequest, ReadRequest,
};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::Tables;
use understudy_runtime::identity::{Channel, MemberId, ServerId};
use understudy_wire::manager_calls::from_seen_tables;

/// The kind of server that responds at an address.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ProbeResult {
    Manager(GreetResponse),
    /// A manager of a version without the `Greet` call.
    OlderManager,
    ManagersPublicPort,
    DataNode,
    DataNodesPublicPort,
    Agent,
    OtherServer,
    /// No server responds, for the given reason.
    Unreachable(String),
}

impl ProbeResult {
    /// Treats a response from any manager but `id` as no response.
    pub(super) fn expecting(self, id: u64, at: &str) -> ProbeResult {
        match self {
            ProbeResult::Manager(greeting) if greeting.manager != id => {
                ProbeResult::Unreachable(format!("at {at} manager {} answers", greeting.manager))
            }
            result => result,
        }
    }
}

impl fmt::Display for ProbeResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProbeResult::Manager(greeting) => {
                return write!(f, "manager {} answers", greeting.manager);
            }
            ProbeResult::OlderManager => "a manager of an older version answers",
            ProbeResult::ManagersPublicPort => "the public port of a manager answers",
            ProbeResult::DataNode => "the internal port of a data node answers",
            ProbeResult::DataNodesPublicPort => "the public port of a data node answers",
            ProbeResult::Agent => "an agent answers",
            ProbeResult::OtherServer => "a server that is not an Understudy gRPC port answers",
            ProbeResult::Unreachable(why) => return write!(f, "nobody answers ({why})"),
        })
    }
}

/// Identifies the server. The probe has no side effects on any kind of server.
pub(super) async fn probe(
    channel: Channel,
    greet_request: GreetRequest,
    limit: Duration,
) -> ProbeResult {
    let mut managers = RaftClient::new(channel.clone());
    match timeout(limit, managers.greet(greet_request)).await {
        Ok(Ok(response)) => ProbeResult::Manager(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            identify_port(channel, limit).await
        }
        Ok(Err(status)) => match refused_to_connect(&status) {
            true => ProbeResult::Unreachable(cause(&status)),
            false => ProbeResult::OtherServer,
        },
        Err(_) => ProbeResult::Unreachable("no answer in time".to_string()),
    }
}

/// Identifies the port by a service that only this kind of port has. Each request is empty, so it is either rejected or read-only.
async fn identify_port(channel: Channel, limit: Duration) -> ProbeResult {
    // A refusal for the wrong ids would look as if the port had the service.
    let channel = channel.expecting(ServerId::default());
    let raft = RaftRequest::default();
    let describe = ControlRequest::default();
    if has_service(limit, RaftClient::new(channel.clone()).call(raft)).await {
        ProbeResult::OlderManager
    } else if has_service(
        limit,
        ReplicaClient::new(channel.clone()).describe(describe),
    )
    .await
    {
        ProbeResult::DataNode
    } else if has_service(
        limit,
        ClusterClient::new(channel.clone()).list_managers(ListManagersRequest {}),
    )
    .await
    {
        ProbeResult::ManagersPublicPort
    } else if has_service(
        limit,
        ObjectsClient::new(channel.clone()).read(ReadRequest::default()),
    )
    .await
    {
        ProbeResult::DataNodesPublicPort
    } else if has_service(
        limit,
        AgentClient::new(channel).list(ListProcessesRequest {}),
    )
    .await
    {
        ProbeResult::Agent
    } else {
        ProbeResult::OtherServer
    }
}

async fn has_service<T>(
    limit: Duration,
    request: impl Future<Output = Result<Response<T>, Status>>,
) -> bool {
    match timeout(limit, request).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => status.code() != Code::Unimplemented,
        // A missing service would have been rejected at once.
        Err(_) => true,
    }
}

/// Returns whether the status stems from an I/O error. A response in another protocol does not count.
fn refused_to_connect(status: &Status) -> bool {
    let mut error: Option<&dyn Error> = status.source();
    while let Some(inner) = error {
        if inner.is::<std::io::Error>() {
            return true;
        }
        error = inner.source();
    }
    false
}

/// Returns the innermost error, because the outer ones only say that the call failed.
fn cause(status: &Status) -> String {
    let mut error: Option<&dyn Error> = status.source();
    let mut text = status.message().to_string();
    while let Some(inner) = error {
        text = inner.to_string();
        error = inner.source();
    }
    text
}

/// Both ends of the `Greet` call between the managers of one group.
#[derive(Clone)]
pub(super) struct Prober {
    pub(super) member: Arc<Member>,
    pub(super) outdated: Arc<OutdatedCheck>,
}

impl Prober {
    /// Probes a manager of the group. A response from another manager counts as unreachable.
    pub(super) fn probe_manager(
        &self,
        id: u64,
        node: &ManagerNode,
        limit: Duration,
    ) -> impl Future<Output = ProbeResult> + Send + use<> {
        let (probing, at) = (
            self.probe_address(id, node, limit),
            node.internal_address.clone(),
        );
        async move { probing.await.expecting(id, &at) }
    }

    /// Probes the address of manager `id`, where another manager may respond.
    pub(super) fn probe_address(
        &self,
        id: u64,
        node: &ManagerNode,
        limit: Duration,
    ) -> impl Future<Output = ProbeResult> + Send + use<> {
        let at = node.internal_address.clone();
        let channel = self
            .member
            .links
            .channel(&at, Lane::Calls, MemberId::Manager(id));
        let greet_request = self.member.greet_request();
        let Prober { member, outdated } = self.clone();
        async move {
            let result = match &channel {
                Ok(channel) => probe(channel.clone(), greet_request, limit).await,
                Err(why) => ProbeResult::Unreachable(why.clone()),
            };
            // A response from another manager is checked too, because the group may have been recovered without this one.
            if let ProbeResult::Manager(greeting) = &result {
                outdated
                    .on_manager_tables(greeting.manager, &greeting.cluster_id, greeting.tables)
                    .await;
                // Before the cluster is founded, only the greeting reveals a manager of another Raft group.
                if let (Ok(channel), Err(_)) =
                    (&channel, member.identity.check(&greeting.cluster_id))
                {
                    channel.reconnect();
                }
            }
            result
        }
    }

    /// Responds to another manager's greeting.
    pub(super) fn on_greet(&self, request: &GreetRequest) -> GreetResponse {
        let admission = self.member.admission();
        admission.on_greeted_by(request.manager, &request.folder);
        let (members, applied) = self.member.view.members();
        let managers = members.membership().nodes();
        let managers: Vec<String> = managers
            .map(|(id, node)| format!("{id} at {}", node.internal_address))
            .collect();
        let same_group = self.member.identity.check(&request.cluster_id).is_ok();
        let caller = match same_group {
            true => caller_status(
                &self.member.view,
                request,
                &admission.bound_dir_id(request.manager),
            ),
            false => Standing::Unspecified,
        };
        GreetResponse {
            manager: self.member.id(),
            folder: admission.dir_id(),
            cluster_id: self.member.identity.to_wire().into(),
            last_index: self.member.raft.metrics().borrow_watched().last_log_index,
            caller: caller.into(),
            wall_ms: understudy_runtime::clock::unix_ms(),
            applied,
            managers: managers.join(", "),
            feature_level: FeatureLevel::KNOWN.0,
            tables: from_seen_tables(self.member.view.with(Tables::version).into()),
        }
    }
}

/// `bound` is the directory id that the tables bind to the caller. A removed manager has none.
fn caller_status(view: &TablesView, request: &GreetRequest, bound: &str) -> Standing {
    let (members, _) = view.members();
    if !bound.is_empty() && !generation::is_same_dir(bound, &request.folder) {
        Standing::OtherFolder
    } else if members.membership().get_node(&request.manager).is_some() {
        Standing::Member
    } else if bound.is_empty() && view.all_ids().contains(&request.manager) {
        Standing::Removed
    } else {
        Standing::Unspecified
    }
}
