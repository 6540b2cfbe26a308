//! The node's side of the managers' lease: the claims (shard and epoch) that it covers, and when it expires.
//!
//! A lease counts from when the heartbeat was *sent*, minus the clock drift allowance. One expiry time serves all
//! claims that a response covers, so a heartbeat costs the same for ten shards as for ten thousand.

use super::message::{Claim, ClaimDigest, Grants};
use crate::tables::ClusterSettings;
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, ShardId};

#[derive(Clone, Copy, Debug)]
struct HeldClaim {
    epoch: Epoch,
    /// The sequence of the first heartbeat with this claim. Responses to earlier heartbeats do not cover it.
    first_sequence: u64,
}

/// The lease shared by all claims that are not in `excluded`.
#[derive(Clone, Copy, Debug)]
struct CommonLease {
    /// The sequence of the heartbeat whose response granted the lease.
    sequence: u64,
    until: Instant,
}

/// The claims of one process and their leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseHolder {
    claims: BTreeMap<ShardId, HeldClaim>,
    digest: ClaimDigest,
    common: Option<CommonLease>,
    /// The claims that the common lease does not cover, each with the expiry of its earlier lease, if any.
    excluded: BTreeMap<ShardId, Option<Instant>>,
}

impl LeaseHolder {
    pub fn new() -> LeaseHolder {
        LeaseHolder::default()
    }

    /// Adds a claim, starting with heartbeat `next`. Drops the shard's claim and lease for an older epoch.
    pub fn claim(&mut self, claim: Claim, next: u64) {
        let old = self.claims.get(&claim.shard).map(|h| h.epoch);
        if old == Some(claim.epoch) {
            return;
        }
        assert!(old < Some(claim.epoch), "{claim:?} goes back from {old:?}");
        self.release(claim.shard);
        let held = HeldClaim {
            epoch: claim.epoch,
            first_sequence: next,
        };
        self.claims.insert(claim.shard, held);
        self.digest.add(claim);
    }

    /// Drops the shard's claim and lease, because the process is no longer its primary.
    pub fn release(&mut self, shard: ShardId) {
        if let Some(held) = self.claims.remove(&shard) {
            let epoch = held.epoch;
            self.digest.remove(Claim { shard, epoch });
        }
        self.excluded.remove(&shard);
    }

    pub fn digest(&self) -> ClaimDigest {
        self.digest
    }

    pub fn claims(&self) -> impl Iterator<Item = Claim> + '_ {
        self.claims.iter().map(|(shard, held)| Claim {
            shard: *shard,
            epoch: held.epoch,
        })
    }

    /// Returns whether the managers' lease for the shard and epoch is valid at `now`.
    pub fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        self.until(shard, epoch).is_some_and(|until| now < until)
    }

    /// Returns the lease's expiry time, which may be in the past. Returns `None` if no lease was granted for `epoch`.
    pub fn until(&self, shard: ShardId, epoch: Epoch) -> Option<Instant> {
        let held = self.claims.get(&shard).filter(|h| h.epoch == epoch)?;
        match self.excluded.get(&shard) {
            Some(excluded) => *excluded,
            None => self.common_until(held),
        }
    }

    fn common_until(&self, held: &HeldClaim) -> Option<Instant> {
        let common = self.common?;
        (common.sequence >= held.first_sequence).then_some(common.until)
    }

    /// Applies the response to heartbeat `sequence`, which was sent at `sent`. Responses must be applied in sequence
    /// order.
    pub(super) fn grant(&mut self, sequence: u64, sent: Instant, lease: Duration, grants: &Grants) {
        let until = sent + lease.saturating_sub(ClusterSettings::drift_allowance(lease));
        let left_out: Vec<ShardId> = match grants {
            Grants::Nothing => return,
            Grants::AllClaimed { except } => except.iter().map(|c| c.shard).collect(),
            Grants::Pairs(granted) => self.claims_without(granted),
        };
        // An omitted claim keeps its earlier lease, which the leader waits out.
        let old_leases: Vec<(ShardId, Option<Instant>)> = left_out
            .iter()
            .filter_map(|shard| {
                let held = self.claims.get(shard)?;
                Some((*shard, self.until(*shard, held.epoch)))
            })
            .collect();
        let claims = &self.claims;
        self.excluded.retain(|shard, _| {
            claims
                .get(shard)
                .is_some_and(|h| h.first_sequence > sequence)
        });
        self.excluded.extend(old_leases);
        self.common = Some(CommonLease { sequence, until });
    }

    fn claims_without(&self, granted: &[Claim]) -> Vec<ShardId> {
        let granted: std::collections::BTreeSet<Claim> = granted.iter().copied().collect();
        let without = self.claims().filter(|c| !granted.contains(c));
        without.map(|c| c.shard).collect()
    }
}
