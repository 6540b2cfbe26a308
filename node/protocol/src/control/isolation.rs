//! Replaces the primary of a lazy shard if it reaches the managers but none of its replicas. A lazy primary
//! acknowledges writes before it replicates them, so these writes (the *tail* of its log) are on one disk only.
//!
//! # The unreplicated tail
//!
//! A graceful hand-over waits until its target has the whole log, which a broken link prevents. So the leader begins an
//! ordinary failover in which the old primary is not a candidate. Nothing else differs, so the invariants hold as in
//! any failover:
//!
//! 1. A primary can hold two leases: the managers' and the witnesses'. The new primary is promoted only after the old
//!    one has promised the new epoch, or both leases have ended (I2). If the leader cannot reach the old primary, it
//!    stops renewing the managers' lease. The witnesses then stop responding to the primary, and can be sealed.
//! 2. The promotion does not count the old primary as sealed, even if it has promised. So an open cut lists its store
//!    as one that may hold orphans (I7). The promoted replica is the most advanced of the others (I14).
//! 3. The old primary keeps its tail, and the shard's row keeps naming its store. When the link works again, the tail
//!    becomes orphans, which the new primary applies or turns into conflicts (I8). Only then does the cut close. Until
//!    then the status shows the cut and the link.
//!
//! The tail is unreadable in between, and it grows as long as the leader waits. If the leader did nothing, it would
//! grow without bound.
//!
//! An `in_sync` shard has no acknowledged tail. Its in-sync set falls below the minimum, and `stall.rs` takes
//! over. With a minimum of one the primary commits alone, no other replica is a candidate, and the replicas are only
//! reported as degraded.
//!
//! # When a failover helps
//!
//! A failover interrupts the shard and hides the tail. So the leader begins one only if
//!
//! - the namespace keeps orphans. With the policy `discard` the failover would destroy writes that the repaired link
//!   would replicate;
//! - a candidate has another running replica to replicate to, and no link between the two is known to be broken. This
//!   also prevents ping-pong, because the links of each isolated primary are remembered as broken (`outages.rs`);
//! - every secondary has reported its position, even one that is down, and that candidate has everything that any of
//!   them has. So only writes that are on one disk are orphaned;
//! - that candidate, and a process that can end the witness lease, have just responded to the leader. Heartbeats go the
//!   other way, and a failover whose seals do not arrive would leave the shard without a primary.
//!
//! The leader acts only after the isolation has lasted for a while (`isolation_wait`). This wait doubles each time that
//! the shard's new primary is also isolated before it has reached a replica.

use super::controller::Action;
use super::failover::Failover;
use super::health::ShardHealth;
use super::message::SealRequest;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::policy::ConflictPolicy;
use crate::tables::ShardRow;
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, NodeId, ReplicaId, ShardId};

/// A probe response still counts if it arrived up to this long before the shard's previous check. Probes are per node,
/// so the check of another shard may have sent the probe earlier.
const PROBE_SLACK: Duration = Duration::from_millis(1_000);

/// Probes whether the leader reaches the nodes' internal ports before it acts. A probe is an empty seal request, to which
/// all versions respond.
#[derive(Debug, Default)]
pub(super) struct Isolation {
    probed_at: BTreeMap<NodeId, Instant>,
}

