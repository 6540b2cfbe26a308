//! Turns the commands in a data thread's mailbox into steps of its replicas.

use super::restore::RESTORE_BASE;
use super::{Driver, PendingReply, no_replica};
use crate::shard::admission::LARGE_WRITE_BYTES;
use crate::shard::command::{ClientWrite, Command};
use crate::shard::environment::{condition, context};
use crate::shard::scout_feeds::ScoutFeed;
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{Epoch, NodeId, Revision, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::control::message as control;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::{self, Caller, Input, SealedReplica, SubscriberCall};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::subscriber_call::{SubscriberReply, SubscriberRequest};
use understudy_protocol::store::Stored;
use understudy_protocol::time::Instant;
use understudy_runtime::clock;
use understudy_store::storage::{Report as StoreReport, State};

impl Driver {
    pub(super) fn handle(&mut self, command: Command) {
        match command {
            Command::Write {
                shard,
                mut write,
                admitted_bytes,
                mut responder,
            } => {
                self.environment.admission.release(admitted_bytes);
                self.traced.set_current(responder.on_dequeued());
                let pending = PendingReply::Write(responder, write.site.take(), self.now);
                self.write(shard, write, pending);
                self.traced.set_current(None);
            }
            Command::Read {
                shard,
                keys,
                mode,
                responder,
            } => self.on_read(shard, keys, mode, responder),
            Command::Messages { .. } | Command::Loaded(_) => {
                unreachable!("the event loop handles the commands that may take several slices")
            }
            Command::Corrupt { shard, what } => drop(self.step(shard, Input::Corrupt(what))),
            Command::Dedup { shard, id, reply } => drop(reply.send(self.dedup(shard, id))),
            Command::Run(call) => call(self),
            Command::StoreReport(report) => self.on_store_report(report),
            Command::Stop => {}
        }
    }

    pub(super) fn on_message(&mut self, shard: ShardId, from: NodeId, message: Message) {
        if let Message::Records(records) = &message {
            if records.may_wait {
                self.urgent_acks.remove(&shard);
            } else if self.replicas.get(shard).is_some() {
                self.urgent_acks.insert(shard);
            }
        }
        self.traced.on_received(shard, from, &message);
        self.step(shard, Input::Message { from, message });
    }

    pub fn assign(&mut self, shard: ShardId, assignment: Assignment) {
        if assignment.is_deleted() {
            self.urgent_acks.remove(&shard);
        }
        if self.replicas.must_open(shard, &assignment)
            && let Err(error) = self.open(shard)
        {
            (self.environment.on_broken)(shard, &error);
            return;
        }
        self.now = clock::now();
        self.step(shard, Input::Assignment(Box::new(assignment)));
    }

    pub fn delete(&mut self, shard: ShardId, revision: Revision) {
        self.step(shard, Input::Delete { revision });
    }

    pub fn add_scout(&mut self, shard: ShardId, feed: ScoutFeed) {
        self.scout_feeds.add(shard, feed);
    }

    pub fn raise_clock(
        &mut self,
        shard: ShardId,
        at_least_ms: u64,
    ) -> Result<(Epoch, u64), Failure> {
        let context = context(&self.environment, clock::now(), self.wall_ms);
        let raised = self.replicas.raise_clock(&context, shard, at_least_ms);
        raised.unwrap_or_else(|| Err(no_replica(shard)))
    }

    /// Steps a replica with an input whose response goes to `reply`. The reply is dropped if there is no such replica.
    pub fn start(
        &mut self,
        shard: ShardId,
        reply: PendingReply,
        input: impl FnOnce(Caller) -> Input,
    ) {
        let caller = self.register_caller(reply);
        if !self.step(shard, input(caller)) {
            self.pending.remove(&caller.0);
        }
    }

    pub fn on_subscriber(
        &mut self,
        shard: ShardId,
        request: SubscriberRequest,
        reply: oneshot::Sender<Result<SubscriberReply, Failure>>,
    ) {
        if let Some(failure) = self.no_replica_failure(shard) {
            return drop(reply.send(Err(failure)));
        }
        let input = |caller| Input::Subscriber(SubscriberCall { caller, request });
        self.start(shard, PendingReply::Subscriber(reply), input);
    }

    /// The reply is dropped if the hand-over is not meant for this process.
    pub fn hand_over(
        &mut self,
        hand_over: &control::HandOver,
        deadline: Instant,
        reply: oneshot::Sender<SealedReplica>,
    ) {
        let caller = self.register_caller(PendingReply::Seal(reply));
        match self.replicas.hand_over(hand_over, caller, deadline) {
            Some(input) => drop(self.step(hand_over.shard, input)),
            None => drop(self.pending.remove(&caller.0)),
        }
    }

    fn write(&mut self, shard: ShardId, write: ClientWrite, pending: PendingReply) {
        let refusal = match &self.store_state {
            State::Failed(failure) => Some(Failure::no(failure.reason, failure.message.clone())),
            // The replica decides which writes a full disk still accepts.
            State::Writing | State::Full if self.submitter.has_capacity() => None,
            State::Writing | State::Full => Some(Failure::no(
                Reason::Overloaded,
                "too many writes are queued for the disk; retry",
            )),
        };
        if let Some(failure) = refusal {
            if let PendingReply::Write(responder, ..) = pending {
                responder.send(Err(failure));
            }
            return;
        }
        // Half of the limit is reserved for other writes.
        let limit = self.environment.settings.steps.pending_bytes;
        let lent = write.is_bulk.then(|| self.share_pending_bytes());
        let lent = lent.filter(|lent| {
            self.replicas.pending_bytes() + lent > limit / 8
                && !self.is_small(shard, &write.request)
        });
        if let Some(lent) = lent {
            self.replicas.set_lent_bytes(lent + limit / 2);
        }
        let caller = self.register_caller(pending);
        let input = Input::Write(effect::Write {
            caller,
            request: write.request,
            copies: write.copies,
            deadline: write.deadline,
            consent: write.consent,
        });
        let has_replica = self.step(shard, input);
        if lent.is_some() {
            self.share_pending_bytes();
        }
        if !has_replica
            && let Some(PendingReply::Write(responder, ..)) = self.pending.remove(&caller.0)
        {
            responder.send(Err(no_replica(shard)));
        }
    }

    /// Whether the request and the objects that it reads are known to be small. Behind a proxy, a heavy client stands for light ones too.
    fn is_small(&self, shard: ShardId, request: &Request) -> bool {
        let mut gets = request.ops.iter().filter(|op| matches!(op, Op::Get { .. }));
        let room = LARGE_WRITE_BYTES.checked_sub(request.size());
        let room = room.and_then(|room| {
            let generation = self.replicas.get(shard)?.meta().live.generation;
            gets.try_fold(room, |room, op| {
                let object = self
                    .environment
                    .database
                    .object(shard, generation, op.key());
                room.checked_sub(object.ok()??.size())
            })
        });
        room.is_some()
    }

    fn on_store_report(&mut self, report: StoreReport) {
        match report {
            StoreReport::Persisted(upto) => {
                for (shard, batch_number) in upto {
                    // Each step may send responses, so each checks its lease against a new reading.
                    self.now = clock::now();
                    self.traced.on_synced(shard, batch_number);
                    match batch_number < RESTORE_BASE {
                        true => drop(self.step(
                            shard,
                            Input::Persisted {
                                number: batch_number,
                            },
                        )),
                        false => self.on_restore_persisted(shard, batch_number),
                    }
                }
            }
            StoreReport::State(state) => {
                let mut control = self.environment.control.lock();
                match &state {
                    State::Writing => {
                        control.set_store_condition(condition(&self.environment.database))
                    }
                    State::Full => control.set_store_condition(control::Condition::StoreUnwell),
                    State::Failed(failure) => {
                        if control.fail_store() {
                            tracing::error!(%failure, "the store has failed and accepts no more writes; until it is restarted, this node cannot be primary and only serves reads");
                        }
                    }
                }
                drop(control);
                self.environment.wake_heartbeat.notify_one();
                self.store_state = state;
                if let Some(failure) = self.restore_refusal(false) {
                    // Submitted batches may still be written. A restarted restore removes them first.
                    for reply in std::mem::take(&mut self.restoring).into_values() {
                        drop(reply.send(Err(failure.clone())));
                    }
                }
            }
            StoreReport::Capacity => {}
        }
    }
}
