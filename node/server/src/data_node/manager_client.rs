//! A node's calls to the managers: register, beat, ask, follow the tables.
//!
//! Any manager takes a registration or a request and passes it on; only the leader answers heartbeats. Nothing here
//! repeats a call by itself but the registration at the start. Each answer may bring a newer list of the managers.

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use serde::{Serialize, de::DeserializeOwned};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use understudy_ports::channels::Channels;
use understudy_ports::identity::{Channel, MemberId, ServerId};
use understudy_ports::known_managers::KnownManagers;
use understudy_ports::progress::Progress;
use understudy_ports::wire::manager_calls::{
    FollowItem, FollowRequest, NodeRequest, NodeResponse, RegisterRequest, RegisterResponse,
    from_seen_tables, to_seen_tables,
};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::{ControlRequest, ControlResponse, ManagerAddress, ManagerList};
use understudy_proto::{ClusterId, NodeId, Revision};
use understudy_protocol::control::message::{
    self, HeartbeatAnswer, HeartbeatOutcome, HeartbeatRequest,
};
use understudy_protocol::tables::recovery::SeenTables;
use understudy_protocol::tables::{TableChange, Tables};

/// So long a manager may say nothing before the next one is asked too.
const SILENT: Duration = Duration::from_millis(200);

type Client = HeartbeatClient<Channel>;

/// The managers that the node knows.
pub struct ManagerClient {
    channels: Channels,
    cluster: RwLock<Option<ClusterId>>,
    known: KnownManagers,
    /// The edition of what the heartbeats were last told.
    told: AtomicU64,
    /// Where a leader last answered a heartbeat.
    led: RwLock<String>,
    /// The newest tables of which this process or an earlier one of the folder heard: managers with older ones are told.
    seen: RwLock<SeenTables>,
}

/// What the stream of the tables brings.
pub enum TablesUpdate {
    Tables(Box<Tables>),
    Changes(Revision, Vec<TableChange>),
}

/// The stream of the tables from one manager.
pub struct TableStream {
    stream: Streaming<ControlResponse>,
    parts: BytesMut,
    known: KnownManagers,
    cluster: Option<ClusterId>,
    address: String,
    progress: Progress,
    seen_bytes: Option<u64>,
}

impl ManagerClient {
    pub fn new(channels: Channels, known: KnownManagers) -> ManagerClient {
        ManagerClient {
            channels,
            cluster: RwLock::new(None),
            known,
            told: AtomicU64::new(0),
            led: RwLock::default(),
            seen: RwLock::default(),
        }
    }

    pub fn saw(&self, tables: SeenTables) {
        self.seen.write().add(tables);
    }

    pub fn seen(&self) -> SeenTables {
        *self.seen.read()
    }

    pub fn known(&self) -> &KnownManagers {
        &self.known
    }

    /// All managers, for the heartbeats.
    pub fn ids(&self) -> Vec<NodeId> {
        let cluster = *self.cluster.read();
        let known = cluster.map(|cluster| self.known.of(cluster));
        known.unwrap_or_default().into_keys().map(NodeId).collect()
    }

    /// The same when there are others, or at other addresses, since this was asked last.
    pub fn news(&self) -> Option<Vec<NodeId>> {
        let edition = self.known.edition();
        let changed = self.told.swap(edition, SeqCst) != edition;
        changed.then(|| self.ids()).filter(|ids| !ids.is_empty())
    }

    /// When no manager answers: whether another node knows others.
    pub async fn ask_nodes(&self) -> bool {
        let cluster = *self.cluster.read();
        self.known.ask_nodes(&self.channels, cluster).await
    }

    /// Takes the managers that came with an answer.
    fn take_managers(&self, response: &mut ControlResponse) {
        if let Some(list) = response.managers.take() {
            self.known.update(list, *self.cluster.read());
        }
    }

