//! What arrives in the mailbox of a data thread becomes a step of one of its copies.

use super::restore::FIRST_RESTORED;
use super::{Driver, PendingReply};
use crate::shard::command::{ClientWrite, Command, ReadMode};
use crate::shard::counts::ReadKind;
use crate::shard::environment::{condition, lock};
use tokio::sync::oneshot;
use understudy_ports::clock;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::control::message as control;
use understudy_protocol::shard::effect::{self, Input, SealedCopy, SubscriberCall};
use understudy_protocol::shard::message::Message;
use understudy_protocol::time::{Duration as Length, Instant};
use understudy_store::storage::{Report as StoreReport, State};

impl Driver {
    pub(super) fn handle(&mut self, command: Command) {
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
        if row.is_of_nobody() {
            self.hurried.remove(&shard);
        }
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
                    State::Writing => {
                        control.set_store_condition(condition(&self.environment.database))
                    }
                    State::Full => control.set_store_condition(control::Condition::StoreUnwell),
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
}
