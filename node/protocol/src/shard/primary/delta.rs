//! Produces *deltas* for followers that are far behind. A delta has the latest state of each object that changed since
//! the follower's position, and is sent instead of the records.
//!
//! The primary scans the log after the follower's position once, in small steps, and collects the written keys and
//! request ids. If their latest states take at most half the bytes of the records, they are sent in chunks. Each chunk
//! is read at the time of sending, and the records after the end of the scan make the result consistent.
//!
//! No snapshot is held, and memory is bounded: a follower whose delta would exceed the bound gets records. An
//! interrupted delta resumes at its last key. If the primary has dropped the scan by then, it scans again, possibly
//! further. Writes since the first scan arrive as records in any case.
//!
//! After a delta, the follower's log begins where the scan ended, and the follower cannot undo anything earlier. A
//! failover candidate that lacks earlier records could become primary and require such an undo. So a delta is sent only
//! when all candidates have the log up to that point. If a secondary still lacks it after a second, the follower gets
//! records instead.
//!
//! A secondary is demoted to a joining replica until its delta is complete. Members of the in-sync set never get
//! deltas.

mod scan;

use super::joining::too_far_behind;
use super::log::Log;
use super::tracker::Tracker;
use crate::assignment::Assignment;
use crate::shard::effect::Effect;
use crate::shard::local::LocalReplica;
use crate::shard::message::{Branch, BranchMode, Message, Subscribe};
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use scan::{ChangeSet, DeltaScan, ScanState};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{LogPosition, ReplicaId};

/// A scan is dropped if its follower has not resubscribed for this many heartbeat intervals.
const TIMEOUT_INTERVALS: u64 = 50;
/// The number of heartbeat intervals for which a ready delta waits for the follower's demotion, and for the other
/// candidates.
const READY_WAIT_INTERVALS: u64 = 10;

/// A primary's delta scans, by follower.
#[derive(Debug, Default)]
pub struct Deltas {
    scans: BTreeMap<ReplicaId, DeltaScan>,
    /// The number of scans of the driver's other shards.
    other_scans: usize,
    /// The followers whose demotion was requested for a delta, under the current assignment.
    demoting: BTreeSet<ReplicaId>,
}

/// The catch-up method for a follower whose log is a prefix of the primary's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    Records,
    /// Records, although the follower is far behind. It may get a delta once no cut is open.
    RecordsForNow,
    /// A delta, unless the scan later shows that records are better.
    Delta,
    /// No response yet, because too many scans are running. The follower retries.
    Later,
}

impl Deltas {
    /// Drops the scan of a follower that catches up by other means. An abandoned scan is kept, so that it is not
    /// repeated.
    pub fn forget(&mut self, replica: ReplicaId) {
        if self
            .scans
            .get(&replica)
            .is_some_and(|w| w.state != ScanState::Records)
        {
            self.scans.remove(&replica);
        }
    }

    /// Whether no scan is running and no demotion is requested.
    pub fn is_idle(&self) -> bool {
        self.running() == 0 && self.demoting.is_empty()
    }

    /// Returns the number of running scans.
    pub fn running(&self) -> usize {
        let scans = self.scans.values();
        scans
            .filter(|scan| scan.state != ScanState::Records)
            .count()
    }

    pub fn set_other_scans(&mut self, scans: usize) {
        self.other_scans = scans;
    }

    /// Handles a newer assignment, which settles all demotion requests.
    pub fn on_assignment(&mut self, assignment: &Assignment) {
        self.scans
            .retain(|replica, _| assignment.has_follower(*replica));
        self.demoting.clear();
    }

    // ---- choosing a delta

