//! The client side of the `Raft` service of `internal.proto`: calls to the other managers.
//!
//! Each peer has one connection for appends, votes and heartbeats, which HTTP/2 multiplexes. A second connection carries snapshots and
//! large appends, which could delay a keep-alive ping for long. Connections are made on demand and again when they break, with openraft's
//! backoff. Every call has its own timeout, which replaces openraft's, and names its target manager and cluster. Heartbeats measure the
//! round trip.

use super::acknowledged::Acknowledged;
use super::admission::{new_dir_id, reports_lost_entry};
use super::codec;
use super::identity::Identity;
use super::messages::{AppendResponse, Candidacy};
use super::round_trips::RoundTrips;
use super::runtime::with_own_timeout;
use super::types::{ManagerNode, Snapshot, TypeConfig, Vote};
use bytes::Bytes;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::v1::raft_request::Kind;
use understudy_proto::v1::{RaftRequest, SnapshotChunk};
use understudy_runtime::connector::{Connector, LARGE_REQUEST_BYTES, kept_alive};
use understudy_runtime::identity::{Channel, MemberId, ServerId};
use understudy_runtime::progress::Progress;

/// The maximum number of snapshot bytes in one message.
pub(super) const CHUNK_BYTES: usize = 1024 * 1024;
/// The default timeout of a small call, several times the longest supported round trip. A call that hangs delays the next heartbeat by this
/// time.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A larger call gets one more second for this many bytes, so that it can finish on a slow link.
const BYTES_PER_SECOND: usize = 128 * 1024;

/// The time that the receiver gets to store a snapshot and build its tables from it.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the extra time for a message of that size, beyond [`CALL_TIMEOUT`].
fn extra_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_SECOND) as u64)
}

/// The connections of one manager to the others; clones share them.
#[derive(Clone)]
pub(crate) struct Links {
    identity: Arc<Identity>,
    connector: Connector,
    round_trips: RoundTrips,
    /// The number of snapshot chunks sent to all peers.
    parts_sent: Arc<AtomicU64>,
    channels: Arc<Mutex<BTreeMap<(String, Lane), Channel>>>,
    acknowledged: Acknowledged,
    /// The timeout of a small call. It grows with the election timeout, because a long one suggests slow disks and late responses.
    call_timeout: Duration,
    /// The addresses of managers that have moved, by manager id and recorded address.
    overrides: Arc<Mutex<BTreeMap<(u64, String), String>>>,
}

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Lane {
    Calls,
    Transfers,
}

impl Links {
    /// `election_timeout` is the maximum election timeout.
    pub(crate) fn new(
        identity: Arc<Identity>,
        connector: Connector,
        election_timeout: Duration,
    ) -> Links {
        Links {
            identity,
            connector,
            round_trips: RoundTrips::default(),
            parts_sent: Arc::default(),
            channels: Arc::default(),
            acknowledged: Acknowledged::default(),
            call_timeout: CALL_TIMEOUT.max(election_timeout),
            overrides: Arc::default(),
        }
    }

    /// Redirects calls for the manager to `to`. Returns whether the redirection is new.
    pub(super) fn override_address(&self, manager: u64, from: &str, to: &str) -> bool {
        let key = (manager, from.to_string());
        let previous = self.overrides.lock().insert(key, to.to_string());
        previous.as_deref() != Some(to)
    }

    /// Ends the redirection, because the manager is back at its recorded address.
    pub(super) fn clear_override(&self, manager: u64, address: &str) {
        let key = (manager, address.to_string());
        self.overrides.lock().remove(&key);
    }

    /// Returns the address at which to call a manager whose recorded address is `address`.
    pub(super) fn address_of(&self, manager: u64, address: &str) -> String {
        let overrides = self.overrides.lock();
        let redirect = overrides.get(&(manager, address.to_string()));
        redirect.map_or(address, String::as_str).to_string()
    }

    pub(super) fn acknowledged(&self) -> &Acknowledged {
        &self.acknowledged
    }

    pub(super) fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    /// Shows progress during a snapshot transfer, which may last long before the receiver acknowledges anything.
    pub(super) fn parts_sent(&self) -> u64 {
        self.parts_sent.load(Ordering::Relaxed)
    }

    pub(crate) fn client(channel: Channel) -> RaftClient<Channel> {
        RaftClient::new(channel)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
    }

    /// Returns the idle time before a keep-alive ping. It is half that of nodes, because managers depend on each other more.
    fn keepalive(&self) -> Duration {
        self.connector.timeouts().keepalive() / 2
    }

    /// Returns an uncached connection, for an address that is not verified yet.
    pub(super) fn fresh_channel(&self, address: &str) -> Result<Channel, String> {
        let timeout = self.keepalive();
        self.connector
            .checked_channel(address, move |endpoint| endpoint.connect_timeout(timeout))
    }

