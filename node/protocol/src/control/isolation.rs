//! A lazy primary that reaches the managers but none of its copies is replaced, because each write that it acknowledges is on one disk.
//!
//! # The unreplicated tail
//!
//! A clean hand-over waits until its target has the whole log, which a broken link prevents. So the leader begins an ordinary failover in
//! which the old primary is not a candidate. Nothing else differs, so the invariants hold as in any failover:
//!
//! 1. The new primary is promoted only after the old one has promised or both of its leases have ended (I2). If the leader cannot reach
//!    the old primary, the latch ends its lease from the managers. Its witnesses then stop responding to it, and can be sealed.
//! 2. The old primary is not among the sealed copies of the promotion, even if it has promised. So an open cut names its store (I7), and
//!    the promoted copy is the most advanced of the others (I14).
//! 3. The old primary keeps its tail, and the row keeps naming its store. When the link works again, the tail becomes orphans, which the
//!    new primary applies or turns into conflicts (I8). Only then does the cut close. Until then the status shows the cut and the link.
//!
//! The tail is unreadable in between, and it grows as long as the leader waits. If the leader did nothing, it would grow without a bound.
//!
//! An `in_sync` shard has no acknowledged tail. Its set falls below the minimum, and `standstill.rs` takes over. With a minimum of one the
//! primary commits alone, no other copy is a candidate, and the copies are only reported as degraded.
//!
//! # When a failover helps
//!
//! A failover interrupts the shard and hides the tail. So the leader begins one only if
//!
//! - the namespace keeps orphans. With the policy `discard` the failover would destroy writes that the repaired link would replicate;
//! - a candidate has another running copy to replicate to, and no link between the two is known to be broken. This also prevents
//!   ping-pong, because the links of each isolated primary are remembered as broken (`outages.rs`);
//! - every secondary has reported its position, even one that is down, and that candidate has everything that any of them has. So only
//!   writes on one disk are cut off;
//! - that candidate, and a process that can end the lease from the witnesses, have just responded to the leader. Heartbeats go the other
//!   way, and a failover whose seals do not arrive would leave the shard without a primary.
//!
//! If the shard's primary is isolated again before it has reached a copy, the wait doubles.

use super::controller::Action;
use super::failover::Failover;
use super::leader::Leader;
use super::message::SealRequest;
use super::turn::Turn;
use crate::detector::Liveness;
use crate::policy::ConflictPolicy;
use crate::tables::ShardRow;
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{CopyId, Epoch, NodeId, ProcessId, ShardId};

/// Doublings of the wait: at last about an hour and a half.
const DOUBLINGS_MAX: u32 = 10;
/// A response counts if it came at most this long before the shard's previous check. Another shard may have caused the probe.
const PROBE_SLACK: Duration = Duration::from_millis(1_000);

/// Whether the leader reaches the internal ports of nodes. A probe is a seal request without seals, to which all versions respond.
#[derive(Debug, Default)]
pub(super) struct Probes {
    sent: BTreeMap<NodeId, Instant>,
    responded: BTreeMap<NodeId, Responses>,
}

/// The first and the last response of a node's current process.
#[derive(Clone, Copy, Debug)]
struct Responses {
    process: ProcessId,
    first: Instant,
    last: Instant,
}

impl Probes {
    pub(super) fn on_response(&mut self, process: ProcessId, now: Instant) {
        let first = self.of(process).map_or(now, |responses| responses.first);
        let responses = Responses {
            process,
            first,
            last: now,
        };
        self.responded.insert(process.node, responses);
    }

    fn of(&self, process: ProcessId) -> Option<Responses> {
        let responses = self.responded.get(&process.node).copied();
        responses.filter(|responses| responses.process == process)
    }
}

