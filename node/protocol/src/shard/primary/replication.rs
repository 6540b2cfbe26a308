//! Streams the log from the primary to its *followers*: the secondaries and the joining replicas.
//!
//! A follower subscribes with the end of its log, which starts a numbered *stream*. The primary sends each record once
//! per stream. Messages may be lost: a follower that misses a record resubscribes, and a new stream starts from its
//! position. Nothing here blocks writers.
//!
//! Each stream has a `Window` that limits its unacknowledged bytes. Recent records come from the log's cache. A
//! follower that lags further is *catching up*, and its records are read from the store. The shards of one data thread
//! share a limit for such records to each node, and each stream gets an equal *share* of it.
//!
//! A follower that is too far behind gets *chunks* of a snapshot or a delta instead. It *stages* them, and the records
//! that follow, beside its old contents, until it can switch to the new contents.

use super::cached_record::{CachedRecord, WireEncoder};
use super::log::Log;
use super::reconciled::ReconciledOrphans;
use super::sent_chunk::SentChunk;
use super::window::Window;
use crate::assignment::Assignment;
use crate::policy::ReplicationFormat;
use crate::shard::effect::{Bulk, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::message::{Ack, Echo, Message, NO_STREAM, Records, Subscribe};
use crate::shard::step::Step;
use crate::store::{SnapshotProgress, StoreError};
use crate::time::Instant;
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::{Epoch, LogPosition, NodeId, ReplicaId};

#[derive(Debug, Default)]
pub struct Streams {
    followers: BTreeMap<ReplicaId, Subscriber>,
    /// The follower that received the last chunk of a snapshot, for round-robin scheduling.
    last_chunk_to: Option<ReplicaId>,
    /// For each node, the number of streams that are sending it records from the store, across all shards of this data
    /// thread.
    catch_ups: Vec<(NodeId, usize)>,
}

/// A follower that has subscribed to the log, with the state of its stream.
#[derive(Debug)]
struct Subscriber {
    /// The stream's number, which the follower chose.
    stream: u64,
    /// The last record that was sent.
    sent: LogPosition,
    window: Window,
    /// Set while the follower is catching up, until it acknowledges this position: the end of the log when it
    /// subscribed, or the last record read from the store.
    catch_up_end: Option<LogPosition>,
    /// Whether more records are available, and only flow control holds them back.
    held_back: bool,
    /// Whether this stream carries chunks of a snapshot or a delta instead of records.
    copying: bool,
    /// The chunk request that waits for the node's rate limit, if any. The value is the point from which the follower
    /// needs the transfer to continue.
    waits: Option<SnapshotProgress>,
    /// The last chunk of the follower's snapshot, which may have been sent on an earlier stream.
    sent_chunk: Option<SentChunk>,
    /// The send time of the follower's newest acknowledgement, on the follower's clock.
    last_ack_sent: Option<Instant>,
    /// Whether the follower would get a delta, but must wait until no cut is open. It receives records meanwhile.
    delta_deferred: bool,
    /// Whether the follower needs each record whole (exactly as it was logged), because it could not reproduce one from
    /// another replication format.
    whole: bool,
    /// Whether the follower is staging a snapshot or a delta, as it reported in `Subscribe::copying`. Unlike the field
    /// `copying` above, this also holds while the records after the last chunk are sent. The follower then cannot rerun
    /// operations, and acknowledges nothing until it switches to the new contents.
    staging: bool,
    /// How far the orphans that the follower submitted on this stream have been decided.
    reconciled: ReconciledOrphans,
}

/// The kind of data that a follower receives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feed {
    Records,
    /// Records in place of a delta, which is deferred while a cut is open. Afterwards the follower may get the delta.
    RecordsForNow,
    /// Chunks of a snapshot or a delta.
    Chunks,
}

impl Subscriber {
    fn new(subscribe: &Subscribe, feed: Feed, window: Window) -> Subscriber {
        let gets_chunks = feed == Feed::Chunks;
        Subscriber {
            stream: subscribe.stream,
            sent: subscribe.position,
            window,
            catch_up_end: None,
            held_back: false,
            copying: gets_chunks,
            waits: None,
            sent_chunk: None,
            last_ack_sent: None,
            delta_deferred: feed == Feed::RecordsForNow,
            whole: subscribe.whole,
            staging: subscribe.copying.is_some(),
            reconciled: ReconciledOrphans::default(),
        }
    }

    /// Returns the replication format to use for this follower. The format `Components` sends each record as it was
    /// logged, with the values of the changed components.
    fn format(&self, format: ReplicationFormat) -> ReplicationFormat {
        match self.whole || self.staging {
            true => ReplicationFormat::Components,
            false => format,
        }
    }