    /// Only heartbeats name a `member`. Any manager of the cluster may serve the other requests, whose responses correct an outdated list of
    /// the managers.
    fn channel(&self, address: &str, member: Option<MemberId>) -> Result<Channel, Failure> {
        let cluster = *self.cluster.read();
        let channel = self.channels.get(address, ServerId { cluster, member });
        channel.map_err(|why| Failure::field("managers", why))
    }

    fn client(&self, address: &str, member: Option<MemberId>) -> Result<Client, Failure> {
        Ok(HeartbeatClient::new(self.channel(address, member)?)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX))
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

    /// Asks one manager after the other; the first answer holds. `cluster`: what the data folder says. An address where something
    /// else answers is told, also when another one takes the registration.
    pub async fn register(
        &self,
        cluster: Option<ClusterId>,
        request: &RegisterRequest,
        limit: Duration,
    ) -> Result<RegisterResponse, Failure> {
        *self.cluster.write() = cluster;
        let mut foreign = None;
        let mut whys = Vec::new();
        let (named, heard): (Vec<String>, Vec<String>) = self
            .known
            .addresses()
            .into_iter()
            .partition(|address| self.known.is_configured(address));
        for address in named.into_iter().chain(heard) {
            // Whoever names the managers of another cluster is told so, though the folder knows better.
            if !self.known.is_configured(&address)
                && let Some(foreign) = foreign
            {
                return Err(foreign);
            }
            let mut client = self.client(&address, None)?;
            let was = cluster.and_then(|cluster| self.known.manager_at(cluster, &address));
            let call = client.register(ControlRequest {
                manager: was.unwrap_or_default(),
                ..self.request(message::encode(request))
            });
            match timed(&address, limit, call).await {
                Ok(response) => {
                    let mut answer = response.into_inner();
                    let response: RegisterResponse = decode(&answer)?;
                    *self.cluster.write() = Some(response.cluster);
                    // An older manager sends no list of its own.
                    let list = answer
                        .managers
                        .get_or_insert_with(|| without_version(&response));
                    self.known
                        .update(std::mem::take(list), Some(response.cluster));
                    if !whys.is_empty() {
                        tracing::warn!(why = whys.join("; "), "some managers were not reached");
                    }
                    return Ok(response);
                }
                // Another one has its address now, or it has lost its folder. The node's cluster may still be there.
                Err(failure) if was.is_some() && is_of_another_cluster(&failure) => {
                    let why = failure.message;
                    whys.push(format!(
                        "{address}, where a manager of this node's cluster was: {why}"
                    ));
                }
                Err(failure) if is_of_another_cluster(&failure) => {
                    let message = format!("{address}: {}", failure.message);
                    whys.push(message.clone());
                    if self.known.is_configured(&address) {
                        foreign = Some(Failure { message, ..failure });
                    }
                }
                Err(failure) if is_refusal(failure.reason) => return Err(failure),
                Err(failure) => whys.push(failure.message),
            }
        }
        let why = match whys.is_empty() {
            true => "no manager is configured".to_string(),
            false => whys.join("; "),
        };
        Err(foreign.unwrap_or_else(|| Failure::no(Reason::NoManager, why)))
    }

    pub async fn beat(
        &self,
        to: NodeId,
        request: &HeartbeatRequest,
        limit: Duration,
    ) -> Result<HeartbeatAnswer, Failure> {
        let cluster = *self.cluster.read();
        let address = cluster.and_then(|cluster| self.known.address(cluster, to.0));
        let address =
            address.ok_or_else(|| Failure::no(Reason::NoManager, "that manager is not known"))?;
        let mut client = self.client(&address, Some(MemberId::Manager(to.0)))?;
        let was = cluster.and_then(|cluster| self.known.manager_at(cluster, &address));
        let request = ControlRequest {
            manager: was.unwrap_or_default(),
            ..self.request(message::encode(request))
        };
        let response = timed(&address, limit, client.beat(request)).await?;
        let mut response = response.into_inner();
        self.take_managers(&mut response);
        if let Some(tables) = response.tables {
            self.saw(to_seen_tables(tables));
        }
        let answer: HeartbeatAnswer = decode(&response)?;
        let leads = matches!(answer.outcome, HeartbeatOutcome::Taken(_));
        if leads && *self.led.read() != address {
            *self.led.write() = address;
        }
        Ok(answer)
    }