impl Leader {
    /// Begins a failover if the shard's primary is isolated and another one would do better. `checked`: the shard's previous check.
    pub(super) fn end_isolation(
        &mut self,
        turn: &mut Turn,
        shard: ShardId,
        row: &ShardRow,
        checked: Instant,
    ) {
        let Some(primary) = row.primary.filter(|_| !row.is_in_sync()) else {
            return;
        };
        let namespace = turn.tables.namespace(row.namespace);
        if namespace.is_none_or(|namespace| namespace.settings.conflicts == ConflictPolicy::Discard)
        {
            return;
        }
        let followers = row.copies().filter(|copy| {
            *copy != primary.copy() && !row.leaving.contains(copy) && self.is_running(turn, *copy)
        });
        let followers: Vec<CopyId> = followers.collect();
        if !self.is_isolation_overdue(turn, shard, &followers)
            || self.shards.of(shard).is_changing()
        {
            return;
        }
        // A secondary that has lost only the managers may still replicate, and its last report says nothing about that.
        let mut unobserved = row
            .secondaries
            .iter()
            .filter(|copy| self.liveness(turn, copy.node) != Liveness::Alive);
        let at_primary = self.link_report(turn, primary.node);
        if unobserved.any(|copy| at_primary.is_none_or(|report| report.heard.contains(&copy.node)))
        {
            return;
        }
        let successors = self.successors(turn, shard, row, &followers);
        if successors.is_empty() {
            return;
        }
        row.full_copies().for_each(|copy| self.probe(turn, copy));
        let responses = |copy: &CopyId| {
            let responses = self.health.probes.of(turn.tables.process_of(*copy)?);
            responses.filter(|responses| responses.last >= checked - PROBE_SLACK)
        };
        let responds = |copy: &CopyId| responses(copy).is_some();
        // A witness refuses seals for the longest lease after the start of its process.
        let grace = turn.tables.settings().lease_ever;
        let can_promise =
            |copy: &CopyId| responses(copy).is_some_and(|it| turn.now.since(it.first) >= grace);
        let lease_can_end = row.witnesses.is_empty()
            || row.witnesses.iter().any(can_promise)
            || responds(&primary.copy());
        if !lease_can_end || !successors.iter().any(responds) {
            return;
        }
        self.begin(turn, shard, Epoch::ZERO, None);
        // Long enough for the old primary's lease, one lease of beacons without a lease, and the witnesses' grace.
        let leases = turn.tables.settings().lease_longest.scale(4, 1);
        let until = turn.now + turn.isolation_wait().max(leases);
        self.shards
            .change_failover(shard, |failover| failover.pass_over(primary.copy(), until));
        if let Some(health) = self.health.shards.get_mut(&shard) {
            health.failovers += 1;
        }
    }

    /// Whether all these copies have been unreachable for the whole wait.
    fn is_isolation_overdue(&mut self, turn: &Turn, shard: ShardId, followers: &[CopyId]) -> bool {
        let Some(health) = self.health.shards.get_mut(&shard) else {
            return false;
        };
        let mut shortest = None;
        for copy in followers {
            let Some(unreachable) = health.unreachable.get(copy) else {
                health.failovers = 0;
                return false;
            };
            let lasted = turn.now.since(unreachable.since);
            shortest = Some(shortest.map_or(lasted, |other| lasted.min(other)));
        }
        let factor = 1 << health.failovers.min(DOUBLINGS_MAX);
        shortest >= Some(turn.isolation_wait().scale(factor, 1))
    }

    /// The secondaries that could replicate as primary, and lack nothing that another secondary has.
    fn successors(
        &self,
        turn: &Turn,
        shard: ShardId,
        row: &ShardRow,
        followers: &[CopyId],
    ) -> Vec<CopyId> {
        let position = |copy: &CopyId| self.nodes.report(shard, *copy).map(|report| report.last);
        let exists = |copy: &&CopyId| {
            turn.tables.process_of(**copy).is_some() && !turn.tables.is_lost(**copy)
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
        let has_partner = |copy: &CopyId| {
            let mut others = followers.iter().filter(|other| *other != copy);
            others.any(|other| self.health.outages.between(copy.node, other.node).is_none())
        };
        let fits = |copy: &&CopyId| {
            row.is_secondary(**copy)
                && self.is_sound(shard, **copy)
                && self.is_usable(turn, copy.node)
                && position(copy) == Some(furthest)
                && has_partner(copy)
        };
        followers.iter().filter(fits).copied().collect()
    }

    /// Whether the failover replaces an isolated primary, and one of the `unsealed` secondaries has more than every sealed one. The
    /// wait for that secondary ends when it stops responding, or when the old primary becomes a candidate again.
    pub(super) fn lacks_best_successor(
        &self,
        turn: &Turn,
        shard: ShardId,
        failover: &Failover,
        row: &ShardRow,
        unsealed: &[CopyId],
    ) -> bool {
        if row.is_in_sync() || !failover.is_passed_over(failover.primary().copy(), turn.now) {
            return false;
        }
        let sealed = row
            .secondaries
            .iter()
            .filter_map(|copy| failover.sealed(*copy))
            .max();
        let responds = |copy: &CopyId| {
            let responses = turn
                .tables
                .process_of(*copy)
                .and_then(|process| self.health.probes.of(process));
            responses.is_some_and(|responses| turn.now.since(responses.last) <= PROBE_SLACK)
        };
        let unsealed = unsealed
            .iter()
            .filter(|copy| row.is_secondary(**copy) && responds(copy));
        let mut reports = unsealed.filter_map(|copy| self.nodes.report(shard, *copy));
        reports.any(|report| Some(report.last) > sealed)
    }

    fn probe(&mut self, turn: &mut Turn, copy: CopyId) {
        let sent = self.health.probes.sent.get(&copy.node);
        let is_due = sent.is_none_or(|at| turn.now.since(*at) >= turn.settings.ask_again);
        let Some(to) = turn.tables.process_of(copy).filter(|_| is_due) else {
            return;
        };
        self.health.probes.sent.insert(copy.node, turn.now);
        turn.out.push(Action::Seal(SealRequest {
            to,
            term: self.term(),
            seals: Vec::new(),
            longest: turn.tables.settings().lease_ever,
        }));
    }
}
