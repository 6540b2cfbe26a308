//! Calls to the other managers, over the `Raft` service of `internal.proto`.
//!
//! One connection a manager for the log, votes and heartbeats (HTTP/2 keeps them apart) and a further one for
//! snapshots and large appends, behind which a keep-alive ping may wait long.
//! Connections are made when needed and made again when they break; how long to wait between attempts is
//! openraft's backoff. Every call has a limit here, which holds instead of openraft's, and says for whom and of which cluster
//! it is. Heartbeats tell the round trip.

use super::acknowledged::Acknowledged;
use super::codec;
use super::identity::Identity;
use super::outdated::tells_of_loss;
use super::round_trips::RoundTrips;
use super::runtime::with_own_limit;
use super::set_back::asks_with;
use super::types::{ManagerNode, Snapshot, TypeConfig, Vote};
use bytes::Bytes;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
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
use understudy_ports::connector::{Connector, LARGE_REQUEST_BYTES, kept_alive};
use understudy_ports::identity::{Channel, MemberId, ServerId};
use understudy_ports::progress::Progress;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::v1::raft_request::Kind;
use understudy_proto::v1::{RaftRequest, SnapshotChunk};

/// Bytes of a snapshot in one message.
pub(super) const CHUNK_BYTES: usize = 1024 * 1024;
/// The longest time for a call that carries little, as a rule: several times the longest round trip that managers can have. One that
/// hangs holds up the next heartbeat for so long.
const CALL_LIMIT: Duration = Duration::from_secs(1);
/// What carries more gets a second longer for so many bytes, so that a slow link takes long and not for ever.
const BYTES_PER_SECOND: usize = 128 * 1024;

/// What the other end may take to keep a snapshot and to make its tables of it.
const SNAPSHOT_LIMIT: Duration = Duration::from_secs(60);

/// How long a message of that length may take beyond [`CALL_LIMIT`].
fn for_bytes(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_SECOND) as u64)
}

/// The connections of one manager to the others; clones share them.
#[derive(Clone)]
pub(crate) struct Links {
    identity: Arc<Identity>,
    connector: Connector,
    round_trips: RoundTrips,
    /// Parts of snapshots that went out, to whomever.
    parts_sent: Arc<AtomicU64>,
    channels: Arc<Mutex<BTreeMap<(String, Lane), Channel>>>,
    acknowledged: Acknowledged,
    /// For a call that carries little. Where managers wait long for a leader their disks may be slow, and answers come late.
    call_limit: Duration,
    /// Where managers are called that do not answer where the group has them: by id and that address.
    elsewhere: Arc<Mutex<BTreeMap<(u64, String), String>>>,
}

/// What one connection is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Lane {
    Calls,
    Transfers,
}

