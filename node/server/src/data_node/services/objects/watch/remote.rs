//! Follows the shards of a watch whose primaries are on one other node.
//!
//! That node relays the shards on one `Watch` stream. Until the cluster's feature level allows this, each shard has its
//! own `RequestLog.Follow` stream.
//!
//! A stream buffers a whole message before the pool can count it. So a node with a memory limit streams only small
//! changes. A large one ends the stream, and is fetched with a call for which the pool has room.

use super::change::change_of;
use super::{OUTDATED_KEY, RETRY_DELAY, Watch, client_gone, is_gap};
use crate::client_queue::Turn;
use crate::data_node::node::request_log_client;
use crate::data_node::services::objects::shard_list::{self, Shard};
use prost::Message;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::follow_request::View;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::watch_response::Kind;
use understudy_proto::{NodeId, v1};
use understudy_protocol::tables::NodeState;
use understudy_runtime::identity::Channel;
use understudy_runtime::memory::pool::Use;
use understudy_wire as wire;

/// The largest change that a node with a memory limit receives on a stream.
const STREAMED_BYTES_MAX: u32 = 32 * 1024;
/// The number of large records of one shard that are fetched in a row, before the node's other shards continue.
const FETCHES_MAX: usize = 16;
/// The request header with the largest change that a relayed stream may carry, in bytes.
const BYTES_MAX_HEADER: &str = "understudy-change-bytes-max";
/// The metadata key with the index of the shard whose change was too large.
const INDEX_KEY: &str = "index";

/// Returns the size limit for changes that a request sets, or `usize::MAX`.
pub(super) fn change_bytes_max(headers: &MetadataMap) -> usize {
    let value = headers.get(BYTES_MAX_HEADER);
    let max = value.and_then(|value| value.to_str().ok()?.parse().ok());
    max.unwrap_or(usize::MAX)
}

/// Fails if a change of the shard with this index is too large to relay.
pub(super) fn check_size(index: u32, bytes: usize, max: usize) -> Result<(), Failure> {
    match bytes <= max {
        true => Ok(()),
        false => Err(Failure::too_large("change", bytes, max).with(INDEX_KEY, index.to_string())),
    }
}

/// Retries each failure, until the watch forms new groups. Returns only if this node may be cut off.
pub(super) async fn follow(watch: &Watch, primary: NodeId, shards: &[Shard]) -> Failure {
    let remote = Remote {
        watch,
        primary,
        has_responded: AtomicBool::new(false),
    };
    let mut last_good = Instant::now();
    loop {
        let (ended, mut shard) = match shard_list::is_enabled(&watch.node) {
            true => (remote.stream_shards(shards).await, None),
            false => (remote.stream_log(shards[0].0).await, Some(shards[0])),
        };
        let mut failure = ended.err().unwrap_or_else(stream_ended);
        if failure.metadata.contains_key(OUTDATED_KEY) {
            return failure;
        }
        if remote.has_responded.swap(false, Relaxed) || is_gap(&failure) || !remote.is_up() {
            last_good = Instant::now();
        } else if last_good.elapsed() >= watch.unreadable_max() {
            let why = format!(
                "this node cannot read from node {primary} ({}); continue the watch at another node",
                failure.message
            );
            return Failure::no(Reason::PeerUnreachable, why);
        }
        if let Some(index) = failure.metadata.get(INDEX_KEY) {
            shard = shards.iter().copied().find(|it| index.parse() == Ok(it.0));
        }
        if let Some(shard) = shard.filter(|_| failure.reason == Reason::TooLarge) {
            match remote.fetch_large(shard).await {
                Ok(()) => continue,
                Err(fetch_failure) => failure = fetch_failure,
            }
        }
        match shard.filter(|_| is_gap(&failure)) {
            Some((index, _)) => watch.out.on_gap(index),
            None => sleep(RETRY_DELAY).await,
        }
    }
}

struct Remote<'a> {
    watch: &'a Watch,
    primary: NodeId,
    /// Whether the primary has accepted the latest stream.
    has_responded: AtomicBool,
}

