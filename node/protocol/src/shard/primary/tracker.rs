//! Tracks the primary's followers: how much of the log each has on disk, what it has only staged, and whether it is
//! making progress. All rules about which followers count, and up to which position, use the queries here.
//!
//! The managers may have a newer assignment than this primary. But a joining replica becomes a secondary only at this
//! primary's request, at exactly the revision that the primary knows. So the secondaries of the local assignment, plus
//! the replicas requested under it, include every replica that a failover may promote. These are the *candidates*.
//!
//! Only acknowledgements on a follower's newest stream of this epoch count. Staged data (a snapshot or delta in
//! progress) may still be discarded, so they count only for log retention.

use super::replication::Feed;
use crate::assignment::Assignment;
use crate::shard::effect::Pace;
use crate::shard::local::LocalReplica;
use crate::shard::message::{Ack, BeaconResponse, Subscribe};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, ReplicaId, Revision};

/// A follower is stuck after this many heartbeat intervals without progress.
const STUCK_INTERVALS: u64 = 10;
/// A transfer may pause for this many heartbeat intervals. By default, the managers replace a node that is silent for longer.
const TRANSFER_PAUSE_INTERVALS: u64 = 300;
/// A follower is considered live if it made progress within this many heartbeat intervals.
pub(super) const RECENT_INTERVALS: u64 = 3;

#[derive(Debug, Default)]
pub struct Tracker {
    copies: BTreeMap<ReplicaId, Progress>,
    /// The joining replicas that are already treated as secondaries.
    completing: BTreeMap<ReplicaId, Completing>,
    /// The end of the log at the last heartbeat (pulse).
    pulsed: LogPosition,
}

/// The progress of one follower.
#[derive(Debug, Default)]
struct Progress {
    /// The durable position that the follower acknowledged on its newest stream.
    durable: LogPosition,
    /// The newest assignment revision in its acknowledgements on that stream, if they include one.
    revision: Option<Revision>,
    /// The highest position that the follower has acknowledged in this epoch.
    furthest: LogPosition,
    /// The time of the follower's first acknowledgement in this epoch, even of an empty log. Until then it may be undoing
    /// records.
    first_ack_at: Option<Instant>,
    /// Whether the follower has subscribed to this log.
    subscribed: bool,
    /// If the follower is staging a transfer, the position after which that transfer needs the log.
    staged: Option<LogPosition>,
    /// Whether the follower has staged a transfer since it last was a secondary.
    has_staged: bool,
    /// Whether the follower is receiving a snapshot, or was instructed to start one.
    rebuilding: bool,
    /// The position after which the follower's log begins. It cannot undo earlier records.
    base: LogPosition,
    /// Whether the follower has advanced, or confirmed that it is up to date, since the last pulse.
    progressed: bool,
    /// The time of its last progress.
    progress_at: Option<Instant>,
    /// The arrival time of its last response to a lease request (beacon), regardless of its position.
    responded_at: Option<Instant>,
    /// The send time of the newest beacon to which it responded.
    beacon_sent: Option<Instant>,
    /// The time of the first pulse since which it has made no progress.
    stalled_since: Option<Instant>,
    /// Whether the follower has resubscribed since its last progress. Records in transit may then be retransmissions,
    /// such as those of a record that its full disk rejected, and do not count as progress.
    resubscribed: bool,
    /// Whether its disk was nearly full at `responded_at`.
    low_space: bool,
}

/// A joining replica that is about to become a secondary.
#[derive(Debug)]
struct Completing {
    /// The durable end of the log when the replica began to count as a candidate. From then on, no record is reported
    /// as being on all candidates before this replica has it. So once it reaches this position, it has every record
    /// that was so reported.
    since: LogPosition,
    /// Whether the request was sent, so that the managers may already have made the replica a secondary.
    requested: bool,
}

impl Progress {
    fn responds(&self, local: &LocalReplica, now: Instant) -> bool {
        const SILENT_INTERVALS_MAX: u64 = 100;
        self.responded_at
            .is_some_and(|at| now.since(at) <= local.interval().scale(SILENT_INTERVALS_MAX, 1))
    }
}

/// How strongly a follower needs the log after its last record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogNeeded {
    /// The follower may be promoted, and the records that it lacks might then exist nowhere else.
    Required { after: LogPosition },
    /// The follower would need a snapshot without these records.
    Preferred { after: LogPosition },
    /// The follower is not subscribed, and gets a snapshot if the log is trimmed before it subscribes.
    No,
}

impl Tracker {
    // ---- events