    fn on_ack(&mut self, ack: &Ack) {
        self.staging = false;
        self.last_ack_sent = self.last_ack_sent.max(Some(ack.sent));
        self.window.on_ack(ack.position);
        self.catch_up_end.take_if(|end| *end <= ack.position);
    }

    /// Whether this stream's records yield to those of other shards. A member of the in-sync set never yields, however
    /// far it lags, because writers wait for it.
    fn is_catching_up(&self, local: &LocalReplica, replica: ReplicaId) -> bool {
        let set = local.in_sync_set();
        self.catch_up_end.is_some() && !set.is_some_and(|set| set.members.contains(&replica))
    }
}

impl Streams {
    /// Whether the follower has already subscribed with this stream number or a later one.
    pub fn is_stale(&self, replica: ReplicaId, stream: u64) -> bool {
        let follower = self.followers.get(&replica);
        follower.is_some_and(|follower| follower.stream >= stream)
    }

    /// Starts the stream of a subscription at the follower's position, replacing any earlier stream.
    pub fn register(&mut self, local: &LocalReplica, subscribe: &Subscribe, feed: Feed) {
        let previous = self.followers.get(&subscribe.copy);
        let sent_chunk = previous.and_then(|s| s.sent_chunk.clone());
        // `steps` holds the byte sizes of messages and of reads from the store.
        let (previous, steps) = (previous.map(|s| &s.window), local.settings().steps);
        // `subscribe.copying` is set while the follower stages a transfer. A stream starts with a small window only if
        // the follower will acknowledge, and is of a release that understands that records may be held back.
        let will_ack = feed != Feed::Chunks && subscribe.copying.is_none();
        let window = match will_ack && subscribe.knows_flow_control {
            true => Window::slow_start(subscribe.credit, steps, previous),
            false => Window::new(subscribe.credit),
        };
        let follower = Subscriber {
            catch_up_end: Some(local.position()).filter(|end| subscribe.position < *end),
            sent_chunk: sent_chunk.filter(|_| feed == Feed::Chunks),
            ..Subscriber::new(subscribe, feed, window)
        };
        self.followers.insert(subscribe.copy, follower);
    }

    /// Stops sending to the follower until it resubscribes.
    pub fn forget(&mut self, replica: ReplicaId) {
        self.followers.remove(&replica);
    }

    /// Stops sending to the replicas that a new assignment no longer lists.
    pub fn on_assignment(&mut self, assignment: &Assignment) {
        self.followers
            .retain(|replica, _| assignment.has_follower(*replica));
    }

    /// Closes the streams of followers whose delta was deferred, and that are still far behind. Called when no cut is
    /// open any more. Each follower notices at the next heartbeat (pulse), and resubscribes.
    pub fn close_deferred(&mut self, is_far_behind: impl Fn(LogPosition, ReplicaId) -> bool) {
        for (replica, follower) in &mut self.followers {
            if follower.delta_deferred && is_far_behind(follower.sent, *replica) {
                // Without a stream number, neither side accepts the other's messages. The log is still retained from
                // the follower's position.
                follower.stream = NO_STREAM;
                follower.window.close();
            }
        }
    }

    pub fn stream_of(&self, replica: ReplicaId) -> u64 {
        self.followers.get(&replica).map_or(0, |s| s.stream)
    }

    /// Returns the nodes that have catch-up records, read from the store, in flight.
    pub fn catch_up_nodes(&self) -> impl Iterator<Item = NodeId> {
        let catching_up = self.followers.iter().filter(|(_, s)| s.window.has_share());
        catching_up.map(|(replica, _)| replica.node)
    }

    /// Stores the number of streams per node that share the limit for records from the store.
    pub fn set_catch_ups(&mut self, catch_ups: &BTreeMap<NodeId, usize>) {
        self.catch_ups.clear();
        if !catch_ups.is_empty() {
            self.catch_ups
                .extend(catch_ups.iter().map(|(node, streams)| (*node, *streams)));
        }
    }

    /// Returns the last record sent to the follower, if further records wait for its acknowledgement.
    pub fn held_back_after(&self, replica: ReplicaId) -> Option<LogPosition> {
        let follower = self.followers.get(&replica)?;
        let is_blocked = follower.held_back && follower.window.can_open() && !follower.staging;
        is_blocked.then_some(follower.sent)
    }

    /// Returns an *echo*: the send time of the follower's newest acknowledgement, to be sent back to it. The follower
    /// can then bound its staleness on its own clock.
    pub fn echo(&self, replica: ReplicaId) -> Option<Echo> {
        let follower = self.followers.get(&replica)?;
        let (stream, sent) = (follower.stream, follower.last_ack_sent?);
        Some(Echo { stream, sent })
    }

