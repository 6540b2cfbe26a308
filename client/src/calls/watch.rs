//! Watches the keys with a prefix across all shards of a namespace, through reconnects and failovers.
//!
//! The watch remembers its log position in each shard. If the stream breaks, the watch resumes from these positions at
//! another server. It reports a `Gap` for a shard whose position is not known yet or was compacted. No change is
//! skipped silently.

use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{pair, request_id, wire_pair};
use crate::routing::any_server::sender;
use crate::routing::long_stream::{LongStream, Next};
use crate::transport::stubs::objects;
use bytes::Bytes;
use futures::{Stream, stream};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::{LogPosition, NamespaceId, RequestId, v1};

/// A node waits up to half a second for the shards' start positions before it responds.
const OPEN_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A node reports progress every second. A stream is broken after this silence, in addition to the keep-alive's times.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// An event of a [`Watch`].
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// One record's changes to keys that match.
    Change(Change),
    /// Changes of this shard may have been missed: read its keys again. The following events are after `first`.
    Gap {
        shard: u32,
        first: Option<LogPosition>,
    },
    /// The log position that the watch has reached in each shard. Sent while no matching key changes.
    Progress(BTreeMap<u32, LogPosition>),
}

/// One record's changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub shard: u32,
    pub pair: LogPosition,
    /// `None` if the objects [expired](Change::expired).
    pub request_id: Option<RequestId>,
    pub changes: Vec<v1::ObjectChange>,
    /// The time of the change, in Unix milliseconds on the primary's clock. For display only.
    pub primary_time_ms: u64,
}

impl Change {
    /// Whether the primary deleted the objects because their time to live was over.
    pub fn expired(&self) -> bool {
        // Programs construct this struct, so it cannot get a field for the message's flag. Only an expiry changes
        // expiring objects without a request.
        let was_expiring = |change: &v1::ObjectChange| change.old_expires_at_ms.is_some();
        self.request_id.is_none() && self.changes.iter().any(was_expiring)
    }
}

impl Event {
    /// Converts a server's message. Returns `None` for a kind of message that this build does not know.
    pub fn from_wire(message: v1::WatchResponse) -> Option<Event> {
        use v1::watch_response::Kind;
        Some(match message.kind? {
            Kind::Change(change) => Event::Change(Change {
                shard: change.shard,
                pair: pair(change.pair),
                request_id: change.request_id.as_ref().and_then(request_id),
                changes: change.changes,
                primary_time_ms: change.primary_time_ms,
            }),
            Kind::Gap(gap) => Event::Gap {
                shard: gap.shard,
                first: gap.first.map(|first| pair(Some(first))),
            },
            Kind::Progress(progress) => {
                let positions = progress.positions.into_iter();
                Event::Progress(
                    positions
                        .map(|(shard, at)| (shard, pair(Some(at))))
                        .collect(),
                )
            }
        })
    }
}

/// An [`Event`], extended by details of its change; see [`Watch::next_detailed`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct DetailedEvent {
    pub event: Event,
    /// Whether the event is one shard's part of a transaction across shards. All parts have the same request id.
    pub across_shards: bool,
    /// The number of parts of that transaction, including those that change no watched key and so have no event. It may
    /// be missing below feature level 17.
    pub parts: Option<u32>,
}

impl DetailedEvent {
    /// Converts a server's message. Returns `None` for a kind of message that this build does not know.
    pub fn from_wire(message: v1::WatchResponse) -> Option<DetailedEvent> {
        use v1::watch_response::Kind;
        let (across_shards, parts) = match &message.kind {
            Some(Kind::Change(change)) => (change.across_shards, change.parts),
            _ => (false, None),
        };
        Some(DetailedEvent {
            event: Event::from_wire(message)?,
            across_shards,
            parts,
        })
    }
}

/// A watch; see [`Watch::next`].
#[derive(Debug)]
#[must_use = "a watch does nothing until its next event is requested"]
pub struct Watch {
    namespace: Namespace,
    prefix: Bytes,
    /// The log position reached in each shard.
    positions: BTreeMap<u32, LogPosition>,
    stream: LongStream<v1::WatchResponse>,
    /// Whether a stream was open before, so that the next one resumes it.
    resuming: bool,
    /// The id that the namespace must have. The positions mean nothing in another namespace of the same name.
    namespace_id: Option<NamespaceId>,
    /// Whether that id has yet to be checked for the open stream.
    is_unchecked: bool,
    ready: VecDeque<DetailedEvent>,
}

impl Namespace {
    /// Watches the keys with this prefix.
    pub fn watch(&self, prefix: impl Into<Bytes>) -> Watch {
        Watch::new(self.clone(), prefix.into())
    }
}

