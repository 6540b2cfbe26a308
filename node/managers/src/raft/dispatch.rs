//! Sends the control task's output: proposals to the Raft group, and seals (requests to fence an old epoch), hand-overs and restarts to
//! nodes and agents.
//!
//! Each request runs in a task with a timeout. Nothing is retried here, because the controller repeats the requests that still matter.
//! Responses return to the controller as inputs.

use super::group::Group;
use super::inbox::Event;
use super::network::Lane;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use understudy_proto::failure::Failure;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::agent_client::AgentClient;
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{ControlRequest, ProcessRequest};
use understudy_proto::{ClientId, ProcessId, RequestId, Sequence};
use understudy_protocol::control::Input;
use understudy_protocol::control::message::{
    self, HandOverOutcome, HandOverRequest, HandOverResponse, RestartRequest, SealRequest,
};
use understudy_protocol::tables::{Command, Envelope};
use understudy_runtime::clock;
use understudy_runtime::identity::{MemberId, ServerId};
use understudy_wire::manager_calls::{from_seen_tables, seen_tables_in};

/// The maximum number of proposals in flight. A further one is dropped, and the controller repeats it.
const PROPOSALS_MAX: usize = 256;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of calls to nodes in flight. A further one is dropped, and the controller repeats it.
const CALLS_MAX: usize = 1_024;
const SEAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The grace period before the agent kills a process. It is short, because the process has already been silent for long.
const RESTART_GRACE: Duration = Duration::from_secs(1);
/// Covers the grace period, the kill and the response.
const RESTART_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) struct Dispatcher {
    group: Group,
    site: String,
    /// The control task's inbox. The sender is weak, so that the task ends when all other senders are gone.
    inbox: mpsc::WeakSender<Event>,
    client: ClientId,
    sequence: Sequence,
    proposals: Arc<Semaphore>,
    calls: Arc<Semaphore>,
}

#[derive(Clone, Copy)]
enum Call {
    Seal,
    HandOver,
}

impl Dispatcher {
    pub(super) fn new(group: Group, site: String, inbox: mpsc::WeakSender<Event>) -> Dispatcher {
        Dispatcher {
            group,
            site,
            inbox,
            client: ClientId::from_parts(clock::unix_ms(), rand::random()),
            sequence: Sequence::ZERO,
            proposals: Arc::new(Semaphore::new(PROPOSALS_MAX)),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
        }
    }

    pub(super) fn propose(&mut self, command: Command) {
        self.propose_in_order([command]);
    }

