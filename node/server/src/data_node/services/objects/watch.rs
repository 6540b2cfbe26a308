//! `Objects.Watch`: streams the changes of keys with a prefix, over all shards of a namespace, starting at a log
//! position per shard.
//!
//! One task per shard reads the primary's log, locally or through `RequestLog.Follow`. All tasks send into one stream.
//! If records are no longer kept, the watch reports an explicit gap and continues. One further task reports the
//! progress of all shards.
//!
//! Every write that begins after the response's headers is delivered, or covered by a gap. The headers wait until each
//! shard has its start position. A shard that takes longer than `START_WAIT` begins with a gap.

use crate::client_queue::{ClientQueue, Turn};
use crate::data_node::node::{Node, request_log_client};
use crate::data_node::services::request_log::size_of_records;
use crate::data_node::services::request_log::{RecordReader, until_touched};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::Streaming;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::follow_request::View;
use understudy_proto::v1::watch_response::{Change, Gap, Kind, Progress};
use understudy_proto::{LogPosition, NodeId, ShardId, Version, v1};
use understudy_runtime::channels::DedicatedChannels;
use understudy_runtime::memory::backlog::{BACKLOG, Reader};
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

pub type WatchOut = Pin<Box<dyn futures::Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;
type Out = ClientQueue<v1::WatchResponse>;
/// The log position up to which changes were sent, by shard index, for the shards that are being read.
type Positions = Arc<Mutex<HashMap<u32, v1::Pair>>>;

/// The delay before a failed read of a shard is retried, for example while the shard has no primary.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest wait for the start positions. It is half of the Rust client's default timeout for an attempt.
const START_WAIT: Duration = Duration::from_millis(500);
/// A node with a memory limit fetches larger records from other nodes one at a time. Each shard's stream would buffer one.
const STREAMED_BYTES_MAX: u32 = 32 * 1024;
/// The interval between progress messages.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

struct ShardWatch {
    node: Arc<Node>,
    namespace: String,
    index: u32,
    shard: ShardId,
    prefix: bytes::Bytes,
    /// The log position after which changes are sent. `None` means the current end of the log.
    after: Option<LogPosition>,
    /// Whether a gap still has to be reported, together with the position at which the watch resumes.
    gap_pending: bool,
    /// Reports that the start position is chosen. The receiver is dropped before the watch is acknowledged.
    started: Option<oneshot::Sender<()>>,
    positions: Positions,
    out: Out,
    /// The watch's connections to other nodes.
    connections: DedicatedChannels,
}

pub(super) async fn start(node: Arc<Node>, request: v1::WatchRequest) -> Result<WatchOut, Failure> {
    wire::check_prefix("prefix", &request.prefix)?;
    let namespace = node.namespace(&request.namespace)?;
    let (out, stream) = ClientQueue::open();
    let (connections, positions) = (node.channels.dedicated(), Positions::default());
    let mut starts = Vec::new();
    for index in 0..namespace.shards {
        let Some(shard) = namespace.shard(index) else {
            continue;
        };
        let after = request.after.get(&index);
        let (started, start) = after.is_none().then(oneshot::channel).unzip();
        starts.extend(start);
        let watch = ShardWatch {
            node: node.clone(),
            namespace: request.namespace.clone(),
            index,
            shard,
            prefix: request.prefix.clone(),
            after: after.map(|position| wire::to_log_position(Some(*position))),
            gap_pending: false,
            started,
            positions: positions.clone(),
            out: out.clone(),
            connections: connections.clone(),
        };
        tokio::spawn(watch.run());
    }
    tokio::spawn(send_progress(positions, out.downgrade()));
    let _ = tokio::time::timeout(START_WAIT, join_all(starts)).await;
    Ok(stream)
}

/// Sends progress messages until the watcher disconnects or all shard tasks have ended.
async fn send_progress(
    positions: Positions,
    out: mpsc::WeakSender<Result<v1::WatchResponse, Status>>,
) -> Option<()> {
    loop {
        tokio::time::sleep(PROGRESS_EVERY).await;
        let out = out.upgrade()?;
        let permit = out.reserve().await.ok()?;
        // The message is sent under the lock, so that a position never follows a change or gap that lies beyond it.
        let positions = positions.lock();
        if !positions.is_empty() {
            let kind = Some(progress(positions.clone()));
            permit.send(Ok(v1::WatchResponse { kind }));
        }
    }
}

fn to_failure(status: Status) -> Failure {
    Failure::from_status(&status)
        .unwrap_or_else(|| Failure::no(Reason::PeerUnreachable, status.message()))
}

fn stream_ended() -> Failure {
    Failure::no(Reason::PeerUnreachable, "the primary ended the stream")
}

fn progress(positions: HashMap<u32, v1::Pair>) -> Kind {
    Kind::Progress(Progress { positions })
}