    /// Chooses the catch-up method for a follower whose log is a prefix of this one.
    pub fn offer(
        &mut self,
        step: &Step<'_>,
        log: &Log,
        tracker: &Tracker,
        subscribe: &Subscribe,
    ) -> Result<Offer, StoreError> {
        let is_far = is_far_behind(step.local, subscribe.position, subscribe.copy);
        // A damaged primary may not be able to read what a delta needs.
        if subscribe.copying.is_some() || !is_far || step.local.is_damaged() {
            return Ok(Offer::Records);
        }
        // While a failover's orphans may still return (an open cut), no replica may drop the log after the divergence
        // point. A follower with orphans must submit them first.
        if step.local.assignment().oldest_open_cut.is_some() {
            return Ok(Offer::RecordsForNow);
        }
        let Some(since) = subscribe.delta_since else {
            return Ok(Offer::Records);
        };
        if !may_demote_for_delta(step, tracker, subscribe.copy) || !is_on_log(step, log, since)? {
            return Ok(Offer::Records);
        }
        Ok(self.register(step.local, subscribe, since, step.now))
    }

    /// Resumes a follower's partial delta. If too many scans are running, the follower retries later. Returns false if
    /// the delta cannot be resumed, after instructing the follower to discard it.
    pub fn resume(
        &mut self,
        step: &mut Step<'_>,
        log: &Log,
        subscribe: &Subscribe,
        since: LogPosition,
    ) -> Result<bool, StoreError> {
        let is_on_log = is_on_log(step, log, since)?;
        match is_on_log {
            true => {
                self.register(step.local, subscribe, since, step.now);
            }
            false => refuse(subscribe, step.out),
        }
        Ok(is_on_log)
    }

    /// Registers a subscription for a delta after `since`, and starts a scan if needed. The number of scans is limited,
    /// because they use memory and run on the thread that handles all writes of the driver's shards.
    fn register(
        &mut self,
        local: &LocalReplica,
        subscribe: &Subscribe,
        since: LogPosition,
        now: Instant,
    ) -> Offer {
        let resumes = subscribe.copying.is_some();
        if let Some(scan) = self.scans.get_mut(&subscribe.copy) {
            let is_abandoned = scan.state == ScanState::Records && !resumes;
            if is_abandoned && subscribe.position < scan.changes.upto {
                return Offer::Records;
            }
            if scan.since == since && scan.state != ScanState::Records {
                scan.pending = Some(subscribe.clone());
                scan.last_seen = now;
                return Offer::Delta;
            }
            self.scans.remove(&subscribe.copy);
        }
        let limit = local.settings().delta_scans_max;
        if self.running() >= limit.saturating_sub(self.other_scans) {
            return Offer::Later;
        }
        let scan = DeltaScan {
            since,
            end: local.visible(),
            pending: Some(subscribe.clone()),
            last_seen: now,
            sent: None,
            changes: ChangeSet {
                upto: since,
                checksum: 0,
                keys: BTreeSet::new(),
                ids: BTreeMap::new(),
                memory: 0,
                bytes: 0,
                record_bytes: 0,
            },
            state: ScanState::Log,
        };
        self.scans.insert(subscribe.copy, scan);
        Offer::Delta
    }

    // ---- producing a delta

    /// Returns the followers that have a running scan.
    pub fn copies(&self) -> Vec<ReplicaId> {
        let running = self
            .scans
            .iter()
            .filter(|(_, w)| w.state != ScanState::Records);
        running.map(|(replica, _)| *replica).collect()
    }

    /// Runs one step of a follower's delta. Returns a subscription if the caller must serve it with records instead.
    pub fn advance(
        &mut self,
        step: &mut Step<'_>,
        log: &Log,
        tracker: &Tracker,
        replica: ReplicaId,
    ) -> Result<Option<Subscribe>, StoreError> {
        let Some(mut scan) = self.scans.remove(&replica) else {
            return Ok(None);
        };
        let timeout = step.interval().scale(TIMEOUT_INTERVALS, 1);
        if step.now.since(scan.last_seen) > timeout {
            return Ok(None);
        }
        match scan.state.clone() {
            ScanState::Log => scan.read_log(step)?,
            ScanState::Measuring { after } => scan.measure(step, after)?,
            ScanState::Ready { .. } | ScanState::Records => {}
        }
        if let ScanState::Ready { since } = scan.state {
            let is_joining = step.local.assignment().joining.contains(&replica);
            let may_wait = step.now.since(since) <= step.interval().scale(READY_WAIT_INTERVALS, 1);
            if is_joining && scan.is_on_all_candidates(step.local, tracker, replica) {
                scan.send_chunk(step, log, tracker, replica)?;
            } else if !is_joining && may_wait && may_demote_for_delta(step, tracker, replica) {
                // Changes received in a delta cannot be undone, so the follower must not be a failover candidate.
                // Demote it to joining first.
                self.demoting.insert(replica);
                step.out
                    .push(Effect::Request(too_far_behind(step.local, replica)));
            } else if !(is_joining && may_wait) {
                // The managers did not respond, or another candidate has fallen behind or left since the follower
                // subscribed.
                scan.state = ScanState::Records;
            }
        }
        let mut fallback = None;
        if scan.state == ScanState::Records {
            fallback = scan.pending.take();
            (scan.changes.keys, scan.changes.ids) = (BTreeSet::new(), BTreeMap::new());
        }
        self.scans.insert(replica, scan);
        match fallback {
            Some(subscribe) if subscribe.copying.is_some() => {
                refuse(&subscribe, step.out);
                Ok(None)
            }
            fallback => Ok(fallback),
        }
    }

