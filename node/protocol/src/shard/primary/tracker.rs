//! What a primary knows of the copies that follow it: the role of each, what it has on its disk, what it only staged, and whether it
//! goes on. Who counts, and up to where, is answered here and nowhere else; there is one function for each question of a rule.
//!
//! The managers' row may be newer than the one that is here. But a joining copy becomes a secondary only when this primary asks for
//! it, at the very revision that it knows. So the secondaries of the row here, with those that were asked for upon it, are all copies that
//! may be promoted in this epoch's place: the *candidates* of these rules.
//!
//! What counts is only what a copy acknowledged on its newest stream of this epoch. What it stages beside its contents may be given
//! up again, and counts for nothing but for the log that it needs.

use super::replication::Feed;
use crate::assignment::Assignment;
use crate::shard::effect::Pace;
use crate::shard::local::LocalCopy;
use crate::shard::message::{Ack, BeaconAnswer, Subscribe};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::{CopyId, LogPosition, Revision};

/// Who did not go on for so many intervals is stuck.
const STUCK_INTERVALS: u64 = 10;
/// Who went on within so many may be relied on.
pub(super) const RECENT_INTERVALS: u64 = 3;

#[derive(Debug, Default)]
pub struct Tracker {
    copies: BTreeMap<CopyId, Progress>,
    /// Joining copies that count like secondaries.
    completing: BTreeMap<CopyId, Completing>,
    /// Where the log ended when the last pulse went.
    pulsed: LogPosition,
}

/// How far one copy is.
#[derive(Debug, Default)]
struct Progress {
    /// On its disk, as it acknowledged on its newest stream.
    durable: LogPosition,
    /// The newest row by which it acknowledged on that stream, if it told.
    row: Option<Revision>,
    /// The most that it ever acknowledged in this epoch.
    furthest: LogPosition,
    /// It ever acknowledged something in this epoch, if only that it has nothing. Before that it may have a tail to undo.
    acknowledged: bool,
    /// It takes something from this log.
    subscribed: bool,
    /// Something is staged there that needs the log after this.
    staged: Option<LogPosition>,
    /// It takes a full copy, or was told to.
    begins_anew: bool,
    /// Its log begins after this: what lies before it cannot undo.
    base: LogPosition,
    /// Since the last pulse it got further, or said that it lacks nothing.
    goes_on: bool,
    /// When it last did.
    went_on: Option<Instant>,
    /// When it last answered a beacon, whatever it has.
    answered: Option<Instant>,
    /// When the newest beacon that it answered was sent.
    beacon_sent: Option<Instant>,
    /// Since when it does not, as far as pulses showed it.
    stands_since: Option<Instant>,
    /// The copy has subscribed since its last progress. Records in transit may then be retransmissions, such as those of a record that
    /// the copy's full disk refused, and do not count as progress.
    resubscribed: bool,
}

/// A joining copy that is about to be a secondary.
#[derive(Debug)]
struct Completing {
    /// Where the log ended here when it began to count. From then on nobody is told that all candidates have a record before this copy
    /// has it. So with everything up to here it lacks nothing of which that was told.
    since: LogPosition,
    /// The managers were asked, and may have let it be a secondary.
    asked: bool,
}

/// What a copy needs of the log, after the last record that it has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogNeeded {
    /// It may be promoted: what it lacks then could be kept nowhere else.
    Certainly { after: LogPosition },
    /// Else it needs a full copy.
    Gladly { after: LogPosition },
    /// It takes nothing at the moment, and gets a full copy when it does.
    No,
}

impl Tracker {
    // ---- what happens

    /// The row changed. It answers all that was asked upon an older one.
    pub fn on_row(&mut self, row: &Assignment) {
        self.copies.retain(|copy, _| row.has_follower(*copy));
        self.completing.clear();
        for copy in &row.joining {
            // It may have been deleted and placed again since the last row that came here. What is there still, it
            // acknowledges upon the pulse.
            if let Some(progress) = self.copies.get_mut(copy) {
                (progress.durable, progress.furthest) = Default::default();
            }
        }
    }