impl Links {
    /// `election_timeout`: the longest.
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
            call_limit: CALL_LIMIT.max(election_timeout),
            elsewhere: Arc::default(),
        }
    }

    /// From now on that manager is called at `to` instead. Whether that is new.
    pub(super) fn call_elsewhere(&self, manager: u64, from: &str, to: &str) -> bool {
        let key = (manager, from.to_string());
        let before = self.elsewhere.lock().insert(key, to.to_string());
        before.as_deref() != Some(to)
    }

    /// That manager is back where the group has it.
    pub(super) fn call_where_known(&self, manager: u64, address: &str) {
        let key = (manager, address.to_string());
        self.elsewhere.lock().remove(&key);
    }

    /// Where that manager is called, which the group has at `address`.
    pub(super) fn place_of(&self, manager: u64, address: &str) -> String {
        let elsewhere = self.elsewhere.lock();
        let found = elsewhere.get(&(manager, address.to_string()));
        found.map_or(address, String::as_str).to_string()
    }

    pub(super) fn acknowledged(&self) -> &Acknowledged {
        &self.acknowledged
    }

    pub(super) fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    /// Rises while somebody takes a snapshot, which may be long before it acknowledges anything.
    pub(super) fn parts_sent(&self) -> u64 {
        self.parts_sent.load(Ordering::Relaxed)
    }

    pub(crate) fn client(channel: Channel) -> RaftClient<Channel> {
        RaftClient::new(channel)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
    }

    /// How long a connection may be silent before it gets a ping. Managers depend on each other more than nodes do.
    fn keepalive(&self) -> Duration {
        self.connector.timeouts().keepalive() / 2
    }

    /// A connection of its own, for an address that may be nobody's.
    pub(super) fn once(&self, address: &str) -> Result<Channel, String> {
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
        let shape = move |endpoint| kept_alive(endpoint, interval).keep_alive_timeout(ping_timeout);
        let channel = self.connector.checked_channel(address, shape)?;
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
        question: &Q,
    ) -> Result<A, RPCError<TypeConfig>> {
        self.call_by(&self.bound(), kind, question).await
    }

    /// With which folder the tables have it.
    fn bound(&self) -> String {
        self.links.identity.admission().folder_of(self.target)
    }

    /// By which folder it is called. An error: this manager sits out, and calls nobody.
    fn to_call(&self, bound: &str) -> Result<String, RPCError<TypeConfig>> {
        if self.links.identity.admission().sits_out() {
            return Err(unreachable("this manager was set back"));
        }
        Ok(self.links.acknowledged.to_call(self.target, bound))
    }

    /// Nothing counts that a manager answers which was set back.
    fn check_counts(&self, bound: &str) -> Result<(), RPCError<TypeConfig>> {
        match self.links.acknowledged.is_set_back(self.target, bound) {
            true => Err(unreachable("it lacks entries that it had acknowledged")),
            false => Ok(()),
        }
    }

    async fn call_by<Q: Serialize, A: DeserializeOwned>(
        &self,
        bound: &str,
        kind: Kind,
        question: &Q,
    ) -> Result<A, RPCError<TypeConfig>> {
        let request = RaftRequest {
            cluster_id: self.links.identity.to_wire().into(),
            target: self.target,
            kind: kind.into(),
            payload: codec::encode_bytes(question).map_err(|error| broken(&error))?,
            from_folder: self.links.identity.admission().folder(),
            target_folder: self.to_call(bound)?,
        };
        let (lane, limit) = match request.payload.len() < LARGE_REQUEST_BYTES {
            true => (Lane::Calls, self.links.call_limit),
            false => (
                Lane::Transfers,
                self.links.connector.timeouts().transfer_timeout(),
            ),
        };
        let channel = self.channel(lane)?;
        let mut client = Links::client(channel.clone());
        let limit = limit + for_bytes(request.payload.len());
        let answer = with_own_limit(tokio::time::timeout(limit, client.call(request))).await;
        let answer = answer.map_err(|_| RPCError::Timeout(self.timeout(kind, limit)))?;
        let answer = answer.map_err(|status| self.refused(&channel, &status))?;
        self.check_counts(bound)?;
        codec::decode(&answer.into_inner().payload).map_err(|error| broken(&error))
    }

    fn refused(&self, channel: &Channel, status: &Status) -> RPCError<TypeConfig> {
        let admission = self.links.identity.admission();
        let Some(refusal) = Failure::from_status(status) else {
            return failed(status);
        };
        // The headers do not reveal a manager of another Raft group before the cluster is founded, or a manager of an earlier version.
        if refusal.reason == Reason::NotAllowed {
            channel.reconnect();
        }
        if tells_of_loss(&refusal) {
            admission.set_back(&refusal.message);
        }
        if let Some(folder) = asks_with(&refusal)
            && self.links.acknowledged.asks(self.target, folder)
        {
            admission.news().notify_waiters();
        }
        failed(status)
    }

    fn channel(&self, lane: Lane) -> Result<Channel, RPCError<TypeConfig>> {
        let address = self.links.place_of(self.target, &self.address);
        let member = MemberId::Manager(self.target);
        let channel = self.links.channel(&address, lane, member);
        channel.map_err(|why| RPCError::Unreachable(Unreachable::from_string(why)))
    }

    fn timeout(&self, kind: Kind, timeout: Duration) -> Timeout<TypeConfig> {
        let action = match kind {
            Kind::Vote | Kind::PreVote => RPCTypes::Vote,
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
            from_folder: admission.folder(),
            target_folder: self.to_call(bound)?,
        };
        let sent = self.links.parts_sent.clone();
        let parts = chunks(first, data).inspect(move |part| {
            progress.add(part.data.len());
            sent.fetch_add(1, Ordering::Relaxed);
        });
        let answer = client
            .install_snapshot(futures::stream::iter(parts))
            .await
            .map_err(|status| self.refused(&channel, &status))?;
        self.check_counts(bound)?;
        codec::decode(&answer.into_inner().payload).map_err(|error| broken(&error))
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

/// What a status says to openraft: to wait before the next attempt, or not.
fn failed(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Cancelled | Code::Aborted => RPCError::Network(NetworkError::new(status)),
        _ => RPCError::Unreachable(Unreachable::new(status)),
    }
}

fn unreachable(why: &str) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

fn broken(error: &std::io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

/// What goes before the bytes of a snapshot.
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
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let acknowledged = self.links.acknowledged();
        let bound = self.bound();
        let call = acknowledged.sends(self.target, &bound, &rpc);
        let sent = Instant::now();
        let answer = self.call_by(&bound, Kind::Append, &rpc).await?;
        acknowledged.answered(&call, &answer);
        self.check_counts(&bound)?;
        // With entries the other end's disk is waited for.
        if rpc.entries.is_empty() {
            let round_trips = self.links.round_trips();
            round_trips.measured(self.target, sent.elapsed());
        }
        Ok(answer)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Kind::Vote, &rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Kind::PreVote, &rpc).await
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
        let header =
            codec::encode_bytes(&header).map_err(|error| StreamingError::from(broken(&error)))?;
        // The last parts are still in buffers when they count as sent.
        let (limit, progress) = (
            SNAPSHOT_LIMIT + for_bytes(4 * CHUNK_BYTES),
            Progress::default(),
        );
        let bound = self.bound();
        let sending = async {
            let answer = self
                .send_snapshot(&bound, header, snapshot.snapshot, progress.clone())
                .await?;
            if let Some(last) = snapshot.meta.last_log_id.filter(|_| answer.vote == vote) {
                let acknowledged = self.links.acknowledged();
                acknowledged.took_snapshot(self.target, &bound, vote, last.index);
            }
            Ok::<_, RPCError<TypeConfig>>(answer)
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = progress.unless_stalled(limit, 1, sending) => match sent {
                Ok(answer) => answer.map_err(StreamingError::from),
                Err(_) => Err(StreamingError::Timeout(self.timeout(Kind::Append, limit))),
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
