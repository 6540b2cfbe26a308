//! Turns the commands in a data thread's mailbox into steps of its replicas.

use super::restore::RESTORE_BASE;
use super::{Driver, PendingReply, no_replica};
use crate::shard::PrimaryState;
use crate::shard::admission::LARGE_WRITE_BYTES;
use crate::shard::command::{ClientWrite, Command};
use crate::shard::environment::{condition, context};
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::control::message as control;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::{self, Input, SealedReplica, SubscriberCall};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Stored;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::clock;
use understudy_store::storage::{Report as StoreReport, State};

impl Driver {
    pub(super) fn handle(&mut self, command: Command) {
        match command {
            Command::Assign { shard, assignment } => self.assign(shard, *assignment),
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
            Command::Seal {
                claim,
                grace,
                reply,
            } => self.seal(claim, grace, reply),
            Command::HandOver {
                hand_over,
                deadline,
                reply,
            } => self.hand_over(&hand_over, deadline, reply),
            Command::Delete { shard, revision } => {
                self.step(shard, Input::Delete { revision });
            }
            Command::Corrupt { shard, what } => drop(self.step(shard, Input::Corrupt(what))),
            Command::View {
                shard,
                level,
                reply,
            } => drop(reply.send(self.view(shard, level))),
            Command::Views {
                shards,
                level,
                reply,
            } => {
                let views = shards.iter().map(|shard| self.view(*shard, Some(level)));
                drop(reply.send(views.collect()));
            }
            Command::Dedup { shard, id, reply } => drop(reply.send(self.dedup(shard, id))),
            Command::RaiseClock {
                shard,
                at_least_ms,
                reply,
            } => {
                let context = context(&self.environment, clock::now(), self.wall_ms);
                let raised = self.replicas.raise_clock(&context, shard, at_least_ms);
                drop(reply.send(raised.unwrap_or_else(|| Err(no_replica(shard)))));
            }
            Command::Tail { shard, reply } => {
                let committed = self
                    .replicas
                    .get(shard)
                    .and_then(|replica| replica.committed());
                drop(reply.send(committed.and_then(|at| self.tails.open(shard, at))));
            }
            Command::Scout { shard, feed } => self.scout_feeds.add(shard, feed),
            Command::Follow { shard, reply } => drop(reply.send(self.follow(shard))),
            Command::Reports { reply } => {
                let reports = self.replicas.iter();
                let reports = reports.map(|(shard, replica)| (shard, replica.report()));
                drop(reply.send(reports.collect()));
            }
            Command::Primaries { reply } => {
                let context = context(&self.environment, self.now, self.wall_ms);
                let replicas = self.replicas.iter();
                let primaries = replicas.filter(|(_, replica)| replica.primary_epoch().is_some());
                let states = primaries.map(|(shard, replica)| PrimaryState {
                    shard,
                    generation: replica.meta().live.generation,
                    applied: replica.report().applied,
                    lag: replica.lag(),
                    held_log: replica.held_log(),
                    transactions: replica.transactions(&context),
                    log_readers: self.log_watchers.readers(shard),
                });
                drop(reply.send(states.collect()));
            }
            Command::AheadOfReplicas { reply } => {
                let now = clock::now();
                let copies = self.replicas.iter();
                let ahead = copies.filter(|(_, replica)| replica.is_ahead_of_replicas(now));
                let _ = reply.send(ahead.count());
            }
            Command::Scrub {
                shard,
                after,
                bytes_max,
                primary_wins,
                deadline,
                reply,
            } => {
                let caller = self.register_caller(PendingReply::Scrub(reply));
                let input = Input::Scrub(effect::ScrubPage {
                    caller,
                    after,
                    bytes_max,
                    primary_wins,
                    deadline,
                });
                if !self.step(shard, input) {
                    self.pending.remove(&caller.0);
                }
            }
            Command::Subscriber {
                shard,
                request,
                reply,
            } => {
                if let Some(failure) = self.no_replica_failure(shard) {
                    return drop(reply.send(Err(failure)));
                }
                let caller = self.register_caller(PendingReply::Subscriber(reply));
                let call = SubscriberCall { caller, request };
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

    fn assign(&mut self, shard: ShardId, assignment: Assignment) {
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

    fn seal(
        &mut self,
        claim: control::Claim,
        grace: Option<CoreDuration>,
        reply: oneshot::Sender<SealedReplica>,
    ) {
        let caller = self.register_caller(PendingReply::Seal(reply));
        let input = Input::Seal(effect::Seal {
            caller,
            epoch: claim.epoch,
            hand_over: None,
            grace,
        });
        if !self.step(claim.shard, input) {
            self.pending.remove(&caller.0);
        }
    }

    fn hand_over(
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
