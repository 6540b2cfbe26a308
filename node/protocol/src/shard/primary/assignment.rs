//! Applies new *assignments* (the shard's row in the managers' tables) to a primary, and sends its replication
//! heartbeats (*pulses*). With each pulse, the primary also sends its assignment requests to the managers.

use super::{Primary, StepDown, delta};
use crate::shard::effect::Effect;
use crate::shard::message::{Beacon, Message, Pulse};
use crate::shard::step::Step;
use crate::store::DiskSpace;
use understudy_proto::LogPosition;

impl Primary {
    /// Handles a new assignment in which this process is still primary of the same epoch.
    pub fn on_assignment(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        let assignment = step.local.assignment();
        self.streams.on_assignment(assignment);
        self.tracker.on_assignment(assignment);
        self.deltas.on_assignment(assignment);
        self.joining.on_assignment();
        self.trimming.on_assignment();
        if assignment.oldest_open_cut.is_none() {
            if step.local.orphans() == 0 {
                self.log.forget_later_writes();
            }
            let is_far_behind =
                |position, replica| delta::is_far_behind(step.local, position, replica);
            self.streams.close_deferred(is_far_behind);
        }
        // New followers learn of their primary from its pulse, so send one now.
        self.pulses.send_now(step.now);
        self.witnesses.on_assignment(assignment);
        if let Some(set) = &assignment.in_sync {
            self.members.on_assignment(set, assignment.revision);
            self.on_follower_progress(step)?;
        }
        self.advance_deltas(step)?;
        self.pulse_if_due(step);
        Ok(())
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
    pub(super) fn pulse_if_due(&mut self, step: &mut Step<'_>) {
        if step.now < self.pulses.next_due(step.local) || !(self.serving || step.local.is_in_sync())
        {
            return;
        }
        self.pulses.on_pulse(step, &self.tracker);
        step.local.refresh_clock(step.context);
        self.tracker.on_pulse(step.local, step.now);
        self.tracker.count_transfers(step.local, step.pace);
        self.log
            .set_format(step.clients.replication_format(step.shard()));
        self.joining.on_pulse(step.local.durable());
        let epoch = self.epoch();
        let (streams, tracker) = (&mut self.streams, &mut self.tracker);
        self.scrubs.repair(step, streams, tracker);
        let has_lease = self.is_leased(step.local, step.context);
        let leased = self.serving && has_lease;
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
                epoch,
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
        let start = self.log.start();
        self.members.maintain(step, start, tracker);
        self.witnesses.maintain(step, tracker, beacon.is_some());
    }
}
