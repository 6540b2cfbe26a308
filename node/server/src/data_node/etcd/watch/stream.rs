//! One watch stream of a client: its watches, and the responses to them. The *hub* distributes the log's records to all
//! streams of the node, and identifies each watch by a *serial*, an internal id that is never reused.
//!
//! A single task does all of a stream's work, one step at a time. So any response that names a revision, such as
//! progress, comes after all events up to that revision.

use super::WatchService;
use super::behind::Behind;
use super::history::History;
use super::hub::{Serial, Subscription};
use super::outbox::{Outbox, Selection, count};
use super::page::{KeyRange, Page, intersection};
use super::watching::WatchState;
use crate::data_node::etcd::caller::EtcdCaller;
use crate::data_node::etcd::head::Head;
use crate::data_node::etcd::status::{failed, status};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use understudy_etcd::refusal;
use understudy_etcd::revision;
use understudy_proto::LogPosition;

/// The watch id in responses that are for no watch, or for all.
pub const NO_WATCH: i64 = -1;

pub type Incoming = BoxStream<'static, Result<WatchRequest, Status>>;
/// The result of one step. An error ends the stream and is sent to the client.
pub type Step = Result<(), Status>;

pub struct WatchStream {
    pub service: WatchService,
    pub caller: EtcdCaller,
    pub subscription: Subscription,
    pub watches: BTreeMap<Serial, WatchState>,
    /// The watches' serials by the ids that the client knows.
    pub serials: HashMap<i64, Serial>,
    pub behind: Behind,
    /// The history of the follower that feeds the watches.
    pub history: Weak<History>,
    /// The position that each pending progress request waits for, oldest first.
    pub progress_requests: VecDeque<LogPosition>,
    /// The position at which the latest watch was created. The follower may not have reached it yet.
    pub newest_created: LogPosition,
    /// The position up to which all events were sent, except to the watches that are behind.
    pub at: LogPosition,
    pub next_id: i64,
    pub outbox: Outbox,
}

impl WatchStream {
    pub fn new(service: WatchService, caller: EtcdCaller, outbox: Outbox) -> WatchStream {
        WatchStream {
            subscription: service.hub.subscribe(),
            behind: Behind::new(service.hub.clone()),
            history: Weak::new(),
            progress_requests: VecDeque::new(),
            newest_created: LogPosition::ZERO,
            service,
            caller,
            watches: BTreeMap::new(),
            serials: HashMap::new(),
            at: LogPosition::ZERO,
            next_id: 0,
            outbox,
        }
    }