    /// Handles a newer assignment, which settles all earlier requests.
    pub fn on_assignment(&mut self, assignment: &Assignment) {
        self.copies
            .retain(|replica, _| assignment.has_follower(*replica));
        self.completing.clear();
        for (replica, progress) in &mut self.copies {
            progress.has_staged &= assignment.joining.contains(replica);
        }
        for replica in &assignment.joining {
            // The replica may have been deleted and placed again since the last assignment seen here. It will
            // acknowledge its actual position at the next pulse.
            if let Some(progress) = self.copies.get_mut(replica) {
                (progress.durable, progress.furthest) = Default::default();
            }
        }
    }

    /// Resets a follower's progress for a new stream.
    pub fn on_subscribe(&mut self, subscribe: &Subscribe, feed: Feed) {
        let stages = subscribe.copying.is_some() || feed == Feed::Chunks;
        let progress = self.copies.entry(subscribe.copy).or_default();
        progress.subscribed = true;
        progress.has_staged |= stages;
        progress.resubscribed = true;
        progress.revision = None;
        // The subscribed position may not be durable yet. The follower acknowledges as soon as it knows its branch.
        progress.durable = LogPosition::ZERO;
        // A delta needs the log from its starting position.
        progress.staged = stages.then(|| subscribe.delta_since.unwrap_or(subscribe.position));
        progress.rebuilding = subscribe.copying.is_some() && subscribe.delta_since.is_none();
        progress.base = subscribe.base;
    }

    /// Records that the follower was instructed to start a snapshot.
    pub fn on_rebuild(&mut self, replica: ReplicaId) {
        self.copies.entry(replica).or_default().rebuilding = true;
    }

    /// Drops the progress of a follower that gets no records until it resubscribes.
    pub fn forget(&mut self, replica: ReplicaId) {
        self.copies.remove(&replica);
    }

    /// Records an acknowledgement on the follower's newest stream. Returns false if it is older than one already
    /// received.
    pub fn on_ack(&mut self, local: &LocalReplica, ack: &Ack, now: Instant) -> bool {
        let progress = self.copies.entry(ack.copy).or_default();
        if ack.position < progress.durable {
            return false;
        }
        let end = replicated_end(local);
        assert!(
            ack.position <= end,
            "{}: {} acknowledged {}, but the primary's log ends at {end}",
            local.shard(),
            ack.copy,
            ack.position
        );
        // A response alone is not progress. A follower with a full or hung disk still responds, and one that receives
        // nothing may acknowledge just to request a staleness bound.
        if ack.position > progress.furthest || ack.position >= self.pulsed {
            (progress.progressed, progress.progress_at) = (true, Some(now));
            progress.stalled_since = None;
            progress.resubscribed = false;
        }
        progress.first_ack_at.get_or_insert(now);
        progress.revision = progress.revision.max(ack.revision);
        (progress.durable, progress.staged) = (ack.position, None);
        progress.rebuilding = false;
        progress.furthest = progress.furthest.max(ack.position);
        true
    }

    /// Records a response to a beacon, which does not count as progress.
    pub fn on_beacon_response(
        &mut self,
        replica: ReplicaId,
        response: BeaconResponse,
        now: Instant,
    ) {
        let progress = self.copies.entry(replica).or_default();
        progress.responded_at = Some(now);
        progress.beacon_sent = progress.beacon_sent.max(Some(response.sent));
    }

    /// Records that a pulse is sent to all followers. A follower without progress since the previous pulse counts as
    /// stalled from now on. So neither a pause of this process nor a long idle gap between pulses counts against a
    /// follower.
    pub fn on_pulse(&mut self, local: &LocalReplica, now: Instant) {
        let assignment = local.assignment();
        for replica in others(
            local,
            assignment.secondaries.iter().chain(&assignment.joining),
        ) {
            let progress = self.copies.entry(replica).or_default();
            if !std::mem::take(&mut progress.progressed) {
                progress.stalled_since.get_or_insert(now);
            }
        }
        self.pulsed = replicated_end(local);
    }

    /// Counts a slow transfer as progress: a follower is not stalled if it has acknowledged everything that arrived,
    /// and its next record is arriving piece by piece. A follower with a hung disk or a dead link still stalls. This
    /// only delays the request to remove a follower, so it cannot cause any additional commit.
    pub fn count_transfers(&mut self, local: &LocalReplica, pace: &dyn Pace) {
        for (replica, progress) in &mut self.copies {
            if let Some(since) = &mut progress.stalled_since
                && !progress.resubscribed
                && let Some(transit) = pace.in_transit(replica.node, local.shard())
                && transit.first.version <= progress.durable.version.next()
            {
                *since = transit.progress_at.max(*since);
            }
        }
    }

    /// Starts treating a joining replica that has nearly caught up as a secondary.
    pub fn start_completing(&mut self, local: &LocalReplica, replica: ReplicaId) {
        let since = local.durable();
        let completing = || Completing {
            since,
            requested: false,
        };
        self.completing.entry(replica).or_insert_with(completing);
    }

