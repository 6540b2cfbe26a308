//! A primary and its row: it goes by each new one, and its pulses tell the copies where it stands and the managers what is to change.

use super::{Primary, StepDown, delta};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{Beacon, Message, Pulse};
use crate::store::Room;
use understudy_proto::LogPosition;

impl Primary {
    /// The row changed and this process stays primary.
    pub fn on_row(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let row = local.row();
        self.streams.on_row(row);
        self.tracker.on_row(row);
        self.deltas.on_row(row);
        self.joining.on_row();
        self.trimming.on_row();
        if row.oldest_open_cut.is_none() {
            if local.orphans() == 0 {
                self.log.forget_deletions();
            }
            let is_far_behind = |pair, copy| delta::is_far_behind(local, pair, copy);
            self.streams.end_put_off(is_far_behind);
        }
        // New members learn of their primary from its pulse; the next one is due at once.
        self.pulses.hurry(context.now);
        self.witnesses.on_row(row);
        if let Some(set) = &row.in_sync {
            self.members.on_row(set, row.revision);
            self.on_copies_moved(local, context, out)?;
        }
        self.advance_deltas(local, context, out)?;
        self.pulse(local, context, out);
        Ok(())
    }

    /// Whether clients can write here as long as it has a lease. Else a witness need not stand by it for long: another copy may do better, and
    /// without the managers this one can neither hand over nor change its in-sync set.
    fn takes_writes(&self, local: &LocalCopy, context: &Context<'_>) -> bool {
        let has_room = !matches!(context.stored.room(), Room::Short { .. });
        has_room
            && !self
                .members
                .needs_managers(local, &self.tracker, context.now)
    }

    /// When one is due: tells every copy of the row where this primary stands, and the managers what is to change in the row.
    pub(super) fn pulse(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        if context.now < self.pulses.due(local) || !(self.serving || local.is_in_sync()) {
            return;
        }
        self.pulses.on_pulse(local, context, &self.tracker);
        self.tracker.on_pulse(local, context.now);
        self.tracker.count_transfers(local, context.pace);
        self.log
            .set_format(context.clients.replication_format(local.shard()));
        self.joining.on_pulse(local.durable());
        let epoch = self.epoch();
        let (streams, tracker) = (&mut self.streams, &mut self.tracker);
        self.scrubs.mend(local, context, streams, tracker, out);
        let holds = self.is_leased(local, context);
        let leased = self.serving && holds;
        let works = self.takes_writes(local, context);
        let beacon = context.lease.beacon(context.now).map(|lease| Beacon {
            sent: context.now,
            lease,
            leased: leased && works,
        });
        if leased {
            local.serves(context.now);
        }
        let row = local.row();
        let copies = row.secondaries.iter().chain(&row.joining);
        for copy in copies.filter(|copy| **copy != local.id()) {
            let pulse = Pulse {
                epoch,
                position: local.durable(),
                base: local.base(),
                echo: self.streams.echo(*copy).filter(|_| leased),
                commit: local.committed().unwrap_or(LogPosition::ZERO),
                stream: self.streams.stream_of(*copy),
                beacon,
                held_back_after: self.streams.held_back_after(*copy),
            };
            out.push(Effect::Send {
                to: copy.node,
                message: Message::Pulse(pulse),
            });
        }
        let tracker = &mut self.tracker;
        self.joining.ask(local, context, tracker, out);
        let start = self.log.start();
        self.members.keep(local, context, start, tracker, out);
        self.witnesses
            .keep(local, context, tracker, beacon.is_some(), out);
    }
}