    /// Runs the stream, which continues after the client has stopped sending requests.
    pub async fn run(mut self, incoming: Incoming) -> Step {
        let mut incoming = incoming.chain(futures::stream::pending());
        let settings = &self.service.shard.settings;
        let period = Duration::from_millis(settings.watch_progress_notify_interval_ms);
        let mut progress = interval_at(Instant::now() + period, period);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Boxed, because an idle stream would otherwise pay for the size of this future.
                Some(req) = incoming.next() => Box::pin(self.on_request(req?)).await?,
                () = self.subscription.wake.notified() => self.send_pending().await?,
                () = self.behind.wait_for_step() => self.catch_up().await?,
                _ = progress.tick() => self.send_periodic_progress().await?,
            }
            self.send_requested_progress().await?;
        }
    }

    /// Sends all events that the hub has dispatched so far.
    pub async fn send_pending(&mut self) -> Step {
        let batch = self.subscription.take(!self.progress_requests.is_empty());
        if batch.is_broken {
            return self.cancel_all().await;
        }
        self.at = batch.through.unwrap_or(self.at);
        for delivery in batch.deliveries {
            for serial in delivery.watches {
                if self.is_current(serial) {
                    self.send_events(serial, &delivery.page, delivery.revision)
                        .await?;
                }
            }
        }
        for (serial, revision) in batch.missed {
            if self.is_current(serial)
                && let Some(watch) = self.watches.get_mut(&serial)
                && watch.next <= revision::of(self.at)
            {
                watch.next = watch.next.max(revision);
                self.behind.insert(watch.next, serial);
            }
        }
        Ok(())
    }

    /// Whether the watch exists, and gets its events from the inbox.
    pub fn is_current(&self, serial: Serial) -> bool {
        let watch = self.watches.get(&serial);
        watch.is_some_and(|watch| !self.behind.contains(watch.next, serial))
    }

    /// Sends a watch the page's events up to the revision `last`. A large deletion gets a response of its own. If that
    /// cannot be loaded, the watch is no longer current afterwards.
    pub async fn send_events(&mut self, serial: Serial, page: &Arc<Page>, last: i64) -> Step {
        let mut from = self.watches[&serial].next;
        for ranges in page.deletions.chunk_by(is_same_revision) {
            let revision = ranges[0].0;
            if !(from..=last).contains(&revision) {
                continue;
            }
            self.respond(serial, Vec::new(), page, from, revision - 1)
                .await?;
            match self.load_deletions(&self.watches[&serial], ranges).await {
                Ok(deleted) => {
                    self.respond(serial, deleted, page, revision, revision)
                        .await?
                }
                Err(error) => return self.on_deletion_failure(serial, revision, &error).await,
            }
            from = revision + 1;
        }
        self.respond(serial, Vec::new(), page, from, last).await
    }

    async fn load_deletions(
        &self,
        watch: &WatchState,
        ranges: &[(i64, KeyRange)],
    ) -> Result<Selection, Status> {
        let mut selection = Vec::new();
        for (revision, deleted) in ranges {
            if watch.wants_deletions
                && let Some(keys) = intersection(deleted, &watch.keys)
            {
                let history = self
                    .history
                    .upgrade()
                    .ok_or_else(|| status(refusal::COMPACTED))?;
                let (kv, with_values) = (&self.service.kv, watch.format.with_previous);
                let page = history
                    .deletions
                    .load(kv, *revision, &keys, with_values)
                    .await?;
                let indexes = page.select(&keys, *revision..=*revision);
                selection.push((page, indexes));
            }
        }
        Ok(selection)
    }

    /// Sends one response, with `selection` and then the page's events from revision `from` to `last`, unless it would
    /// be empty.
    async fn respond(
        &mut self,
        serial: Serial,
        mut selection: Selection,
        page: &Arc<Page>,
        from: i64,
        last: i64,
    ) -> Step {
        let watch = self
            .watches
            .get_mut(&serial)
            .expect("only existing watches get events");
        let indexes = watch.select(page, from..=last);
        let events = count(&selection) + indexes.len();
        if events == 0 {
            return Ok(());
        }
        selection.push((page.clone(), indexes));
        watch.had_events = true;
        let counter = &self.service.hub.counters.events_sent;
        counter.fetch_add(events as u64, Relaxed);
        let header = self.service.shard.header(self.at);
        let empty = WatchResponse {
            // Some clients resume after the header's revision, so it must not be ahead of the events.
            header: header.map(|header| ResponseHeader {
                revision: last,
                ..header
            }),
            watch_id: watch.id,
            ..WatchResponse::default()
        };
        self.outbox
            .send_events(empty, selection, watch.format)
            .await
    }

    /// Cancels all watches, because the log was rolled back, and no longer continues from the events that were sent.
    pub async fn cancel_all(&mut self) -> Step {
        let newest = self.head().await?.position;
        while let Some(serial) = self.watches.keys().next().copied() {
            self.cancel(serial, revision::of(newest)).await?;
        }
        Ok(())
    }

    /// Cancels a watch as compacted. `first` is the oldest revision that can be watched. The header has no revision, as
    /// in etcd.
    pub async fn cancel(&mut self, serial: Serial, first: i64) -> Step {
        let Some(watch_id) = self.remove_watch(serial) else {
            return Ok(());
        };
        let response = WatchResponse {
            header: self.service.shard.header(LogPosition::ZERO),
            watch_id,
            canceled: true,
            compact_revision: first.max(1),
            cancel_reason: refusal::COMPACTED.text.to_string(),
            ..WatchResponse::default()
        };
        self.outbox.send(response).await
    }

    /// Removes a watch, and returns its client-visible id.
    pub fn remove_watch(&mut self, serial: Serial) -> Option<i64> {
        let WatchState { id, next, .. } = self.watches.remove(&serial)?;
        self.behind.remove(next, serial);
        self.serials.remove(&id);
        self.subscription.remove(serial);
        Some(id)
    }

    pub fn empty_response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse {
            header: self.service.shard.header(self.at),
            watch_id,
            ..WatchResponse::default()
        }
    }

    pub fn revision(&self) -> i64 {
        revision::of(self.at)
    }

    pub async fn head(&self) -> Result<Head, Status> {
        let head = Box::pin(self.service.shard.head(&self.caller.identity)).await;
        head.map_err(failed)
    }
}

fn is_same_revision(one: &(i64, KeyRange), other: &(i64, KeyRange)) -> bool {
    one.0 == other.0
}