    /// Returns the follower's reconciliation progress on `stream`, or `None` if that is not its current stream.
    pub fn reconciled(
        &mut self,
        replica: ReplicaId,
        stream: u64,
    ) -> Option<&mut ReconciledOrphans> {
        let follower = self.followers.get_mut(&replica)?;
        (follower.stream == stream).then_some(&mut follower.reconciled)
    }

    // ---- snapshots

    /// Queues the follower's request for the chunk after `after`.
    pub fn request_chunk(&mut self, replica: ReplicaId, after: SnapshotProgress) {
        if let Some(follower) = self.followers.get_mut(&replica) {
            follower.waits = Some(after);
        }
    }

    pub fn sent_chunk(&self, replica: ReplicaId) -> Option<&SentChunk> {
        self.followers.get(&replica)?.sent_chunk.as_ref()
    }

    /// Remembers the chunk that was just sent, so that a retried request does not resend it needlessly.
    pub fn on_chunk_sent(&mut self, replica: ReplicaId, starts_at: SnapshotProgress, at: Instant) {
        if let Some(follower) = self.followers.get_mut(&replica) {
            follower.sent_chunk = Some(SentChunk {
                starts_at,
                sent_at: at,
            });
        }
    }

    /// Takes the next chunk request, round-robin among the followers that may get a chunk. Returns the follower, its stream
    /// and its progress.
    ///
    /// A probe never waits, because the follower discards its snapshot after a timeout. The response is empty and there is
    /// one for each request, so the send queues stay bounded. No invariant depends on when a chunk is sent.
    pub fn take_chunk_request(
        &mut self,
        may_send_to: impl Fn(NodeId) -> bool,
    ) -> Option<(ReplicaId, u64, SnapshotProgress)> {
        let waiting = self.followers.iter().filter(|(replica, follower)| {
            let request = follower.waits.as_ref();
            request.is_some_and(|it| *it == SnapshotProgress::PROBE || may_send_to(replica.node))
        });
        let next =
            waiting.min_by_key(|(replica, _)| (Some(**replica) <= self.last_chunk_to, **replica));
        let replica = *next?.0;
        let follower = self.followers.get_mut(&replica)?;
        self.last_chunk_to = Some(replica);
        Some((replica, follower.stream, follower.waits.take()?))
    }

    pub fn has_chunk_requests(&self) -> bool {
        self.followers.values().any(|s| s.waits.is_some())
    }

    // ---- records

    /// Whether the acknowledgement is for records on the follower's newest stream.
    pub fn is_current(&self, ack: &Ack) -> bool {
        let follower = self.followers.get(&ack.copy);
        ack.stream != NO_STREAM && follower.is_some_and(|s| s.stream == ack.stream && !s.copying)
    }

    /// Releases window space for an acknowledgement that passed `is_current`.
    pub fn on_ack(&mut self, ack: &Ack) {
        if let Some(follower) = self.followers.get_mut(&ack.copy) {
            follower.on_ack(ack);
        }
    }

    /// Makes the follower write its buffered records now, by sending an empty message that forbids buffering.
    pub fn request_flush(&self, replica: ReplicaId, epoch: Epoch, out: &mut Vec<Effect>) {
        let follower = self.followers.get(&replica);
        if let Some(follower) = follower.filter(|s| !s.copying && !s.window.is_empty()) {
            let empty = Records {
                epoch,
                stream: follower.stream,
                records: Vec::new(),
                commit: LogPosition::ZERO,
                may_wait: false,
                catches_up: follower.catch_up_end.is_some(),
            };
            out.push(Effect::Send {
                to: replica.node,
                message: Message::Records(empty),
            });
        }
    }

    /// Sends the commit point of an `in_sync` shard to the followers, unless uncommitted records mean that another
    /// commit will follow soon.
    pub fn send_commit(&self, step: &mut Step<'_>, epoch: Epoch) {
        let Some(commit) = step
            .local
            .committed()
            .filter(|_| step.local.uncommitted() == 0)
        else {
            return;
        };
        let has_all = |(_, s): &(&ReplicaId, &Subscriber)| !s.copying && s.sent >= commit;
        for (replica, follower) in self.followers.iter().filter(has_all) {
            let update = Records {
                epoch,
                stream: follower.stream,
                records: Vec::new(),
                commit,
                may_wait: false,
                catches_up: follower.is_catching_up(step.local, *replica),
            };
            step.send(replica.node, Message::Records(update));
        }
    }

