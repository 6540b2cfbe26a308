//! The event loop of one data thread, which owns the replicas of some of the node's shards. Each iteration takes the
//! queued commands, *steps* the replicas (feeds them one input), and carries out the effects that they return: store
//! batches, messages and responses. All decisions are made in `protocol::replicas`, which the simulator drives too.
//!
//! All store batches of one iteration are written together, and all messages to one peer are sent together. Under load,
//! the iterations of all threads share a *round* ([`super::rounds`]). The thread also serves network connections, which are
//! read between iterations. A long iteration is therefore divided into time *slices*, and yields after each.

mod cold_reads;
mod commands;
mod effects;
mod reads;
mod restore;
mod round;
mod router;

use super::command::Command;
use super::counts::ReadKind;
use super::delivery::Delivery;
use super::environment::{Environment, context};
use super::log_watchers::LogWatchers;
use super::mailbox::Mailbox;
use super::responder::{ReadResponder, Responder};
use super::rounds::{self, Rounds};
use super::scout_feeds::ScoutFeeds;
use super::tail::Tails;
use super::traced::TracedWrites;
use cold_reads::ColdReads;
use router::Router;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::replicas::{Replicas, StepOutput};
use understudy_protocol::shard::effect::{Caller, Context, Input, SealedReplica};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::subscriber_call::SubscriberReply;
use understudy_protocol::shard::{Replica, ScrubbedPage};
use understudy_protocol::store::{Batch, StoreError};
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::clock;
use understudy_store::storage::{Report as StoreReport, Sink, State, Submitter, Writer};

/// The minimum interval between ticks, which fire the replicas' timers.
const TICK: CoreDuration = CoreDuration::from_millis(10);
/// The longest sleep of an idle data thread. The loop has to keep running: a node whose data thread stalls sends no
/// heartbeats, and loses its leases.
const IDLE_SLEEP_MAX: CoreDuration = CoreDuration::from_millis(100);
/// The time after which an iteration flushes its batches and yields to the thread's connections. Shorter slices would
/// split one sync into many.
const SLICE: CoreDuration = CoreDuration::from_millis(10);
/// The unit in which a thread reports the memory of its pending writes.
const REPORT_BYTES: usize = 64 * 1024;

/// A caller that waits for a replica's response. The replica knows the caller only by a number, `Caller`.
pub(super) enum PendingReply {
    /// A write, with its site if writes are counted by site, and its arrival time.
    Write(Responder, Option<Box<str>>, Instant),
    Seal(oneshot::Sender<SealedReplica>),
    Read(ReadResponder, ReadKind),
    Scrub(oneshot::Sender<Result<ScrubbedPage, Failure>>),
    Subscriber(oneshot::Sender<Result<SubscriberReply, Failure>>),
}

pub(super) struct Driver {
    environment: Environment,
    /// The handle through which this thread submits batches to the store.
    submitter: Submitter,
    mailbox: Arc<Mailbox<Command>>,
    rounds: Arc<Rounds>,
    /// Whether this iteration's batches and messages wait for the end of the node's round.
    shares_round: bool,
    /// Whether a round that this thread has added to may still be open.
    is_round_open: bool,
    /// The start time of the latest slice, which shows the heartbeat task that this thread is making progress.
    progress: Arc<AtomicU64>,
    /// The state machines of this thread's replicas.
    replicas: Replicas,
    /// The memory of their pending writes, as the other threads know it.
    reported_bytes: usize,
    router: Router,
    log_watchers: LogWatchers,
    scout_feeds: ScoutFeeds,
    tails: Tails,
    /// The callers that wait for a response, by `Caller` number.
    pending: FxHashMap<u64, PendingReply>,
    last_caller: u64,
    /// Whether the store accepts writes, is full or has failed.
    store_state: State,
    /// The effects of a step, and its notices (news for the managers). The buffer is reused, and is empty between
    /// steps.
    out: StepOutput,
    /// The store batches that the next `flush` writes.
    batches: Vec<Batch>,
    /// Whether a caller or a peer waits for one of `batches`.
    sync_awaited: bool,
    /// The shards whose remote primary waits for this replica's ack, which therefore must be sent without delay.
    urgent_acks: FxHashSet<ShardId>,
    /// Whether a read or a write has arrived since the last tick.
    has_requests: bool,
    next_tick: Instant,
    /// The start of the current iteration or slice.
    slice_start: Instant,
    /// The time for the next step. It was read after the previous command had finished, and after the next one had
    /// arrived.
    now: Instant,
    /// The wall clock at the start of the slice.
    wall_ms: Option<u64>,
    /// The callers that wait for batches of a restore from backup, by shard and batch number.
    restoring: BTreeMap<(ShardId, u64), oneshot::Sender<Result<(), Failure>>>,
    /// The number of restore batches so far, from which each gets its batch number.
    restore_count: u64,
    traced: TracedWrites,
    cold_reads: ColdReads,
}

