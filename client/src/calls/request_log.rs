//! A shard's deduplicated request log.
//!
//! `Follow` gives each record once and goes on after a break at its cursor. A start that is no longer kept is told as a
//! `Gap`, a cursor on a branch that was cut off as `Error::Forked` ([`Follow::cut_of`] says where to go on); neither is
//! skipped in silence. A filter leaves records out at the server; `Progress` then says how far it looked.

use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{pair, wire_pair};
use crate::route::{CopyOrder, Route};
use crate::routing::any_server::{Call, Idempotent};
use crate::routing::long_stream::{LongStream, Next};
use crate::transport::stubs::request_log;
use bytes::Bytes;
use futures::{Stream, stream};
use std::collections::VecDeque;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, LogPosition, v1};

/// One thing that the log tells.
#[derive(Clone, Debug, PartialEq)]
pub enum LogEvent {
    Record(Box<v1::LogRecord>),
    /// Records before this version are no longer kept; the next record is the first that is.
    Gap {
        first_version: u64,
    },
    /// The log was looked through up to here, and what was not asked for was left out: a position to go on after.
    Progress {
        through: LogPosition,
    },
}

/// A reader of one shard's log; see [`Follow::next`].
#[derive(Debug)]
#[must_use = "nothing is read until the next record is asked for"]
pub struct Follow {
    namespace: Namespace,
    request: v1::FollowRequest,
    cursor: Option<LogPosition>,
    /// How many records are still wanted; `None`: no bound.
    remaining: Option<u64>,
    end: LogPosition,
    first_version: u64,
    stream: LongStream<v1::FollowResponse>,
    ready: VecDeque<LogEvent>,
    done: bool,
}

impl Namespace {
    /// The deduplicated request log of one shard (index inside the namespace).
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

    /// Begin with this version; by default with the first that is kept.
    pub fn from_version(mut self, version: u64) -> Follow {
        self.request.from_version = version;
        self
    }

    /// Begin after this record.
    pub fn after(mut self, cursor: LogPosition) -> Follow {
        self.cursor = Some(cursor);
        self
    }

    /// Go on as records come, instead of ending at the end of the log.
    pub fn follow(mut self) -> Follow {
        self.request.follow = true;
        self
    }

    /// End after so many records.
    pub fn limit(mut self, records: u64) -> Follow {
        self.remaining = Some(records);
        self
    }

    /// Only records whose request named, tested or changed an object with such a key.
    pub fn key_prefix(mut self, prefix: impl Into<Bytes>) -> Follow {
        self.request.key_prefix = prefix.into();
        self
    }

    /// Only this client's requests, and what is forgotten of them.
    pub fn client(mut self, client: ClientId) -> Follow {
        self.request.client_id = client.to_bytes().to_vec().into();
        self
    }

    /// One side of the records: what was asked for, or what was done.
    pub fn view(mut self, view: v1::follow_request::View) -> Follow {
        self.request.view = view.into();
        self
    }

    /// The last record that was given out, or how far the log was looked through after it: what to give to
    /// [`Follow::after`] to go on later.
    pub fn cursor(&self) -> Option<LogPosition> {
        self.cursor
    }

    /// How far the primary's log reached when it was last heard.
    pub fn end(&self) -> LogPosition {
        self.end
    }

    /// The first version that is kept, as last heard.
    pub fn first_version(&self) -> u64 {
        self.first_version
    }

    /// The next record, gap or progress; `None`: the log ended (or the limit was reached). An error is final for now; calling
    /// again goes on at the cursor.
    pub async fn next(&mut self) -> Result<Option<LogEvent>, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(self.give_out(event));
            }
            if self.done || self.remaining == Some(0) {
                return Ok(None);
            }
            if !self.stream.is_open() {
                self.open().await?;
                continue;
            }
            match self.stream.next().await {
                Ok(Next::Message(message)) => self.hear(message),
                Ok(Next::End) => self.done = !self.request.follow,
                Ok(Next::Break) => {}
                Err(error) => self.compacted(error)?,
            }
        }
    }

    /// The same as a stream, which ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<LogEvent, Error>> + Send {
        stream::unfold(Some(self), |follow| async move {
            let mut follow = follow?;
            match follow.next().await {
                Ok(Some(event)) => Some((Ok(event), Some(follow))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    /// The most that a forked cursor's branch and the log can share: what was given out after it is not in the log any more.
    /// They may share less, for a position does not tell where its epoch began. So go on after the last record that you hold
    /// and that is not after this one; if that is not in the log either, the next error names an earlier cut. What is recorded
    /// again names in `earlier` where it stood.
    pub fn cut_of(error: &Error) -> Option<LogPosition> {
        match error {
            Error::Forked(failure) => failure.metadata.get("cut")?.parse().ok(),
            _ => None,
        }
    }

    async fn open(&mut self) -> Result<(), Error> {
        let shared = self.namespace.shared().clone();
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        self.stream.pause(&shared).await;
        let deadline = shared.deadline(None);
        let index = self.request.shard as usize;
        let has_copies = |route: &Route| {
            let shard = route.shards.get(index);
            shard.is_none_or(|shard| {
                shard
                    .copies
                    .iter()
                    .any(|node| route.address(*node).is_some())
            })
        };
        let route = self.namespace.cache().get_once(deadline, has_copies);
        let route = route.await?;
        let Some(shard) = route.shards.get(index) else {
            let message = format!("the namespace has {} shards", route.shard_count());
            return Err(Error::Invalid(Failure::field("shard", message)));
        };
        let copies = shard.order(CopyOrder::Primary);
        let servers = copies
            .filter_map(|node| route.address(node))
            .map(str::to_string)
            .collect();
        let request = v1::FollowRequest {
            after: self.cursor.map(wire_pair),
            limit: self.remaining.unwrap_or(0),
            ..self.request.clone()
        };
        let call = Call::new(servers, deadline, Idempotent::Read).along(route.clone());
        let ask = move |channel| {
            let request = request.clone();
            async move { request_log(channel).follow(request).await }
        };
        match self.stream.open(&shared, call, ask).await {
            Ok(()) => Ok(()),
            Err(error) => self.compacted(error),
        }
    }

    fn hear(&mut self, message: v1::FollowResponse) {
        self.end = pair(message.end);
        self.first_version = message.first_version;
        // After a resumption a server may repeat what was heard; nothing is given out twice.
        let heard = self.ready.iter().rev().find_map(|event| match event {
            LogEvent::Record(record) => Some(pair(record.pair)),
            LogEvent::Progress { through } => Some(*through),
            LogEvent::Gap { .. } => None,
        });
        let mut last = heard.or(self.cursor).unwrap_or(LogPosition::ZERO);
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

    fn give_out(&mut self, event: LogEvent) -> Option<LogEvent> {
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

    /// A start that is no longer kept becomes a gap, and reading goes on with the first record that is.
    fn compacted(&mut self, error: Error) -> Result<(), Error> {
        let Error::Compacted(failure) = &error else {
            return Err(error);
        };
        let Some(first) = failure.metadata.get("first").and_then(|text| version(text)) else {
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

/// A version, alone or as the second half of a log position.
fn version(text: &str) -> Option<u64> {
    let version = text.rsplit_once('.').map_or(text, |(_, version)| version);
    version.parse().ok()
}
