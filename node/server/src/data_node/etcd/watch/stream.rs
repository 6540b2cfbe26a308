//! One watch stream of a client: its watches, and the responses to them. The *hub* distributes the log's records to all
//! streams of the node, and identifies each watch by a *serial*, an internal id that is never reused.
//!
//! A single task does all of a stream's work, one step at a time. So any response that names a revision, such as
//! progress, comes after all events up to that revision.

use super::hub::{Delivery, Fault, Serial, Subscription};
use super::watching::WatchState;
use crate::data_node::etcd::EtcdServer;
use crate::data_node::etcd::caller::EtcdCaller;
use crate::data_node::etcd::status::{failed, status};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::{WatchRequest, WatchResponse};
use understudy_etcd::messages::mvccpb::Event;
use understudy_etcd::refusal;
use understudy_proto::LogPosition;

/// The interval between progress notifications, for watches that requested them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

pub type Incoming = BoxStream<'static, Result<WatchRequest, Status>>;
/// The result of one step. An error ends the stream and is sent to the client.
pub type Step = Result<(), Status>;

pub struct WatchStream {
    pub server: EtcdServer,
    pub caller: EtcdCaller,
    pub subscription: Subscription,
    pub watches: BTreeMap<Serial, WatchState>,
    /// The watches' serials by the ids that the client knows.
    pub serials: HashMap<i64, Serial>,
    /// The position up to which all events were sent.
    pub at: LogPosition,
    pub next_id: i64,
    out: mpsc::Sender<Result<WatchResponse, Status>>,
    /// Whether the client requested that the stream end when there is no primary (etcd's `hasleader`).
    needs_leader: bool,
}

impl WatchStream {
    pub fn new(
        server: EtcdServer,
        caller: EtcdCaller,
        out: mpsc::Sender<Result<WatchResponse, Status>>,
        needs_leader: bool,
    ) -> WatchStream {
        WatchStream {
            subscription: server.hub.subscribe(),
            server,
            caller,
            watches: BTreeMap::new(),
            serials: HashMap::new(),
            at: LogPosition::ZERO,
            next_id: 0,
            out,
            needs_leader,
        }
    }

    /// Runs the stream, which continues after the client has stopped sending requests.
    pub async fn run(mut self, incoming: Incoming) -> Step {
        let mut incoming = incoming.chain(futures::stream::pending());
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                Some(req) = incoming.next() => self.on_request(req?).await?,
                () = self.subscription.wake.notified() => self.send_pending().await?,
                _ = progress.tick() => self.send_progress().await?,
            }
        }
    }

    /// Sends all events that the hub has dispatched so far.
    pub async fn send_pending(&mut self) -> Step {
        let batch = self.subscription.take();
        match batch.fault {
            Some(Fault::Broken) => return self.cancel_all().await,
            Some(Fault::NoPrimary) if self.needs_leader => {
                return Err(status(refusal::NO_LEADER));
            }
            _ => {}
        }
        for delivery in batch.deliveries {
            self.send_events(&[delivery]).await?;
        }
        if let (Some(after), Some(through)) = (batch.missed_after, batch.through) {
            self.send_missed(after, through).await?;
        }
        self.at = batch.through.unwrap_or(self.at);
        Ok(())
    }

    /// Sends the records' events, in one response per affected watch. Watches that have ended meanwhile are skipped.
    pub async fn send_events(&self, deliveries: &[Delivery]) -> Step {
        let mut affected: BTreeMap<Serial, Vec<&Event>> = BTreeMap::new();
        for Delivery { changes, matches } in deliveries {
            for (serial, event) in matches {
                let watch = self.watches.get(serial);
                if watch.is_some_and(|watch| watch.from <= changes.position.version.0 as i64) {
                    affected
                        .entry(*serial)
                        .or_default()
                        .push(&changes.events[*event].1);
                }
            }
        }
        let header = deliveries
            .last()
            .and_then(|last| self.server.header(last.changes.position));
        for (serial, events) in affected {
            let watch = &self.watches[&serial];
            let parts = watch.fragments(events.into_iter());
            let mut parts = parts.into_iter().peekable();
            while let Some(events) = parts.next() {
                let answer = WatchResponse {
                    header,
                    watch_id: watch.id,
                    fragment: parts.peek().is_some(),
                    events,
                    ..WatchResponse::default()
                };
                self.send(answer).await?;
            }
        }
        Ok(())
    }

    async fn send_progress(&mut self) -> Step {
        self.send_pending().await?;
        for watch in self.watches.values() {
            if watch.wants_progress && watch.has_begun(self.at) {
                self.send(self.empty_response(watch.id)).await?;
            }
        }
        Ok(())
    }

    /// Cancels all watches, because the log no longer continues from the events that were sent: it was rolled back, or
    /// the following records were trimmed.
    pub async fn cancel_all(&mut self) -> Step {
        let newest = self.server.newest(&self.caller.identity).await;
        let newest = newest.map_err(|failure| failed(&failure))?;
        while let Some(serial) = self.watches.keys().next().copied() {
            self.cancel(serial, newest.version.0 as i64).await?;
        }
        Ok(())
    }

    /// Cancels a watch as compacted. `first` is the oldest revision that can be watched. The header has no revision, as
    /// in etcd.
    pub async fn cancel(&mut self, serial: Serial, first: i64) -> Step {
        let Some(watch_id) = self.remove_watch(serial) else {
            return Ok(());
        };
        let answer = WatchResponse {
            header: self.server.header(LogPosition::ZERO),
            watch_id,
            canceled: true,
            compact_revision: first.max(1),
            cancel_reason: refusal::COMPACTED.text.to_string(),
            ..WatchResponse::default()
        };
        self.send(answer).await
    }

    /// Removes a watch, and returns its client-visible id.
    pub fn remove_watch(&mut self, serial: Serial) -> Option<i64> {
        let id = self.watches.remove(&serial)?.id;
        self.serials.remove(&id);
        self.subscription.remove(serial);
        Some(id)
    }

    pub fn empty_response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse {
            header: self.server.header(self.at),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Sends a response, and waits while the client does not read.
    pub async fn send(&self, answer: WatchResponse) -> Step {
        let sent = self.out.send(Ok(answer)).await;
        sent.map_err(|_| Status::cancelled("the client disconnected"))
    }
}
