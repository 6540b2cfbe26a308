//! The service `Watch`: each stream has one follower of the log, whatever number of watches it has.
//!
//! Everything up to a revision is sent before the next one is looked at, so whatever names a revision (a new watch, progress) says that
//! all before it was told. A watch that begins in the past gets that first, from the log, while the others of its stream wait. Nothing is
//! kept for a slow reader: its follower waits.

use super::EtcdServer;
use super::object::{sides, told_changes};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::watch_server::Watch;
use understudy_etcd::messages::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use understudy_etcd::messages::mvccpb::Event;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_etcd::{Keys, event, refusal};
use understudy_ports::access::{Who, who};
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::follow_request::View;
use understudy_proto::{LogPosition, v1};

/// Answers of one stream that wait to be read.
const ANSWERS_WAITING: usize = 16;
/// Watches of one stream.
const WATCHES_MAX: usize = 10_000;
/// Of what one watch asks for: two keys, and a little more.
const ASKED_BYTES_MAX: usize = 16 * 1024;
/// Before the log is followed again when its primary went.
const PAUSE: Duration = Duration::from_millis(50);
/// Without a primary for so long a stream ends whose client asked for that.
const PATIENCE: Duration = Duration::from_secs(3);
/// How often a watch hears of progress that asked for it.
const PROGRESS_EVERY: Duration = Duration::from_secs(60);
/// Of the events in one answer, where the client takes them in parts.
const FRAGMENT_BYTES: usize = 1024 * 1024;

pub type WatchOut = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;
type Log = <super::RequestLogServer as v1::request_log_server::RequestLog>::FollowStream;

/// The stream ends: its reader went, or was told why.
struct Ended;

struct Watching {
    keys: Keys,
    /// The first revision that it wants.
    from: i64,
    asked: WatchCreateRequest,
}

struct WatchStream {
    server: EtcdServer,
    who: Who,
    out: mpsc::Sender<Result<WatchResponse, Status>>,
    wants_leader: bool,
    /// Everything up to here was told.
    at: LogPosition,
    /// `None`: nobody watches yet, or the log has to be opened again.
    log: Option<Log>,
    watches: BTreeMap<i64, Watching>,
    /// Those of one key, by that: most are.
    by_key: HashMap<Bytes, Vec<i64>>,
    by_range: Vec<i64>,
    next_id: i64,
}

#[tonic::async_trait]
impl Watch for EtcdServer {
    type WatchStream = WatchOut;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<WatchOut>, Status> {
        let who = who(&request)?;
        who.asks_for_each();
        let wants_leader = request.metadata().contains_key("hasleader");
        let incoming = request.into_inner();
        let watched = self
            .watch_for(who, Box::pin(incoming), wants_leader)
            .await?;
        Ok(Response::new(watched))
    }
}

pub type Incoming = Pin<Box<dyn Stream<Item = Result<WatchRequest, Status>> + Send>>;

impl EtcdServer {
    /// For a service that waits for something.
    pub(super) async fn watch_these(
        &self,
        who: &Who,
        watches: Vec<WatchCreateRequest>,
    ) -> Result<WatchOut, Status> {
        let asked = watches.into_iter().map(|watch| {
            let request_union = Some(RequestUnion::CreateRequest(watch));
            Ok(WatchRequest { request_union })
        });
        let incoming = Box::pin(futures::stream::iter(asked));
        self.watch_for(who.clone(), incoming, false).await
    }

    /// What is told to whoever asks for these watches.
    pub(super) async fn watch_for(
        &self,
        who: Who,
        incoming: Incoming,
        wants_leader: bool,
    ) -> Result<WatchOut, Status> {
        self.check_namespace()
            .await
            .map_err(|failure| super::status::failed(&failure))?;
        let (out, answers) = mpsc::channel(ANSWERS_WAITING);
        let stream = WatchStream {
            server: self.clone(),
            who,
            out,
            wants_leader,
            at: LogPosition::ZERO,
            log: None,
            watches: BTreeMap::new(),
            by_key: HashMap::new(),
            by_range: Vec::new(),
            next_id: 0,
        };
        tokio::spawn(stream.run(incoming));
        Ok(Box::pin(ReceiverStream::new(answers)))
    }
}