/// Closing the mailbox drops the queued commands, which fails their callers.
impl Drop for Driver {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}

/// Delivers the store's reports to the thread as commands.
struct ToMailbox(Arc<Mailbox<Command>>);

impl Sink for ToMailbox {
    fn report(&self, report: StoreReport) {
        self.0.mark_busy();
        self.0.push(Command::StoreReport(report));
    }
}

impl Driver {
    pub fn new(
        environment: Environment,
        writer: &Writer,
        mailbox: Arc<Mailbox<Command>>,
        delivery: Delivery,
        rounds: Arc<Rounds>,
        progress: Arc<AtomicU64>,
    ) -> Driver {
        Driver {
            submitter: writer.submitter(ToMailbox(mailbox.clone())),
            replicas: Replicas::new(environment.me, environment.settings.clone()),
            reported_bytes: 0,
            router: Router::new(&environment, delivery),
            environment,
            mailbox,
            rounds,
            shares_round: false,
            is_round_open: false,
            progress,
            log_watchers: LogWatchers::default(),
            scout_feeds: ScoutFeeds::default(),
            tails: Tails::default(),
            pending: FxHashMap::default(),
            last_caller: 0,
            store_state: State::Writing,
            out: StepOutput::default(),
            batches: Vec::new(),
            sync_awaited: false,
            urgent_acks: FxHashSet::default(),
            has_requests: false,
            next_tick: Instant::ZERO,
            slice_start: Instant::ZERO,
            now: Instant::ZERO,
            wall_ms: None,
            restoring: BTreeMap::new(),
            restore_count: 0,
            traced: TracedWrites::default(),
            cold_reads: ColdReads::default(),
        }
    }

    /// Opens a shard's replica from the store. The replica may be empty.
    pub fn open(&mut self, shard: ShardId) -> Result<(), StoreError> {
        let saved = self.environment.database.open_shard(shard)?;
        self.replicas.open(shard, saved, clock::now());
        if let Some(error) = self.environment.damaged.get(&shard) {
            let error = error.clone();
            self.replicas.mark_damaged(shard, error, clock::now());
        }
        Ok(())
    }

    /// Runs until a `Stop` command.
    pub async fn run(mut self) {
        let mut commands = Vec::new();
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut stop = false;
        while !stop {
            self.next_commands(&mut commands, timer.as_mut()).await;
            self.begin_slice();
            self.join_round();
            stop = self.handle_all(&mut commands).await;
            if self.now >= self.next_tick {
                self.tick().await;
            }
            if (self.sync_awaited || rounds::has_deferred_senders()) && !stop {
                self.publish_commits();
                self.router.flush();
                // Yielding lets responses and records go out before the writer takes a processor, and lets newly arrived
                // writes share the sync.
                match self.shares_round {
                    true => round::read_connections().await,
                    false => yield_now().await,
                }
                self.mailbox.take(&mut commands);
                self.now = clock::now();
                stop = self.handle_all(&mut commands).await;
            }
            self.flush();
            self.leave_round().await;
        }
        self.end_round();
    }

    /// Handles the commands. Returns true if one of them was `Stop`.
    async fn handle_all(&mut self, commands: &mut Vec<Command>) -> bool {
        let mut stop = false;
        for command in commands.drain(..) {
            if let Command::Messages { from, messages } = command {
                let mut messages = messages.into_iter();
                while self.handle_messages(from, &mut messages) {
                    self.next_slice().await;
                }
                continue;
            }
            if let Command::Loaded(ticket) = command {
                self.on_loaded(ticket).await;
                continue;
            }
            stop |= matches!(command, Command::Stop);
            self.has_requests |= matches!(command, Command::Write { .. } | Command::Read { .. });
            self.handle_or_park(command);
            if self.is_slice_over() {
                self.next_slice().await;
            }
        }
        stop
    }

    /// Handles messages until they end or the slice is over. Returns true if the slice is over.
    fn handle_messages(
        &mut self,
        from: NodeId,
        messages: &mut impl Iterator<Item = (ShardId, Message)>,
    ) -> bool {
        messages.any(|(shard, message)| {
            self.receive_or_park(shard, from, message);
            self.is_slice_over()
        })
    }

    /// Waits for commands and takes all of them. Takes none if a tick becomes due first.
    async fn next_commands(&self, into: &mut Vec<Command>, mut timer: Pin<&mut Sleep>) {
        let idle = self.idle_time();
        let mut armed = false;
        poll_fn(|context| {
            if self.mailbox.poll_take(context, into).is_ready() {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut armed, true) {
                timer.as_mut().reset(tokio::time::Instant::now() + idle);
            }
            timer.as_mut().poll(context)
        })
        .await;
    }

