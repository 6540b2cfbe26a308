//! Steps one replica of a simulated node, checks the invariants that the step can break, and executes its effects.

use super::platform::{Leases, Platform, context};
use super::running::{INTERVAL, Running};
use crate::sim::faults::Moment;
use understudy_proto::{Epoch, LogPosition, ShardId};
use understudy_protocol::control::message::AssignmentRequest;
use understudy_protocol::invariants::{Commit, Violation};
use understudy_protocol::replicas::{Notice, Replicas, StepOutput};
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::effect::{Effect, Input};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Batch;

impl Running {
    /// Steps a replica and checks the result. Returns false if the process has no replica of the shard.
    pub fn step(&mut self, shard: ShardId, input: Input, platform: &mut Platform) -> bool {
        let state = |replicas: &Replicas| {
            let replica = replicas.get(shard)?;
            Some((
                replica.report().serving,
                replica.primary_epoch(),
                replica.committed(),
            ))
        };
        let Some((old_serving, old_claim, committed)) = state(&self.copies) else {
            return false;
        };
        let now = platform.now();
        if platform
            .disk
            .makes_progress(platform.env.now_us(), INTERVAL.0 * 2)
        {
            self.control.on_progress(now);
        }
        let is_idle_tick = matches!(input, Input::Tick) && {
            let next_tick = self.copies.get(shard).and_then(Replica::next_tick);
            next_tick.is_none_or(|at| at > now)
        };
        // An acknowledgement can both renew the lease and complete a hand-over, so its grant counts from before the step.
        if let Input::Message {
            message: Message::Ack(ack),
            ..
        } = &input
        {
            self.grants.on_ack(shard, ack);
        }
        let held_epoch = old_claim.filter(|epoch| self.has_lease(shard, *epoch, now));
        platform
            .disk
            .store
            .fail_reads(self.damage.read_error(shard));
        let log_hold = platform.env.world.tuning.log_hold(platform.wall_ms());
        self.clients.log_holds = Vec::from_iter(log_hold);
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.links);
        let mut out = StepOutput::default();
        self.copies.step(&context, shard, input, &mut out);
        platform.disk.store.fail_reads(None);
        if is_idle_tick && !(out.effects.is_empty() && out.notices.is_empty()) {
            platform.env.check(Err(Violation {
                invariant: "TICKS",
                what: format!(
                    "shard {shard}: {} needed a tick that it did not want",
                    self.id
                ),
            }));
        }
        self.damage.drop_differences(shard, &mut out.effects);
        let replica = self
            .copies
            .get(shard)
            .expect("the replica was just stepped");
        self.damage.on_step(shard, replica);
        let serving = replica.report().serving;
        let new_claim = state(&self.copies).and_then(|(_, claim, _)| claim);
        self.check_commit(shard, old_claim.or(new_claim), committed, platform);
        let served = serving.or(old_serving);
        // The lease may hold before or after the step, because the step itself can end the primary role.
        let has_lease = served
            .is_some_and(|epoch| held_epoch == Some(epoch) || self.has_lease(shard, epoch, now));
        self.served_as = (served, has_lease);
        self.notify_control(out.notices, platform);
        if serving != self.serving.get(&shard).map(|(epoch, _)| *epoch) {
            self.serving.remove(&shard);
            let since = |epoch| (epoch, platform.env.now_us());
            self.serving
                .extend(serving.map(|epoch| (shard, since(epoch))));
        }
        if let Some(epoch) = serving {
            let checked = platform.env.invariants.on_serving(self.id, shard, epoch);
            platform.env.check(checked);
        }
        for effect in out.effects {
            self.apply_effect(shard, effect, platform);
        }
        if old_serving.is_some() && serving.is_none() && platform.env.world.dense {
            self.probe_read(shard, platform);
        }
        true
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
            let node = Some(platform.node);
            platform.env.trigger(moment, Some(shard), node);
            let commit = Commit {
                copy: self.id.copy(),
                epoch,
                position,
                set,
            };
            let checked = platform.env.invariants.on_committed(shard, &commit);
            platform.env.check(checked);
        }
    }

    pub(super) fn notify_control(&mut self, notices: Vec<Notice>, platform: &mut Platform) {
        for notice in notices {
            if let Notice::Request(
                AssignmentRequest::Complete {
                    shard,
                    copy: replica,
                    ..
                }
                | AssignmentRequest::AddInSync {
                    shard,
                    copy: replica,
                    ..
                },
            ) = notice
            {
                let node = platform.env.hosts.get(&replica.node).copied();
                platform.env.trigger(Moment::Asked, Some(shard), node);
            }
            notice.apply_to(&mut self.control);
        }
    }

    fn apply_effect(&mut self, shard: ShardId, effect: Effect, platform: &mut Platform) {
        match effect {
            Effect::Persist(batch) => self.write(batch, platform),
            Effect::Send { to, mut message } => {
                if let Message::Subscribe(subscribe) = &mut message {
                    self.damage.on_subscribe(shard, subscribe);
                }
                if let Message::Submit(submit) = &message {
                    let positions: Vec<_> =
                        submit.orphans.iter().map(|o| o.record.position).collect();
                    let (replica, epoch) = (self.id.copy(), submit.epoch);
                    let checked = platform
                        .env
                        .invariants
                        .on_submit(replica, shard, epoch, &positions);
                    platform.env.check(checked);
                }
                if matches!(&message, Message::Subscribe(it) if it.copying.is_some()) {
                    let node = Some(platform.node);
                    platform.env.trigger(Moment::Stages, Some(shard), node);
                }
                if let Message::Records(records) = &message {
                    platform.env.count_formats(records);
                }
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
            Effect::Expired(_) | Effect::Prefetch(_) => {}
            Effect::Dropped {
                pair: position,
                request,
            } => platform.env.note(format_args!(
                "{} s{shard} drops {position} ({request})",
                self.id
            )),
            Effect::Reconciled(_) => {}
            Effect::SubscriberResponse { caller, response } => {
                self.on_subscriber_response(caller, response, platform);
            }
            // Simulated disks never alter an object, so re-executing an operation on the same state must give the same
            // result.
            Effect::Differs {
                pair: position,
                difference: what,
            } => platform.env.check(Err(Violation {
                invariant: "FORWARD",
                what: format!("shard {shard}: {} at {position}: {what:?}", self.id),
            })),
            Effect::Scrubbed { caller, response } => {
                self.on_scrubbed(caller, response, platform.env)
            }
            Effect::Broken(error) => {
                let checked = self.damage.check_broken(self.id, shard, &error);
                platform.env.check(checked);
                self.record_damage(shard, platform);
                platform
                    .env
                    .note(format_args!("{} s{shard} BROKEN {error}", self.id));
                platform.env.failed_replicas += 1;
            }
        }
    }

    fn write(&mut self, batch: Batch, platform: &mut Platform) {
        self.observe_records(&batch, platform);
        let checked = platform.env.invariants.on_formed(self.id.copy(), &batch);
        platform.env.check(checked);
        platform.env.record_conflicts(&batch);
        if let Err(reason) = platform.disk.write(batch) {
            platform
                .env
                .note(format_args!("{} the disk refuses: {reason}", self.id));
            self.failed = true;
        }
    }
}
