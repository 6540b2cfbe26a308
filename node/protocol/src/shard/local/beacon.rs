//! Answers to the beacons of a primary, from whichever copy gets one.

use super::copy::LocalCopy;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::{Ack, BeaconAnswer, Message, NO_STREAM, Pulse};
use crate::time::{Duration, Instant};
use understudy_proto::{Epoch, LogPosition, NodeId};

impl LocalCopy {
    /// What goes into the answer to a pulse. `None`: it bears no beacon, or its beacon gets no answer.
    pub fn answer_beacon(&mut self, context: &Context<'_>, pulse: &Pulse) -> Option<BeaconAnswer> {
        let beacon = pulse.beacon.as_ref()?;
        let able = !self.is_broken() && context.lease.beacon(context.now).is_some();
        self.witness.answer(pulse.epoch, beacon, able, context.now)
    }

    /// Answers the beacon of a primary whom this copy does not follow.
    pub fn answer_unfollowed(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        pulse: &Pulse,
        out: &mut Vec<Effect>,
    ) {
        let answer = self.answer_beacon(context, pulse);
        self.only_answer(context, from, pulse.epoch, answer, out);
    }

    /// Answers a beacon and acknowledges nothing: there is nothing that could be acknowledged now.
    pub fn only_answer(
        &self,
        context: &Context<'_>,
        to: NodeId,
        epoch: Epoch,
        beacon: Option<BeaconAnswer>,
        out: &mut Vec<Effect>,
    ) {
        if beacon.is_none() {
            return;
        }
        let ack = Ack {
            epoch,
            stream: NO_STREAM,
            copy: self.id(),
            position: LogPosition::ZERO,
            sent: context.now,
            beacon,
            row: None,
        };
        out.push(Effect::Send {
            to,
            message: Message::Ack(ack),
        });
    }

    /// Whether the copy, which is no primary, lets itself be sealed for that epoch. `longest`: the longest lease that a beacon ever asked for.
    pub fn may_be_sealed(&mut self, epoch: Epoch, now: Instant, longest: Duration) -> bool {
        self.witness.may_be_sealed(epoch, longest, now)
    }
}