impl ShardWatch {
    async fn run(mut self) {
        while !self.out.is_closed() {
            let result = match self.node.other_primary(self.shard) {
                Some(primary) => self.follow_remote(primary).await,
                None => self.follow_local().await,
            };
            self.positions.lock().remove(&self.index);
            let Err(failure) = result else { return };
            if let Err(deleted) = self.check_shard() {
                let _ = self.out.send(Err(deleted.into())).await;
                return;
            }
            match failure.reason {
                // The watch resumes at the end of the log, once that is known. All writes before that point belong to
                // the gap.
                Reason::Compacted | Reason::Forked => {
                    self.after = None;
                    self.gap_pending = true;
                }

                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Fails if the namespace was deleted, even if a new namespace has the same name.
    fn check_shard(&self) -> Result<(), Failure> {
        let namespace = self.node.namespace(&self.namespace)?;
        if namespace.shard(self.index) == Some(self.shard) {
            return Ok(());
        }
        let why = format!(
            "the namespace '{}' was deleted, and another one has its name now; start a new watch",
            self.namespace
        );
        Err(Failure::no(Reason::NamespaceUnknown, why))
    }

    /// Returns the start position, which is `end` unless one is set. Reports a pending gap. Returns `None` if the
    /// watcher is gone.
    async fn begin_at(&mut self, end: LogPosition) -> Option<LogPosition> {
        let after = *self.after.get_or_insert(end);
        if let Some(started) = self.started.take() {
            self.gap_pending |= started.send(()).is_err();
        }
        if self.gap_pending {
            self.send(Kind::Gap(Gap {
                shard: self.index,
                first: Some(wire::log_position(after)),
            }))
            .await?;
            self.gap_pending = false;
        }
        // The watcher learns its start position in each shard at once.
        let position = (self.index, wire::log_position(after));
        self.send(progress([position].into())).await?;
        Some(after)
    }

    async fn follow_local(&mut self) -> Result<(), Failure> {
        let end = self
            .node
            .host
            .view(self.shard, understudy_protocol::shard::ReadLevel::Primary)
            .await?
            .log
            .durable;
        let Some(after) = self.begin_at(end).await else {
            return Ok(());
        };
        let mut reader =
            RecordReader::open(self.node.clone(), self.shard, Some(after), Version::ZERO).await?;
        loop {
            let Some(turn) = self.out.turn(Reader::Stream).await else {
                return Ok(());
            };
            let encoded = reader.next().await?;
            let (empty, bytes) = (encoded.is_empty(), size_of_records(&encoded));
            let records: Result<_, _> = encoded.into_iter().map(|it| log_record(&it)).collect();
            let records =
                records.map_err(|e| Failure::no(Reason::StorageCorrupt, e.to_string()))?;
            if self.deliver(Some(turn), bytes, records).await.is_none() {
                return Ok(());
            }
            if empty {
                tokio::select! {
                    touched = until_touched(&mut reader, &self.prefix) => touched?,
                    () = self.out.closed() => return Ok(()),
                }
                self.after = reader.last().or(self.after);
            }
            self.record_position();
        }
    }

    async fn follow_remote(&mut self, primary: NodeId) -> Result<(), Failure> {
        let mut end = LogPosition::ZERO;
        if self.after.is_none() {
            // The first response carries the end of the log.
            let request = v1::FollowRequest {
                from_version: u64::MAX,
                ..self.request()
            };
            let first = self.open(primary, request).await?.message().await;
            end = wire::to_log_position(first.map_err(to_failure)?.ok_or_else(stream_ended)?.end);
        }
        if self.begin_at(end).await.is_none() {
            return Ok(());
        }
        loop {
            match self.stream_small(primary).await {
                Err(failure) if failure.reason == Reason::TooLarge => {
                    while self.fetch_large(primary).await? {}
                }
                result => return result,
            }
        }
    }

    /// Follows the log until the watcher is gone, or the next record is too large to stream.
    async fn stream_small(&mut self, primary: NodeId) -> Result<(), Failure> {
        let record_bytes_max = if BACKLOG.is_limited() {
            STREAMED_BYTES_MAX
        } else {
            0
        };
        let request = v1::FollowRequest {
            follow: true,
            record_bytes_max,
            ..self.request()
        };
        let mut stream = self.open(primary, request).await?;
        // The turn is not kept, because the log may stay idle.
        while self.out.turn(Reader::Stream).await.is_some() {
            let message = tokio::select! {
                message = stream.message() => message.map_err(to_failure)?,
                () = self.out.closed() => break,
            };
            self.on_response(None, message.ok_or_else(stream_ended)?)
                .await;
        }
        Ok(())
    }

    /// Sends the next record. Returns whether there was one, and it was too large to stream.
    async fn fetch_large(&mut self, primary: NodeId) -> Result<bool, Failure> {
        let turn = self
            .out
            .turn(Reader::RemoteStream)
            .await
            .ok_or_else(stream_ended)?;
        let request = v1::FollowRequest {
            limit: 1,
            ..self.request()
        };
        let mut found = v1::FollowResponse::default();
        let reading = async {
            let mut stream = self.open(primary, request).await?;
            while let Some(response) = stream.message().await.map_err(to_failure)? {
                found.through = response.through.or(found.through);
                found.records.extend(response.records);
            }
            Ok::<(), Failure>(())
        };
        // The other shards wait for the turn, so an unreachable primary must not keep it.
        let replaced = async {
            while self.node.other_primary(self.shard) == Some(primary) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            read = reading => read?,
            () = replaced => return Err(stream_ended()),
        }
        let is_large = found.encoded_len() > STREAMED_BYTES_MAX as usize;
        self.on_response(Some(turn), found).await;
        Ok(is_large)
    }

    fn request(&self) -> v1::FollowRequest {
        v1::FollowRequest {
            namespace: self.namespace.clone(),
            shard: self.index,
            after: self.after.map(wire::log_position),
            key_prefix: self.prefix.clone(),
            view: View::Changes.into(),
            ..v1::FollowRequest::default()
        }
    }

    async fn open(
        &self,
        primary: NodeId,
        request: v1::FollowRequest,
    ) -> Result<Streaming<v1::FollowResponse>, Failure> {
        // Paused streams can use up the window of the watch's own connection, so a single read takes another one.
        let mut client = request_log_client(match request.limit {
            0 => self.node.own_channel(&self.connections, primary)?,
            _ => self.node.transfer_channel(primary)?,
        });
        Ok(client
            .follow(request)
            .await
            .map_err(to_failure)?
            .into_inner())
    }

    async fn on_response(&mut self, turn: Option<Turn>, response: v1::FollowResponse) {
        if self
            .deliver(turn, response.encoded_len(), response.records)
            .await
            .is_some()
        {
            self.after = response
                .through
                .map(|it| wire::to_log_position(Some(it)))
                .or(self.after);
            self.record_position();
        }
    }

    async fn deliver(
        &mut self,
        turn: Option<Turn>,
        bytes: usize,
        records: Vec<v1::LogRecord>,
    ) -> Option<()> {
        let out = self.out.clone();
        let sending = async {
            for record in records {
                self.send_changes(record).await?;
            }
            Some(())
        };
        out.deliver(turn, bytes, sending).await
    }

    async fn send_changes(&mut self, record: v1::LogRecord) -> Option<()> {
        self.after = Some(wire::to_log_position(record.pair));
        let (position, request_id, primary_time_ms) = (
            record.pair,
            record.request_id.clone(),
            record.primary_time_ms,
        );
        let expired = record.kind() == v1::log_record::Kind::Expired;
        let changes = changes_of(record, &self.prefix);
        if changes.is_empty() {
            return Some(());
        }
        let change = Change {
            shard: self.index,
            pair: position,
            request_id,
            changes,
            primary_time_ms,
            expired,
        };
        self.send(Kind::Change(change)).await
    }

    /// Records the shard's progress. All changes up to `after` must have been sent.
    fn record_position(&self) {
        self.positions.lock().extend(self.position());
    }

    fn position(&self) -> Option<(u32, v1::Pair)> {
        Some((self.index, wire::log_position(self.after?)))
    }

    /// Sends a message and records the shard's position in one step. Returns `None` if the watcher is gone.
    async fn send(&self, kind: Kind) -> Option<()> {
        let permit = self.out.reserve().await.ok()?;
        let mut positions = self.positions.lock();
        positions.extend(self.position());
        permit.send(Ok(v1::WatchResponse { kind: Some(kind) }));
        Some(())
    }
}

/// Returns the record's changes to keys with the prefix. A conflict or discarded record stands for an orphan that was
/// not applied again. Such a record lists the changes that the orphan would have made, but changed nothing.
fn changes_of(record: v1::LogRecord, prefix: &[u8]) -> Vec<v1::ObjectChange> {
    use v1::log_record::Kind;
    if matches!(record.kind(), Kind::Conflict | Kind::Discarded) {
        return Vec::new();
    }
    let mut changes = record.changes;
    changes.retain(|change| is_write(change) && change.key.starts_with(prefix));
    changes
}

/// Whether the record wrote the object. A change of only the time to live has no components.
fn is_write(change: &v1::ObjectChange) -> bool {
    !change.components.is_empty()
        || change.old_expires_at_ms.is_some()
        || change.expires_at_ms.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use v1::log_record::Kind;

    #[test]
    fn conflicts_discarded_records_and_read_keys_are_not_changes() {
        let change = |key: &'static str, components: usize| v1::ObjectChange {
            key: key.into(),
            components: vec![v1::ComponentChange::default(); components],
            ..v1::ObjectChange::default()
        };
        let changed_keys = |kind: Kind| {
            let record = v1::LogRecord {
                kind: kind.into(),
                changes: vec![change("a1", 1), change("a2", 0), change("b", 1)],
                ..v1::LogRecord::default()
            };
            let changes = changes_of(record, b"a").into_iter();
            changes.map(|change| change.key).collect::<Vec<_>>()
        };
        assert_eq!(changed_keys(Kind::Request), ["a1"]);
        assert_eq!(changed_keys(Kind::RecordedAgain), ["a1"]);
        assert!(changed_keys(Kind::Conflict).is_empty());
        assert!(changed_keys(Kind::Discarded).is_empty());
    }
}