    /// The shared connection to that address, for requests to `member` of this manager's cluster.
    pub(super) fn channel(
        &self,
        address: &str,
        lane: Lane,
        member: impl Into<Option<MemberId>>,
    ) -> Result<Channel, String> {
        let (cluster, member) = (self.identity.cluster(), member.into());
        let channel = self.connection(address, lane)?;
        Ok(channel.expecting(ServerId { cluster, member }))
    }

    fn connection(&self, address: &str, lane: Lane) -> Result<Channel, String> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&(address.to_string(), lane)) {
            return Ok(channel.clone());
        }
        let ping_timeout = match lane {
            Lane::Calls => self.keepalive(),
            Lane::Transfers => self.connector.timeouts().transfer_timeout(),
        };
        let interval = self.keepalive();
        let configure =
            move |endpoint| kept_alive(endpoint, interval).keep_alive_timeout(ping_timeout);
        let channel = self.connector.checked_channel(address, configure)?;
        channels.insert((address.to_string(), lane), channel.clone());
        Ok(channel)
    }
}

impl RaftNetworkFactory<TypeConfig> for Links {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &ManagerNode) -> Peer {
        Peer {
            links: self.clone(),
            target,
            address: node.internal_address.clone(),
        }
    }
}

/// One other manager, as openraft calls it.
pub(crate) struct Peer {
    links: Links,
    target: u64,
    address: String,
}

impl Peer {
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: Kind,
        message: &Q,
    ) -> Result<A, RPCError<TypeConfig>> {
        self.call_bound(&self.bound_id(), kind, message).await
    }

    /// Returns the directory id that the tables bind to the peer.
    fn bound_id(&self) -> String {
        self.links.identity.admission().bound_dir_id(self.target)
    }

    /// Returns the directory id by which to address the peer. Fails if this manager was rolled back, because it must then make no calls.
    fn target_dir_id(&self, bound: &str) -> Result<String, RPCError<TypeConfig>> {
        if self.links.identity.admission().is_rolled_back() {
            return Err(unreachable("this manager was rolled back"));
        }
        Ok(self.links.acknowledged.target_dir_id(self.target, bound))
    }

    /// Fails if the peer has lost log entries that it had acknowledged. Its votes and acks must not count towards a quorum until it is
    /// readmitted.
    fn reject_if_rolled_back(&self, bound: &str) -> Result<(), RPCError<TypeConfig>> {
        match self.links.acknowledged.is_rolled_back(self.target, bound) {
            true => Err(unreachable(
                "the peer lacks entries that it had acknowledged",
            )),
            false => Ok(()),
        }
    }

    async fn call_bound<Q: Serialize, A: DeserializeOwned>(
        &self,
        bound: &str,
        kind: Kind,
        message: &Q,
    ) -> Result<A, RPCError<TypeConfig>> {
        let request = RaftRequest {
            cluster_id: self.links.identity.to_wire().into(),
            target: self.target,
            kind: kind.into(),
            payload: codec::encode_bytes(message).map_err(|error| codec_error(&error))?,
            from_folder: self.links.identity.admission().dir_id(),
            target_folder: self.target_dir_id(bound)?,
        };
        let (lane, timeout) = match request.payload.len() < LARGE_REQUEST_BYTES {
            true => (Lane::Calls, self.links.call_timeout),
            false => (
                Lane::Transfers,
                self.links.connector.timeouts().transfer_timeout(),
            ),
        };
        let channel = self.channel(lane)?;
        let mut client = Links::client(channel.clone());
        let timeout = timeout + extra_time(request.payload.len());
        let response = with_own_timeout(tokio::time::timeout(timeout, client.call(request))).await;
        let response = response.map_err(|_| RPCError::Timeout(self.timeout(kind, timeout)))?;
        let response = response.map_err(|status| self.on_error(&channel, &status))?;
        self.reject_if_rolled_back(bound)?;
        codec::decode(&response.into_inner().payload).map_err(|error| codec_error(&error))
    }

    fn on_error(&self, channel: &Channel, status: &Status) -> RPCError<TypeConfig> {
        let admission = self.links.identity.admission();
        let Some(refusal) = Failure::from_status(status) else {
            return rpc_error(status);
        };
        // The headers do not reveal a manager of another Raft group before the cluster is founded, or a manager of an earlier version.
        if refusal.reason == Reason::NotAllowed {
            channel.reconnect();
        }
        if reports_lost_entry(&refusal) {
            admission.exclude_rolled_back(&refusal.message);
        }
        if let Some(dir) = new_dir_id(&refusal)
            && self
                .links
                .acknowledged
                .on_readmission_request(self.target, dir)
        {
            admission.wakeup().notify_waiters();
        }
        rpc_error(status)
    }

    fn channel(&self, lane: Lane) -> Result<Channel, RPCError<TypeConfig>> {
        let address = self.links.address_of(self.target, &self.address);
        let member = MemberId::Manager(self.target);
        let channel = self.links.channel(&address, lane, member);
        channel.map_err(|why| RPCError::Unreachable(Unreachable::from_string(why)))
    }

    fn timeout(&self, kind: Kind, timeout: Duration) -> Timeout<TypeConfig> {
        let action = match kind {
            Kind::Vote => RPCTypes::Vote,
            Kind::PreVote => RPCTypes::PreVote,
            Kind::TransferLeader => RPCTypes::TransferLeader,
            Kind::Append | Kind::Unspecified => RPCTypes::AppendEntries,
        };
        Timeout {
            action,
            id: self.links.identity.manager(),
            target: self.target,
            timeout,
        }
    }

    async fn send_snapshot(
        &self,
        bound: &str,
        header: Bytes,
        data: Bytes,
        progress: Progress,
    ) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
        let channel = self.channel(Lane::Transfers)?;
        let mut client = Links::client(channel.clone());
        let admission = self.links.identity.admission();
        let first = SnapshotChunk {
            cluster_id: self.links.identity.to_wire().into(),
            header,
            data: Bytes::new(),
            from_folder: admission.dir_id(),
            target_folder: self.target_dir_id(bound)?,
        };
        let sent = self.links.parts_sent.clone();
        let parts = chunks(first, data).inspect(move |part| {
            progress.add(part.data.len());
            sent.fetch_add(1, Ordering::Relaxed);
        });
        let response = client
            .install_snapshot(futures::stream::iter(parts))
            .await
            .map_err(|status| self.on_error(&channel, &status))?;
        self.reject_if_rolled_back(bound)?;
        codec::decode(&response.into_inner().payload).map_err(|error| codec_error(&error))
    }
}

