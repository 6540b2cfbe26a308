//! What steps the copies of one data thread: take what waits, step, carry out the effects. What is decided is decided in
//! `protocol::copies`, which the simulator's processes drive as well.
//!
//! All batches of one turn go to the writer together, all messages to a peer together. No effect waits for another. The thread's
//! connections are read between two turns, and a turn that has much to do lets them in now and then.

use super::command::{ClientWrite, Command, DedupLookup, ReadMode, ShardView};
use super::counts::ReadKind;
use super::environment::{ControlLease, Environment, condition, context, lock};
use super::mailbox::Mailbox;
use super::responder::{ReadResponder, Responder};
use super::traced::TracedWrites;
use bytes::Bytes;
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
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{NodeId, RequestId, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::control::message as control;
use understudy_protocol::copies::{Copies, Notice, StepOutput};
use understudy_protocol::shard::effect::{
    self, Caller, Context, Effect, Input, SealedCopy, SubscriberCall,
};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::subscriber_call::SubscriberReply;
use understudy_protocol::shard::{
    Freshness, LogView, ReadAnswer, ReadLevel, Replica, ScrubbedPage,
};
use understudy_protocol::store::{Batch, StoreChange, StoreError};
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

/// Batches of restored shards have numbers that no replica reaches, whose batches may follow them.
const FIRST_RESTORED: u64 = 1 << 63;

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
            for command in commands.drain(..) {
                stop |= matches!(command, Command::Stop);
                self.handle(command);
                self.let_others_in().await;
            }
            if clock::now() >= self.next_tick {
                self.tick().await;
            }
            self.flush();
        }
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

    fn handle(&mut self, command: Command) {
        match command {
            Command::Assign { shard, row } => self.assign(shard, row),
            Command::Write {
                shard,
                mut write,
                mut responder,
            } => {
                self.traced.begin(responder.taken_up());
                let waiting = PendingReply::Write(responder, write.site.take(), self.now);
                self.write(shard, write, waiting);
                self.traced.begin(None);
            }
            Command::Read {
                shard,
                keys,
                wanted,
                responder,
            } => {
                let asked = ReadKind::from(&wanted);
                match wanted {
                    ReadMode::Now(level) => {
                        let answer = self.read(shard, &keys, level);
                        self.environment.counts.reads.note(asked, &answer);
                        responder.send(answer);
                    }
                    ReadMode::Fresh(freshness, deadline) => {
                        let waiting = PendingReply::Read(responder, asked);
                        self.fresh_read(shard, keys, freshness, deadline, waiting);
                    }
                }
            }
            Command::Message {
                shard,
                from,
                message,
            } => self.message(shard, from, message),
            Command::Seal {
                wanted,
                grace,
                reply,
            } => self.seal(wanted, grace, reply),
            Command::HandOver {
                wanted,
                give_up_at,
                reply,
            } => self.hand_over(&wanted, give_up_at, reply),
            Command::Delete { shard, revision } => {
                self.step(shard, Input::Delete { revision });
            }
            Command::View {
                shard,
                level,
                reply,
            } => drop(reply.send(self.view(shard, level))),
            Command::Dedup { shard, id, reply } => drop(reply.send(self.dedup(shard, id))),
            Command::Follow { shard, reply } => drop(reply.send(self.follow(shard))),
            Command::Reports { reply } => {
                let reports = self.copies.iter();
                let reports = reports.map(|(shard, replica)| (shard, replica.report()));
                drop(reply.send(reports.collect()));
            }
            Command::AheadOfCopies { reply } => {
                let now = clock::now();
                let copies = self.copies.iter();
                let ahead = copies.filter(|(_, replica)| replica.is_ahead_of_copies(now));
                let _ = reply.send(ahead.count());
            }
            Command::Scrub {
                shard,
                after,
                bytes_max,
                deadline,
                reply,
            } => {
                let caller = self.caller(PendingReply::Scrub(reply));
                let input = Input::Scrub(effect::ScrubPage {
                    caller,
                    after,
                    bytes_max,
                    deadline,
                });
                if !self.step(shard, input) {
                    self.waiting.remove(&caller.0);
                }
            }
            Command::Subscriber { shard, asks, reply } => {
                if let Some(failure) = self.unknown(shard) {
                    return drop(reply.send(Err(failure)));
                }
                let caller = self.caller(PendingReply::Subscriber(reply));
                let call = SubscriberCall { caller, asks };
                self.step(shard, Input::Subscriber(call));
            }
            Command::Distribution { shard, reply } => {
                let report = self.replica(shard).and_then(|replica| {
                    self.with_context(|context| replica.check_primary(context))?;
                    Ok(replica.distribution(clock::now()).unwrap_or_default())
                });
                drop(reply.send(report));
            }
            Command::Restore {
                shard,
                changes,
                reply,
            } => self.restore(shard, changes, reply),
            Command::Stored(report) => self.stored(report),
            Command::Stop => {}
        }
    }

    fn message(&mut self, shard: ShardId, from: NodeId, message: Message) {
        if let Message::Records(records) = &message
            && self.copies.get(shard).is_some()
        {
            match records.may_wait {
                true => self.hurried.remove(&shard),
                false => self.hurried.insert(shard),
            };
        }
        self.traced.heard(shard, from, &message);
        self.step(shard, Input::Message { from, message });
    }

    fn assign(&mut self, shard: ShardId, row: Assignment) {
        if self.copies.lacks(shard, &row)
            && let Err(error) = self.open(shard)
        {
            (self.environment.broken)(shard, &error);
            return;
        }
        self.step(shard, Input::Assignment(row));
    }

    fn seal(
        &mut self,
        wanted: control::Claim,
        grace: Option<Length>,
        reply: oneshot::Sender<SealedCopy>,
    ) {
        let caller = self.caller(PendingReply::Seal(reply));
        let input = Input::Seal(effect::Seal {
            caller,
            epoch: wanted.epoch,
            hand_over: None,
            grace,
        });
        if !self.step(wanted.shard, input) {
            self.waiting.remove(&caller.0);
        }
    }

    fn hand_over(
        &mut self,
        wanted: &control::HandOver,
        give_up_at: Instant,
        reply: oneshot::Sender<SealedCopy>,
    ) {
        let caller = self.caller(PendingReply::Seal(reply));
        match self.copies.hand_over(wanted, caller, give_up_at) {
            Some(input) => drop(self.step(wanted.shard, input)),
            None => drop(self.waiting.remove(&caller.0)),
        }
    }

    fn write(&mut self, shard: ShardId, write: ClientWrite, waiting: PendingReply) {
        let refused = match &self.store {
            State::Failed(failure) => Some(Failure::no(failure.reason, failure.message.clone())),
            // What a full disk takes, the copy decides.
            State::Writing | State::Full if self.submitter.has_room() => None,
            State::Writing | State::Full => Some(Failure::no(
                Reason::Overloaded,
                "too much waits for the disk; ask again",
            )),
        };
        if let Some(failure) = refused.or_else(|| self.unknown(shard)) {
            if let PendingReply::Write(responder, ..) = waiting {
                responder.send(Err(failure));
            }
            return;
        }
        let caller = self.caller(waiting);
        self.step(
            shard,
            Input::Write(effect::Write {
                caller,
                request: write.request,
                copies: write.copies,
                deadline: write.deadline,
                consent: write.consent,
            }),
        );
    }

    fn unknown(&self, shard: ShardId) -> Option<Failure> {
        let here = self.copies.get(shard).is_some();
        (!here).then(|| {
            Failure::no(Reason::NotPrimary, "this node has no copy of the shard")
                .with("shard", shard.to_string())
        })
    }

    fn read(
        &mut self,
        shard: ShardId,
        keys: &[Bytes],
        level: ReadLevel,
    ) -> Result<ReadAnswer, Failure> {
        let replica = self.replica(shard)?;
        let answer = self.with_context(|context| replica.read(context, keys, level))?;
        if level == ReadLevel::Primary {
            // The lease is checked again after the values were read.
            self.with_context(|context| replica.check_primary(context))?;
        }
        Ok(answer)
    }

    /// A read that may wait in its replica.
    fn fresh_read(
        &mut self,
        shard: ShardId,
        keys: Vec<Bytes>,
        freshness: Freshness,
        deadline: Instant,
        waiting: PendingReply,
    ) {
        if let Some(failure) = self.unknown(shard) {
            if let PendingReply::Read(responder, _) = waiting {
                responder.send(Err(failure));
            }
            return;
        }
        let caller = self.caller(waiting);
        let input = Input::Read(effect::Read {
            caller,
            keys,
            freshness,
            deadline,
        });
        self.step(shard, input);
    }

    fn read_answered(
        &mut self,
        shard: ShardId,
        caller: Caller,
        answer: Result<ReadAnswer, Failure>,
        as_primary: bool,
    ) {
        let Some(PendingReply::Read(responder, asked)) = self.waiting.remove(&caller.0) else {
            return;
        };
        // The lease is checked again after the values were read.
        let checked = match (&answer, self.copies.get(shard)) {
            (Ok(_), Some(replica)) if as_primary => {
                self.with_context(|context| replica.check_primary(context))
            }
            _ => Ok(()),
        };
        let answer = checked.and(answer);
        self.environment.counts.reads.note(asked, &answer);
        responder.send(answer);
    }

    fn view(&self, shard: ShardId, level: Option<ReadLevel>) -> Result<ShardView, Failure> {
        let replica = self.replica(shard)?;
        self.with_context(|context| match level {
            Some(ReadLevel::Primary) => replica.check_primary(context),
            Some(ReadLevel::Any) => replica.check_readable(),
            None => replica.check_contents(),
        })?;
        Ok(ShardView {
            log: replica.log_view(),
            report: replica.report(),
        })
    }

    fn dedup(&self, shard: ShardId, id: RequestId) -> Result<DedupLookup, Failure> {
        let replica = self.replica(shard)?;
        let known = self.with_context(|context| {
            Ok(match replica.durable_dedup(context, id)? {
                Some(entry) => DedupLookup::Entry(Box::new(entry)),
                None if replica.is_forgotten(context, id)? => DedupLookup::Forgotten,
                None => DedupLookup::Nothing,
            })
        });
        known.map_err(|error| {
            let reason = match error {
                StoreError::Io(_) => Reason::StorageFailed,
                StoreError::Corrupt(_) => Reason::StorageCorrupt,
            };
            Failure::new(reason, Applied::No, error.to_string())
        })
    }

    fn follow(&mut self, shard: ShardId) -> Result<watch::Receiver<LogView>, Failure> {
        let view = self.replica(shard)?.log_view();
        let sender = self
            .followers
            .entry(shard)
            .or_insert_with(|| watch::Sender::new(view.clone()));
        sender.send_if_modified(|known| std::mem::replace(known, view.clone()) != view);
        Ok(sender.subscribe())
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

    fn stored(&mut self, report: StoreReport) {
        match report {
            StoreReport::Persisted(upto) => {
                for (shard, number) in upto {
                    self.traced.synced(shard, number);
                    match number < FIRST_RESTORED {
                        true => drop(self.step(shard, Input::Persisted { number })),
                        false => self.restored(shard, number),
                    }
                }
            }
            StoreReport::State(state) => {
                let mut control = lock(&self.environment.control);
                match &state {
                    State::Writing => control.set_condition(condition(&self.environment.database)),
                    State::Full => control.set_condition(control::Condition::StoreUnwell),
                    State::Failed(failure) => {
                        if control.fail_store() {
                            tracing::error!(%failure, "the store takes no writes any more: until its restart this node is no primary, and only answers reads");
                        }
                    }
                }
                drop(control);
                self.environment.urgent.notify_one();
                self.store = state;
                if let Some(failure) = self.refuses_restored(false) {
                    // What was submitted may yet be written; whoever begins anew has it removed before.
                    for reply in std::mem::take(&mut self.restoring).into_values() {
                        drop(reply.send(Err(failure.clone())));
                    }
                }
            }
            StoreReport::Room => {}
        }
    }

    fn restore(
        &mut self,
        shard: ShardId,
        changes: Vec<StoreChange>,
        reply: oneshot::Sender<Result<(), Failure>>,
    ) {
        let in_use = || Failure::no(Reason::NotAllowed, "the shard is in use on this node");
        let only_removes = changes.iter().all(|change| {
            matches!(
                change,
                StoreChange::DropCopy | StoreChange::DropOrphan { .. }
            )
        });
        let refused = self.refuses_restored(only_removes).or_else(|| {
            let closed = self.copies.close(shard, &mut self.out.notices);
            (!closed).then(in_use)
        });
        if let Some(failure) = refused {
            drop(reply.send(Err(failure)));
            return;
        }
        self.give_notices();
        self.last_restored += 1;
        let number = FIRST_RESTORED + self.last_restored;
        self.restoring.insert((shard, number), reply);
        self.batches.push(Batch {
            shard,
            number,
            changes,
        });
        self.awaited = true;
    }

    /// Why the store takes nothing of a restored shard now. What only removes makes room on a full disk.
    fn refuses_restored(&self, only_removes: bool) -> Option<Failure> {
        match &self.store {
            State::Failed(failure) => Some(Failure::no(failure.reason, failure.message.clone())),
            State::Full if !only_removes => {
                Some(Failure::no(Reason::StorageFull, "the node's disk is full"))
            }
            State::Full | State::Writing => None,
        }
    }

    fn restored(&mut self, shard: ShardId, upto: u64) {
        let durable = (shard, FIRST_RESTORED)..=(shard, upto);
        let durable: Vec<_> = self.restoring.range(durable).map(|(at, _)| *at).collect();
        for at in durable {
            if let Some(reply) = self.restoring.remove(&at) {
                drop(reply.send(Ok(())));
            }
        }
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
                tracing::warn!(%shard, %error, "a copy that could not go on cannot be opened; it is tried again");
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

    /// One step of one replica, and what it came to. False: there is no copy of the shard.
    fn step(&mut self, shard: ShardId, input: Input) -> bool {
        // A copy takes in what it gathered with a tick or a pulse, and a primary writes what was committed, and answered, when it
        // hears of that from a copy or its disk: nobody waits for either.
        let awaited = match &input {
            Input::Tick => false,
            Input::Persisted { .. } => self.copies.claim(shard).is_none(),
            Input::Message { message, .. } => {
                !matches!(message, Message::Pulse(_) | Message::Ack(_))
            }
            _ => true,
        };
        let lease = ControlLease(&self.environment.control);
        let context = context(&self.environment, &lease);
        let here = self.copies.step(&context, shard, input, &mut self.out);
        self.give_notices();
        let mut effects = std::mem::take(&mut self.out.effects);
        for effect in effects.drain(..) {
            self.awaited |= awaited && matches!(effect, Effect::Persist(_));
            self.carry_out(shard, effect);
        }
        self.out.effects = effects;
        here
    }

    fn give_notices(&mut self) {
        if self.out.notices.is_empty() {
            return;
        }
        for notice in &self.out.notices {
            match notice {
                Notice::Claim(shard, _) => self.environment.database.serves(*shard, true),
                Notice::GiveUp(shard) => self.environment.database.serves(*shard, false),
                _ => {}
            }
        }
        let mut control = lock(&self.environment.control);
        for notice in self.out.notices.drain(..) {
            notice.give(&mut control);
        }
        if control.is_urgent() {
            self.environment.urgent.notify_one();
        }
    }

    fn carry_out(&mut self, shard: ShardId, effect: Effect) {
        match effect {
            Effect::Persist(batch) => {
                self.traced.stored(&batch);
                self.batches.push(batch);
            }
            Effect::Send { to, message } => {
                let awaited = match &message {
                    Message::Ack(ack) => ack.beacon.is_none() && self.hurried.contains(&shard),
                    message => !message.may_wait(),
                };
                self.traced.sent(shard, to, &message);
                self.environment.peers.send(to, shard, message, awaited);
            }
            Effect::Reply { caller, answer } => {
                if let Some(PendingReply::Write(responder, site, began)) =
                    self.waiting.remove(&caller.0)
                {
                    let usage = &self.environment.counts.usage;
                    usage.answered(shard, began, answer.is_ok());
                    if let (Some(site), Ok(answer)) = (site, &answer)
                        && !answer.duplicate
                    {
                        self.copies.wrote(shard, &site, self.now);
                    }
                    responder.send(answer);
                }
            }
            Effect::Sealed { caller, answer } => {
                if let Some(PendingReply::Seal(reply)) = self.waiting.remove(&caller.0) {
                    let _ = reply.send(answer);
                }
            }
            Effect::Reconciled(how) => self.environment.counts.orphans.note(shard, how),
            Effect::Differs { pair, what } => {
                self.environment.counts.mismatches.note(shard, pair, &what)
            }
            Effect::Scrubbed { caller, answer } => {
                if let Some(PendingReply::Scrub(reply)) = self.waiting.remove(&caller.0) {
                    let _ = reply.send(answer);
                }
            }
            Effect::SubscriberAnswered { caller, answer } => {
                if let Some(PendingReply::Subscriber(reply)) = self.waiting.remove(&caller.0) {
                    let _ = reply.send(answer);
                }
            }
            Effect::Broken(error) => (self.environment.broken)(shard, &error),
            Effect::Ask(_) | Effect::Unask(_) => unreachable!("it became a notice"),
            Effect::Read {
                caller,
                answer,
                as_primary,
            } => self.read_answered(shard, caller, answer, as_primary),
            Effect::Dropped { pair, request } => tracing::info!(
                %shard, %pair, %request,
                "a record that was cut off and never acknowledged is dropped"
            ),
        }
    }

    /// Hands all batches of the turn to the writer, and tells followers of logs.
    fn flush(&mut self) {
        if !self.batches.is_empty() {
            let batches = std::mem::take(&mut self.batches);
            let submitted = match std::mem::take(&mut self.awaited) {
                true => self.submitter.submit(batches),
                false => self.submitter.submit_in_background(batches),
            };
            if let Err(failure) = submitted {
                self.store = State::Failed(failure);
            }
        }
        self.followers.retain(|_, sender| !sender.is_closed());
        for (shard, sender) in &self.followers {
            if let Some(replica) = self.copies.get(*shard) {
                let visible = replica.report().applied;
                sender.send_if_modified(|known| {
                    let moved = known.durable != visible;
                    if moved {
                        *known = replica.log_view();
                    }
                    moved
                });
            }
        }
    }
}
