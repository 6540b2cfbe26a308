//! Reads a shard's deduplicated request log.
//!
//! `Follow` returns each record once, and resumes at its cursor if the stream breaks. No record is skipped silently: a
//! start that was compacted is reported as a `Gap`, and a cursor on a branch that a failover abandoned as
//! `Error::Forked` ([`Follow::cut_of`] says where to resume). Filters run on the server, and `Progress` reports how far
//! it has scanned.

use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{pair, wire_pair};
use crate::route::{CopyOrder, Route};
use crate::routing::any_server::{Call, Idempotent, sender};
use crate::routing::long_stream::{LongStream, Next};
use crate::transport::stubs::request_log;
use bytes::Bytes;
use futures::{Stream, stream};
use std::collections::VecDeque;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, LogPosition, v1};

/// An event of a [`Follow`].
#[derive(Clone, Debug, PartialEq)]
pub enum LogEvent {
    Record(Box<v1::LogRecord>),
    /// Records before this version were compacted. The next record is the first that is retained.
    Gap {
        first_version: u64,
    },
    /// The server has scanned the log up to this position and skipped the records that do not match. A reader can
    /// resume after it.
    Progress {
        through: LogPosition,
    },
}

/// A reader of one shard's log; see [`Follow::next`].
#[derive(Debug)]
#[must_use = "nothing is read until the next record is requested"]
pub struct Follow {
    namespace: Namespace,
    request: v1::FollowRequest,
    cursor: Option<LogPosition>,
    /// The number of records still to return. `None` means unlimited.
    remaining: Option<u64>,
    end: LogPosition,
    first_version: u64,
    stream: LongStream<v1::FollowResponse>,
    ready: VecDeque<LogEvent>,
    done: bool,
}

impl Namespace {
    /// Reads the deduplicated request log of the shard with this index.
    pub fn request_log(&self, shard: u32) -> Follow {
        Follow::new(self.clone(), shard)
    }
}

impl Follow {
    fn new(namespace: Namespace, shard: u32) -> Follow {
        let request = v1::FollowRequest {
            namespace: namespace.name().to_string(),
            shard,
            ..Default::default()
        };
        Follow {
            namespace,
            request,
            cursor: None,
            remaining: None,
            end: LogPosition::ZERO,
            first_version: 0,
            stream: LongStream::default(),
            ready: VecDeque::new(),
            done: false,
        }
    }

    /// Starts at this version. The default is the first retained version.
    pub fn from_version(mut self, version: u64) -> Follow {
        self.request.from_version = version;
        self
    }

    /// Starts after this record.
    pub fn after(mut self, cursor: LogPosition) -> Follow {
        self.cursor = Some(cursor);
        self
    }

    /// Waits for new records instead of stopping at the end of the log.
    pub fn follow(mut self) -> Follow {
        self.request.follow = true;
        self
    }

    /// Stops after this number of records.
    pub fn limit(mut self, records: u64) -> Follow {
        self.remaining = Some(records);
        self
    }

    /// Returns only records whose request named, tested or changed a key with this prefix.
    pub fn key_prefix(mut self, prefix: impl Into<Bytes>) -> Follow {
        self.request.key_prefix = prefix.into();
        self
    }

    /// Returns only this client's requests, and the records that expire their dedup entries.
    pub fn client(mut self, client: ClientId) -> Follow {
        self.request.client_id = client.to_bytes().to_vec().into();
        self
    }

    /// Selects one side of each record: the request, or the changes that it made.
    pub fn view(mut self, view: v1::follow_request::View) -> Follow {
        self.request.view = view.into();
        self
    }

    /// Returns the position of the last record or progress event that was returned. Pass it to [`Follow::after`] to
    /// resume later.
    pub fn cursor(&self) -> Option<LogPosition> {
        self.cursor
    }

    /// Returns the end of the primary's log, as of the last message.
    pub fn end(&self) -> LogPosition {
        self.end
    }

    /// Returns the first retained version, as of the last message.
    pub fn first_version(&self) -> u64 {
        self.first_version
    }

