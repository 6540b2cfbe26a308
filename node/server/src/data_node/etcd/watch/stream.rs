//! One stream of a client: its watches, and what they are told.
//!
//! One task does all that a stream does, a step at a time. So whatever names a revision, such as progress, comes after all events up to it.

use super::hub::{Delivery, Seat, Serial, Trouble};
use super::watching::Watching;
use crate::data_node::etcd::EtcdServer;
use crate::data_node::etcd::asker::Asker;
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

/// How often a watch hears of progress that asked for it.
const PROGRESS_EVERY: Duration = Duration::from_secs(60);

pub type Incoming = BoxStream<'static, Result<WatchRequest, Status>>;
/// An error ends the stream, and its client is told.
pub type Step = Result<(), Status>;

pub struct WatchStream {
    pub server: EtcdServer,
    pub asker: Asker,
    pub seat: Seat,
    pub watches: BTreeMap<Serial, Watching>,
    /// The same by the ids that the client knows.
    pub serials: HashMap<i64, Serial>,
    /// Everything up to here was told.
    pub at: LogPosition,
    pub next_id: i64,
    out: mpsc::Sender<Result<WatchResponse, Status>>,
    wants_leader: bool,
}

impl WatchStream {
    pub fn new(
        server: EtcdServer,
        asker: Asker,
        out: mpsc::Sender<Result<WatchResponse, Status>>,
        wants_leader: bool,
    ) -> WatchStream {
        WatchStream {
            seat: server.hub.seat(),
            server,
            asker,
            watches: BTreeMap::new(),
            serials: HashMap::new(),
            at: LogPosition::ZERO,
            next_id: 0,
            out,
            wants_leader,
        }
    }

    /// It goes on when nothing more is asked.
    pub async fn run(mut self, incoming: Incoming) -> Step {
        let mut incoming = incoming.chain(futures::stream::pending());
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        loop {
            tokio::select! {
                Some(asked) = incoming.next() => self.on_request(asked?).await?,
                () = self.seat.wake.notified() => self.tell_news().await?,
                _ = progress.tick() => self.tell_progress().await?,
            }
        }
    }

    /// Tells all that the hub has handed out by now.
    pub async fn tell_news(&mut self) -> Step {
        let taken = self.seat.take();
        match taken.trouble {
            Some(Trouble::Broken) => return self.cancel_all().await,
            Some(Trouble::NoPrimary) if self.wants_leader => {
                return Err(status(refusal::NO_LEADER));
            }
            _ => {}
        }
        for delivery in taken.deliveries {
            self.tell(&[delivery]).await?;
        }
        if let (Some(after), Some(through)) = (taken.missed_after, taken.through) {
            self.tell_missed(after, through).await?;
        }
        self.at = taken.through.unwrap_or(self.at);
        Ok(())
    }

    /// Records, in one answer for each watch that their events concern. One may have ended meanwhile.
    pub async fn tell(&self, deliveries: &[Delivery]) -> Step {
        let mut concerned: BTreeMap<Serial, Vec<&Event>> = BTreeMap::new();
        for Delivery { changes, matches } in deliveries {
            for (serial, event) in matches {
                let watch = self.watches.get(serial);
                if watch.is_some_and(|watch| watch.from <= changes.at.version.0 as i64) {
                    concerned
                        .entry(*serial)
                        .or_default()
                        .push(&changes.events[*event].1);
                }
            }
        }
        let header = deliveries
            .last()
            .and_then(|last| self.server.header(last.changes.at));
        for (serial, events) in concerned {
            let watch = &self.watches[&serial];
            let parts = watch.parts(events.into_iter());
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

    async fn tell_progress(&mut self) -> Step {
        self.tell_news().await?;
        for watch in self.watches.values() {
            if watch.wants_progress && watch.has_begun(self.at) {
                self.send(self.answer(watch.id)).await?;
            }
        }
        Ok(())
    }

    /// What was told is not the history any more, or what follows is not kept.
    pub async fn cancel_all(&mut self) -> Step {
        let newest = self.server.newest(&self.asker.who).await;
        let newest = newest.map_err(|failure| failed(&failure))?;
        while let Some(serial) = self.watches.keys().next().copied() {
            self.cancel(serial, newest.version.0 as i64).await?;
        }
        Ok(())
    }

    /// `first`: the revision from which one can watch. The header names none, as etcd's does not.
    pub async fn cancel(&mut self, serial: Serial, first: i64) -> Step {
        let Some(watch_id) = self.forget(serial) else {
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

    /// Gives the id that it had.
    pub fn forget(&mut self, serial: Serial) -> Option<i64> {
        let id = self.watches.remove(&serial)?.id;
        self.serials.remove(&id);
        self.seat.remove(serial);
        Some(id)
    }

    pub fn answer(&self, watch_id: i64) -> WatchResponse {
        WatchResponse {
            header: self.server.header(self.at),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Waits while the client does not read.
    pub async fn send(&self, answer: WatchResponse) -> Step {
        let sent = self.out.send(Ok(answer)).await;
        sent.map_err(|_| Status::cancelled("the client went"))
    }
}