    /// Stops treating a replica that fell behind as a secondary, unless the request to the managers was already sent.
    pub fn cancel_completing(&mut self, copy: ReplicaId) {
        self.completing
            .retain(|other, it| *other != copy || it.requested);
    }

    /// Returns whether to request that the joining replica become a secondary. Once requested, it counts as a secondary
    /// until a newer assignment arrives, because the managers may have applied the request.
    pub fn request_completion(&mut self, replica: ReplicaId) -> bool {
        let durable = self.durable(replica);
        let completing = self.completing.get_mut(&replica);
        completing.is_some_and(|it| {
            it.requested |= durable >= it.since;
            it.requested
        })
    }

    // ---- durability and candidates

    /// Returns the position up to which the follower has the log on disk.
    pub fn durable(&self, replica: ReplicaId) -> LogPosition {
        self.copies
            .get(&replica)
            .map_or(LogPosition::ZERO, |progress| progress.durable)
    }

    /// Whether the follower acknowledged under an older assignment than the current one. It may then be deleted, or
    /// already have been, with everything that it acknowledged.
    pub fn has_older_assignment(&self, local: &LocalReplica, replica: ReplicaId) -> bool {
        let acked_at = self
            .copies
            .get(&replica)
            .and_then(|progress| progress.revision);
        acked_at.is_some_and(|revision| revision < local.assignment().revision)
    }

    /// Returns the replicas that a failover may promote in place of this primary.
    fn candidates<'a>(&'a self, local: &'a LocalReplica) -> impl Iterator<Item = ReplicaId> + 'a {
        others(local, local.assignment().secondaries.iter()).chain(self.completing.keys().copied())
    }

    /// Returns the position up to which the log is durable on the primary and all candidates and, in an `in_sync`
    /// shard, committed.
    pub fn durable_on_all(&self, local: &LocalReplica) -> LogPosition {
        let local_end = local.visible().min(local.durable());
        let acked = self.candidates(local).map(|replica| self.durable(replica));
        acked.fold(local_end, LogPosition::min)
    }

    /// Returns the number of secondaries that have the record on disk.
    pub fn secondaries_at(&self, local: &LocalReplica, position: LogPosition) -> u32 {
        let secondaries = others(local, local.assignment().secondaries.iter());
        secondaries
            .filter(|copy| self.durable(*copy) >= position)
            .count() as u32
    }

    /// Whether every candidate has the record on disk.
    pub fn is_at_all_candidates(&self, local: &LocalReplica, position: LogPosition) -> bool {
        self.candidates(local)
            .all(|replica| self.durable(replica) >= position)
    }

    pub fn on_space_report(&mut self, ack: &Ack) {
        if let Some(progress) = self.copies.get_mut(&ack.copy) {
            progress.low_space = ack.low_space;
        }
    }

    /// Whether a follower that still responds has a nearly full disk.
    pub fn has_low_space(&self, local: &LocalReplica, now: Instant) -> bool {
        self.copies
            .values()
            .any(|it| it.low_space && it.responds(local, now))
    }

    /// Whether the follower is staging a transfer, or is catching up after one, and has not paused for long.
    pub fn is_receiving(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        let active_at = self.copies.get(&replica).and_then(|it| match it.staged {
            Some(_) => it.responded_at,
            None => it.progress_at.filter(|_| it.has_staged),
        });
        active_at.is_some_and(|at| now.since(at) <= intervals(local, TRANSFER_PAUSE_INTERVALS))
    }

    /// Returns the part of the log that the follower still needs. A candidate needs everything that its live contents
    /// lack, whatever it has staged.
    pub fn needs_log(&self, local: &LocalReplica, copy: ReplicaId) -> LogNeeded {
        if self.candidates(local).any(|candidate| candidate == copy) {
            let after = self.durable(copy);
            return LogNeeded::Required { after };
        }
        match self.copies.get(&copy).filter(|it| it.subscribed) {
            Some(progress) => LogNeeded::Preferred {
                after: progress.staged.unwrap_or(progress.durable),
            },
            None => LogNeeded::No,
        }
    }

    /// Returns the highest position that the follower has acknowledged in this epoch, or `None` if it has not reported
    /// one.
    pub fn furthest(&self, replica: ReplicaId) -> Option<LogPosition> {
        let progress = self.copies.get(&replica);
        let furthest = progress.map(|progress| progress.furthest);
        furthest.filter(|at| *at > LogPosition::ZERO)
    }

    /// Returns the position of the slowest candidate, or `None` if there are no candidates. A candidate that has not
    /// reported in this epoch is assumed to have nothing.
    pub fn slowest(&self, local: &LocalReplica) -> Option<LogPosition> {
        self.slowest_of(self.candidates(local))
    }

