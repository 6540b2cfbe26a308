//! Decides whether the primary may respond to clients: it must have taken over, and hold a lease.

use super::lease::Witnesses;
use crate::shard::effect::Context;
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::time::Instant;
use understudy_proto::Epoch;
use understudy_proto::failure::{Failure, Reason};

#[derive(Debug)]
pub struct Authority {
    epoch: Epoch,
    /// Whether the primary has taken over: its epoch-start record is durable and, in an `in_sync` shard, committed.
    serving: bool,
    pub witnesses: Witnesses,
}

impl Authority {
    pub fn new(epoch: Epoch, now: Instant) -> Authority {
        Authority {
            epoch,
            serving: false,
            witnesses: Witnesses::new(now),
        }
    }

    pub fn is_serving(&self) -> bool {
        self.serving
    }

    pub fn start_serving(&mut self) {
        self.serving = true;
    }

    /// Checks that the primary is serving and holds a lease.
    pub fn check_serving(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
    ) -> Result<(), Failure> {
        let (reason, why) = match self.serving {
            true if self.is_leased(local, context) => return Ok(()),
            true => (
                Reason::NoLease,
                "the primary has no lease at the moment; retry",
            ),
            // The takeover ends when the epoch's first record commits, which needs more replicas.
            false if local.too_few_in_sync() => (
                Reason::InSyncTooFew,
                "too few copies are in sync for this namespace's min_in_sync, so the new primary can neither read nor write",
            ),
            false => (Reason::Starting, "the primary is taking over; retry"),
        };
        Err(Failure::no(reason, why))
    }

    pub fn may_respond(&self, step: &Step<'_>) -> bool {
        self.serving && self.is_leased(step.local, step.context)
    }

    /// Whether the primary holds a lease from the managers or from its witnesses.
    fn is_leased(&self, local: &LocalReplica, context: &Context<'_>) -> bool {
        let (lease, now) = (context.lease, context.now);
        let by_managers = || lease.holds(local.shard(), self.epoch, now);
        let either = || by_managers() || self.witnesses.has_lease(local.assignment(), now);
        !lease.is_retired() && either()
    }
}