impl WatchStream {
    async fn run(mut self, mut incoming: Incoming) {
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        loop {
            if !self.watches.is_empty() && self.log.is_none() && self.open().await.is_err() {
                return;
            }
            let went_on = tokio::select! {
                asked = incoming.next() => match asked {
                    Some(Ok(asked)) => self.on_request(asked).await,
                    Some(Err(_)) => return,
                    // Nothing more is asked, and what was asked goes on.
                    None => {
                        incoming = Box::pin(futures::stream::pending());
                        Ok(())
                    }
                },
                message = next(&mut self.log) => self.on_message(message).await,
                _ = progress.tick() => self.tell_progress().await,
                () = self.out.closed() => return,
            };
            if went_on.is_err() {
                return;
            }
        }
    }

    // ---- the log

    /// Follows the log after what was told.
    async fn open(&mut self) -> Result<(), Ended> {
        let since = Instant::now();
        loop {
            let from = self.at.version.0 + 1;
            let opened = self
                .server
                .follow(&self.who, from, true, View::Unspecified)
                .await;
            let failure = match opened {
                Ok(log) => {
                    self.log = Some(log);
                    return Ok(());
                }
                Err(status) => Failure::from_status(&status),
            };
            match failure.map(|failure| failure.reason) {
                Some(Reason::Compacted) => return self.cancel_all().await,
                Some(Reason::PermissionDenied | Reason::Unauthenticated) => {
                    return self
                        .end(super::status::status(refusal::PERMISSION_DENIED))
                        .await;
                }
                _ if self.wants_leader && since.elapsed() > PATIENCE => {
                    return self.end(super::status::status(refusal::NO_LEADER)).await;
                }
                _ => sleep(PAUSE).await,
            }
            if self.out.is_closed() {
                return Err(Ended);
            }
        }
    }

    async fn on_message(
        &mut self,
        message: Option<Result<v1::FollowResponse, Status>>,
    ) -> Result<(), Ended> {
        let Some(Ok(message)) = message else {
            // Another primary goes on where this one ended.
            self.log = None;
            sleep(PAUSE).await;
            return Ok(());
        };
        let end = wire::to_log_position(message.end);
        if end.version < self.at.version && end.epoch > self.at.epoch {
            // A forced promotion or a restore took back what was told.
            return self.cancel_all().await;
        }
        for record in &message.records {
            self.tell(record).await?;
        }
        if message.through.is_some() {
            self.at = wire::to_log_position(message.through);
        }
        Ok(())
    }

    /// Tells a record to all whom it concerns.
    async fn tell(&mut self, record: &v1::LogRecord) -> Result<(), Ended> {
        let at = wire::to_log_position(record.pair);
        let mut concerned: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
        for (key, event) in events(record) {
            let of_key = self.by_key.get(&key).into_iter().flatten();
            for id in of_key.chain(&self.by_range) {
                let watch = &self.watches[id];
                if at.version.0 as i64 >= watch.from && watch.keys.has(&key) {
                    let told = watch.wants(&event);
                    concerned.entry(*id).or_default().extend(told);
                }
            }
        }
        self.at = at;
        for (id, events) in concerned {
            self.send_events(id, events, at).await?;
        }
        Ok(())
    }

    // ---- requests

    async fn on_request(&mut self, asked: WatchRequest) -> Result<(), Ended> {
        match asked.request_union {
            Some(RequestUnion::CreateRequest(asked)) => self.create(asked).await,
            Some(RequestUnion::CancelRequest(asked)) => {
                let id = asked.watch_id;
                match self.forget(id) {
                    true => {
                        let answer = WatchResponse {
                            watch_id: id,
                            canceled: true,
                            ..self.answer()
                        };
                        self.send(answer).await
                    }
                    false => Ok(()),
                }
            }
            Some(RequestUnion::ProgressRequest(_)) if !self.watches.is_empty() => {
                // For all of them.
                let answer = WatchResponse {
                    watch_id: -1,
                    ..self.answer()
                };
                self.send(answer).await
            }
            _ => Ok(()),
        }
    }

