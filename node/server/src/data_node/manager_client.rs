//! A node's client for the managers: registration, heartbeats, requests, and the stream of the *tables* (the cluster
//! metadata).
//!
//! Any manager accepts a registration or a request and forwards it to the leader. Only the leader responds to
//! heartbeats. A registration or request tries each known manager once, and any further retry is up to the caller. Each
//! response may carry a newer list of managers.

use super::recovery_fence::RecoveryFence;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::{never_connected, why_no_answer};
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::{ControlRequest, ControlResponse, ManagerAddress, ManagerList};
use understudy_proto::{ClusterId, NodeId, Revision};
use understudy_protocol::control::message::{
    self, HeartbeatOutcome, HeartbeatRequest, HeartbeatResponse,
};
use understudy_protocol::tables::recovery::{SeenTables, TablesVersion};
use understudy_protocol::tables::{TableChange, Tables};
use understudy_runtime::channels::Channels;
use understudy_runtime::identity::{Channel, MemberId, ServerId};
use understudy_runtime::known_managers::KnownManagers;
use understudy_runtime::progress::Progress;
use understudy_wire::manager_calls::{
    FollowItem, FollowRequest, NodeRequest, NodeResponse, RegisterRequest, RegisterResponse,
    from_seen_tables, to_seen_tables,
};

/// If a manager does not respond within this time, the request is also sent to the next one.
const HEDGE_DELAY: Duration = Duration::from_millis(200);

type Client = HeartbeatClient<Channel>;

/// The client for the managers that the node knows.
pub struct ManagerClient {
    channels: Channels,
    cluster: RwLock<Option<ClusterId>>,
    known: KnownManagers,
    /// The generation of the list of managers that `changed_ids` last returned.
    reported_edition: AtomicU64,
    /// The address at which a leader last responded to a heartbeat.
    leader_address: RwLock<String>,
    /// The newest tables that this process, or an earlier one in the same data directory, has heard of. Requests carry
    /// this, so that managers with older tables notice.
    seen: RwLock<SeenTables>,
    fence: Arc<RecoveryFence>,
}

/// An item of the stream of the tables: a snapshot, or changes.
pub enum TablesUpdate {
    Tables(Box<Tables>),
    Changes(Revision, Vec<TableChange>),
}

/// The stream of the tables from one manager.
pub struct TableStream {
    stream: Streaming<ControlResponse>,
    /// The parts of a snapshot that have arrived so far.
    parts: BytesMut,
    known: KnownManagers,
    cluster: Option<ClusterId>,
    address: String,
    progress: Progress,
    /// The number of received bytes at the last call of `made_progress`.
    seen_bytes: Option<u64>,
}

impl ManagerClient {
    pub fn new(
        channels: Channels,
        known: KnownManagers,
        fence: Arc<RecoveryFence>,
    ) -> ManagerClient {
        ManagerClient {
            channels,
            cluster: RwLock::new(None),
            known,
            reported_edition: AtomicU64::new(0),
            leader_address: RwLock::default(),
            seen: RwLock::default(),
            fence,
        }
    }

    pub fn record_seen(&self, tables: SeenTables) {
        self.seen.write().add(tables);
    }

    pub fn seen(&self) -> SeenTables {
        let mut seen = *self.seen.read();
        seen.add(TablesVersion::fence(self.fence.number()).into());
        seen
    }

    pub fn known(&self) -> &KnownManagers {
        &self.known
    }

    /// Returns the ids of all managers, for the heartbeats.
    pub fn ids(&self) -> Vec<NodeId> {
        let cluster = *self.cluster.read();
        let known = cluster.map(|cluster| self.known.managers_of(cluster));
        known.unwrap_or_default().into_keys().map(NodeId).collect()
    }

    /// Returns the ids if the managers or their addresses have changed since the last call.
    pub fn changed_ids(&self) -> Option<Vec<NodeId>> {
        let edition = self.known.generation();
        let changed = self.reported_edition.swap(edition, SeqCst) != edition;
        changed.then(|| self.ids()).filter(|ids| !ids.is_empty())
    }

