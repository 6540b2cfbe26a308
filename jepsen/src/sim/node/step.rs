//! Steps one replica of a simulated node, checks the invariants that the step can break, and executes its effects.

use super::platform::{Leases, Platform, context};
use super::running::{Running, Tenure};
use crate::sim::faults::Moment;
use understudy_proto::{Epoch, LogPosition, ShardId};
use understudy_protocol::control::message::AssignmentRequest;
use understudy_protocol::invariants::{Commit, Serving};
use understudy_protocol::replicas::{Notice, StepOutput};
use understudy_protocol::shard::effect::{Effect, Input};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Batch;

impl Running {
    /// Steps a replica and checks the result. Returns false if the process has no replica of the shard.
    pub fn step(&mut self, shard: ShardId, input: Input, platform: &mut Platform) -> bool {
        let Some(replica) = self.copies.get(shard) else {
            return false;
        };
        let (old_serving, old_claim) = (replica.report().serving, replica.primary_epoch());
        let (committed, now) = (replica.committed(), platform.now());
        if platform.disk_makes_progress() {
            self.control.on_progress(now);
        }
        let is_idle_tick =
            matches!(input, Input::Tick) && replica.next_tick().is_none_or(|at| at > now);
        // An acknowledgement can both renew the lease and complete a hand-over, so its grant counts from before the step.
        if let Input::Message {
            message: Message::Ack(ack),
            ..
        } = &input
        {
            self.grants.on_ack(shard, ack);
        }
        let held_epoch = old_claim.filter(|epoch| self.has_lease(shard, *epoch, now));
        let read_error = self.damage.read_error(shard);
        platform.disk.store.fail_reads(read_error);
        let log_hold = platform.env.world.tuning.log_hold(platform.wall_ms());
        self.clients.log_holds = Vec::from_iter(log_hold);
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.links);
        let mut out = StepOutput::default();
        self.copies.step(&context, shard, input, &mut out);
        platform.disk.store.fail_reads(None);
        if is_idle_tick && !(out.effects.is_empty() && out.notices.is_empty()) {
            let id = self.id;
            let what = format!("shard {shard}: {id} needed a tick that it did not want");
            platform.env.fail("TICKS", what);
        }
        self.damage.drop_differences(shard, &mut out.effects);
        let replica = self
            .copies
            .get(shard)
            .expect("the replica was just stepped");
        self.damage.on_step(shard, replica);
        let serving = replica.report().serving;
        let claim = old_claim.or(replica.primary_epoch());
        self.check_commit(shard, claim, committed, platform);
        let epoch = serving.or(old_serving);
        // The lease may hold before or after the step, because the step itself can end the primary role.
        let has_lease =
            epoch.is_some_and(|it| held_epoch == Some(it) || self.has_lease(shard, it, now));
        self.served_as = Serving { epoch, has_lease };
        self.notify_control(out.notices, platform);
        self.track_tenure(shard, serving, platform);
        for effect in out.effects {
            self.apply_effect(shard, effect, platform);
        }
        if old_serving.is_some() && serving.is_none() && platform.env.world.dense {
            self.probe_read(shard, platform);
        }
        true
    }

    fn track_tenure(&mut self, shard: ShardId, serving: Option<Epoch>, platform: &mut Platform) {
        let Some(epoch) = serving else {
            self.tenures.remove(&shard);
            return;
        };
        if self.tenures.get(&shard).is_none_or(|it| it.epoch != epoch) {
            let since_us = platform.env.now_us();
            self.tenures.insert(shard, Tenure { epoch, since_us });
        }
        platform.verify(|it| it.on_serving(self.id, shard, epoch));
    }

    /// Checks the new commit point if the primary of an `in_sync` shard has advanced it.
    fn check_commit(
        &mut self,
        shard: ShardId,
        epoch: Option<Epoch>,
        before: Option<LogPosition>,
        platform: &mut Platform,
    ) {
        let Some(replica) = self.copies.get(shard) else {
            return;
        };
        let set = replica
            .assignment()
            .and_then(|assignment| assignment.in_sync.clone());
        if let (Some(epoch), Some(set), Some(before), Some(position)) =
            (epoch, set, before, replica.committed())
            && position != before
        {
            let old_size = self.committed_with.insert(shard, set.members.len());
            let moment = match old_size.is_some_and(|members| members > set.members.len()) {
                true => Moment::CommitsWithFewer,
                false => Moment::Acknowledged,
            };
            platform.trigger(moment, shard);
            let commit = Commit {
                copy: self.id.copy(),
                epoch,
                position,
                set,
            };
            platform.verify(|it| it.on_committed(shard, &commit));
        }
    }

    pub(super) fn notify_control(&mut self, notices: Vec<Notice>, platform: &mut Platform) {
        for notice in notices {
            if let Notice::Request(
                AssignmentRequest::Complete { shard, copy, .. }
                | AssignmentRequest::AddInSync { shard, copy, .. },
            ) = notice
            {
                let node = platform.env.host_of(copy.node);
                platform.env.trigger(Moment::Asked, Some(shard), node);
            }
            notice.apply_to(&mut self.control);
        }
    }

    fn apply_effect(&mut self, shard: ShardId, effect: Effect, platform: &mut Platform) {
        let id = self.id;
        match effect {
            Effect::Persist(batch) => self.write(batch, platform),
            Effect::Send { to, mut message } => {
                self.observe_message(shard, &mut message, platform);
                self.links.send(to, shard, message, platform);
            }
            Effect::SendToShard { shard: to, message } => {
                self.send_to_shard(shard, to, message, platform);
            }
            Effect::Reply { caller, response } => self.reply(caller, response, platform),
            Effect::Sealed { caller, response } => self.on_sealed(caller, response, platform),
            Effect::Request(_) | Effect::Withdraw(_) => {
                unreachable!("assignment requests are returned as notices")
            }
            Effect::Read {
                caller,
                response,
                as_primary,
            } => self.on_read_response(caller, response, as_primary, platform),
            Effect::Expired(_) | Effect::Prefetch(_) | Effect::Reconciled(_) => {}
            Effect::Dropped { pair, request } => {
                platform.note(format_args!("{id} s{shard} drops {pair} ({request})"));
            }
            Effect::SubscriberResponse { caller, response } => {
                self.on_subscriber_response(caller, response, platform);
            }
            // Simulated disks never alter an object, so re-executing an operation on the same state must give the same
            // result.
            Effect::Differs { pair, difference } => {
                let what = format!("shard {shard}: {id} at {pair}: {difference:?}");
                platform.env.fail("FORWARD", what);
            }
            Effect::Scrubbed { caller, response } => {
                self.on_scrubbed(caller, response, platform.env)
            }
            Effect::Broken(error) => {
                let checked = self.damage.check_broken(id, shard, &error);
                platform.env.check(checked);
                self.record_damage(shard, platform);
                platform.note(format_args!("{id} s{shard} BROKEN {error}"));
                platform.env.statistics.broken += 1;
            }
        }
    }

    /// Checks and counts a message that is about to be sent. Injected damage may falsify the message.
    fn observe_message(&mut self, shard: ShardId, message: &mut Message, platform: &mut Platform) {
        match message {
            Message::Subscribe(subscribe) => {
                self.damage.on_subscribe(shard, subscribe);
                if subscribe.copying.is_some() {
                    platform.trigger(Moment::Stages, shard);
                }
            }
            Message::Submit(submit) => {
                let positions: Vec<_> = submit.orphans.iter().map(|o| o.record.position).collect();
                platform.verify(|it| it.on_submit(self.id.copy(), shard, submit.epoch, &positions));
            }
            Message::Records(records) => platform.env.count_formats(records),
            _ => {}
        }
    }

    fn write(&mut self, batch: Batch, platform: &mut Platform) {
        self.observe_records(&batch, platform);
        platform.verify(|it| it.on_formed(self.id.copy(), &batch));
        platform.env.record_conflicts(&batch);
        if let Err(reason) = platform.disk.write(batch) {
            platform.note(format_args!("{} the disk refuses: {reason}", self.id));
            self.failed = true;
        }
    }
}
