//! The witness set in a shard's row. The primary's witness lease needs a response from every witness, so sealing one
//! witness ends it.
//!
//! The primary's view of the set may be older than the row, but must never lack a witness that the row has. So a
//! replica enters only at the request of the primary, which already requires its responses, by a compare-and-set on the
//! exact revision that the primary knew.
//!
//! Any witness but the last may leave at any time. With an empty set a failover waits only for the managers' lease, so
//! the primary must release its witness lease first. The first placement starts with the secondaries as witnesses, and
//! each later epoch with the replicas that were sealed for it. The primary is never its own witness.

use super::refusal::{Refusal, not_allowed};
use super::row::ShardRow;
use std::collections::BTreeSet;
use understudy_proto::ids::{Epoch, ReplicaId};

impl ShardRow {
    /// Whether the replica is the last witness, which is removed only at the primary's request.
    pub fn is_last_witness(&self, replica: ReplicaId) -> bool {
        self.witnesses.len() == 1 && self.witnesses.contains(&replica)
    }

    /// Sets the witnesses of a new epoch: the sealed replicas other than the primary.
    pub(super) fn init_witnesses(&mut self, sealed: &BTreeSet<ReplicaId>) {
        let primary = self.primary.map(|process| process.copy());
        let others = self.copies().filter(|replica| Some(*replica) != primary);
        self.witnesses = others.filter(|replica| sealed.contains(replica)).collect();
    }

    pub(super) fn add_witness(&mut self, epoch: Epoch, replica: ReplicaId) -> Result<(), Refusal> {
        if epoch != self.epoch || self.begun.is_some() || !self.is_secondary(replica) {
            return Err(not_allowed("that copy cannot be a witness in that epoch"));
        }
        if !self.witnesses.insert(replica) {
            return Err(not_allowed("that copy is a witness already"));
        }
        Ok(())
    }

    /// Removes a witness that is not the last, on behalf of the leader or the primary.
    pub(super) fn drop_witness(&mut self, replica: ReplicaId) -> Result<(), Refusal> {
        let may_drop = !self.is_last_witness(replica);
        if !may_drop || !self.witnesses.contains(&replica) {
            return Err(not_allowed("that copy is no witness beside others"));
        }
        self.witnesses.remove(&replica);
        Ok(())
    }

    /// Removes the last witness, at the request of a primary that has released its witness lease.
    pub(super) fn drop_last_witness(
        &mut self,
        epoch: Epoch,
        replica: ReplicaId,
    ) -> Result<(), Refusal> {
        if epoch != self.epoch || !self.is_last_witness(replica) {
            return Err(not_allowed(
                "that copy is not the last witness in that epoch",
            ));
        }
        self.witnesses.clear();
        Ok(())
    }
}
