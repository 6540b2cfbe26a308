//! The simulator's own record of the leases that witnesses have granted to a process. The checks use it in place of the
//! primary's record, which may be wrong, and which ends with the primary role.

use std::collections::BTreeMap;
use understudy_proto::{Epoch, ReplicaId, ShardId};
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::message::Ack;
use understudy_protocol::tables::ClusterSettings;
use understudy_protocol::time::Instant;

#[derive(Debug, Default)]
pub struct WitnessGrants {
    expiries: BTreeMap<(ShardId, Epoch, ReplicaId), Instant>,
}

impl WitnessGrants {
    pub fn on_ack(&mut self, shard: ShardId, ack: &Ack) {
        let Some(grant) = ack.beacon else { return };
        let drift = ClusterSettings::drift_allowance(grant.lease);
        let until = grant.sent + grant.lease.saturating_sub(drift);
        let expiry = self.expiries.entry((shard, ack.epoch, ack.copy));
        expiry
            .and_modify(|it| *it = until.max(*it))
            .or_insert(until);
    }

    /// Whether the replica is the epoch's primary, and has a valid grant from each witness, including those being added.
    pub fn form_lease(
        &self,
        shard: ShardId,
        replica: &Replica,
        epoch: Epoch,
        now: Instant,
    ) -> bool {
        let Some(assignment) = replica.assignment() else {
            return false;
        };
        let has_granted = |witness: &ReplicaId| {
            let expiry = self.expiries.get(&(shard, epoch, *witness));
            expiry.is_some_and(|until| now < *until)
        };
        replica.primary_epoch() == Some(epoch)
            && !replica.is_witness_lease_relinquished()
            && !assignment.witnesses.is_empty()
            && assignment.witnesses.iter().all(has_granted)
            && replica.required_witnesses().iter().all(has_granted)
    }
}
