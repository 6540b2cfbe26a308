//! One step of a copy, and what it came to: batches for the writer, messages, answers, and notices for the managers.

use super::{Driver, PendingReply};
use crate::shard::environment::{ControlLease, context, lock};
use understudy_proto::ShardId;
use understudy_protocol::copies::Notice;
use understudy_protocol::shard::effect::{Effect, Input};
use understudy_protocol::shard::message::Message;
use understudy_store::storage::State;

impl Driver {
    /// One step of one replica, and what it came to. False: there is no copy of the shard.
    pub(super) fn step(&mut self, shard: ShardId, input: Input) -> bool {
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

    pub(super) fn give_notices(&mut self) {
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

    /// Writes all batches of the turn or hands them to the writer's thread, and tells followers of logs.
    pub(super) fn flush(&mut self) {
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
