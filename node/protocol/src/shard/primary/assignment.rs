//! Applies new *assignments* (the shard's row in the managers' tables) to a primary, and sends its replication
//! heartbeats (*pulses*). With each pulse, the primary also sends its assignment requests to the managers.

use super::{Primary, StepDown, delta};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::message::{Beacon, Message, Pulse};
use crate::store::DiskSpace;
use understudy_proto::LogPosition;

impl Primary {
    /// Handles a new assignment in which this process is still primary of the same epoch.
    pub fn on_assignment(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let assignment = local.assignment();
        self.streams.on_assignment(assignment);
        self.tracker.on_assignment(assignment);
        self.deltas.on_assignment(assignment);
        self.joining.on_assignment();
        self.trimming.on_assignment();
        if assignment.oldest_open_cut.is_none() {
            if local.orphans() == 0 {
                self.log.forget_later_writes();
            }
            let is_far_behind = |position, replica| delta::is_far_behind(local, position, replica);
            self.streams.close_deferred(is_far_behind);
        }
        // New followers learn of their primary from its pulse, so send one now.
        self.pulses.send_now(context.now);
        self.witnesses.on_assignment(assignment);
        if let Some(set) = &assignment.in_sync {
            self.members.on_assignment(set, assignment.revision);
            self.on_follower_progress(local, context, out)?;
        }
        self.advance_deltas(local, context, out)?;
        self.pulse_if_due(local, context, out);
        Ok(())
    }

    /// Whether the primary could accept writes if it had a lease. If not, its beacons tell the witnesses not to delay a
    /// failover for long: another replica may do better, and without the managers this primary can neither hand over
    /// nor change its in-sync set.
    fn accepts_writes(&self, local: &LocalReplica, context: &Context<'_>) -> bool {
        let has_space = !matches!(context.stored.disk_space(), DiskSpace::Short { .. });
        has_space
            && !self
                .members
                .needs_managers(local, &self.tracker, context.now)
    }

    /// If a pulse is due, sends it to every follower, and sends the pending assignment requests to the managers.
    pub(super) fn pulse_if_due(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        if context.now < self.pulses.next_due(local) || !(self.serving || local.is_in_sync()) {
            return;
        }
        self.pulses.on_pulse(local, context, &self.tracker);
        local.refresh_clock(context);
        self.tracker.on_pulse(local, context.now);
        self.tracker.count_transfers(local, context.pace);
        self.log
            .set_format(context.clients.replication_format(local.shard()));
        self.joining.on_pulse(local.durable());
        let epoch = self.epoch();
        let (streams, tracker) = (&mut self.streams, &mut self.tracker);
        self.scrubs.repair(local, context, streams, tracker, out);
        let has_lease = self.is_leased(local, context);
        let leased = self.serving && has_lease;
        let writable = self.accepts_writes(local, context);
        let beacon = context.lease.beacon_lease(context.now).map(|lease| Beacon {
            sent: context.now,
            lease,
            leased: leased && writable,
        });
        if leased {
            local.mark_fresh(context.now);
        }
        let assignment = local.assignment();
        let replicas = assignment.secondaries.iter().chain(&assignment.joining);
        for replica in replicas.filter(|replica| **replica != local.id()) {
            let pulse = Pulse {
                epoch,
                position: local.durable(),
                base: local.base(),
                echo: self.streams.echo(*replica).filter(|_| leased),
                commit: local.committed().unwrap_or(LogPosition::ZERO),
                stream: self.streams.stream_of(*replica),
                beacon,
                held_back_after: self.streams.held_back_after(*replica),
            };
            out.push(Effect::Send {
                to: replica.node,
                message: Message::Pulse(pulse),
            });
        }
        let tracker = &mut self.tracker;
        self.joining.maintain(local, context, tracker, out);
        let start = self.log.start();
        self.members.maintain(local, context, start, tracker, out);
        self.witnesses
            .maintain(local, context, tracker, beacon.is_some(), out);
    }
}