    /// Withdraws the demotion requests for followers that will not get a delta after all.
    pub fn withdraw_demotions(&mut self, step: &mut Step<'_>) {
        let withdraw = |copy| Effect::Withdraw(too_far_behind(step.local, copy));
        step.out
            .extend(self.take_obsolete().into_iter().map(withdraw));
    }

    /// Removes and returns the followers whose demotion is no longer needed.
    fn take_obsolete(&mut self) -> Vec<ReplicaId> {
        let scans = &self.scans;
        let is_ready = |replica: &ReplicaId| {
            matches!(
                scans.get(replica).map(|w| &w.state),
                Some(ScanState::Ready { .. })
            )
        };
        let obsolete = self.demoting.iter().filter(|replica| !is_ready(replica));
        let obsolete: Vec<ReplicaId> = obsolete.copied().collect();
        self.demoting.retain(is_ready);
        obsolete
    }
}

/// Whether a follower on this branch lags enough for a delta to be considered.
pub fn is_far_behind(local: &LocalReplica, position: LogPosition, replica: ReplicaId) -> bool {
    let visible = local.visible().version.0;
    let behind = visible.saturating_sub(position.version.0);
    let set = local.in_sync_set();
    let member = set.is_some_and(|set| set.members.contains(&replica));
    behind >= local.settings().delta_records_min && !member
}

/// Whether the follower is a joining replica, or may be demoted to one for a delta. A demotion must leave another
/// candidate that is responsive and nearly up to date.
fn may_demote_for_delta(step: &Step<'_>, tracker: &Tracker, replica: ReplicaId) -> bool {
    let assignment = step.local.assignment();
    if assignment.joining.contains(&replica) {
        return true;
    }
    // Without the managers, the follower would wait for its demotion while falling further behind. A stopping node
    // waits for the follower only briefly.
    if !step.lease.holds(step.shard(), assignment.epoch, step.now) || step.lease.is_retired() {
        return false;
    }
    let near = |other: &ReplicaId| {
        tracker.is_progressing(step.local, *other, step.now)
            && !is_far_behind(step.local, tracker.durable(*other), *other)
    };
    let others = assignment.secondaries.iter();
    let mut others = others.filter(|other| **other != replica && **other != step.local.id());
    others.any(near)
}

/// Whether a position that a follower reported is in the retained, visible part of this log.
fn is_on_log(step: &Step<'_>, log: &Log, position: LogPosition) -> Result<bool, StoreError> {
    let inside = step.local.base() <= position && position <= step.local.visible();
    Ok(inside && log.checksum_at(step, position)?.is_some())
}

/// Instructs the follower to discard its staged delta, and to resubscribe from its live contents.
fn refuse(subscribe: &Subscribe, out: &mut Vec<Effect>) {
    let branch = Branch {
        epoch: subscribe.epoch,
        stream: subscribe.stream,
        cut: subscribe.position,
        mode: BranchMode::Rebuild,
    };
    out.push(Effect::Send {
        to: subscribe.copy.node,
        message: Message::Branch(branch),
    });
}
