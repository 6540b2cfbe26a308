//! Steps a replica and carries out the resulting effects: store batches, messages, responses, and notices for the
//! managers.

use super::{Driver, PendingReply, REPORT_BYTES};
use crate::shard::environment::context;
use crate::shard::etcd_leases::StepFunctions;
use understudy_proto::ShardId;
use understudy_protocol::shard::effect::{Context, Effect, Input};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Batch;
use understudy_store::storage::State;

/// The maximum capacity that the list of batches keeps between iterations.
const BATCHES_KEPT_MAX: usize = 256;

impl Driver {
    /// Steps one replica and carries out its effects. Returns false if the shard has no replica here.
    pub(super) fn step(&mut self, shard: ShardId, input: Input) -> bool {
        // Decide whether anything waits for the store writes of this step. Nothing waits in two cases. First, a
        // secondary applies buffered records on a tick or a pulse. Second, a primary stores writes that are already
        // committed and acknowledged, after an ack or a disk report. `is_for_transactions` is the exception.
        let awaited = match &input {
            Input::Tick => false,
            Input::Persisted { .. } => self.replicas.claim(shard).is_none(),
            Input::Message { message, .. } => {
                !matches!(message, Message::Pulse(_) | Message::Ack(_))
            }
            _ => true,
        };
        let functions = StepFunctions {
            leases: &self.environment.etcd_leases,
            shard,
            now: self.now,
        };
        let context = Context {
            functions: &functions,
            ..context(&self.environment, self.now, self.wall_ms)
        };
        let has_replica = self.replicas.step(&context, shard, input, &mut self.out);
        if !self.out.notices.is_empty() {
            self.flush_notices();
        }
        if !self.out.effects.is_empty() {
            let mut effects = std::mem::take(&mut self.out.effects);
            for effect in effects.drain(..) {
                if let Effect::Persist(batch) = &effect {
                    self.sync_awaited =
                        self.sync_awaited || awaited || self.is_for_transactions(batch);
                }
                self.carry_out(shard, effect);
            }
            self.out.effects = effects;
        }
        self.log_watchers.on_step(shard);
        self.scout_feeds.on_step(shard);
        if self.replicas.pending_bytes() >= self.reported_bytes + REPORT_BYTES {
            self.share_pending_bytes();
        }
        has_replica
    }

    /// Whether the batch has a record that transactions across shards may wait for. Any input can release a lock, and so
    /// make a queued request log its record.
    fn is_for_transactions(&self, batch: &Batch) -> bool {
        let mut changes = batch.changes.iter();
        changes.any(|change| change.appended().is_some())
            && self.environment.clients.has_transactions(batch.shard)
    }

    /// Passes the pending notices to `NodeControl`, which sends them to the managers with a heartbeat.
    pub(super) fn flush_notices(&mut self) {
        if self.out.notices.is_empty() {
            return;
        }
        let mut control = self.environment.control.lock();
        for notice in self.out.notices.drain(..) {
            notice.apply_to(&mut control);
        }
        if control.is_urgent() {
            self.environment.wake_heartbeat.notify_one();
        }
    }

    fn carry_out(&mut self, shard: ShardId, effect: Effect) {
        match effect {
            Effect::Persist(batch) => {
                self.traced.on_persist(&batch);
                self.environment.etcd_leases.on_persist(&batch, self.now);
                self.tails.on_persist(&batch);
                self.scout_feeds.on_persist(&batch);
                self.batches.push(batch);
            }
            Effect::Send { to, message } => {
                let urgent = match &message {
                    Message::Ack(ack) => ack.beacon.is_none() && self.urgent_acks.contains(&shard),
                    message => !message.may_wait(),
                };
                self.traced.on_sent(shard, to, &message);
                self.environment.peers.send(to, shard, message, urgent);
            }
            Effect::SendToShard { shard, message } => self.router.send(shard, message),
            Effect::Reply { caller, response } => {
                if let Some(PendingReply::Write(responder, site, arrived)) =
                    self.pending.remove(&caller.0)
                {
                    let usage = &self.environment.counts.usage;
                    usage.record_latency(shard, self.now.since(arrived), response.is_ok());
                    if let (Some(site), Ok(response)) = (site, &response)
                        && !response.duplicate
                    {
                        self.replicas.count_write(shard, &site, self.now);
                    }
                    responder.send(response);
                }
            }
            Effect::Sealed { caller, response } => {
                if let Some(PendingReply::Seal(reply)) = self.pending.remove(&caller.0) {
                    let _ = reply.send(response);
                }
            }
            Effect::Reconciled(decision) => self.environment.counts.orphans.record(shard, decision),
            Effect::Differs { pair, difference } => {
                self.environment
                    .counts
                    .mismatches
                    .record(shard, pair, &difference)
            }
            Effect::Scrubbed { caller, response } => {
                if let Some(PendingReply::Scrub(reply)) = self.pending.remove(&caller.0) {
                    let _ = reply.send(response);
                }
            }
            Effect::SubscriberResponse { caller, response } => {
                if let Some(PendingReply::Subscriber(reply)) = self.pending.remove(&caller.0) {
                    let _ = reply.send(response);
                }
            }
            Effect::Prefetch(keys) => self.prefetch(shard, &keys),
            Effect::Expired(objects) => {
                self.environment
                    .counts
                    .expired
                    .fetch_add(objects as u64, std::sync::atomic::Ordering::Relaxed);
            }
            Effect::Broken(error) => (self.environment.on_broken)(shard, &error),
            Effect::Request(_) | Effect::Withdraw(_) => {
                unreachable!("assignment requests are turned into notices")
            }
            Effect::Read {
                caller,
                response,
                as_primary,
            } => self.on_read_result(shard, caller, response, as_primary),
            Effect::Dropped { pair, request } => tracing::info!(
                %shard, %pair, %request,
                "dropped an unacknowledged record that a failover cut off"
            ),
        }
    }

    /// Wakes the readers of tails, and the waiters of scouts. Called before a sync, which committed records need not wait for.
    pub(super) fn publish_commits(&mut self) {
        self.tails
            .publish(|shard| self.replicas.get(shard)?.committed());
        self.scout_feeds.publish(|shard| {
            let replica = self.replicas.get(shard)?;
            replica.primary_epoch()?;
            Some(replica.report().committed)
        });
    }

    /// Passes the batches of this iteration to the store's writer thread. Then notifies the watchers of logs that have
    /// advanced.
    pub(super) fn flush(&mut self) {
        self.publish_commits();
        self.router.flush();
        let awaited = match std::mem::take(&mut self.sync_awaited) {
            true => self.batches.len(),
            false => 0,
        };
        if !self.batches.is_empty() {
            let batches = self.batches.drain(..);
            let submitted = match awaited > 0 && !self.shares_round {
                true => self.submitter.submit(batches),
                false => self.submitter.submit_in_background(batches),
            };
            self.batches.shrink_to(BATCHES_KEPT_MAX);
            if let Err(failure) = submitted {
                self.store_state = State::Failed(failure);
            }
        }
        self.add_to_round(awaited);
        self.log_watchers.publish(|shard, published| {
            let replica = self.replicas.get(shard)?;
            (replica.report().applied != published.durable).then(|| replica.log_view())
        });
    }
}