    /// Like `slowest`, but ignores `replica`.
    pub fn slowest_except(&self, local: &LocalReplica, replica: ReplicaId) -> Option<LogPosition> {
        self.slowest_of(self.candidates(local).filter(|other| *other != replica))
    }

    fn slowest_of(&self, replicas: impl Iterator<Item = ReplicaId>) -> Option<LogPosition> {
        let furthest = replicas.map(|replica| self.furthest(replica).unwrap_or(LogPosition::ZERO));
        furthest.min()
    }

    /// Returns the position after which the follower's log begins. It cannot undo records at or before it.
    pub fn base(&self, replica: ReplicaId) -> LogPosition {
        self.copies
            .get(&replica)
            .map_or(LogPosition::ZERO, |progress| progress.base)
    }

    // ---- liveness

    /// Whether the follower has the whole log, and has confirmed that since the last pulse.
    pub fn is_up_to_date(&self, local: &LocalReplica, replica: ReplicaId) -> bool {
        let progress = self.copies.get(&replica);
        progress.is_some_and(|it| it.progressed && it.durable == local.position())
    }

    /// Whether the follower made progress recently.
    pub fn is_progressing(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        let progress_at = self
            .copies
            .get(&replica)
            .and_then(|progress| progress.progress_at);
        progress_at.is_some_and(|at| now.since(at) <= intervals(local, RECENT_INTERVALS))
    }

    /// Whether the follower has only just begun to follow this primary, and has had no time to store what it missed before.
    pub fn is_new(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        let first_ack_at = self.copies.get(&replica).and_then(|it| it.first_ack_at);
        first_ack_at.is_some_and(|at| now.since(at) <= intervals(local, RECENT_INTERVALS))
    }

    /// Whether the follower has been silent, or lagging without progress, for too long to be waited for.
    pub fn is_stuck(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        let since = self.copies.get(&replica).and_then(|it| it.stalled_since);
        since.is_some_and(|since| now.since(since) >= intervals(local, STUCK_INTERVALS))
    }

    /// Whether the follower is stuck and should not be waited for. A follower that is undoing records is exempt: it
    /// acknowledges nothing, but responds to beacons. A follower that has acknowledged is on this branch, so if it is
    /// stuck, its disk may stay full for a long time.
    pub fn is_left_behind(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        let acknowledged = self
            .copies
            .get(&replica)
            .is_some_and(|it| it.first_ack_at.is_some());
        let undoes = !acknowledged && self.is_responsive(local, replica, now);
        !undoes && self.is_stuck(local, replica, now)
    }

    /// Whether the follower responded to a beacon recently.
    pub fn is_responsive(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        let answered = self.copies.get(&replica).and_then(|it| it.responded_at);
        answered.is_some_and(|at| now.since(at) <= intervals(local, RECENT_INTERVALS))
    }

    /// Returns the send time of the newest beacon to which the follower has responded.
    pub fn answered_beacon(&self, replica: ReplicaId) -> Option<Instant> {
        self.copies.get(&replica)?.beacon_sent
    }

    /// Whether a candidate that is not stuck lacks records of this log. A candidate that has not subscribed yet, or is
    /// being rebuilt, has acknowledged nothing and so counts as lagging.
    pub fn has_lagging_candidate(&self, local: &LocalReplica, now: Instant) -> bool {
        self.candidates(local).any(|replica| {
            self.durable(replica) < local.position() && !self.is_stuck(local, replica, now)
        })
    }

    /// Whether the follower's contents are being replaced by a snapshot.
    pub fn is_rebuilding(&self, replica: ReplicaId) -> bool {
        self.copies.get(&replica).is_some_and(|it| it.rebuilding)
    }

    /// Whether the follower has acknowledged records on its stream, and is not stuck.
    pub fn is_following(&self, local: &LocalReplica, replica: ReplicaId, now: Instant) -> bool {
        self.durable(replica) > LogPosition::ZERO && !self.is_stuck(local, replica, now)
    }
}

fn intervals(local: &LocalReplica, intervals: u64) -> Duration {
    local.interval().scale(intervals, 1)
}

/// Filters out the primary's own replica.
fn others<'a>(
    local: &LocalReplica,
    replicas: impl Iterator<Item = &'a ReplicaId>,
) -> impl Iterator<Item = ReplicaId> {
    let me = local.id();
    replicas.copied().filter(move |replica| *replica != me)
}

/// Returns the end of the log that may be sent to followers. In an `in_sync` shard, a follower may have records on disk
/// before the primary does.
fn replicated_end(local: &LocalReplica) -> LogPosition {
    match local.is_in_sync() {
        true => local.position(),
        false => local.durable(),
    }
}