    async fn create(&mut self, mut asked: WatchCreateRequest) -> Result<(), Ended> {
        if asked.key.is_empty() {
            // The smallest key.
            asked.key = Bytes::from_static(&[0]);
        }
        let is_taken = self.watches.contains_key(&asked.watch_id) && asked.watch_id != 0;
        let is_long = asked.encoded_len() > ASKED_BYTES_MAX;
        if is_taken || is_long || self.watches.len() >= WATCHES_MAX {
            return self.refuse(asked.watch_id).await;
        }
        let Some(newest) = self.newest().await? else {
            return Ok(());
        };
        if self.watches.is_empty() {
            // Nothing was told yet, and nothing before this is wanted by anybody but this one.
            (self.at, self.log) = (newest, None);
        }
        let id = match asked.watch_id {
            0 => self.free_id(),
            id => id,
        };
        let from = match asked.start_revision {
            from if from > 0 => from,
            _ => newest.version.0 as i64 + 1,
        };
        let created = WatchResponse {
            watch_id: id,
            created: true,
            // Whoever named no revision begins after this one, also when he comes again.
            header: self.server.header(newest),
            ..WatchResponse::default()
        };
        self.send(created).await?;
        let watch = Watching {
            keys: Keys::new(&asked.key, &asked.range_end),
            from,
            asked,
        };
        if from <= self.at.version.0 as i64 && !self.tell_past(id, &watch).await? {
            return Ok(());
        }
        match &watch.keys {
            Keys::One(key) => self.by_key.entry(key.clone()).or_default().push(id),
            Keys::Range(..) => self.by_range.push(id),
        }
        self.watches.insert(id, watch);
        Ok(())
    }

    /// Tells a new watch what it missed, up to where the others are. False: that is not kept any more.
    async fn tell_past(&mut self, id: i64, watch: &Watching) -> Result<bool, Ended> {
        let compacted = match self.server.head(&self.who).await {
            Ok(head) => head.compacted,
            Err(failure) => {
                return self
                    .end(super::status::failed(&failure))
                    .await
                    .map(|()| false);
            }
        };
        if watch.from < compacted {
            self.cancel(id, compacted).await?;
            return Ok(false);
        }
        let from = watch.from as u64;
        let log = self
            .server
            .follow(&self.who, from, false, View::Unspecified)
            .await;
        let mut log = match log {
            Ok(log) => log,
            Err(status) => return self.on_past_failed(id, status).await,
        };
        while let Some(message) = log.next().await {
            let message = match message {
                Ok(message) => message,
                Err(status) => return self.on_past_failed(id, status).await,
            };
            for record in &message.records {
                let at = wire::to_log_position(record.pair);
                if at.version > self.at.version {
                    return Ok(true);
                }
                let events = events(record);
                let events = events.filter(|(key, _)| watch.keys.has(key));
                let events = events
                    .filter_map(|(_, event)| watch.wants(&event))
                    .collect();
                self.send_to(id, watch.asked.fragment, events, at).await?;
            }
        }
        Ok(true)
    }