impl Remote<'_> {
    /// Returns whether the primary's node is up according to this node's tables, which stay as they are if this node is cut off.
    fn is_up(&self) -> bool {
        let directory = self.watch.node.directory.read();
        let row = directory.node(self.primary);
        row.is_some_and(|row| matches!(row.state, NodeState::Up | NodeState::Draining))
    }

    /// Passes on the messages of a relayed watch.
    async fn stream_shards(&self, shards: &[Shard]) -> Result<(), Failure> {
        let (watch, out) = (self.watch, &self.watch.out);
        let position = |(index, _): &Shard| Some((*index, out.position(*index)?));
        let mut request = Request::new(v1::WatchRequest {
            namespace: watch.namespace.name.clone(),
            prefix: watch.prefix.clone(),
            after: shards.iter().filter_map(position).collect(),
            shard_count: watch.namespace.shards,
        });
        shard_list::attach(&mut request, shards);
        // Even without a memory limit, a change must fit into a message.
        let bytes_max = match self.watch.node.has_memory_limit {
            true => STREAMED_BYTES_MAX as usize,
            false => INTERNAL_MESSAGE_BYTES_MAX / 2,
        };
        request
            .metadata_mut()
            .insert(BYTES_MAX_HEADER, bytes_max.into());
        let mut client = ObjectsClient::new(self.own_channel()?)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let mut stream = client
            .watch(request)
            .await
            .map_err(to_failure)?
            .into_inner();
        self.has_responded.store(true, Relaxed);
        while let Some(message) = stream.message().await.map_err(to_failure)? {
            match message.kind {
                Some(Kind::Change(change)) => {
                    out.send_changes(None, change.encoded_len(), vec![change])
                        .await
                }
                Some(Kind::Gap(gap)) => {
                    out.on_gap(gap.shard);
                    self.advance(gap.shard, gap.first).await;
                }
                Some(Kind::Progress(progress)) => {
                    let positions = progress.positions.into_iter();
                    let positions =
                        positions.map(|(index, to)| (index, wire::to_log_position(Some(to))));
                    out.advance(positions.collect()).await;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Follows the log of one shard.
    async fn stream_log(&self, index: u32) -> Result<(), Failure> {
        let out = &self.watch.out;
        if out.position(index).is_none() {
            // The first response carries the end of the log.
            let request = v1::FollowRequest {
                from_version: u64::MAX,
                ..self.log_request(index)
            };
            let first = open_log(self.own_channel()?, request)
                .await?
                .message()
                .await;
            let end = first.map_err(to_failure)?.ok_or_else(stream_ended)?.end;
            out.advance(vec![(index, wire::to_log_position(end))]).await;
        }
        let request = v1::FollowRequest {
            follow: true,
            record_bytes_max: if self.watch.node.has_memory_limit {
                STREAMED_BYTES_MAX
            } else {
                0
            },
            ..self.log_request(index)
        };
        let mut stream = open_log(self.own_channel()?, request).await?;
        self.has_responded.store(true, Relaxed);
        // The turn is not kept, because the log may stay idle.
        while out.queue.turn(Use::Stream).await.is_some() {
            let response = stream.message().await.map_err(to_failure)?;
            self.on_records(index, None, response.ok_or_else(stream_ended)?)
                .await;
        }
        Ok(())
    }

    /// Sends the shard's next records one at a time, for as long as they are too large to stream.
    async fn fetch_large(&self, (index, id): Shard) -> Result<(), Failure> {
        let Watch { node, out, .. } = self.watch;
        for _ in 0..FETCHES_MAX {
            let turn = out.queue.turn(Use::Stream).await.ok_or_else(client_gone)?;
            let request = v1::FollowRequest {
                limit: 1,
                after: Some(out.position(index).ok_or_else(stream_ended)?),
                ..self.log_request(index)
            };
            let mut found = v1::FollowResponse::default();
            let reading = async {
                // A large record must not delay the other readers of a shared connection.
                let mut stream = open_log(node.transfer_channel(self.primary)?, request).await?;
                while let Some(response) = stream.message().await.map_err(to_failure)? {
                    found.through = response.through.or(found.through);
                    found.records.extend(response.records);
                }
                Ok::<(), Failure>(())
            };
            // The other shards wait for the turn, so an unreachable primary must not keep it.
            node.while_primary(self.primary, &[id], reading).await?;
            let is_large = found.encoded_len() > STREAMED_BYTES_MAX as usize;
            self.on_records(index, Some(turn), found).await;
            if !is_large {
                break;
            }
        }
        Ok(())
    }

    async fn on_records(&self, index: u32, turn: Option<Turn>, response: v1::FollowResponse) {
        let Watch { prefix, out, .. } = self.watch;
        let (bytes, records) = (response.encoded_len(), response.records.into_iter());
        let changes = records.filter_map(|record| change_of(index, record, prefix));
        out.send_changes(turn, bytes, changes.collect()).await;
        self.advance(index, response.through).await;
    }

    async fn advance(&self, index: u32, to: Option<v1::Pair>) {
        let position = to.map(|to| (index, wire::to_log_position(Some(to))));
        self.watch.out.advance(Vec::from_iter(position)).await;
    }

    fn log_request(&self, index: u32) -> v1::FollowRequest {
        v1::FollowRequest {
            namespace: self.watch.namespace.name.clone(),
            shard: index,
            after: self.watch.out.position(index),
            key_prefix: self.watch.prefix.clone(),
            view: View::Changes.into(),
            shard_count: self.watch.namespace.shards,
            ..v1::FollowRequest::default()
        }
    }

    fn own_channel(&self) -> Result<Channel, Failure> {
        self.watch
            .node
            .own_channel(&self.watch.connections, self.primary)
    }
}

async fn open_log(
    channel: Channel,
    request: v1::FollowRequest,
) -> Result<Streaming<v1::FollowResponse>, Failure> {
    let response = request_log_client(channel).follow(request).await;
    Ok(response.map_err(to_failure)?.into_inner())
}

fn to_failure(status: Status) -> Failure {
    Failure::from_status(&status)
        .unwrap_or_else(|| Failure::no(Reason::PeerUnreachable, status.message()))
}

fn stream_ended() -> Failure {
    Failure::no(Reason::PeerUnreachable, "the primary ended the stream")
}
