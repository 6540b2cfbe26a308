//! The primary's state about its *followers* (the secondaries and joining replicas): their streams and progress, the
//! data that they need to catch up, and the log that is retained for them.
//!
//! This file sends the replication heartbeats (*pulses*). With each pulse, the primary also sends its requests for
//! changes of the *assignment* (the shard's row in the managers' tables). `catch_up` handles subscriptions.

mod catch_up;

pub use catch_up::CatchUp;

use super::authority::Authority;
use super::commit::InSyncChanges;
use super::dedup_expiry::DedupExpiry;
use super::delta::{self, Deltas};
use super::joining::Joining;
use super::log::Log;
use super::log_holds::HeldLog;
use super::pulses::Pulses;
use super::replication::Streams;
use super::scrub::Scrubs;
use super::tracker::Tracker;
use super::trim::Trimming;
use crate::shard::effect::{Effect, ScrubPage};
use crate::shard::local::LocalReplica;
use crate::shard::message::{Ack, Beacon, Message, Pulse, Scrubbed};
use crate::shard::step::Step;
use crate::store::{DiskSpace, StoreError};
use crate::time::Instant;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};

#[derive(Debug)]
pub struct Followers {
    /// Public, because each part that logs records also sends them.
    pub streams: Streams,
    tracker: Tracker,
    pulses: Pulses,
    joining: Joining,
    members: InSyncChanges,
    deltas: Deltas,
    scrubs: Scrubs,
    trimming: Trimming,
}

impl Followers {
    pub fn new(now: Instant) -> Followers {
        Followers {
            streams: Streams::default(),
            tracker: Tracker::default(),
            pulses: Pulses::new(now),
            joining: Joining::default(),
            members: InSyncChanges::default(),
            deltas: Deltas::default(),
            scrubs: Scrubs::default(),
            trimming: Trimming::default(),
        }
    }

    pub fn abort(self, step: &mut Step<'_>) {
        self.scrubs.abort(&step.local.not_primary(), step.out);
    }

    // ---- queries

    pub fn tracker(&self) -> &Tracker {
        &self.tracker
    }

    pub fn held_log(&self) -> HeldLog {
        self.trimming.held_log()
    }

    /// See [`InSyncChanges::commit_target`].
    pub fn commit_target(&self, local: &LocalReplica, start: LogPosition) -> Option<LogPosition> {
        self.members.commit_target(local, &self.tracker, start)
    }

    /// Returns the time of the next pulse or trim, or [`Instant::ZERO`] during a scrub or a transfer.
    pub fn next_tick(&self, local: &LocalReplica) -> Instant {
        match self.scrubs.is_idle() && self.deltas.is_idle() && !self.streams.has_chunk_requests() {
            true => self
                .trimming
                .next_trim_at()
                .min(self.pulses.next_due(local)),
            false => Instant::ZERO,
        }
    }

    // ---- progress and pulses

    /// Records an acknowledgement. Returns whether it reports the follower's progress on its current stream.
    pub fn on_ack(&mut self, step: &Step<'_>, ack: &Ack) -> bool {
        match ack.beacon {
            Some(response) => {
                self.tracker
                    .on_beacon_response(ack.copy, response, step.now);
                self.tracker.on_space_report(ack);
            }
            // An acknowledgement that no pulse prompted requests a pulse, so that the follower can bound its staleness.
            None if self.pulses.is_idle() => self.pulses.send_now(step.now),
            None => {}
        }
        if !self.streams.is_current(ack) || !self.tracker.on_ack(step.local, ack, step.now) {
            return false;
        }
        self.streams.on_ack(ack);
        true
    }

    pub fn on_assignment(&mut self, step: &Step<'_>) {
        let assignment = step.local.assignment();
        self.streams.on_assignment(assignment);
        self.tracker.on_assignment(assignment);
        self.deltas.on_assignment(assignment);
        self.joining.on_assignment();
        self.trimming.on_assignment();
        if assignment.oldest_open_cut.is_none() {
            let is_far_behind =
                |position, replica| delta::is_far_behind(step.local, position, replica);
            self.streams.close_deferred(is_far_behind);
        }
        // New followers learn of their primary from its pulse, so send one now.
        self.pulses.send_now(step.now);
        if let Some(set) = &assignment.in_sync {
            self.members.on_assignment(set, assignment.revision);
        }
    }