fn chunks(first: SnapshotChunk, mut data: Bytes) -> impl Iterator<Item = SnapshotChunk> {
    let rest = std::iter::from_fn(move || {
        (!data.is_empty()).then(|| SnapshotChunk {
            data: data.split_to(data.len().min(CHUNK_BYTES)),
            ..SnapshotChunk::default()
        })
    });
    std::iter::once(first).chain(rest)
}

/// Maps a status to an openraft error. openraft backs off after `Unreachable`, and retries at once after `Network`.
fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Cancelled | Code::Aborted => RPCError::Network(NetworkError::new(status)),
        _ => RPCError::Unreachable(Unreachable::new(status)),
    }
}

fn unreachable(why: &str) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

fn codec_error(error: &std::io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

/// The header that precedes the bytes of a snapshot.
#[derive(Serialize, serde::Deserialize)]
pub(super) struct SnapshotHeader {
    pub(super) target: u64,
    pub(super) vote: Vote,
    pub(super) bytes: u64,
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let acknowledged = self.links.acknowledged();
        let bound = self.bound_id();
        let call = acknowledged.on_send(self.target, &bound, &rpc);
        let sent = Instant::now();
        let response: AppendResponse = self.call_bound(&bound, Kind::Append, &rpc).await?;
        acknowledged.on_response(&call, &response);
        self.reject_if_rolled_back(&bound)?;
        // Only empty appends are measured, because the others include the peer's disk.
        if rpc.entries.is_empty() {
            let round_trips = self.links.round_trips();
            round_trips.record(self.target, sent.elapsed());
        }
        let result = response.into_result(&rpc);
        result.ok_or_else(|| unreachable("the peer reported a conflict before the first entry"))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Kind::Vote, &Candidacy::from(rpc)).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Kind::PreVote, &Candidacy::from(rpc)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let header = SnapshotHeader {
            target: self.target,
            vote,
            bytes: snapshot.snapshot.len() as u64,
        };
        let header = codec::encode_bytes(&header)
            .map_err(|error| StreamingError::from(codec_error(&error)))?;
        // The last parts are still in buffers when they count as sent.
        let (timeout, progress) = (
            SNAPSHOT_TIMEOUT + extra_time(4 * CHUNK_BYTES),
            Progress::default(),
        );
        let bound = self.bound_id();
        let sending = async {
            let response = self
                .send_snapshot(&bound, header, snapshot.snapshot, progress.clone())
                .await?;
            if let Some(last) = snapshot.meta.last_log_id.filter(|_| response.vote == vote) {
                let acknowledged = self.links.acknowledged();
                acknowledged.on_snapshot(self.target, &bound, vote, last.index);
            }
            Ok::<_, RPCError<TypeConfig>>(response)
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = progress.unless_stalled(timeout, 1, sending) => match sent {
                Ok(response) => response.map_err(StreamingError::from),
                Err(_) => Err(StreamingError::Timeout(self.timeout(Kind::Append, timeout))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Kind::TransferLeader, &req).await
    }
}