    /// It begins anew to take something from this log.
    pub fn on_subscribe(&mut self, subscribe: &Subscribe, feed: Feed) {
        let stages = subscribe.copying.is_some() || feed == Feed::Chunks;
        let progress = self.copies.entry(subscribe.copy).or_default();
        progress.subscribed = true;
        progress.resubscribed = true;
        progress.row = None;
        // Its position may still be on its way to its disk; it acknowledges as soon as it knows its branch.
        progress.durable = LogPosition::ZERO;
        // Of a delta the log is needed from its beginning.
        progress.staged = stages.then(|| subscribe.delta_since.unwrap_or(subscribe.position));
        progress.begins_anew = subscribe.copying.is_some() && subscribe.delta_since.is_none();
        progress.base = subscribe.base;
    }

    /// It is told to take a full copy.
    pub fn on_begins_anew(&mut self, copy: CopyId) {
        self.copies.entry(copy).or_default().begins_anew = true;
    }

    /// It is fed no more until it subscribes again.
    pub fn forget(&mut self, copy: CopyId) {
        self.copies.remove(&copy);
    }

    /// It acknowledged on its newest stream. False: that was overtaken.
    pub fn on_ack(&mut self, local: &LocalCopy, ack: &Ack, now: Instant) -> bool {
        let progress = self.copies.entry(ack.copy).or_default();
        if ack.position < progress.durable {
            return false;
        }
        let end = end(local);
        assert!(
            ack.position <= end,
            "{}: {} has {}, the primary only {end}",
            local.shard(),
            ack.copy,
            ack.position
        );
        // An answer alone is no progress: a full or hung disk lets a copy answer, and one that hears nothing may ask how old it is.
        if ack.position > progress.furthest || ack.position >= self.pulsed {
            (progress.goes_on, progress.went_on) = (true, Some(now));
            progress.stands_since = None;
            progress.resubscribed = false;
        }
        progress.acknowledged = true;
        progress.row = progress.row.max(ack.row);
        (progress.durable, progress.staged) = (ack.position, None);
        progress.begins_anew = false;
        progress.furthest = progress.furthest.max(ack.position);
        true
    }

    /// It answered a beacon. That alone is no progress.
    pub fn on_beacon_answer(&mut self, copy: CopyId, answer: BeaconAnswer, now: Instant) {
        let progress = self.copies.entry(copy).or_default();
        progress.answered = Some(now);
        progress.beacon_sent = progress.beacon_sent.max(Some(answer.sent));
    }

    /// A pulse goes to all copies of the row. Who did not go on since the last one begins to stand still now: neither a pause of
    /// this process nor a long rest between two pulses is anybody's silence.
    pub fn on_pulse(&mut self, local: &LocalCopy, now: Instant) {
        let row = local.row();
        for copy in others(local, row.secondaries.iter().chain(&row.joining)) {
            let progress = self.copies.entry(copy).or_default();
            if !std::mem::take(&mut progress.goes_on) {
                progress.stands_since.get_or_insert(now);
            }
        }
        self.pulsed = end(local);
    }

    /// A copy that has acknowledged all that reached it, and whose next record is arriving piece by piece, does not stand still. A copy
    /// whose disk hangs, or whose link carries nothing, still does. This only delays the request to drop a copy, so nothing is committed
    /// that would not be otherwise.
    pub fn count_transfers(&mut self, local: &LocalCopy, pace: &dyn Pace) {
        for (copy, progress) in &mut self.copies {
            if let Some(since) = &mut progress.stands_since
                && !progress.resubscribed
                && let Some(transit) = pace.in_transit(copy.node, local.shard())
                && transit.first.version <= progress.durable.version.next()
            {
                *since = transit.progress_at.max(*since);
            }
        }
    }

    /// From now on the joining copy counts like a secondary: it is nearly one.
    pub fn begin_to_complete(&mut self, local: &LocalCopy, copy: CopyId) {
        let since = local.durable();
        let completing = || Completing {
            since,
            asked: false,
        };
        self.completing.entry(copy).or_insert_with(completing);
    }