    /// Asks the manager that led last, then the others: the next one when one cannot say, or says nothing for a while. Whoever
    /// runs the request runs it once, by its id.
    pub async fn ask(
        &self,
        request: &NodeRequest,
        limit: Duration,
    ) -> Result<NodeResponse, Failure> {
        let mut last = Failure::no(Reason::NoManager, "no manager is configured");
        let mut next = self.leader_first().into_iter();
        let mut asked = FuturesUnordered::new();
        loop {
            if let Some(address) = next.next() {
                asked.push(self.ask_one(address, request, limit));
            }
            let answer = match next.len() {
                0 => asked.next().await,
                _ => match timeout(SILENT, asked.next()).await {
                    Ok(answer) => answer,
                    Err(_) => continue,
                },
            };
            match answer {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(failure)) if !is_elsewhere(failure.reason) => return Err(failure),
                Some(Err(failure)) => last = failure,
                None => return Err(last),
            }
        }
    }

    async fn ask_one(
        &self,
        address: String,
        request: &NodeRequest,
        limit: Duration,
    ) -> Result<NodeResponse, Failure> {
        let mut client = self.client(&address, None)?;
        let call = client.request(self.request(message::encode(request)));
        let mut response = timed(&address, limit, call).await?.into_inner();
        self.take_managers(&mut response);
        decode(&response)
    }

    fn leader_first(&self) -> Vec<String> {
        let mut addresses = self.known.addresses();
        let leader = self.led.read();
        if let Some(place) = addresses.iter().position(|a| *a == *leader) {
            addresses[..=place].rotate_right(1);
        }
        addresses
    }

    /// Begins to follow the tables at that manager.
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
        let stream = timed(address, limit, client.follow(request))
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
    /// Whether any bytes have arrived since this was asked last. On a slow link a single message can take long.
    pub fn has_moved(&mut self) -> bool {
        let bytes = self.progress.bytes();
        self.seen_bytes.replace(bytes) != Some(bytes)
    }

    /// What comes next; `None`: the manager ended the stream. Nothing is lost when nobody waits for it any more.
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
                                format!("the tables do not decode: {why}"),
                            )
                        })?;
                        return Ok(Some(TablesUpdate::Tables(Box::new(tables))));
                    }
                }
            }
        }
    }
}

/// In the words of a manager's check.
pub(super) fn is_of_another_cluster(failure: &Failure) -> bool {
    failure.reason == Reason::NotAllowed && failure.message.contains("another cluster")
}

/// The managers agreed that the node may not register so.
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

/// Another manager may know better.
fn is_elsewhere(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::NoManager
            | Reason::PeerUnreachable
            | Reason::NotLeader
            | Reason::Starting
            | Reason::Stopping
    )
}

async fn timed<T>(
    address: &str,
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    match timeout(limit, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) => Err(failure_of(address, &status)),
        Err(_) => Err(Failure::unknown(
            Reason::NoManager,
            format!("the manager at {address} did not answer in time"),
        )),
    }
}

/// A status without our details says only that the manager could not be asked.
fn failure_of(address: &str, status: &Status) -> Failure {
    let Some(failure) = Failure::from_status(status) else {
        return Failure::unknown(Reason::NoManager, why_no_answer(address, status));
    };
    match failure.reason {
        // Of a process of another kind, which says what it is.
        Reason::Unimplemented => Failure::unknown(Reason::NoManager, failure.message),
        _ => failure,
    }
}

fn decode<T: Serialize + DeserializeOwned>(response: &ControlResponse) -> Result<T, Failure> {
    message::decode(&response.payload).map_err(|why| {
        Failure::unknown(
            Reason::Internal,
            format!("a manager's answer does not decode: {why}"),
        )
    })
}