    /// Returns the next event, or `None` at the end of the log or at the limit. After an error, the next call resumes
    /// at the cursor.
    pub async fn next(&mut self) -> Result<Option<LogEvent>, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(self.deliver(event));
            }
            if self.done || self.remaining == Some(0) {
                return Ok(None);
            }
            if !self.stream.is_open() {
                self.open().await?;
                continue;
            }
            match self.stream.next().await {
                Ok(Next::Message(message)) => self.on_message(message),
                Ok(Next::End) => self.done = !self.request.follow,
                Ok(Next::Break) => {}
                Err(error) => self.skip_compacted(error)?,
            }
        }
    }

    /// Converts the reader into a stream, which ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<LogEvent, Error>> + Send {
        stream::try_unfold(self, |mut follow| async move {
            Ok(follow.next().await?.map(|event| (event, follow)))
        })
    }

    /// For an `Error::Forked`, returns the last position that the cursor's branch can share with the log. Records that
    /// were returned after this position are no longer in the log.
    ///
    /// The branches may have diverged earlier, because a position does not show where its epoch began. So resume after
    /// the last record you have that is not after this position. If that record is not in the log either, the next
    /// error names an earlier position. A request that is logged again has its former position in `earlier`.
    pub fn cut_of(error: &Error) -> Option<LogPosition> {
        match error {
            Error::Forked(failure) => failure.metadata.get("cut")?.parse().ok(),
            _ => None,
        }
    }

    async fn open(&mut self) -> Result<(), Error> {
        let shared = self.namespace.shared().clone();
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        self.stream.back_off(&shared).await;
        let deadline = shared.deadline(None);
        let index = self.request.shard as usize;
        let has_replicas = |route: &Route| {
            let shard = route.shards.get(index);
            shard.is_none_or(|shard| {
                shard
                    .copies
                    .iter()
                    .any(|node| route.address(*node).is_some())
            })
        };
        let route = self.namespace.cache().get_when(deadline, has_replicas);
        let route = route.await?;
        let Some(shard) = route.shards.get(index) else {
            let message = format!("the namespace has {} shards", route.shard_count());
            return Err(Error::Invalid(Failure::field("shard", message)));
        };
        let replicas = shard.order(CopyOrder::Primary);
        let servers = replicas
            .filter_map(|node| route.address(node))
            .map(str::to_string)
            .collect();
        let request = v1::FollowRequest {
            after: self.cursor.map(wire_pair),
            limit: self.remaining.unwrap_or(0),
            ..self.request.clone()
        };
        let call = Call::new(servers, deadline, Idempotent::Read).with_route(route.clone());
        let send = sender!(request_log, follow, request);
        match self.stream.open(&shared, call, send).await {
            Ok(()) => Ok(()),
            Err(error) => self.skip_compacted(error),
        }
    }

    fn on_message(&mut self, message: v1::FollowResponse) {
        self.end = pair(message.end);
        self.first_version = message.first_version;
        // After a reconnect, a server may repeat records. Skip those that were already received.
        let queued = self.ready.iter().rev().find_map(|event| match event {
            LogEvent::Record(record) => Some(pair(record.pair)),
            LogEvent::Progress { through } => Some(*through),
            LogEvent::Gap { .. } => None,
        });
        let mut last = queued.or(self.cursor).unwrap_or(LogPosition::ZERO);
        for record in message.records {
            let position = pair(record.pair);
            if position > last {
                last = position;
                self.ready.push_back(LogEvent::Record(Box::new(record)));
            }
        }
        let through = pair(message.through);
        if through > last {
            self.ready.push_back(LogEvent::Progress { through });
        }
    }

    fn deliver(&mut self, event: LogEvent) -> Option<LogEvent> {
        match &event {
            LogEvent::Record(record) => {
                if let Some(remaining) = self.remaining.as_mut() {
                    *remaining = remaining.checked_sub(1)?;
                }
                self.cursor = Some(pair(record.pair));
            }
            LogEvent::Progress { through } => self.cursor = Some(*through),
            LogEvent::Gap { .. } => {}
        }
        Some(event)
    }

    /// Turns a compaction error into a gap, and resumes at the first retained record. Returns any other error.
    fn skip_compacted(&mut self, error: Error) -> Result<(), Error> {
        let Error::Compacted(failure) = &error else {
            return Err(error);
        };
        let Some(first) = failure
            .metadata
            .get("first")
            .and_then(|text| parse_version(text))
        else {
            return Err(error);
        };
        self.cursor = None;
        self.request.from_version = first;
        self.ready.push_back(LogEvent::Gap {
            first_version: first,
        });
        Ok(())
    }
}

/// Returns the changes that a record has made. It also lists the objects that it only read, and the record of a conflict
/// or a discarded request lists the changes that the request would have made.
pub(super) fn writes(record: v1::LogRecord) -> impl Iterator<Item = v1::ObjectChange> {
    use v1::log_record::Kind;
    let has_effect = !matches!(record.kind(), Kind::Conflict | Kind::Discarded);
    record.changes.into_iter().filter(move |change| {
        let expiry = change.expires_at_ms.or(change.old_expires_at_ms);
        has_effect && (!change.components.is_empty() || expiry.is_some() || change.touched)
    })
}

/// Parses a version, given alone or as the second half of a log position.
fn parse_version(text: &str) -> Option<u64> {
    let version = text.rsplit_once('.').map_or(text, |(_, version)| version);
    version.parse().ok()
}