    /// It fell back before anybody was asked to let it be a secondary.
    pub fn give_up_completing(&mut self, copy: CopyId) {
        self.completing
            .retain(|other, it| *other != copy || it.asked);
    }

    /// Whether the managers are to be asked to let the joining copy be a secondary. Once they were, it counts as one until a newer
    /// row answers: nobody can tell whether they heard it.
    pub fn ask_to_complete(&mut self, copy: CopyId) -> bool {
        let durable = self.durable(copy);
        let completing = self.completing.get_mut(&copy);
        completing.is_some_and(|it| {
            it.asked |= durable >= it.since;
            it.asked
        })
    }

    // ---- who counts

    /// Up to where the copy has everything on its disk.
    pub fn durable(&self, copy: CopyId) -> LogPosition {
        self.copies
            .get(&copy)
            .map_or(LogPosition::ZERO, |progress| progress.durable)
    }

    /// Whether it acknowledged by an older row than the one here. Then it may be deleted, or have been, with all that it acknowledged.
    pub fn has_older_row(&self, local: &LocalCopy, copy: CopyId) -> bool {
        let row = self.copies.get(&copy).and_then(|progress| progress.row);
        row.is_some_and(|revision| revision < local.row().revision)
    }

    /// The copies that may be promoted when this primary is gone.
    fn candidates<'a>(&'a self, local: &'a LocalCopy) -> impl Iterator<Item = CopyId> + 'a {
        others(local, local.row().secondaries.iter()).chain(self.completing.keys().copied())
    }

    /// Up to where everything is on the disk here and of every candidate; in_sync also committed.
    pub fn everywhere(&self, local: &LocalCopy) -> LogPosition {
        let here = local.visible().min(local.durable());
        let there = self.candidates(local).map(|copy| self.durable(copy));
        there.fold(here, LogPosition::min)
    }

    /// How many secondaries have the record on their disks.
    pub fn secondaries_at(&self, local: &LocalCopy, pair: LogPosition) -> u32 {
        let secondaries = others(local, local.row().secondaries.iter());
        secondaries
            .filter(|copy| self.durable(*copy) >= pair)
            .count() as u32
    }

    /// Whether every candidate has it on its disk.
    pub fn is_at_all_candidates(&self, local: &LocalCopy, pair: LogPosition) -> bool {
        self.candidates(local)
            .all(|copy| self.durable(copy) >= pair)
    }

    /// What the copy still needs of the log. A candidate needs what its own contents lack, whatever is staged beside them.
    pub fn needs_log(&self, local: &LocalCopy, copy: CopyId) -> LogNeeded {
        if self.candidates(local).any(|candidate| candidate == copy) {
            let after = self.durable(copy);
            return LogNeeded::Certainly { after };
        }
        match self.copies.get(&copy).filter(|it| it.subscribed) {
            Some(progress) => LogNeeded::Gladly {
                after: progress.staged.unwrap_or(progress.durable),
            },
            None => LogNeeded::No,
        }
    }

    /// How far the copy is known to have come in this epoch. `None`: it did not tell yet.
    pub fn furthest(&self, copy: CopyId) -> Option<LogPosition> {
        let progress = self.copies.get(&copy);
        let furthest = progress.map(|progress| progress.furthest);
        furthest.filter(|at| *at > LogPosition::ZERO)
    }

    /// What the slowest candidate has. One that was not heard in this epoch may have nothing. `None`: there is no other copy.
    pub fn slowest(&self, local: &LocalCopy) -> Option<LogPosition> {
        self.slowest_of(self.candidates(local))
    }

    /// The same without this copy.
    pub fn slowest_but(&self, local: &LocalCopy, copy: CopyId) -> Option<LogPosition> {
        self.slowest_of(self.candidates(local).filter(|other| *other != copy))
    }