    /// Queries the other nodes for managers, for when no known manager responds. Returns whether that found others.
    pub async fn discover_via_nodes(&self) -> bool {
        let cluster = *self.cluster.read();
        self.known.query_nodes(&self.channels, cluster).await
    }

    /// Updates the list of managers from a response.
    fn update_managers(&self, response: &mut ControlResponse) {
        if let Some(list) = response.managers.take() {
            self.known.update(list, *self.cluster.read());
        }
    }

    /// Returns a channel to a manager. Only heartbeats require a particular `member`. Any manager of the cluster may
    /// serve the other requests, whose responses correct an outdated list of managers.
    fn channel(&self, address: &str, member: Option<MemberId>) -> Result<Channel, Failure> {
        let cluster = *self.cluster.read();
        let channel = self.channels.get(address, ServerId { cluster, member });
        channel.map_err(|why| Failure::field("managers", why))
    }

    fn client(&self, address: &str, member: Option<MemberId>) -> Result<Client, Failure> {
        self.channel(address, member).map(heartbeat_client)
    }

    fn request(&self, payload: Vec<u8>) -> ControlRequest {
        let cluster = *self.cluster.read();
        ControlRequest {
            cluster_id: cluster
                .map(|id| Bytes::copy_from_slice(&id.to_bytes()))
                .unwrap_or_default(),
            payload: payload.into(),
            managers: Some(self.known.version(cluster)),
            tables: from_seen_tables(self.seen()),
            manager: 0,
        }
    }

    /// Tries the managers in order, and returns the first decision. `cluster` is the id in the data directory.
    /// Addresses that fail are logged even if another manager accepts the registration.
    pub async fn register(
        &self,
        cluster: Option<ClusterId>,
        request: &RegisterRequest,
        limit: Duration,
    ) -> Result<RegisterResponse, Failure> {
        *self.cluster.write() = cluster;
        let mut wrong_cluster = None;
        let mut errors = Vec::new();
        let (configured, learned): (Vec<String>, Vec<String>) = self
            .known
            .addresses()
            .into_iter()
            .partition(|address| self.known.is_configured(address));
        for address in configured.into_iter().chain(learned) {
            // If the configured managers belong to another cluster, report that, even though the data directory knows
            // other addresses.
            if !self.known.is_configured(&address)
                && let Some(wrong_cluster) = wrong_cluster
            {
                return Err(wrong_cluster);
            }
            let mut client = self.client(&address, None)?;
            let expected_id = cluster.and_then(|cluster| self.known.manager_at(cluster, &address));
            let call = client.register(ControlRequest {
                manager: expected_id.unwrap_or_default(),
                ..self.request(message::encode(request))
            });
            match with_timeout(&address, limit, call).await {
                Ok(response) => {
                    let mut answer = response.into_inner();
                    let response: RegisterResponse = decode(&answer)?;
                    *self.cluster.write() = Some(response.cluster);
                    // An older manager sends no versioned list.
                    let list = answer
                        .managers
                        .get_or_insert_with(|| without_version(&response));
                    self.known
                        .update(std::mem::take(list), Some(response.cluster));
                    if !errors.is_empty() {
                        tracing::warn!(
                            why = errors.join("; "),
                            "registration: some managers were not reached"
                        );
                    }
                    return Ok(response);
                }
                // Another manager has this address now, or the manager has lost its data directory. The node's cluster
                // may still exist.
                Err(failure) if expected_id.is_some() && is_other_cluster(&failure) => {
                    let why = failure.message;
                    errors.push(format!(
                        "{address}, where a manager of this node's cluster was: {why}"
                    ));
                }
                Err(failure) if is_other_cluster(&failure) => {
                    let message = format!("{address}: {}", failure.message);
                    errors.push(message.clone());
                    if self.known.is_configured(&address) {
                        wrong_cluster = Some(Failure { message, ..failure });
                    }
                }
                Err(failure) if is_refusal(failure.reason) => return Err(failure),
                Err(failure) => errors.push(failure.message),
            }
        }
        let why = match errors.is_empty() {
            true => "no manager is configured".to_string(),
            false => errors.join("; "),
        };
        Err(wrong_cluster.unwrap_or_else(|| Failure::no(Reason::NoManager, why)))
    }

