//! The changes of keys with a prefix, over all shards of a namespace, also across breaks and failovers.
//!
//! The watch remembers how far each shard was looked through. After a break it goes on from there at another server;
//! where it does not know (nothing was heard of a shard yet) or the log no longer reaches back, it says `Gap`. There is
//! no silent hole.

use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{pair, request_id, wire_pair};
use crate::routing::long_stream::{LongStream, Next};
use crate::transport::stubs::large_objects;
use bytes::Bytes;
use futures::{Stream, stream};
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::{LogPosition, RequestId, v1};

/// One thing that a watch tells.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// One record's changes to keys that match.
    Change(Change),
    /// Changes of this shard may be missing here: read its keys again. What comes next is after `first`.
    Gap {
        shard: u32,
        first: Option<LogPosition>,
    },
    /// How far each shard was looked through, while nothing changes.
    Progress(BTreeMap<u32, LogPosition>),
}

/// One record's changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub shard: u32,
    pub pair: LogPosition,
    pub request_id: Option<RequestId>,
    pub changes: Vec<v1::ObjectChange>,
    /// On the primary's clock; for people only.
    pub primary_time_ms: u64,
}

impl Event {
    /// What one server tells. `None`: nothing that this build knows.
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

/// A watch; see [`Watch::next`].
#[derive(Debug)]
#[must_use = "a watch does nothing until its next event is asked for"]
pub struct Watch {
    namespace: Namespace,
    prefix: Bytes,
    /// How far each shard was looked through.
    positions: BTreeMap<u32, LogPosition>,
    stream: LongStream<v1::WatchResponse>,
    /// Whether a stream was open before: what comes next is a resumption.
    resuming: bool,
    ready: VecDeque<Event>,
}

impl Namespace {
    /// The changes of keys with a prefix.
    pub fn watch(&self, prefix: impl Into<Bytes>) -> Watch {
        Watch::new(self.clone(), prefix.into())
    }
}

impl Watch {
    fn new(namespace: Namespace, prefix: Bytes) -> Watch {
        Watch {
            namespace,
            prefix,
            positions: BTreeMap::new(),
            stream: LongStream::default(),
            resuming: false,
            ready: VecDeque::new(),
        }
    }

    /// Begin after this record of a shard; a shard that is not named begins with what comes next.
    pub fn after(mut self, shard: u32, position: LogPosition) -> Watch {
        self.positions.insert(shard, position);
        self
    }

    /// How far each shard was looked through: what to give to [`Watch::after`] to go on later.
    pub fn positions(&self) -> &BTreeMap<u32, LogPosition> {
        &self.positions
    }

    /// The next event. Waits as long as nothing happens; goes on by itself after a break. An error is final for now
    /// (forked, no such namespace, nobody there for a whole deadline); calling again tries again.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            if !self.stream.is_open() {
                self.open().await?;
            } else if let Next::Message(message) = self.stream.next().await? {
                self.hear(message);
            }
        }
    }

    /// The same as a stream, which ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Event, Error>> + Send {
        stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            match watch.next().await {
                Ok(event) => Some((Ok(event), Some(watch))),
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    async fn open(&mut self) -> Result<(), Error> {
        let shared = self.namespace.shared().clone();
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        self.stream.pause(&shared).await;
        let (call, route) = self.namespace.call(shared.deadline(None)).await?;
        let after = self.positions.iter();
        let request = v1::WatchRequest {
            namespace: self.namespace.name().to_string(),
            prefix: self.prefix.clone(),
            after: after
                .map(|(shard, pair)| (*shard, wire_pair(*pair)))
                .collect(),
        };
        let ask = move |channel| {
            let request = request.clone();
            async move { large_objects(channel).watch(request).await }
        };
        self.stream.open(&shared, call, ask).await?;
        if self.resuming {
            self.tell_unknown_shards(route.shard_count());
        }
        self.resuming = true;
        Ok(())
    }

    /// After a break, what happened meanwhile in a shard of which nothing was heard is not known.
    fn tell_unknown_shards(&mut self, shards: u32) {
        let unknown = (0..shards).filter(|shard| !self.positions.contains_key(shard));
        let gaps = unknown.map(|shard| Event::Gap { shard, first: None });
        self.ready.extend(gaps);
    }

    fn hear(&mut self, message: v1::WatchResponse) {
        let Some(event) = Event::from_wire(message) else {
            return;
        };
        let event = match event {
            Event::Change(change) => {
                // A server that repeats itself after a resumption is not repeated.
                if !self.advance(change.shard, change.pair) {
                    return;
                }
                Event::Change(change)
            }
            Event::Gap { shard, first } => {
                // Until something is heard of it again the shard has no position to resume at.
                self.positions.remove(&shard);
                Event::Gap { shard, first }
            }
            Event::Progress(positions) => {
                for (shard, position) in positions {
                    self.advance(shard, position);
                }
                Event::Progress(self.positions.clone())
            }
        };
        self.ready.push_back(event);
    }

    /// True when the position is beyond what was looked through.
    fn advance(&mut self, shard: u32, to: LogPosition) -> bool {
        let known = self.positions.get(&shard).copied();
        let beyond = known.is_none_or(|known| to > known);
        if beyond {
            self.positions.insert(shard, to);
        }
        beyond
    }
}