impl Watch {
    fn new(namespace: Namespace, prefix: Bytes) -> Watch {
        let settings = &namespace.shared().settings;
        let keep_alive = settings
            .keepalive_interval
            .saturating_add(settings.keepalive_timeout);
        Watch {
            namespace,
            prefix,
            positions: BTreeMap::new(),
            stream: LongStream::with_heartbeat(SILENCE_MAX.saturating_add(keep_alive)),
            resuming: false,
            namespace_id: None,
            is_unchecked: false,
            ready: VecDeque::new(),
        }
    }

    /// Starts after this record of a shard. Shards without a position report only future changes.
    pub fn after(mut self, shard: u32, position: LogPosition) -> Watch {
        self.positions.insert(shard, position);
        self
    }

    /// Makes the watch fail instead of reconnecting to a namespace with another id.
    pub(super) fn expect_namespace(mut self, id: NamespaceId) -> Watch {
        self.namespace_id = Some(id);
        self
    }

    /// Returns the log position reached in each shard. Pass these to [`Watch::after`] to resume later.
    pub fn positions(&self) -> &BTreeMap<u32, LogPosition> {
        &self.positions
    }

    /// Waits for the next event, and reconnects automatically if the stream breaks. Fails if the log has forked, the
    /// namespace does not exist, or no server responds within the deadline. The next call then retries.
    pub async fn next(&mut self) -> Result<Event, Error> {
        Ok(self.next_detailed().await?.event)
    }

    /// Like [`Watch::next`], but also reports whether a change is part of a transaction across shards.
    pub async fn next_detailed(&mut self) -> Result<DetailedEvent, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            if !self.stream.is_open() {
                self.open().await?;
            } else if self.is_unchecked {
                self.namespace.cache().look_up(self.namespace_id).await?;
                self.is_unchecked = false;
            } else if let Next::Message(message) = self.stream.next().await? {
                self.on_message(message);
            }
        }
    }

    /// Converts the watch into a stream, which ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Event, Error>> + Send {
        stream::try_unfold(self, |mut watch| async move {
            Ok(Some((watch.next().await?, watch)))
        })
    }

    async fn open(&mut self) -> Result<(), Error> {
        let shared = self.namespace.shared().clone();
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        self.stream.back_off(&shared).await;
        let (call, route) = self.namespace.call(shared.deadline(None)).await?;
        let after = self.positions.iter();
        let request = v1::WatchRequest {
            namespace: self.namespace.name().to_string(),
            prefix: self.prefix.clone(),
            after: after
                .map(|(shard, position)| (*shard, wire_pair(*position)))
                .collect(),
            shard_count: 0,
        };
        let send = sender!(objects, watch, request);
        // A node that is cut off accepts a watch, and ends it a moment later.
        let call = call.min_timeout(OPEN_TIMEOUT_MIN).shuffled();
        self.stream.open(&shared, call, send).await?;
        if self.resuming {
            self.push_gaps(route.shard_count());
        }
        self.resuming = true;
        self.is_unchecked = self.namespace_id.is_some();
        Ok(())
    }

    /// Reports a gap for each shard without a known position, because its changes during the disconnect were missed.
    fn push_gaps(&mut self, shards: u32) {
        let only = shard_of_prefix(&self.prefix, shards);
        let watched = only.map_or(0..shards, |shard| shard..shard + 1);
        let unknown = watched.filter(|shard| !self.positions.contains_key(shard));
        let gaps = unknown.map(|shard| DetailedEvent {
            event: Event::Gap { shard, first: None },
            across_shards: false,
            parts: None,
        });
        self.ready.extend(gaps);
    }

    fn on_message(&mut self, message: v1::WatchResponse) {
        let Some(mut detailed) = DetailedEvent::from_wire(message) else {
            return;
        };
        detailed.event = match detailed.event {
            Event::Change(change) => {
                // Skip changes that a server repeats after a reconnect.
                if !self.advance(change.shard, change.pair) {
                    return;
                }
                Event::Change(change)
            }
            Event::Gap { shard, first } => {
                // The shard has no position to resume from until its next message.
                self.positions.remove(&shard);
                Event::Gap { shard, first }
            }
            Event::Progress(positions) => {
                for (shard, position) in positions {
                    self.advance(shard, position);
                }
                // A node also sends progress as a heartbeat before the watch has begun in any shard.
                if self.positions.is_empty() {
                    return;
                }
                Event::Progress(self.positions.clone())
            }
        };
        self.ready.push_back(detailed);
    }

    /// Advances the shard's position. Returns false if `to` was already reached.
    fn advance(&mut self, shard: u32, to: LogPosition) -> bool {
        let known = self.positions.get(&shard).copied();
        let is_newer = known.is_none_or(|known| to > known);
        if is_newer {
            self.positions.insert(shard, to);
        }
        is_newer
    }
}