    /// Proposes each command after the previous one has succeeded.
    pub(super) fn propose_in_order(&mut self, commands: impl IntoIterator<Item = Command>) {
        let Ok(permit) = self.proposals.clone().try_acquire_owned() else {
            return;
        };
        // A manager may follow for months before it leads, and the tables expire its client id meanwhile.
        let client = self
            .group
            .view
            .with(|tables| tables.id_of_server(self.client));
        let envelope = |command| {
            self.sequence = self.sequence.next();
            let sequence = self.sequence;
            let id = RequestId { client, sequence };
            Envelope { id, command }
        };
        let envelopes: Vec<Envelope> = commands.into_iter().map(envelope).collect();
        let group = self.group.clone();
        tokio::spawn(async move {
            let _permit = permit;
            for envelope in envelopes {
                let id = envelope.id;
                // The proposal is never forwarded, because another leader has its own controller.
                match group.leadership.propose(envelope, PROPOSAL_TIMEOUT).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(refusal)) => {
                        return tracing::debug!(%id, %refusal, "control: the tables refused a proposal");
                    }
                    Err(failure) => {
                        return tracing::debug!(%id, %failure, "control: a proposal failed");
                    }
                }
            }
        });
    }

    pub(super) fn seal(&self, request: SealRequest) {
        let payload = message::encode(&request);
        let (to, inbox) = (request.to, self.inbox.clone());
        self.call(Call::Seal, to, payload, SEAL_TIMEOUT, move |response| {
            deliver(
                &inbox,
                message::decode(response).map(Input::SealResponse),
                to,
            );
        });
    }

    pub(super) fn hand_over(&self, request: HandOverRequest) {
        let payload = message::encode(&request);
        let (to, inbox) = (request.to, self.inbox.clone());
        let timeout = Duration::from_micros(request.limit.0) + SEAL_TIMEOUT;
        self.call(Call::HandOver, to, payload, timeout, move |response| {
            let response = message::decode(response).inspect(log_failed_hand_overs);
            deliver(&inbox, response.map(Input::HandOverResponse), to);
        });
    }

    /// Asks the agent to restart a silent process. The response is only logged: either the new process registers, or the controller repeats
    /// the request.
    pub(super) fn restart(&self, request: RestartRequest) {
        let (node, agent) = (request.process.node, request.agent);
        tracing::warn!(%node, agent, "control: asking the agent to restart a process that is down or cannot write");
        let Ok(permit) = self.calls.clone().try_acquire_owned() else {
            return;
        };
        // Agents have no ids that would reveal a connection to the wrong one, so each request resolves the name again.
        let expected = ServerId::new(self.group.identity.cluster(), MemberId::Agent);
        let channel = match self.group.links.fresh_channel(&agent) {
            Ok(channel) => channel.expecting(expected),
            Err(why) => return tracing::warn!(%node, agent, why, "control: invalid agent address"),
        };
        tokio::spawn(async move {
            let _permit = permit;
            let restart = ProcessRequest {
                launch_id: request.launch.0,
                grace_ms: RESTART_GRACE.as_millis() as u64,
                ..ProcessRequest::default()
            };
            let mut client = AgentClient::new(channel);
            match tokio::time::timeout(RESTART_TIMEOUT, client.restart(restart)).await {
                Ok(Ok(_)) => {
                    tracing::info!(%node, agent, "control: the agent restarted the process")
                }
                Ok(Err(status)) => {
                    let why = Failure::from_status(&status)
                        .map_or_else(|| why_no_answer(&agent, &status), |failure| failure.message);
                    tracing::warn!(%node, agent, why, "control: the agent did not restart the process");
                }
                Err(_) => {
                    tracing::warn!(%node, agent, "control: the restart request to the agent timed out")
                }
            }
        });
    }

    fn call(
        &self,
        call: Call,
        to: ProcessId,
        payload: Vec<u8>,
        timeout: Duration,
        on_response: impl FnOnce(&[u8]) + Send + 'static,
    ) {
        let Ok(permit) = self.calls.clone().try_acquire_owned() else {
            return;
        };
        let Some((address, request)) = self.prepare(to, payload) else {
            return;
        };
        let group = self.group.clone();
        let member = MemberId::Node(to.node);
        let channel = match self.group.links.channel(&address, Lane::Calls, member) {
            Ok(channel) => channel,
            Err(why) => {
                return tracing::warn!(%to, %address, %why, "control: invalid node address");
            }
        };
        tokio::spawn(async move {
            let _permit = permit;
            let mut client = ReplicaClient::new(channel)
                .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
            let sending = async {
                match call {
                    Call::Seal => client.seal(request).await,
                    Call::HandOver => client.hand_over(request).await,
                }
            };
            match tokio::time::timeout(timeout, sending).await {
                Ok(Ok(response)) => on_response(&response.into_inner().payload),
                Ok(Err(status)) => {
                    tracing::debug!(%to, address, %status, "control: a request to a node failed");
                    let refusal = Failure::from_status(&status);
                    if let Some(seen) = refusal.as_ref().and_then(seen_tables_in) {
                        // An exclusion is reported through `Admission`.
                        let _ = group
                            .check_tables(seen.into(), &format!("node {}", to.node))
                            .await;
                    }
                }
                Err(_) => tracing::debug!(%to, address, "control: a request to a node timed out"),
            }
        });
    }

    /// Returns the address of the process and the request for it, or `None` if it is not the node's newest process.
    fn prepare(&self, to: ProcessId, payload: Vec<u8>) -> Option<(String, ControlRequest)> {
        self.group.view.with(|tables| {
            let node = tables.node(to.node).filter(|node| node.process() == to)?;
            let request = ControlRequest {
                cluster_id: Bytes::copy_from_slice(&tables.cluster()?.to_bytes()),
                payload: payload.into(),
                tables: from_seen_tables(tables.version().into()),
                ..ControlRequest::default()
            };
            let address = node.internal.seen_from(&self.site, &node.site).to_string();
            Some((address, request))
        })
    }
}

/// Logs the failed hand-overs. A failed hand-over changes nothing in the tables, so only the leader knows of it.
fn log_failed_hand_overs(response: &HandOverResponse) {
    let failed = response
        .hand_overs
        .iter()
        .filter(|(_, outcome)| matches!(outcome, HandOverOutcome::Failed));
    let shards: Vec<u64> = failed.map(|(hand_over, _)| hand_over.shard.0).collect();
    if !shards.is_empty() {
        tracing::info!(
            primary = response.from.node.0,
            ?shards,
            "hand-over: failed; the primary stays"
        );
    }
}

fn deliver(inbox: &mpsc::WeakSender<Event>, response: Result<Input, String>, from: ProcessId) {
    match response {
        Ok(input) => {
            if let Some(responses) = inbox.upgrade() {
                // A full inbox drops the input, and the controller repeats its request.
                let _ = responses.try_send(Event::Input(Box::new(input)));
            }
        }
        Err(why) => tracing::warn!(%from, %why, "control: cannot decode a node's response"),
    }
}
