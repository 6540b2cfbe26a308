//! Responds to a primary's lease requests (beacons), which arrive in its replication heartbeats (pulses). A response
//! grants the primary a lease; see `witness.rs`.

use super::replica::LocalReplica;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::disk_space::reports_low_space;
use crate::shard::message::{Ack, BeaconResponse, Message, NO_STREAM, Pulse};
use crate::time::{Duration, Instant};
use understudy_proto::{Epoch, LogPosition, NodeId};

impl LocalReplica {
    /// Grants the lease that the pulse's beacon requests, and returns the response. Returns `None` if the pulse has no
    /// beacon, or the replica declines to respond.
    pub fn respond_to_beacon(
        &mut self,
        context: &Context<'_>,
        pulse: &Pulse,
    ) -> Option<BeaconResponse> {
        let beacon = pulse.beacon.as_ref()?;
        let can_grant = !self.is_broken() && context.lease.beacon_lease(context.now).is_some();
        self.witness
            .answer(pulse.epoch, beacon, can_grant, context.now)
    }

    /// Responds to the beacon of a primary that this replica does not follow.
    pub fn respond_to_beacon_only(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        pulse: &Pulse,
        out: &mut Vec<Effect>,
    ) {
        let response = self.respond_to_beacon(context, pulse);
        self.send_beacon_response(context, from, pulse.epoch, response, out);
    }

    /// Sends the response to a beacon, if there is one, in an `Ack` that acknowledges no records.
    pub fn send_beacon_response(
        &self,
        context: &Context<'_>,
        to: NodeId,
        epoch: Epoch,
        beacon: Option<BeaconResponse>,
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
            revision: None,
            low_space: reports_low_space(context),
        };
        out.push(Effect::Send {
            to,
            message: Message::Ack(ack),
        });
    }

    /// Returns whether this non-primary replica can be sealed for `epoch` now. If not, the replica may stop renewing
    /// the lease, so that a later attempt succeeds. `lease_max` is the longest lease that any beacon has requested.
    pub fn prepare_seal(&mut self, epoch: Epoch, now: Instant, lease_max: Duration) -> bool {
        self.witness.prepare_seal(epoch, lease_max, now)
    }
}