    /// Sends each follower the records that fit its window. A `lazy` shard sends only durable records. An `in_sync`
    /// shard sends each record as soon as it is appended. `may_wait` allows the followers to buffer the records
    /// briefly.
    pub fn send_records(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        may_wait: bool,
    ) -> Result<(), StoreError> {
        let (upto, commit) = match step.local.committed() {
            Some(committed) => (step.local.position(), committed),
            None => (step.local.durable(), LogPosition::ZERO),
        };
        // `steps` holds the byte sizes of messages and of reads from the store.
        let steps = step.local.settings().steps;
        let mut encoder = WireEncoder::default();
        for (replica, follower) in &mut self.followers {
            follower.held_back = false;
            if follower.sent >= upto {
                continue;
            }
            let format = follower.format(log.format());
            let entry = self
                .catch_ups
                .iter()
                .find(|(node, _)| *node == replica.node);
            let streams = entry.map_or(0, |(_, streams)| *streams);
            while !follower.copying && follower.sent < upto {
                let Some(bytes_max) = follower.window.next_message() else {
                    follower.held_back = true;
                    break;
                };
                // While the link has a backlog, a follower that is catching up gets one small message per
                // acknowledgement. So does every follower while the send queue is full.
                let is_backlogged = step.pace.is_queue_full(replica.node)
                    || follower.is_catching_up(step.local, *replica)
                        && !step.pace.has_capacity(replica.node, Bulk::Records);
                if is_backlogged && !follower.window.is_empty() {
                    follower.held_back = true;
                    break;
                }
                let bytes_max = match is_backlogged {
                    true => bytes_max.min(steps.records_bytes),
                    false => bytes_max,
                };
                let from_store;
                let cached = match log.tail_after(follower.sent, upto, bytes_max) {
                    Some(cached) => cached,
                    None if !follower.window.is_below_share(steps, streams) => {
                        follower.held_back = true;
                        break;
                    }
                    None => match read_after(step, follower.sent) {
                        Ok(records) => {
                            if let Some(last) = records.back().map(|it| it.record.position) {
                                follower.window.on_store_read(last);
                                follower.catch_up_end = follower.catch_up_end.max(Some(last));
                            }
                            from_store = records;
                            from_store.iter()
                        }
                        Err(error) => {
                            // The follower resubscribes when a pulse shows that it lacks records.
                            log.on_unreadable(step.local, *replica, follower.sent, error)?;
                            follower.window.close();
                            break;
                        }
                    },
                };
                if cached.len() == 0 {
                    break;
                }
                let mut records = Vec::with_capacity(cached.len());
                for cached in cached {
                    follower.sent = cached.record.position;
                    follower.window.on_sent(cached);
                    records.push(encoder.encode(cached, format));
                }
                let message = Message::Records(Records {
                    epoch: log.epoch(),
                    stream: follower.stream,
                    records,
                    commit,
                    may_wait,
                    catches_up: follower.is_catching_up(step.local, *replica),
                });
                step.send(replica.node, message);
            }
        }
        if log.may_evict(step.local.durable()) {
            log.evict(
                step.local.durable(),
                self.sent_to_all(step.local),
                step.pace,
            );
        }
        Ok(())
    }

    /// Returns the position up to which every follower has been sent the log, or `None` if there are no followers.
    fn sent_to_all(&self, local: &LocalReplica) -> Option<LogPosition> {
        let assignment = local.assignment();
        let replicas = assignment.secondaries.iter().chain(&assignment.joining);
        let others = replicas.filter(|replica| **replica != local.id());
        let sent = |replica: &ReplicaId| match self.followers.get(replica) {
            Some(subscriber) if !subscriber.copying => subscriber.sent,
            _ => LogPosition::ZERO,
        };
        others.map(sent).min()
    }
}

/// Reads from the store the records that are no longer cached.
fn read_after(step: &Step<'_>, after: LogPosition) -> Result<VecDeque<CachedRecord>, StoreError> {
    let (shard, generation) = (step.shard(), step.local.generation());
    let from = after.version.next();
    let bytes_max = step.local.settings().steps.records_bytes;
    let mut records = match step.stored.records(shard, generation, from, bytes_max) {
        Ok(records) => records,
        // A damaged primary (one that has found corrupt data, and that no healthy replica could replace) keeps serving.
        // A snapshot would not include the uncommitted records, so it sends those from memory.
        Err(error) => {
            step.ignore_if_damaged(error.clone())?;
            vec![step.local.next_from_memory(after).ok_or(error)?]
        }
    };
    records.retain(|record| record.position <= step.local.durable());
    Ok(records.into_iter().map(CachedRecord::new).collect())
}
