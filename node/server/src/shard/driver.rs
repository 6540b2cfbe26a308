//! What steps the copies of one data thread: take what waits, step, carry out the effects. What is decided is decided in
//! `protocol::copies`, which the simulator's processes drive as well.
//!
//! All batches of one turn are written together, by this thread while the disk is quick, and all messages to a peer go together. The
//! thread's connections are read between two turns, and a turn that has much to do lets them in now and then.

mod commands;
mod effects;
mod reads;
mod restore;

use super::command::Command;
use super::counts::ReadKind;
use super::environment::{ControlLease, Environment, context, lock};
use super::mailbox::Mailbox;
use super::responder::{ReadResponder, Responder};
use super::traced::TracedWrites;
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, HashSet};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};
use understudy_ports::clock;
use understudy_proto::ShardId;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::copies::{Copies, StepOutput};
use understudy_protocol::shard::effect::{Caller, Context, Input, SealedCopy};
use understudy_protocol::shard::subscriber_call::SubscriberReply;
use understudy_protocol::shard::{LogView, Replica, ScrubbedPage};
use understudy_protocol::store::{Batch, StoreError};
use understudy_protocol::time::{Duration as Length, Instant};
use understudy_store::storage::{Report as StoreReport, Sink, State, Submitter, Writer};

/// How often a thread lets time pass for those of its replicas that wait for something.
const TICK: Length = Length::from_millis(10);
/// How long it sleeps at most when none does: that it turns is part of the node's progress, without which there is no lease.
const REST: Length = Length::from_millis(100);
/// After how long a turn lets the thread's connections in, and lets go what it came to so far. Shorter slices would cut into many syncs
/// what one could write.
const SLICE: Length = Length::from_millis(10);

/// Who waits for an effect that bears a caller.
enum PendingReply {
    /// With the site that it comes from, if that is to be counted, and when it came.
    Write(Responder, Option<Box<str>>, Instant),
    Seal(oneshot::Sender<SealedCopy>),
    Read(ReadResponder, ReadKind),
    Scrub(oneshot::Sender<Result<ScrubbedPage, Failure>>),
    Subscriber(oneshot::Sender<Result<SubscriberReply, Failure>>),
}

pub(super) struct Driver {
    environment: Environment,
    submitter: Submitter,
    mailbox: Arc<Mailbox<Command>>,
    turned: Arc<AtomicU64>,
    copies: Copies,
    followers: BTreeMap<ShardId, watch::Sender<LogView>>,
    waiting: FxHashMap<u64, PendingReply>,
    next_caller: u64,
    store: State,
    /// Empty between two steps.
    out: StepOutput,
    batches: Vec<Batch>,
    /// Somebody waits for one of the batches.
    awaited: bool,
    /// Copies whose primary waits for what it sent them last, and so for their acknowledgements.
    hurried: HashSet<ShardId>,
    next_tick: Instant,
    /// When this turn, or this slice of it, began.
    began: Instant,
    /// When the last command was done: for what is only counted.
    now: Instant,
    /// Who waits for batches of restored shards, by their numbers.
    restoring: BTreeMap<(ShardId, u64), oneshot::Sender<Result<(), Failure>>>,
    last_restored: u64,
    traced: TracedWrites,
}

/// Whoever waits for an answer that never comes is told so.
impl Drop for Driver {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}

struct ToMailbox(Arc<Mailbox<Command>>);

impl Sink for ToMailbox {
    fn report(&self, report: StoreReport) {
        self.0.push(Command::Stored(report));
    }
}

impl Driver {
    pub fn new(
        environment: Environment,
        writer: &Writer,
        mailbox: Arc<Mailbox<Command>>,
        turned: Arc<AtomicU64>,
    ) -> Driver {
        Driver {
            submitter: writer.submitter(ToMailbox(mailbox.clone())),
            copies: Copies::new(environment.me, environment.settings.clone()),
            environment,
            mailbox,
            turned,
            followers: BTreeMap::new(),
            waiting: FxHashMap::default(),
            next_caller: 0,
            store: State::Writing,
            out: StepOutput::default(),
            batches: Vec::new(),
            awaited: false,
            hurried: HashSet::new(),
            next_tick: Instant::ZERO,
            began: Instant::ZERO,
            now: Instant::ZERO,
            restoring: BTreeMap::new(),
            last_restored: 0,
            traced: TracedWrites::default(),
        }
    }

    /// Opens the copy of a shard as the store has it, perhaps empty.
    pub fn open(&mut self, shard: ShardId) -> Result<(), StoreError> {
        let saved = self.environment.database.open_shard(shard)?;
        self.copies.open(shard, saved, clock::now());
        if let Some(error) = self.environment.damaged.get(&shard) {
            let error = error.clone();
            self.copies.found_damaged(shard, error, clock::now());
        }
        Ok(())
    }