impl Isolation {
    /// Begins a failover if the shard's primary is isolated and another replica would do better.
    pub(super) fn check(
        &mut self,
        ctx: &mut StepContext,
        shards: &mut Shards,
        shard: ShardId,
        health: &mut ShardHealth,
    ) {
        let row = &ctx.tables.shards()[&shard];
        let Some(primary) = row.primary.filter(|_| !row.is_in_sync()) else {
            return;
        };
        let namespace = ctx.tables.namespace(row.namespace);
        if namespace.is_none_or(|namespace| namespace.settings.conflicts == ConflictPolicy::Discard)
        {
            return;
        }
        let followers = row.copies().filter(|replica| {
            *replica != primary.copy() && !row.leaving.contains(replica) && ctx.is_running(*replica)
        });
        let followers: Vec<ReplicaId> = followers.collect();
        if !health.check_isolation(ctx, &followers) || shards.of(shard).is_changing() {
            return;
        }
        // A secondary whose heartbeats are missing may be partitioned only from the managers, and still replicate. So
        // do nothing unless the primary reports that it receives nothing from that secondary.
        let mut unobserved = row
            .secondaries
            .iter()
            .filter(|replica| ctx.liveness(replica.node) != Liveness::Alive);
        let links = ctx.link_report(primary.node);
        if unobserved.any(|replica| links.is_none_or(|report| report.heard.contains(&replica.node)))
        {
            return;
        }
        let successors = successors(ctx, shard, row, &followers);
        if successors.is_empty() {
            return;
        }
        row.complete_replicas()
            .for_each(|replica| self.probe(ctx, replica));
        let responses = |replica: &ReplicaId| {
            let responses = ctx.nodes.responses_of(ctx.tables.process_of(*replica)?);
            responses.filter(|responses| responses.last >= health.checked_before() - PROBE_SLACK)
        };
        let responds = |replica: &ReplicaId| responses(replica).is_some();
        // After its process starts, a witness refuses seals for the longest lease that was ever configured
        // (`lease_ever`).
        let grace = ctx.tables.settings().lease_ever;
        let can_promise = |replica: &ReplicaId| {
            responses(replica).is_some_and(|it| ctx.now.since(it.first) >= grace)
        };
        let lease_can_end = row.witnesses.is_empty()
            || row.witnesses.iter().any(can_promise)
            || responds(&primary.copy());
        if !lease_can_end || !successors.iter().any(responds) {
            return;
        }
        shards.begin_failover(ctx, shard, Epoch::ZERO, None);
        // Exclude the old primary long enough for its lease, one more lease in which it still sends beacons, and the
        // witnesses' grace period. `lease_longest` is the longest lease that may currently be valid.
        let leases = ctx.tables.settings().lease_longest.scale(4, 1);
        let until = ctx.now + ctx.isolation_wait().max(leases);
        shards.change_failover(shard, |failover| failover.exclude(primary.copy(), until));
        health.on_isolation_failover();
    }

    fn probe(&mut self, ctx: &mut StepContext, replica: ReplicaId) {
        let sent = self.probed_at.get(&replica.node);
        let is_due = sent.is_none_or(|at| ctx.now.since(*at) >= ctx.settings.request_retry);
        let Some(to) = ctx.tables.process_of(replica).filter(|_| is_due) else {
            return;
        };
        self.probed_at.insert(replica.node, ctx.now);
        ctx.out.push(Action::Seal(SealRequest {
            to,
            term: ctx.term.number(),
            seals: Vec::new(),
            longest: ctx.tables.settings().lease_ever,
        }));
    }
}

/// Returns the secondaries that could replicate as primary, and lack nothing that another secondary has.
fn successors(
    ctx: &StepContext,
    shard: ShardId,
    row: &ShardRow,
    followers: &[ReplicaId],
) -> Vec<ReplicaId> {
    let position =
        |replica: &ReplicaId| ctx.nodes.report(shard, *replica).map(|report| report.last);
    let exists = |replica: &&ReplicaId| {
        ctx.tables.process_of(**replica).is_some() && !ctx.tables.is_lost(**replica)
    };
    let positions: Option<Vec<_>> = row
        .secondaries
        .iter()
        .filter(exists)
        .map(position)
        .collect();
    let Some(furthest) = positions.into_iter().flatten().max() else {
        return Vec::new();
    };
    let has_partner = |replica: &ReplicaId| {
        let mut others = followers.iter().filter(|other| *other != replica);
        others.any(|other| ctx.outages.between(replica.node, other.node).is_none())
    };
    // A successor must be undamaged (sound), and its node must be up, serving and not draining (usable).
    let qualifies = |replica: &&ReplicaId| {
        row.is_secondary(**replica)
            && ctx.is_sound(shard, **replica)
            && ctx.is_usable(replica.node)
            && position(replica) == Some(furthest)
            && has_partner(replica)
    };
    followers.iter().filter(qualifies).copied().collect()
}

/// Returns whether the failover replaces an isolated primary, and one of the `unsealed` secondaries is ahead of
/// every sealed one. The wait for that secondary ends when it stops responding, or when the old primary becomes a
/// candidate again.
pub(super) fn lacks_best_successor(
    ctx: &StepContext,
    shard: ShardId,
    failover: &Failover,
    row: &ShardRow,
    unsealed: &[ReplicaId],
) -> bool {
    if row.is_in_sync() || !failover.is_excluded(failover.primary().copy(), ctx.now) {
        return false;
    }
    let sealed = row
        .secondaries
        .iter()
        .filter_map(|replica| failover.sealed(*replica))
        .max();
    let responds = |replica: &ReplicaId| {
        let responses = ctx
            .tables
            .process_of(*replica)
            .and_then(|process| ctx.nodes.responses_of(process));
        responses.is_some_and(|responses| ctx.now.since(responses.last) <= PROBE_SLACK)
    };
    let unsealed = unsealed
        .iter()
        .filter(|replica| row.is_secondary(**replica) && responds(replica));
    let mut reports = unsealed.filter_map(|replica| ctx.nodes.report(shard, *replica));
    reports.any(|report| Some(report.last) > sealed)
}
