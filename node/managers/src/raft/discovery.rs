//! Finds the id of a manager that has none configured, and requests its membership. `join` is the group's side.
//!
//! A directory that has taken part in the group keeps its id. An empty one greets the initial managers. If one of them has a log, the
//! group exists and assigns the id. The manager takes its listed id and founds the group only if *all* the others respond without a log.
//! A majority would not do: two lost volumes would then found a second cluster while the third manager restarts.

use super::codec;
use super::identity::{Identity, group_of};
use super::join::{AssignedId, JoinRequest};
use super::log::Log;
use super::member::Member;
use super::probe::{ProbeResult, probe};
use super::types::{Joiner, ManagerNode};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::forward_request::Kind;
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::v1::raft_server::Raft as RaftService;
use understudy_proto::v1::{
    ForwardRequest, ForwardResponse, GreetRequest, GreetResponse, RaftRequest, RaftResponse,
    SnapshotChunk,
};
use understudy_runtime::connector::Connector;
use understudy_runtime::identity::Channel;
use understudy_runtime::listening::Reply;

/// Covers a name lookup and a TLS handshake on a slow link.
const GREET_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that the called manager waits for the leader. A longer change continues, and the retry waits for it.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A manager's search for its group.
pub struct Discovery {
    pub joiner: Joiner,
    pub initial_managers: BTreeMap<u64, ManagerNode>,
    pub connector: Connector,
}

/// The responses of the other initial managers.
#[derive(Default)]
struct Survey {
    with_log: Vec<String>,
    /// Each address at which no manager responded, with the reason.
    silent: Vec<String>,
}

impl Discovery {
    /// Returns the id under which the data directory has taken part in a group.
    pub async fn stored_id(dir: &Path) -> io::Result<Option<u64>> {
        let (log, closed) = Log::open(&dir.join("raft"))?;
        let id = Identity::admitted_manager(&log);
        drop(log);
        let _ = closed.await;
        id
    }