    /// Until it is told to stop.
    pub async fn run(mut self) {
        let mut commands = Vec::new();
        let mut rest = pin!(sleep(Duration::ZERO));
        let mut stop = false;
        while !stop {
            self.next_commands(&mut commands, rest.as_mut()).await;
            self.begin_slice();
            stop = self.handle_all(&mut commands).await;
            if clock::now() >= self.next_tick {
                self.tick().await;
            }
            if self.awaited && !stop {
                // This thread may wait for the sync. Answers and records go out before it, and what has come meanwhile shares it.
                yield_now().await;
                self.mailbox.take(&mut commands);
                stop = self.handle_all(&mut commands).await;
            }
            self.flush();
        }
    }

    /// True: one of them is to stop.
    async fn handle_all(&mut self, commands: &mut Vec<Command>) -> bool {
        let mut stop = false;
        for command in commands.drain(..) {
            stop |= matches!(command, Command::Stop);
            self.handle(command);
            self.let_others_in().await;
        }
        stop
    }

    /// Everything that waits, or nothing when it is time to look at the copies.
    async fn next_commands(&self, into: &mut Vec<Command>, mut rest: Pin<&mut Sleep>) {
        let length = self.rest();
        let mut rests = false;
        poll_fn(|context| {
            if self.mailbox.poll_take(context, into).is_ready() {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut rests, true) {
                rest.as_mut().reset(tokio::time::Instant::now() + length);
            }
            rest.as_mut().poll(context)
        })
        .await;
    }

    /// A turn goes on as long as it has to, but nobody on the thread waits for all of it.
    async fn let_others_in(&mut self) {
        self.now = clock::now();
        if self.now.since(self.began) >= SLICE {
            self.flush();
            yield_now().await;
            self.begin_slice();
        }
    }

    fn begin_slice(&mut self) {
        self.began = clock::now();
        self.now = self.began;
        self.turned.store(self.began.0, Relaxed);
    }

    /// How long nothing is to be done unless something arrives.
    fn rest(&self) -> Duration {
        let now = clock::now();
        let wanted = self.copies.next_tick().unwrap_or(now + REST);
        let length = wanted.max(self.next_tick).since(now);
        Duration::from_micros(length.min(REST).0)
    }

    async fn tick(&mut self) {
        let now = clock::now();
        let interval = lock(&self.environment.control).interval();
        self.copies.set_interval(interval);
        for shard in self.copies.take_due(now) {
            self.step(shard, Input::Tick);
            self.let_others_in().await;
        }
        self.open_again(now);
        self.traced.forget_old(now);
        self.copies.reports(&mut self.out.notices);
        self.give_notices();
        for shares in self.copies.writers(now) {
            lock(&self.environment.control).writers(shares);
        }
        // A tick of thousands of shards takes long. Half of the thread's time stays for requests.
        let ended = clock::now();
        self.next_tick = (now + TICK).max(ended + ended.since(now));
    }

    /// Takes up copies that could not go on, as the disk has them.
    fn open_again(&mut self, now: Instant) {
        for shard in self.copies.to_open_again(now) {
            let saved = self.environment.database.open_shard(shard);
            if let Err(error) = &saved {
                tracing::warn!(%shard, %error, "the disk does not tell where a copy stands that could not go on");
            }
            if let Some(row) = self.copies.open_again(shard, saved, now) {
                tracing::info!(%shard, "a copy that could not go on is opened again, and is to begin anew with a full copy");
                self.step(shard, Input::Assignment(row));
            }
        }
    }

    fn caller(&mut self, waiting: PendingReply) -> Caller {
        self.next_caller += 1;
        self.waiting.insert(self.next_caller, waiting);
        Caller(self.next_caller)
    }

    fn unknown(&self, shard: ShardId) -> Option<Failure> {
        let here = self.copies.get(shard).is_some();
        (!here).then(|| {
            Failure::no(Reason::NotPrimary, "this node has no copy of the shard")
                .with("shard", shard.to_string())
        })
    }

    fn replica(&self, shard: ShardId) -> Result<&Replica, Failure> {
        self.copies
            .get(shard)
            .ok_or_else(|| self.unknown(shard).expect("it is not here"))
    }

    fn with_context<T>(&self, act: impl FnOnce(&Context<'_>) -> T) -> T {
        let lease = ControlLease(&self.environment.control);
        act(&context(&self.environment, &lease))
    }
}
