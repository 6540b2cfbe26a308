//! Decides whether the cluster can converge without a store, so that no fault destroys a store that a shard depends on.

use crate::sim::simulation::Simulation;
use understudy_proto::ReplicaId;
use understudy_protocol::tables::ShardRow;

impl Simulation {
    /// Returns whether the node's store may be destroyed. A shard's last complete replica never is, because the cluster
    /// could not converge without the operator.
    pub(in crate::sim) fn may_lose_store(&self, node: usize) -> bool {
        // With the primary and its last witness gone, no process could confirm that the primary's lease has ended.
        let has_witness = |row: &ShardRow| {
            let mut witnesses = row.witnesses.iter();
            row.witnesses.is_empty() || witnesses.any(|replica| self.is_elsewhere(*replica, node))
        };
        // A damaged replica remains a candidate in the tables until its report arrives.
        let has_intact_candidate = |shard, row: &ShardRow| {
            let mut others = row
                .candidates()
                .filter(|replica| self.is_elsewhere(*replica, node));
            others.any(|replica| {
                let process = self.process_of(replica.node);
                process.is_none_or(|it| !it.is_damaged(shard))
            })
        };
        let mut rows = self.managers.tables().shards().iter();
        rows.all(|(shard, row)| has_witness(row) && has_intact_candidate(*shard, row))
            && self.others_can_lead(node)
    }

    fn is_elsewhere(&self, replica: ReplicaId, node: usize) -> bool {
        let host = self.env.hosts.get(&replica.node);
        host.is_some_and(|host| *host != node && self.hosts[*host].store == replica.store)
    }

    /// Returns whether every shard has a replica on another node that may be promoted.
    pub(in crate::sim) fn others_can_lead(&self, node: usize) -> bool {
        // With a minimum of one, the in-sync set may be about to shrink to the lost replica, and then none could be
        // promoted.
        let min_is_one = |row: &ShardRow| row.min_in_sync == Some(1);
        let process = self.hosts[node].process.as_ref();
        self.managers.tables().shards().iter().all(|(shard, row)| {
            // A forced promotion waits for the chosen replica.
            let chosen = row.forcing().and_then(|it| self.env.host_of(it.copy.node));
            let is_safe = !min_is_one(row) && chosen != Some(node);
            // The node's last heartbeat may still be in flight, and the managers would grant its request to demote a
            // replica.
            let not_demoted =
                |replica: &ReplicaId| process.is_none_or(|it| !it.is_demoting(*shard, *replica));
            let mut candidates = row.candidates().filter(not_demoted);
            is_safe && candidates.any(|replica| self.is_elsewhere(replica, node))
        })
    }
}