    /// Reads the clock for the next step.
    fn is_slice_over(&mut self) -> bool {
        self.now = clock::now();
        self.now.since(self.slice_start) >= SLICE
    }

    /// Flushes and yields, so that a long iteration does not block the thread's other tasks.
    async fn next_slice(&mut self) {
        self.flush();
        yield_now().await;
        self.begin_slice();
    }

    fn begin_slice(&mut self) {
        self.slice_start = clock::now();
        self.now = self.slice_start;
        self.wall_ms = self.environment.control.corrected_ms(self.now);
        self.progress.store(self.slice_start.0, Relaxed);
        self.share_pending_bytes();
    }

    /// Exchanges the memory of pending writes with the other data threads. Rounding keeps small writes from touching the sum.
    /// Returns the part of this thread's limit that the others have taken.
    fn share_pending_bytes(&mut self) -> usize {
        let bytes = self.replicas.pending_bytes() / REPORT_BYTES * REPORT_BYTES;
        let before = std::mem::replace(&mut self.reported_bytes, bytes);
        let limit = self.environment.settings.steps.pending_bytes;
        let lent = (self.environment.admission).report_pending(before, bytes, limit);
        self.replicas.set_lent_bytes(lent);
        lent
    }

    /// Returns how long the thread may sleep unless a command arrives.
    fn idle_time(&self) -> Duration {
        let now = clock::now();
        let due = self.replicas.next_tick().unwrap_or(now + IDLE_SLEEP_MAX);
        let duration = due.max(self.next_tick).since(now);
        let sleep_max = match self.is_round_open {
            true => rounds::WAIT_MAX,
            false => IDLE_SLEEP_MAX,
        };
        Duration::from_micros(duration.min(sleep_max).0)
    }

    /// Fires the replicas' due timers and does the periodic work.
    async fn tick(&mut self) {
        let now = self.now;
        if std::mem::take(&mut self.has_requests) {
            self.environment.pace.on_requests(now);
        }
        // `control` is the node's state towards the managers: its lease, and the news for its next heartbeat.
        let heartbeat = self.environment.control.lock().interval();
        self.replicas.set_interval(heartbeat);
        for shard in self.replicas.take_due(now) {
            self.step(shard, Input::Tick);
            if self.is_slice_over() {
                self.next_slice().await;
            }
        }
        self.reopen_failed(now);
        self.traced.forget_old(now);
        let context = context(&self.environment, self.now, self.wall_ms);
        self.scout_feeds.check(now, |shard| {
            let replica = self.replicas.get(shard);
            replica.is_some_and(|replica| replica.check_primary(&context).is_ok())
        });
        // Report the replicas whose status has changed.
        self.replicas.take_reports(&mut self.out.notices);
        self.flush_notices();
        // Pass on each site's share of the writes, so that the managers can move a primary near its writers.
        for write_stats in self.replicas.take_writer_stats(now) {
            self.environment.control.lock().set_writers(write_stats);
        }
        // A tick of thousands of shards takes long. At least half of the thread's time is left for requests.
        let tick_end = clock::now();
        self.next_tick = (now + TICK).max(tick_end + tick_end.since(now));
    }

    /// Reopens failed replicas from their state on disk.
    fn reopen_failed(&mut self, now: Instant) {
        for shard in self.replicas.due_for_reopen(now) {
            let saved = self.environment.database.open_shard(shard);
            if let Err(error) = &saved {
                tracing::warn!(%shard, %error, "cannot reopen a failed copy: reading its state from disk failed");
            }
            self.log_watchers.on_step(shard);
            if let Some(assignment) = self.replicas.reopen(shard, saved, now) {
                tracing::info!(%shard, "reopened a failed copy; it will be rebuilt with a full copy");
                self.now = clock::now();
                self.step(shard, Input::Assignment(Box::new(assignment)));
            }
        }
    }

    fn register_caller(&mut self, reply: PendingReply) -> Caller {
        self.last_caller += 1;
        self.pending.insert(self.last_caller, reply);
        Caller(self.last_caller)
    }

    fn no_replica_failure(&self, shard: ShardId) -> Option<Failure> {
        let has_replica = self.replicas.get(shard).is_some();
        (!has_replica).then(|| no_replica(shard))
    }

    fn replica(&self, shard: ShardId) -> Result<&Replica, Failure> {
        self.replicas.get(shard).ok_or_else(|| no_replica(shard))
    }

    /// Runs a query with the current time.
    fn with_context<T>(&self, action: impl FnOnce(&Context<'_>) -> T) -> T {
        action(&context(&self.environment, clock::now(), self.wall_ms))
    }
}

pub(super) fn no_replica(shard: ShardId) -> Failure {
    Failure::no(Reason::NotPrimary, "this node has no copy of the shard")
        .with("shard", shard.to_string())
}