    pub async fn heartbeat(
        &self,
        to: NodeId,
        request: &HeartbeatRequest,
        limit: Duration,
    ) -> Result<HeartbeatResponse, Failure> {
        let cluster = *self.cluster.read();
        let address = cluster.and_then(|cluster| self.known.address(cluster, to.0));
        let address =
            address.ok_or_else(|| Failure::no(Reason::NoManager, "that manager is not known"))?;
        let mut client = self.client(&address, Some(MemberId::Manager(to.0)))?;
        let expected_id = cluster.and_then(|cluster| self.known.manager_at(cluster, &address));
        let request = ControlRequest {
            manager: expected_id.unwrap_or_default(),
            ..self.request(message::encode(request))
        };
        let response = with_timeout(&address, limit, client.beat(request)).await?;
        let mut response = response.into_inner();
        self.update_managers(&mut response);
        if let Some(tables) = response.tables {
            self.record_seen(to_seen_tables(tables));
        }
        let answer: HeartbeatResponse = decode(&response)?;
        let is_leader = matches!(answer.outcome, HeartbeatOutcome::Taken(_));
        if is_leader && *self.leader_address.read() != address {
            *self.leader_address.write() = address;
        }
        Ok(answer)
    }

    pub async fn call(
        &self,
        request: &NodeRequest,
        limit: Duration,
    ) -> Result<NodeResponse, Failure> {
        let send = |channel| async move {
            let request = self.request(message::encode(request));
            heartbeat_client(channel).request(request).await
        };
        let mut response = self.call_any(limit, send).await?;
        self.update_managers(&mut response);
        decode(&response)
    }

    /// Sends a request to the last known leader, and to each next manager when the previous one cannot decide or is
    /// slow. The request id ensures that the request runs only once. The error covers all these attempts.
    pub async fn call_any<T, F>(
        &self,
        limit: Duration,
        send: impl Fn(Channel) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call_one = |address: String| {
            let call = self.channel(&address, None).map(&send);
            async move { with_timeout(&address, limit, call?).await }
        };
        let mut last_failure = Failure::no(Reason::NoManager, "no manager is configured");
        let mut addresses = self.leader_first().into_iter();
        let mut in_flight = FuturesUnordered::new();
        loop {
            in_flight.extend(addresses.next().map(&call_one));
            let response = match addresses.len() {
                0 => in_flight.next().await,
                _ => match timeout(HEDGE_DELAY, in_flight.next()).await {
                    Ok(response) => response,
                    Err(_) => continue,
                },
            };
            match response {
                Some(Ok(response)) => return Ok(response.into_inner()),
                Some(Err(failure)) => {
                    let is_final = !should_try_next(failure.reason);
                    let may_have_run = last_failure.applied == Applied::Unknown
                        || is_final && !in_flight.is_empty();
                    last_failure = match may_have_run {
                        true if is_final => failure.for_request(true),
                        true => failure.into_unknown(),
                        false => failure,
                    };
                    if is_final {
                        return Err(last_failure);
                    }
                }
                None => return Err(last_failure),
            }
        }
    }

    fn leader_first(&self) -> Vec<String> {
        let mut addresses = self.known.addresses();
        let leader = self.leader_address.read();
        if let Some(index) = addresses.iter().position(|a| *a == *leader) {
            addresses[..=index].rotate_right(1);
        }
        addresses
    }

    /// Opens a stream of the tables from the manager at `address`.
    pub async fn follow(
        &self,
        address: &str,
        after: Option<Revision>,
        limit: Duration,
    ) -> Result<TableStream, Failure> {
        let progress = Progress::default();
        let mut client = HeartbeatClient::new(progress.watch(self.channel(address, None)?))
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let request = self.request(message::encode(&FollowRequest { after }));
        let stream = with_timeout(address, limit, client.follow(request))
            .await?
            .into_inner();
        Ok(TableStream {
            stream,
            parts: BytesMut::new(),
            known: self.known.clone(),
            cluster: *self.cluster.read(),
            address: address.to_string(),
            progress,
            seen_bytes: None,
        })
    }
}