    async fn on_past_failed(&mut self, id: i64, status: Status) -> Result<bool, Ended> {
        let failure = Failure::from_status(&status);
        match failure {
            Some(failure) if failure.reason == Reason::Compacted => {
                let first = failure
                    .metadata
                    .get("first")
                    .and_then(|first| first.parse().ok());
                self.cancel(id, first.unwrap_or(self.at.version.0 as i64))
                    .await?;
                Ok(false)
            }
            // The client makes its watches anew.
            _ => self
                .end(super::status::status(refusal::NO_LEADER))
                .await
                .map(|()| false),
        }
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// The newest revision that somebody was told of. `None`: the stream is over.
    async fn newest(&mut self) -> Result<Option<LogPosition>, Ended> {
        match self.server.newest(&self.who).await {
            Ok(newest) => Ok(Some(newest)),
            Err(failure) => self
                .end(super::status::failed(&failure))
                .await
                .map(|()| None),
        }
    }

    fn forget(&mut self, id: i64) -> bool {
        let Some(watch) = self.watches.remove(&id) else {
            return false;
        };
        self.by_range.retain(|other| *other != id);
        if let Keys::One(key) = &watch.keys
            && let Some(of_key) = self.by_key.get_mut(key)
        {
            of_key.retain(|other| *other != id);
            if of_key.is_empty() {
                self.by_key.remove(key);
            }
        }
        true
    }

    // ---- answers

    fn answer(&self) -> WatchResponse {
        WatchResponse {
            header: self.server.header(self.at),
            ..WatchResponse::default()
        }
    }

    async fn send(&mut self, answer: WatchResponse) -> Result<(), Ended> {
        self.out.send(Ok(answer)).await.map_err(|_| Ended)
    }

    /// The stream ends with that.
    async fn end(&mut self, why: Status) -> Result<(), Ended> {
        let _ = self.out.send(Err(why)).await;
        Err(Ended)
    }

    async fn send_events(
        &mut self,
        id: i64,
        events: Vec<Event>,
        at: LogPosition,
    ) -> Result<(), Ended> {
        let may_split = self.watches[&id].asked.fragment;
        self.send_to(id, may_split, events, at).await
    }

    /// The events of one revision stay together, unless the client takes them in parts.
    async fn send_to(
        &mut self,
        id: i64,
        may_split: bool,
        events: Vec<Event>,
        at: LogPosition,
    ) -> Result<(), Ended> {
        let mut parts = parts(events, may_split).into_iter().peekable();
        while let Some(events) = parts.next() {
            let answer = WatchResponse {
                header: self.server.header(at),
                watch_id: id,
                fragment: parts.peek().is_some(),
                events,
                ..WatchResponse::default()
            };
            self.send(answer).await?;
        }
        Ok(())
    }

    async fn refuse(&mut self, id: i64) -> Result<(), Ended> {
        let answer = WatchResponse {
            watch_id: id,
            created: true,
            canceled: true,
            cancel_reason: "the watch id is taken, the keys are too long, or the stream has as many watches as one may"
                .to_string(),
            ..self.answer()
        };
        self.send(answer).await
    }

    /// What it wants is not kept any more. The answer names no revision, as etcd's does not.
    async fn cancel(&mut self, id: i64, compacted: i64) -> Result<(), Ended> {
        self.forget(id);
        let header = ResponseHeader {
            revision: 0,
            ..self.server.header(self.at).unwrap_or_default()
        };
        let answer = WatchResponse {
            header: Some(header),
            watch_id: id,
            canceled: true,
            compact_revision: compacted.max(1),
            cancel_reason: refusal::COMPACTED.text.to_string(),
            ..WatchResponse::default()
        };
        self.send(answer).await
    }

    async fn cancel_all(&mut self) -> Result<(), Ended> {
        let compacted = match self.newest().await? {
            Some(newest) => newest,
            None => return Err(Ended),
        };
        let ids: Vec<i64> = self.watches.keys().copied().collect();
        for id in ids {
            self.cancel(id, compacted.version.0 as i64).await?;
        }
        (self.at, self.log) = (compacted, None);
        Ok(())
    }

    async fn tell_progress(&mut self) -> Result<(), Ended> {
        let all = self.watches.iter();
        let wants = all.filter(|(_, watch)| watch.asked.progress_notify);
        let ids: Vec<i64> = wants.map(|(id, _)| *id).collect();
        for id in ids {
            let answer = WatchResponse {
                watch_id: id,
                ..self.answer()
            };
            self.send(answer).await?;
        }
        Ok(())
    }
}

impl Watching {
    /// The event as this watch gets it.
    fn wants(&self, event: &Event) -> Option<Event> {
        let left_out = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        if self.asked.filters().any(|filter| filter == left_out) {
            return None;
        }
        let mut event = event.clone();
        event.prev_kv = event.prev_kv.filter(|_| self.asked.prev_kv);
        Some(event)
    }
}

async fn next(log: &mut Option<Log>) -> Option<Result<v1::FollowResponse, Status>> {
    match log {
        Some(log) => log.next().await,
        None => std::future::pending().await,
    }
}

/// What a record did to the keys of etcd's clients, in the order of its operations, each with the key of the shard.
fn events(record: &v1::LogRecord) -> impl Iterator<Item = (Bytes, Event)> + use<> {
    let at = wire::to_log_position(record.pair).version.0 as i64;
    let ops = record.ops.iter().filter_map(wire::key_of);
    let places: HashMap<&Bytes, usize> = ops.enumerate().map(|(at, key)| (key, at)).collect();
    let mut events: Vec<(usize, Bytes, Event)> = told_changes(record)
        .filter_map(|change| {
            let (before, after) = sides(change, at)?;
            if before.is_none() && after.is_none() {
                return None;
            }
            let event = event(&change.key, before.as_ref(), after.as_ref(), at)?;
            let place = places.get(&change.key).copied().unwrap_or(usize::MAX);
            Some((place, change.key.clone(), event))
        })
        .collect();
    events.sort_by_key(|(place, ..)| *place);
    events.into_iter().map(|(_, key, event)| (key, event))
}

/// None, one answer, or several where that is allowed.
fn parts(events: Vec<Event>, may_split: bool) -> Vec<Vec<Event>> {
    let size = |event: &Event| {
        let size = |kv: &understudy_etcd::messages::mvccpb::KeyValue| kv.key.len() + kv.value.len();
        let both = event.kv.iter().chain(&event.prev_kv);
        both.map(size).sum::<usize>()
    };
    let (mut parts, mut left) = (Vec::new(), 0);
    for event in events {
        let bytes = size(&event);
        if parts.is_empty() || (may_split && bytes > left) {
            parts.push(Vec::new());
            left = FRAGMENT_BYTES;
        }
        left = left.saturating_sub(bytes);
        parts.last_mut().expect("one was just put in").push(event);
    }
    parts
}