    /// Retries until the manager has an id, and passes each reason for the delay to `waiting`. The caller must serve [`WithoutId`]
    /// meanwhile.
    pub async fn find_id(&self, mut waiting: impl FnMut(String)) -> AssignedId {
        loop {
            let survey = self.survey().await;
            let all_are_empty = survey.with_log.is_empty() && survey.silent.is_empty();
            if let Some(id) = self.listed_id().filter(|_| all_are_empty) {
                return AssignedId::Initial(id);
            }
            match self.request(&survey, None).await {
                Ok(id) => return id,
                Err(failure) => waiting(failure.message),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Retries until the manager is a voter, as an initial manager always is. Fails if another manager has taken the reserved id,
    /// in which case the next start gets a new one.
    pub async fn join(&self, member: &Member) -> Result<(), Failure> {
        let (id, admission) = (member.id(), member.admission());
        if member.config.initial_managers.contains_key(&id) {
            return Ok(());
        }
        while !member.membership().voter_ids().any(|voter| voter == id) {
            let Err(failure) = self.request(&self.survey().await, Some(id)).await else {
                break;
            };
            if failure.reason == Reason::AlreadyExists && !admission.part().votes() {
                return Err(failure);
            }
            admission.set_waiting(&failure.message);
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    fn listed_id(&self) -> Option<u64> {
        let mut listed = self.initial_managers.iter();
        listed.find_map(|(id, node)| self.is_own(node).then_some(*id))
    }

    fn is_own(&self, node: &ManagerNode) -> bool {
        node.internal_address == self.joiner.node.internal_address
    }

    async fn survey(&self) -> Survey {
        let others = self.initial_managers.values().filter(|it| !self.is_own(it));
        let greetings = others.map(|node| async {
            let result = match self.channel(&node.internal_address) {
                Ok(channel) => probe(channel, GreetRequest::default(), GREET_TIMEOUT).await,
                Err(why) => ProbeResult::Unreachable(why),
            };
            (node.internal_address.clone(), result)
        });
        let mut survey = Survey::default();
        for (address, result) in join_all(greetings).await {
            match result {
                // Entry 0 is the list of initial managers, which each founder writes before the first election.
                ProbeResult::Manager(greeting) if greeting.last_index > Some(0) => {
                    survey.with_log.push(address);
                }
                ProbeResult::Manager(_) => {}
                other => {
                    survey.silent.push(format!("{other} at {address}"));
                }
            }
        }
        survey
    }

    /// Sends the request to each manager that has a log, until one succeeds.
    async fn request(&self, survey: &Survey, id: Option<u64>) -> Result<AssignedId, Failure> {
        let mut last = Failure::no(Reason::Starting, self.why_no_cluster(survey));
        for address in &survey.with_log {
            last = match self.request_at(address, id).await {
                Ok(assigned) => return Ok(assigned),
                Err(failure) => failure,
            };
            let advice = match last.reason {
                Reason::NoManager => {
                    "; start a majority of the managers, or recover them if their directories are lost"
                }
                Reason::FieldInvalid => "; upgrade all managers first",
                _ => "",
            };
            last.message = format!("cannot join through {address}: {}{advice}", last.message);
        }
        Err(last)
    }

    fn why_no_cluster(&self, survey: &Survey) -> String {
        let silent: String = survey.silent.iter().flat_map(|why| ["; ", why]).collect();
        match self.listed_id() {
            Some(_) => {
                format!("found no cluster, and founding one needs all initial managers{silent}")
            }
            None => format!(
                "found no cluster to join, and initial_managers does not list this manager's address {}{silent}",
                self.joiner.node.internal_address
            ),
        }
    }

    async fn request_at(&self, address: &str, id: Option<u64>) -> Result<AssignedId, Failure> {
        let unreachable = |why: String| Failure::unknown(Reason::PeerUnreachable, why);
        let internal = |error: io::Error| Failure::unknown(Reason::Internal, error.to_string());
        let joiner = self.joiner.clone();
        let request = ForwardRequest {
            cluster_id: group_of(&self.initial_managers).to_bytes().to_vec().into(),
            kind: Kind::Join.into(),
            payload: codec::encode_bytes(&JoinRequest { joiner, id }).map_err(internal)?,
        };
        let mut client = RaftClient::new(self.channel(address).map_err(unreachable)?);
        match timeout(GREET_TIMEOUT + JOIN_TIMEOUT, client.forward(request)).await {
            Ok(Ok(response)) => codec::decode(&response.into_inner().payload).map_err(internal),
            Ok(Err(status)) => Err(Failure::from_status(&status)
                .unwrap_or_else(|| unreachable(why_no_answer(address, &status)))),
            Err(_) => Err(unreachable("no response in time".to_string())),
        }
    }

    /// Each call connects anew, because the address behind a name may have changed.
    fn channel(&self, address: &str) -> Result<Channel, String> {
        self.connector
            .checked_channel(address, |endpoint| endpoint.connect_timeout(GREET_TIMEOUT))
    }
}

/// The `Raft` service of a manager that has no id yet. Its greeting tells the other founders that the manager runs and has no log.
pub struct WithoutId;

fn no_id<T>() -> Result<T, Status> {
    Err(Failure::no(Reason::NotLeader, "this manager has no id yet").into())
}

#[tonic::async_trait]
impl RaftService for WithoutId {
    async fn call(&self, _: Request<RaftRequest>) -> Reply<RaftResponse> {
        no_id()
    }

    async fn install_snapshot(&self, _: Request<Streaming<SnapshotChunk>>) -> Reply<RaftResponse> {
        no_id()
    }

    async fn forward(&self, _: Request<ForwardRequest>) -> Reply<ForwardResponse> {
        no_id()
    }

    async fn greet(&self, _: Request<GreetRequest>) -> Reply<GreetResponse> {
        Ok(Response::new(GreetResponse::default()))
    }
}
