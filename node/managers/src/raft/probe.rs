//! Who answers at an address: the question between managers, its answer, and what else it may be that answers there.

use super::group::Group;
use super::lives;
use super::network::Lane;
use super::state_machine::TablesView;
use super::types::ManagerNode;
use openraft::async_runtime::WatchReceiver;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Response, Status};
use understudy_ports::identity::{Channel, MemberId, ServerId};
use understudy_ports::wire::manager_calls::from_seen_tables;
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

/// What answers at an address.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ProbeResult {
    Manager(GreetResponse),
    /// A manager of a version that does not say who it is.
    OlderManager,
    ManagersPublicPort,
    DataNode,
    DataNodesPublicPort,
    Agent,
    OtherServer,
    /// Why there is no answer.
    Unreachable(String),
}

impl fmt::Display for ProbeResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProbeResult::Manager(met) => return write!(f, "manager {} answers", met.manager),
            ProbeResult::OlderManager => "a manager of an older version answers",
            ProbeResult::ManagersPublicPort => "the public port of a manager answers",
            ProbeResult::DataNode => "the internal port of a data node answers",
            ProbeResult::DataNodesPublicPort => "the public port of a data node answers",
            ProbeResult::Agent => "an agent answers",
            ProbeResult::OtherServer => {
                "something answers that is no port of Understudy's for programs"
            }
            ProbeResult::Unreachable(why) => return write!(f, "nobody answers ({why})"),
        })
    }
}

/// Changes nothing at the other end, whatever that is.
pub(super) async fn probe(
    channel: Channel,
    greet_request: GreetRequest,
    limit: Duration,
) -> ProbeResult {
    let mut managers = RaftClient::new(channel.clone());
    match timeout(limit, managers.greet(greet_request)).await {
        Ok(Ok(response)) => ProbeResult::Manager(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => other(channel, limit).await,
        Ok(Err(status)) => match refused_to_connect(&status) {
            true => ProbeResult::Unreachable(cause(&status)),
            false => ProbeResult::OtherServer,
        },
        Err(_) => ProbeResult::Unreachable("no answer in time".to_string()),
    }
}

/// Each port serves something that no other does. Every question is empty, and so refused or only read.
async fn other(channel: Channel, limit: Duration) -> ProbeResult {
    // A refusal for the wrong ids would look as if the port had the service.
    let channel = channel.expecting(ServerId::default());
    let raft = RaftRequest::default();
    let copy = ControlRequest::default();
    if knows(limit, RaftClient::new(channel.clone()).call(raft)).await {
        ProbeResult::OlderManager
    } else if knows(limit, ReplicaClient::new(channel.clone()).describe(copy)).await {
        ProbeResult::DataNode
    } else if knows(
        limit,
        ClusterClient::new(channel.clone()).list_managers(ListManagersRequest {}),
    )
    .await
    {
        ProbeResult::ManagersPublicPort
    } else if knows(
        limit,
        ObjectsClient::new(channel.clone()).read(ReadRequest::default()),
    )
    .await
    {
        ProbeResult::DataNodesPublicPort
    } else if knows(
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

async fn knows<T>(
    limit: Duration,
    asked: impl Future<Output = Result<Response<T>, Status>>,
) -> bool {
    match timeout(limit, asked).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => status.code() != Code::Unimplemented,
        // What is not served is refused at once.
        Err(_) => true,
    }
}

/// An answer in another language is an answer too.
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

/// The innermost reason: the others only say that it failed.
fn cause(status: &Status) -> String {
    let mut error: Option<&dyn Error> = status.source();
    let mut text = status.message().to_string();
    while let Some(inner) = error {
        text = inner.to_string();
        error = inner.source();
    }
    text
}

impl Group {
    pub(super) fn greet_request(&self) -> GreetRequest {
        GreetRequest {
            cluster_id: self.identity().to_wire().into(),
            manager: self.id(),
            folder: self.identity().admission().folder(),
            tables: from_seen_tables(self.view().look(Tables::version).into()),
        }
    }

    /// Asks a manager of the group. Who answers for another one than it should is nobody.
    pub(super) fn probe_manager(
        &self,
        id: u64,
        node: &ManagerNode,
        limit: Duration,
    ) -> impl Future<Output = ProbeResult> + Send + use<> {
        let at = node.internal_address.clone();
        let channel = self
            .links()
            .channel(&at, Lane::Calls, MemberId::Manager(id));
        let greet_request = self.greet_request();
        let group = self.clone();
        async move {
            let found = match &channel {
                Ok(channel) => probe(channel.clone(), greet_request, limit).await,
                Err(why) => ProbeResult::Unreachable(why.clone()),
            };
            // Also of another one than the group has there: the managers may have been recovered without this one.
            if let ProbeResult::Manager(met) = &found {
                group.heed_greeting(met).await;
                // Before the cluster is founded, only the greeting reveals a manager of another Raft group.
                if let (Ok(channel), Err(_)) = (&channel, group.identity().check(&met.cluster_id)) {
                    channel.reconnect();
                }
            }
            match found {
                ProbeResult::Manager(met) if met.manager != id => {
                    ProbeResult::Unreachable(format!("at {at} manager {} answers", met.manager))
                }
                found => found,
            }
        }
    }

    /// The answer to another manager.
    pub(super) fn on_greet(&self, asked: &GreetRequest) -> GreetResponse {
        let admission = self.identity().admission();
        admission.on_greeted_by(asked.manager, &asked.folder);
        let (members, applied) = self.view().members();
        let managers = members.membership().nodes();
        let managers: Vec<String> = managers
            .map(|(id, node)| format!("{id} at {}", node.internal_address))
            .collect();
        let same_group = self.identity().check(&asked.cluster_id).is_ok();
        let caller = match same_group {
            true => standing_of_caller(self.view(), asked, &admission.folder_of(asked.manager)),
            false => Standing::Unspecified,
        };
        GreetResponse {
            manager: self.id(),
            folder: admission.folder(),
            cluster_id: self.identity().to_wire().into(),
            last_index: self.raft().metrics().borrow_watched().last_log_index,
            caller: caller.into(),
            applied,
            managers: managers.join(", "),
            feature_level: FeatureLevel::KNOWN.0,
            tables: from_seen_tables(self.view().look(Tables::version).into()),
        }
    }
}

/// `bound`: the folder with which the tables know the caller's id; of one that was removed they know none.
fn standing_of_caller(view: &TablesView, asked: &GreetRequest, bound: &str) -> Standing {
    let (members, _) = view.members();
    if !bound.is_empty() && !lives::of_one_folder(bound, &asked.folder) {
        Standing::OtherFolder
    } else if members.membership().get_node(&asked.manager).is_some() {
        Standing::Member
    } else if bound.is_empty() && view.ever().contains(&asked.manager) {
        Standing::Removed
    } else {
        Standing::Unspecified
    }
}