    fn slowest_of(&self, copies: impl Iterator<Item = CopyId>) -> Option<LogPosition> {
        let furthest = copies.map(|copy| self.furthest(copy).unwrap_or(LogPosition::ZERO));
        furthest.min()
    }

    /// What lies at or before this the copy cannot undo.
    pub fn base(&self, copy: CopyId) -> LogPosition {
        self.copies
            .get(&copy)
            .map_or(LogPosition::ZERO, |progress| progress.base)
    }

    // ---- who goes on

    /// Whether it has everything, and said so since the last pulse.
    pub fn is_settled(&self, local: &LocalCopy, copy: CopyId) -> bool {
        let progress = self.copies.get(&copy);
        progress.is_some_and(|it| it.goes_on && it.durable == local.position())
    }

    /// Whether it went on a moment ago.
    pub fn goes_on(&self, local: &LocalCopy, copy: CopyId, now: Instant) -> bool {
        let went_on = self.copies.get(&copy).and_then(|progress| progress.went_on);
        went_on.is_some_and(|at| now.since(at) <= intervals(local, RECENT_INTERVALS))
    }

    /// Whether it leaves pulses unanswered, or lacks records and gets no further, for so long that nobody is to wait for it.
    pub fn is_stuck(&self, local: &LocalCopy, copy: CopyId, now: Instant) -> bool {
        let since = self.copies.get(&copy).and_then(|it| it.stands_since);
        since.is_some_and(|since| now.since(since) >= intervals(local, STUCK_INTERVALS))
    }

    /// Whether nobody is to wait for what it lacks. Who undoes a tail acknowledges nothing, and answers beacons. Who did acknowledge
    /// something follows this log: if it is stuck, its disk may be full for long.
    pub fn is_left_behind(&self, local: &LocalCopy, copy: CopyId, now: Instant) -> bool {
        let acknowledged = self.copies.get(&copy).is_some_and(|it| it.acknowledged);
        let undoes = !acknowledged && self.answers(local, copy, now);
        !undoes && self.is_stuck(local, copy, now)
    }

    /// Whether it answered a beacon a moment ago.
    pub fn answers(&self, local: &LocalCopy, copy: CopyId, now: Instant) -> bool {
        let answered = self.copies.get(&copy).and_then(|it| it.answered);
        answered.is_some_and(|at| now.since(at) <= intervals(local, RECENT_INTERVALS))
    }

    /// When the newest beacon that the copy has answered was sent.
    pub fn answered_beacon(&self, copy: CopyId) -> Option<Instant> {
        self.copies.get(&copy)?.beacon_sent
    }

    /// Whether a candidate lacks something that is logged here, and may still get it. One that has not subscribed yet, or begins anew,
    /// has acknowledged nothing, and counts like the others.
    pub fn lacks_something(&self, local: &LocalCopy, now: Instant) -> bool {
        self.candidates(local)
            .any(|copy| self.durable(copy) < local.position() && !self.is_stuck(local, copy, now))
    }

    /// Whether a full copy takes the place of its contents.
    pub fn begins_anew(&self, copy: CopyId) -> bool {
        self.copies.get(&copy).is_some_and(|it| it.begins_anew)
    }

    /// Whether it takes records, and is not stuck.
    pub fn follows(&self, local: &LocalCopy, copy: CopyId, now: Instant) -> bool {
        self.durable(copy) > LogPosition::ZERO && !self.is_stuck(local, copy, now)
    }
}

fn intervals(local: &LocalCopy, intervals: u64) -> Duration {
    local.interval().scale(intervals, 1)
}

/// All but this copy itself.
fn others<'a>(
    local: &LocalCopy,
    copies: impl Iterator<Item = &'a CopyId>,
) -> impl Iterator<Item = CopyId> {
    let me = local.id();
    copies.copied().filter(move |copy| *copy != me)
}

/// The end of the log that the copies get. in_sync: they may have on their disks what is still on its way to this one.
fn end(local: &LocalCopy) -> LogPosition {
    match local.is_in_sync() {
        true => local.position(),
        false => local.durable(),
    }
}