    /// Whether the primary could accept writes if it had a lease. If not, its beacons tell the witnesses not to delay a
    /// failover for long: another replica may do better, and without the managers this primary can neither hand over
    /// nor change its in-sync set.
    fn accepts_writes(&self, step: &Step<'_>) -> bool {
        let has_space = !matches!(step.stored.disk_space(), DiskSpace::Short { .. });
        has_space
            && !self
                .members
                .needs_managers(step.local, &self.tracker, step.now)
    }

    /// If a pulse is due, sends it to every follower, and sends the pending assignment requests to the managers.
    pub fn pulse_if_due(&mut self, step: &mut Step<'_>, log: &mut Log, authority: &mut Authority) {
        let is_ready = authority.is_serving() || step.local.is_in_sync();
        if step.now < self.pulses.next_due(step.local) || !is_ready {
            return;
        }
        self.pulses.on_pulse(step, &self.tracker);
        step.local.refresh_clock(step.context);
        self.tracker.on_pulse(step.local, step.now);
        self.tracker.count_transfers(step.local, step.pace);
        log.set_format(step.clients.replication_format(step.shard()));
        self.joining.on_pulse(step.local.durable());
        let (streams, tracker) = (&mut self.streams, &mut self.tracker);
        self.scrubs.repair(step, streams, tracker);
        let leased = authority.may_respond(step);
        let writable = self.accepts_writes(step);
        let beacon = step.lease.beacon_lease(step.now).map(|lease| Beacon {
            sent: step.now,
            lease,
            leased: leased && writable,
        });
        if leased {
            step.local.mark_fresh(step.now);
        }
        let assignment = step.local.assignment();
        let replicas = assignment.secondaries.iter().chain(&assignment.joining);
        for replica in replicas.filter(|replica| **replica != step.local.id()) {
            let pulse = Pulse {
                epoch: log.epoch(),
                position: step.local.durable(),
                base: step.local.base(),
                echo: self.streams.echo(*replica).filter(|_| leased),
                commit: step.local.committed().unwrap_or(LogPosition::ZERO),
                stream: self.streams.stream_of(*replica),
                beacon,
                held_back_after: self.streams.held_back_after(*replica),
            };
            let (to, message) = (replica.node, Message::Pulse(pulse));
            step.out.push(Effect::Send { to, message });
        }
        let tracker = &mut self.tracker;
        self.joining.maintain(step, tracker);
        self.members.maintain(step, log.start(), tracker);
        let sent_beacon = beacon.is_some();
        authority.witnesses.maintain(step, tracker, sent_beacon);
    }

    /// See [`Trimming::trim`].
    pub fn trim(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        expiry: &mut DedupExpiry,
    ) -> Result<(), StoreError> {
        self.trimming.trim(step, log, &self.tracker, expiry)
    }

    // ---- scrubs

    /// Starts comparing one page of objects across all replicas.
    pub fn on_scrub(
        &mut self,
        step: &mut Step<'_>,
        authority: &Authority,
        request: ScrubPage,
    ) -> Result<(), StoreError> {
        let checked = match self.scrubs.is_full() {
            true => Err(Failure::no(
                Reason::Overloaded,
                "too many pages of this shard are being compared; retry",
            )),
            false => authority.check_serving(step.local, step.context),
        };
        if let Err(failure) = checked {
            step.out.push(Effect::Scrubbed {
                caller: request.caller,
                response: Err(failure),
            });
            return Ok(());
        }
        let (streams, tracker) = (&self.streams, &self.tracker);
        self.scrubs.begin(step, streams, tracker, request)
    }

    pub fn on_scrubbed(&mut self, step: &mut Step<'_>, reply: Scrubbed) -> Result<(), StoreError> {
        self.scrubs.on_scrubbed(step, &self.streams, reply)
    }

    pub fn finish_scrubs(&mut self, step: &mut Step<'_>) {
        self.scrubs.finish(step.now, &self.streams, step.out);
    }
}
