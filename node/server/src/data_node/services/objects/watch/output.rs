//! The response stream of a watch, and the position up to which each shard was sent.
//!
//! A position moves in the same step in which its change or gap is queued. So a reader may be dropped at any await, and
//! its successor neither repeats nor misses a message. Messages for a client that is gone are dropped.

use crate::client_queue::{ClientQueue, Turn};
use ShardState::{Interrupted, Reached, Unstarted};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;
use understudy_proto::v1::watch_response::{Change, Gap, Kind, Progress};
use understudy_proto::{LogPosition, v1};
use understudy_wire as wire;

pub(super) struct Output {
    pub queue: ClientQueue<v1::WatchResponse>,
    shards: Mutex<Shards>,
    all_started: Notify,
    /// Whether the stream leads to another node, which gets each new position at once.
    is_relay: bool,
}

/// The point from which a shard's changes continue.
#[derive(Clone, Copy, PartialEq)]
enum ShardState {
    /// The shard can still begin at the end of its log without a gap.
    Unstarted,
    /// All changes up to this position were sent.
    Reached(v1::Pair),
    /// Changes may be missing, so the shard resumes with a gap.
    Interrupted,
}

#[derive(Default)]
struct Shards {
    by_index: HashMap<u32, ShardState>,
    /// The number of shards that are `Unstarted`.
    unstarted: usize,
}

impl Shards {
    fn state(&self, index: u32) -> ShardState {
        self.by_index.get(&index).copied().unwrap_or(Interrupted)
    }

    fn set(&mut self, index: u32, state: ShardState) {
        let old = self.by_index.insert(index, state);
        self.unstarted += usize::from(state == Unstarted);
        self.unstarted -= usize::from(old == Some(Unstarted));
    }

    fn positions(&self) -> impl Iterator<Item = (u32, v1::Pair)> {
        self.by_index
            .iter()
            .filter_map(|(index, state)| match state {
                Reached(position) => Some((*index, *position)),
                Unstarted | Interrupted => None,
            })
    }
}

impl Output {
    /// `starts` has the index of each shard, and the position after which the shard begins, if any.
    pub fn new(
        queue: ClientQueue<v1::WatchResponse>,
        starts: impl Iterator<Item = (u32, Option<v1::Pair>)>,
        is_relay: bool,
    ) -> Output {
        let mut shards = Shards::default();
        for (index, after) in starts {
            shards.set(index, after.map_or(Unstarted, Reached));
        }
        Output {
            queue,
            shards: Mutex::new(shards),
            all_started: Notify::new(),
            is_relay,
        }
    }

    /// Waits until each shard has a position. After `limit`, the others will begin with a gap.
    pub async fn wait_for_starts(&self, limit: Duration) {
        if self.shards.lock().unstarted > 0 {
            let _ = timeout(limit, self.all_started.notified()).await;
        }
        self.start_with_gaps();
    }

    /// Makes the shards that have no position begin with a gap.
    pub fn start_with_gaps(&self) {
        let mut shards = self.shards.lock();
        for state in shards.by_index.values_mut().filter(|it| **it == Unstarted) {
            *state = Interrupted;
        }
        shards.unstarted = 0;
    }

    /// Returns the position after which the shard resumes. `None` means the current end of its log.
    pub fn position(&self, index: u32) -> Option<v1::Pair> {
        match self.shards.lock().state(index) {
            Reached(position) => Some(position),
            Unstarted | Interrupted => None,
        }
    }

    /// Forgets the shard's position. The next `advance` reports a gap, which covers all writes up to the new position.
    pub fn on_gap(&self, index: u32) {
        self.shards.lock().set(index, Interrupted);
    }

    /// Moves shards to positions up to which all their changes were sent. A shard without a position starts there.
    pub async fn advance(&self, positions: Vec<(u32, LogPosition)>) {
        let (mut progress, mut gaps) = (Progress::default(), Vec::new());
        {
            let mut shards = self.shards.lock();
            for (index, to) in positions {
                let (state, to) = (shards.state(index), wire::log_position(to));
                let must_report = match state {
                    Reached(from) => self.is_relay && from != to,
                    Unstarted | Interrupted => true,
                };
                if must_report {
                    progress.positions.insert(index, to);
                }
                match state {
                    Unstarted | Reached(_) => shards.set(index, Reached(to)),
                    // The position moves when the gap is queued.
                    Interrupted => gaps.push((index, Some(to))),
                }
            }
            if shards.unstarted == 0 {
                self.all_started.notify_one();
            }
        }
        for (shard, first) in gaps {
            self.send(Kind::Gap(Gap { shard, first })).await;
        }
        if !progress.positions.is_empty() {
            self.send(Kind::Progress(progress)).await;
        }
    }

    /// Reports a gap in each of these shards, whose logs have ended. The positions follow, because a client may forget them at a
    /// gap, and needs them to resume.
    pub async fn send_last_gaps(&self, indexes: impl Iterator<Item = u32>) {
        for shard in indexes {
            if let first @ Some(_) = self.position(shard) {
                self.send(Kind::Gap(Gap { shard, first })).await;
            }
        }
        self.send_positions().await;
    }

    /// Sends a batch of changes that takes `bytes` of memory.
    pub async fn send_changes(&self, turn: Option<Turn>, bytes: usize, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        let sending = async {
            for change in changes {
                self.send(Kind::Change(change)).await?;
            }
            Some(())
        };
        self.queue.deliver(turn, bytes, sending).await;
    }

    /// Reports the positions of all shards that have one, if there are any.
    pub async fn send_positions(&self) {
        if self.shards.lock().positions().next().is_some() {
            self.send_heartbeat().await;
        }
    }

    /// Reports the positions even if there are none, because clients take a silent stream for a broken one.
    pub async fn send_heartbeat(&self) {
        let Ok(permit) = self.queue.reserve().await else {
            return;
        };
        // The message is sent under the lock, so that a position never follows a change or gap that lies beyond it.
        let shards = self.shards.lock();
        let positions = shards.positions().collect();
        let kind = Some(Kind::Progress(Progress { positions }));
        permit.send(Ok(v1::WatchResponse { kind }));
    }

    /// Returns `None` if the client is gone.
    async fn send(&self, kind: Kind) -> Option<()> {
        let permit = self.queue.reserve().await.ok()?;
        let moved = match &kind {
            Kind::Change(change) => change.pair.map(|to| (change.shard, to)),
            Kind::Gap(gap) => gap.first.map(|to| (gap.shard, to)),
            Kind::Progress(_) => None,
        };
        let mut shards = self.shards.lock();
        if let Some((index, to)) = moved {
            shards.set(index, Reached(to));
        }
        permit.send(Ok(v1::WatchResponse { kind: Some(kind) }));
        Some(())
    }
}