fn without_version(response: &RegisterResponse) -> ManagerList {
    let managers = response.managers.iter();
    let managers = managers.map(|(id, address)| ManagerAddress {
        id: *id,
        address: address.clone(),
    });
    ManagerList {
        cluster_id: Bytes::copy_from_slice(&response.cluster.to_bytes()),
        managers: managers.collect(),
        ..ManagerList::default()
    }
}

impl TableStream {
    /// Returns whether any bytes have arrived since the last call. On a slow link a single message can take long.
    pub fn made_progress(&mut self) -> bool {
        let bytes = self.progress.bytes();
        self.seen_bytes.replace(bytes) != Some(bytes)
    }

    /// Returns the next update, or `None` if the manager ended the stream. The future is cancel safe.
    pub async fn next(&mut self) -> Result<Option<TablesUpdate>, Failure> {
        loop {
            let Some(mut response) = self
                .stream
                .message()
                .await
                .map_err(|status| failure_of(&self.address, &status))?
            else {
                return Ok(None);
            };
            if let Some(list) = response.managers.take() {
                self.known.update(list, self.cluster);
            }
            match decode(&response)? {
                FollowItem::Changes { revision, changes } => {
                    return Ok(Some(TablesUpdate::Changes(revision, changes)));
                }
                FollowItem::Snapshot { part, last } => {
                    self.parts.extend_from_slice(&part);
                    if last {
                        let bytes = std::mem::take(&mut self.parts);
                        let tables = Tables::decode(&bytes).map_err(|why| {
                            Failure::no(
                                Reason::Internal,
                                format!("cannot decode the managers' tables: {why}"),
                            )
                        })?;
                        return Ok(Some(TablesUpdate::Tables(Box::new(tables))));
                    }
                }
            }
        }
    }
}

/// Returns whether a manager refused the call as being from another cluster. This matches the text of the manager's
/// error.
pub(super) fn is_other_cluster(failure: &Failure) -> bool {
    failure.reason == Reason::NotAllowed && failure.message.contains("another cluster")
}

/// Returns whether the managers have decided to refuse the registration.
fn is_refusal(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::NotAllowed
            | Reason::AlreadyExists
            | Reason::FieldInvalid
            | Reason::PermissionDenied
            | Reason::Unauthenticated
    )
}

/// Returns whether another manager may succeed.
fn should_try_next(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::NoManager
            | Reason::PeerUnreachable
            | Reason::NotLeader
            | Reason::Starting
            | Reason::Stopping
    )
}

fn heartbeat_client(channel: Channel) -> Client {
    HeartbeatClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
}

async fn with_timeout<T>(
    address: &str,
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(failure_of(address, &status)),
        Err(_) => Err(Failure::unknown(
            Reason::NoManager,
            format!("the manager at {address} did not answer in time"),
        )),
    }
}

/// Converts a status to a failure. A status without our details only means that the manager was not reached.
fn failure_of(address: &str, status: &Status) -> Failure {
    let Some(failure) = Failure::from_status(status) else {
        let why = why_no_answer(address, status);
        return match never_connected(status) {
            true => Failure::no(Reason::NoManager, why),
            false => Failure::unknown(Reason::NoManager, why),
        };
    };
    match failure.reason {
        // The server has another role or an earlier version, and the message says what it serves.
        Reason::Unimplemented => Failure::no(Reason::NoManager, failure.message),
        _ => failure,
    }
}

fn decode<T: Serialize + DeserializeOwned>(response: &ControlResponse) -> Result<T, Failure> {
    message::decode(&response.payload).map_err(|why| {
        Failure::unknown(
            Reason::Internal,
            format!("cannot decode a manager's response: {why}"),
        )
    })
}
