//! The interface to a node's shards. Each shard lives on one data thread, and all its commands go through that thread's
//! mailbox.
//!
//! `ShardHost` only queues commands, and the replicas decide. A write that has reached the mailbox completes even if
//! its call is cancelled.

use super::admission::Admission;
use super::command::{ClientWrite, Command, DedupLookup, PrimaryState, ReadMode, ShardView};
use super::delivery::Delivery;
use super::driver::{Driver, PendingReply, no_replica};
use super::environment::Environment;
use super::mailbox::Mailbox;
use super::responder::{ReadResponder, Responder};
use super::rounds::Rounds;
use super::scout_feeds::ScoutFeed;
use super::scouts::{Scout, Scouts, Waiter};
use super::tail::Tail;
use super::threads::{Group, ShardThreads};
use crate::data_threads::DataThread;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SHARD_MAILBOX_MAX;
use understudy_proto::{Epoch, LogPosition, RequestId, Revision, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::control::message::{Claim, HandOver};
use understudy_protocol::shard::effect::{self, Input, Report, SealedReplica};
use understudy_protocol::shard::subscriber_call::{
    DistributionReport, SubscriberReply, SubscriberRequest,
};
use understudy_protocol::shard::{LogView, ReadLevel, ScrubbedPage};
use understudy_protocol::store::{StoreChange, StoreError};
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;
use understudy_store::panics::Panics;
use understudy_store::storage::Writer;

/// The time that the comparison of one page of objects (a scrub) may take beyond the replicas' deadline.
const SCRUB_GRACE: std::time::Duration = std::time::Duration::from_secs(1);

/// The data threads of one node.
pub struct ShardHost {
    threads: Vec<ShardThread>,
    thread_of: Arc<ShardThreads>,
    panics: Panics,
    scouts: Scouts,
    pub admission: Arc<Admission>,
}

/// One data thread, and the mailbox for the commands of its shards.
struct ShardThread {
    mailbox: Arc<Mailbox<Command>>,
    /// The time at which the thread last made progress, in microseconds on the node's clock.
    progress: Arc<AtomicU64>,
    runtime: Handle,
    handle: Mutex<Option<JoinHandle<()>>>,
}

impl ShardHost {
    /// Opens every shard in the store, and starts the threads.
    pub fn start(
        data_threads: Vec<DataThread>,
        environment: Environment,
        writer: &Writer,
    ) -> Result<ShardHost, StoreError> {
        let stored = environment.database.shards()?;
        let count = data_threads.len();
        let thread_of = Arc::new(ShardThreads::new(count));
        let mut started = Vec::with_capacity(count);
        let panics = Panics::default();
        let mailboxes = Vec::from_iter((0..count).map(|_| Arc::new(Mailbox::new())));
        let rounds = Arc::new(Rounds::new(mailboxes.clone()));
        for (index, data_thread) in data_threads.into_iter().enumerate() {
            let mailbox = mailboxes[index].clone();
            let progress = Arc::new(AtomicU64::new(0));
            let mut driver = Driver::new(
                environment.clone(),
                writer,
                mailbox.clone(),
                Delivery::new(thread_of.clone(), mailboxes.clone()),
                rounds.clone(),
                progress.clone(),
            );
            for shard in stored
                .iter()
                .filter(|shard| thread_of.pin(**shard) == index)
            {
                match driver.open(*shard) {
                    // This replica is known to be damaged. The other shards are still served.
                    Err(_) if environment.damaged.contains_key(shard) => {}
                    opened => opened?,
                }
            }
            let (panic_guard, runtime) = (panics.watch(), data_thread.handle());
            let handle = std::thread::Builder::new()
                .name(format!("data-{index}"))
                .spawn(move || {
                    let _guard = panic_guard;
                    data_thread.run(index, driver.run());
                })
                .map_err(|error| StoreError::Io(format!("cannot start a data thread: {error}")))?;
            started.push(ShardThread {
                mailbox,
                progress,
                runtime,
                handle: Mutex::new(Some(handle)),
            });
        }
        Ok(ShardHost {
            threads: started,
            thread_of,
            panics,
            scouts: Scouts::default(),
            admission: environment.admission,
        })
    }

    /// Whether a thread has panicked, so that its shards are no longer served.
    pub fn panicked(&self) -> bool {
        self.panics.happened()
    }

    /// Returns the runtime handles of the threads.
    pub fn runtimes(&self) -> Vec<Handle> {
        let threads = self.threads.iter();
        threads.map(|thread| thread.runtime.clone()).collect()
    }

    /// Returns the index of the shard's thread in [`ShardHost::runtimes`].
    pub fn thread_index(&self, shard: ShardId) -> usize {
        self.thread_of.of(shard)
    }

    fn mailbox(&self, shard: ShardId) -> &Mailbox<Command> {
        &self.threads[self.thread_of.of(shard)].mailbox
    }

    /// Returns a function that passes the error of a read to the replica, if the error shows corruption.
    pub fn corruption_reporter(&self, shard: ShardId) -> impl Fn(&StoreError) + Send + use<> {
        let mailbox = self.threads[self.thread_of.of(shard)].mailbox.clone();
        move |error| {
            if let StoreError::Corrupt(what) = error.clone() {
                mailbox.push(Command::Corrupt { shard, what });
            }
        }
    }

    /// Returns the time at which the slowest thread last made progress.
    pub fn last_progress(&self) -> Instant {
        Instant(
            self.threads
                .iter()
                .map(|thread| thread.progress.load(Relaxed))
                .min()
                .unwrap_or(0),
        )
    }

    /// Queues a client's write. `responder` receives the result.
    pub fn write(&self, shard: ShardId, write: ClientWrite, responder: Responder) {
        let admitted_bytes = match self.admission.admit_write(&write) {
            Ok(bytes) => bytes,
            Err(failure) => return responder.send(Err(failure)),
        };
        let command = Command::Write {
            shard,
            write,
            admitted_bytes,
            responder,
        };
        let mailbox = self.mailbox(shard);
        mailbox.mark_busy();
        if let Err(Command::Write { responder, .. }) =
            mailbox.push_bounded(command, SHARD_MAILBOX_MAX)
        {
            self.admission.release(admitted_bytes);
            responder.send(Err(overloaded()));
        }
    }

    pub fn read(&self, shard: ShardId, keys: Vec<Bytes>, mode: ReadMode, responder: ReadResponder) {
        let command = Command::Read {
            shard,
            keys,
            mode,
            responder,
        };
        if let Err(Command::Read { responder, .. }) =
            self.mailbox(shard).push_bounded(command, SHARD_MAILBOX_MAX)
        {
            responder.send(Err(overloaded()));
        }
    }

    /// Checks that the replica can be read at that level, and returns the state of its log.
    pub async fn view(&self, shard: ShardId, level: ReadLevel) -> Result<ShardView, Failure> {
        let view = move |driver: &mut Driver| driver.view(shard, Some(level));
        self.query(shard, view).await?
    }

    /// Like `view` for each of the shards, in their order, with one command per thread.
    pub async fn views(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        level: ReadLevel,
    ) -> Result<Vec<Result<ShardView, Failure>>, Failure> {
        let (mut batches, mut order) = (Vec::<Vec<ShardId>>::new(), Vec::new());
        let mut batch_of = rustc_hash::FxHashMap::default();
        for shard in shards {
            let thread = std::ptr::from_ref(self.mailbox(shard)).addr();
            let batch = *batch_of.entry(thread).or_insert(batches.len());
            batches.resize_with(batch_of.len(), Vec::new);
            batches[batch].push(shard);
            order.push(batch);
        }
        let calls = batches.into_iter().map(|shards| {
            self.query(shards[0], move |driver| {
                Vec::from_iter(shards.iter().map(|shard| driver.view(*shard, Some(level))))
            })
        });
        let views = futures::future::try_join_all(calls).await?;
        let mut views = Vec::from_iter(views.into_iter().map(Vec::into_iter));
        let next = |batch: usize| views[batch].next().expect("each shard has a view");
        Ok(order.into_iter().map(next).collect())
    }

    /// Like `view`, but also for a joining replica that is not readable yet. The operator may still choose to promote
    /// it.
    pub async fn view_contents(&self, shard: ShardId) -> Result<ShardView, Failure> {
        let view = move |driver: &mut Driver| driver.view(shard, None);
        self.query(shard, view).await?
    }

    /// Looks up a request in the replica's durable dedup table, whatever the replica's role.
    pub async fn dedup(&self, shard: ShardId, id: RequestId) -> Result<DedupLookup, Failure> {
        self.call(shard, |reply| Command::Dedup { shard, id, reply })
            .await?
    }

    /// Gives all later records of the local primary at least the time `at_least_ms`, unless that is 0. Returns the primary's
    /// epoch and its record time.
    pub async fn raise_clock(
        &self,
        shard: ShardId,
        at_least_ms: u64,
    ) -> Result<(Epoch, u64), Failure> {
        let raise = move |driver: &mut Driver| driver.raise_clock(shard, at_least_ms);
        self.query(shard, raise).await?
    }

    /// Subscribes to the durable end of the replica's log.
    pub async fn follow(&self, shard: ShardId) -> Result<watch::Receiver<LogView>, Failure> {
        self.query(shard, move |driver| driver.follow(shard))
            .await?
    }

    /// Makes the waiter wait for a matching record after `at`. The waiter is also woken if this node is no longer the primary.
    pub fn add_waiter(&self, shard: ShardId, at: LogPosition, waiter: &Waiter) -> Arc<Scout> {
        let scout = self.scouts.get_or_start(shard, at, |scout| {
            let feed = ScoutFeed::new(scout);
            let add = Command::run(move |driver| driver.add_scout(shard, feed));
            self.mailbox(shard).push(add);
        });
        scout.add_waiter(at, waiter);
        scout
    }

    /// Opens a tail of the replica's log. Returns `None` if the shard is not `in_sync`, or there are too many tails.
    pub async fn tail(&self, shard: ShardId) -> Result<Option<Arc<Tail>>, Failure> {
        self.query(shard, move |driver| driver.tail(shard)).await
    }

    /// Passes a subscriber's message to the local primary of a distribution.
    pub async fn subscriber(
        &self,
        shard: ShardId,
        request: SubscriberRequest,
    ) -> Result<SubscriberReply, Failure> {
        let call = |reply| Command::run(move |driver| driver.on_subscriber(shard, request, reply));
        self.call(shard, call).await?
    }

    /// Returns the subscribers, and the updates that wait for their consent, from the local primary of a distribution.
    pub async fn distribution(&self, shard: ShardId) -> Result<DistributionReport, Failure> {
        self.query(shard, move |driver| driver.distribution(shard))
            .await?
    }

    /// Compares a page of objects with the other replicas. A replica that does not respond in time counts as not
    /// compared.
    pub async fn scrub(
        &self,
        shard: ShardId,
        after: Option<Bytes>,
        bytes_max: usize,
        primary_wins: bool,
        timeout: std::time::Duration,
    ) -> Result<ScrubbedPage, Failure> {
        let (reply, response) = oneshot::channel();
        let deadline = clock::now() + Duration(timeout.as_micros() as u64);
        self.mailbox(shard).push(Command::run(move |driver| {
            driver.start(shard, PendingReply::Scrub(reply), |caller| {
                Input::Scrub(effect::ScrubPage {
                    caller,
                    after,
                    bytes_max,
                    primary_wins,
                    deadline,
                })
            });
        }));
        // The timeout slightly exceeds the replicas' deadline. A page that never completes must not block the scrubs of
        // other shards.
        let response = tokio::time::timeout(timeout + SCRUB_GRACE, response).await;
        let timed_out = |_| {
            Failure::no(
                Reason::DeadlinePassed,
                "the shard's thread did not finish the comparison in time",
            )
        };
        response
            .map_err(timed_out)?
            .map_err(|_| no_replica(shard))?
    }

    /// Returns the status report of every local replica.
    pub async fn reports(&self) -> Vec<(ShardId, Report)> {
        let reports = self.query_all(Driver::reports).await;
        let mut all = Vec::from_iter(reports.into_iter().flatten());
        all.sort_by_key(|(shard, _)| *shard);
        all
    }

    /// Returns the state of every local primary.
    pub async fn primaries(&self) -> Vec<PrimaryState> {
        self.query_all(Driver::primaries).await.concat()
    }

    /// Counts the local primaries with records that a following replica still lacks.
    pub async fn ahead_of_replicas(&self) -> usize {
        self.query_all(Driver::ahead_of_replicas).await.iter().sum()
    }

    /// Passes a new assignment to the shard's thread. `group` is `None` if the assignment needs no replica on this node.
    pub fn assign(&self, shard: ShardId, assignment: Assignment, group: Option<Group>) {
        let thread = &self.threads[self.thread_of.assign(shard, group)];
        let assign = Command::run(move |driver| driver.assign(shard, assignment));
        thread.mailbox.push(assign);
    }

    pub fn delete(&self, shard: ShardId, revision: Revision) {
        let delete = Command::run(move |driver| driver.delete(shard, revision));
        self.mailbox(shard).push(delete);
    }

    pub fn new_delivery(&self) -> Delivery {
        let mailboxes = self.threads.iter().map(|thread| thread.mailbox.clone());
        Delivery::new(self.thread_of.clone(), mailboxes.collect())
    }

    /// Seals a replica against earlier epochs. Returns `None` if the node has no such replica.
    ///
    /// `grace` is the time that a restarted replica waits before it can be sealed, because it has forgotten which leases it
    /// granted as a witness.
    pub async fn seal(&self, claim: Claim, grace: Option<Duration>) -> Option<SealedReplica> {
        let input = move |caller| {
            Input::Seal(effect::Seal {
                caller,
                epoch: claim.epoch,
                hand_over: None,
                grace,
            })
        };
        let seal = |reply| {
            Command::run(move |driver| driver.start(claim.shard, PendingReply::Seal(reply), input))
        };
        self.call(claim.shard, seal).await.ok()
    }

    /// Hands over the primary role. Returns `None` if the hand-over is not, or no longer, meant for this process.
    pub async fn hand_over(&self, hand_over: HandOver, deadline: Instant) -> Option<SealedReplica> {
        let call =
            |reply| Command::run(move |driver| driver.hand_over(&hand_over, deadline, reply));
        self.call(hand_over.shard, call).await.ok()
    }

    /// Atomically changes the stored data of a shard that is not assigned to this node. The changes are durable on return.
    pub async fn restore(&self, shard: ShardId, changes: Vec<StoreChange>) -> Result<(), Failure> {
        self.thread_of.pin(shard);
        let restore = |reply| Command::run(move |driver| driver.restore(shard, changes, reply));
        self.call(shard, restore).await?
    }

    /// Runs `query` on the shard's thread, and returns its result.
    async fn query<T: Send + 'static>(
        &self,
        shard: ShardId,
        query: impl FnOnce(&mut Driver) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let run =
            |reply: oneshot::Sender<T>| Command::run(move |driver| drop(reply.send(query(driver))));
        self.call(shard, run).await
    }

    /// Runs `query` on one thread after another. A thread that has stopped gives no result.
    async fn query_all<T: Send + 'static>(&self, query: fn(&Driver) -> T) -> Vec<T> {
        let mut results = Vec::new();
        for thread in &self.threads {
            let (reply, response) = oneshot::channel();
            let run = Command::run(move |driver| drop(reply.send(query(driver))));
            thread.mailbox.push(run);
            results.extend(response.await.ok());
        }
        results
    }

    async fn call<T>(
        &self,
        shard: ShardId,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, Failure> {
        let (reply, response) = oneshot::channel();
        self.mailbox(shard).push(command(reply));
        response
            .await
            .map_err(|_| Failure::unknown(Reason::Stopping, "this node is stopping; ask another"))
    }

    /// Stops the threads and their connections, after the queued commands are handled. Later commands get no response.
    pub fn stop(&self) {
        for thread in &self.threads {
            thread.mailbox.push(Command::Stop);
        }
        for thread in &self.threads {
            let handle = thread.handle.lock().take();
            // The last reference to this host may be dropped on a data thread, which cannot join itself.
            if let Some(handle) =
                handle.filter(|it| it.thread().id() != std::thread::current().id())
            {
                // A panic on that thread was already logged.
                let _ = handle.join();
            }
        }
    }
}

impl Drop for ShardHost {
    fn drop(&mut self) {
        self.stop();
    }
}

fn overloaded() -> Failure {
    Failure::no(
        Reason::Overloaded,
        "too many requests are queued for this shard; retry later",
    )
}
