//! When a joining copy is complete, so that the managers may let it be a secondary.
//!
//! From before it is asked about, the copy counts like a secondary ([`Tracker::begin_to_complete`]): the log is kept for it, and nobody is
//! told that every candidate has a record which this one lacks. So it does not matter when the managers hear of it, nor whether the row
//! that says so ever comes here.
//!
//! A copy is complete when it has everything that the primary had on disk three pulses ago. Its log also has to go back to the end of every
//! other secondary's log, because a failover could make it undo records from there on. If another secondary is further behind and makes no
//! progress, that one becomes a joining copy.
//!
//! It has to say so by this row, or a newer one. An earlier row may have left it out, and neither the copy nor the primary need have heard of
//! that row. The managers may then have let the copy be deleted, and that word, or an acknowledgement from before, may still be under way. A
//! copy that knows this row obeys no older word, and a newer one comes only after a newer row, upon which the managers refuse the question.

use super::tracker::{RECENT_INTERVALS, Tracker};
use crate::shard::effect::{Ask, Context, Effect};
use crate::shard::local::LocalCopy;
use crate::time::Instant;
use std::collections::{BTreeSet, VecDeque};
use understudy_proto::{CopyId, LogPosition};

#[derive(Debug, Default)]
pub struct Joining {
    /// What was durable here when the last pulses were sent, oldest first.
    pulsed: VecDeque<LogPosition>,
    /// Secondaries that were left behind, or take a full copy.
    anew: JoinAnew,
}

/// Secondaries that are to join anew for one reason, as the managers were asked upon this row.
#[derive(Debug, Default)]
pub struct JoinAnew(BTreeSet<CopyId>);

impl Joining {
    /// A newer row answers what was asked upon an older one.
    pub fn on_row(&mut self) {
        self.anew.on_row();
    }

    /// A secondary is to take a full copy: it cannot be one meanwhile.
    pub fn begins_anew(&mut self, local: &LocalCopy, copy: CopyId, out: &mut Vec<Effect>) {
        if local.row().secondaries.contains(&copy) {
            self.anew.0.insert(copy);
            out.push(Effect::Ask(too_far_behind(local, copy)));
        }
    }

    /// A pulse goes out, which says that this is durable here.
    pub fn on_pulse(&mut self, position: LogPosition) {
        self.pulsed.push_back(position);
        if self.pulsed.len() as u64 > RECENT_INTERVALS {
            self.pulsed.pop_front();
        }
    }

    /// Tells the managers which copy is complete.
    pub fn ask(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        tracker: &mut Tracker,
        out: &mut Vec<Effect>,
    ) {
        let row = local.row();
        let (epoch, revision) = (row.epoch, row.revision);
        let managers_answer = context.lease.holds(local.shard(), epoch, context.now);
        let now = context.now;
        for copy in row.joining.iter().copied() {
            if managers_answer
                && !row.leaving.contains(&copy)
                && !tracker.has_older_row(local, copy)
                && self.is_near(local, tracker, copy)
                && all_can_undo(local, now, copy, tracker)
            {
                tracker.begin_to_complete(local, copy);
            } else {
                tracker.give_up_completing(copy);
            }
            if tracker.ask_to_complete(copy) {
                out.push(Effect::Ask(Ask::Complete {
                    epoch,
                    revision,
                    copy,
                }));
            }
        }
        let mut anew = left_behind(local, now, tracker);
        anew.extend(secondaries(local).filter(|copy| tracker.begins_anew(*copy)));
        self.anew.ask(local, anew, out);
    }

    /// Whether it has everything that was durable here some pulses ago; what came since is on its way. To have what is durable at
    /// this instant would be luck while others write. And the log still has all that it lacks.
    fn is_near(&self, local: &LocalCopy, tracker: &Tracker, copy: CopyId) -> bool {
        let pulsed = *self.pulsed.front().expect("a pulse went out");
        let durable = tracker.durable(copy);
        durable > LogPosition::ZERO && durable >= pulsed.max(local.base())
    }
}

impl JoinAnew {
    /// A newer row answers what was asked upon an older one.
    pub fn on_row(&mut self) {
        self.0.clear();
    }

    /// Asks for these, and no longer for others. The managers may hear of it late: by then a copy may have everything again, and be the
    /// only one that can take over. What is taken back for one reason, and has another one, is soon asked for again.
    pub fn ask(&mut self, local: &LocalCopy, copies: BTreeSet<CopyId>, out: &mut Vec<Effect>) {
        let ask = |copy: &CopyId| too_far_behind(local, *copy);
        let needless = self.0.difference(&copies).copied();
        out.extend(needless.map(|copy| Effect::Unask(ask(&copy))));
        out.extend(copies.iter().map(ask).map(Effect::Ask));
        self.0 = copies;
    }
}

/// The question to mark a secondary as joining, upon the row as it is.
pub fn too_far_behind(local: &LocalCopy, copy: CopyId) -> Ask {
    let row = local.row();
    Ask::TooFarBehind {
        epoch: row.epoch,
        revision: row.revision,
        copy,
    }
}

/// A copy that came by a full copy cannot undo what lies before its log. So a secondary that lacks that is waited for, unless it gets
/// no further: then it stops being one, but only after this copy became one ([`left_behind`]). Else nobody might be in between.
fn all_can_undo(local: &LocalCopy, now: Instant, copy: CopyId, tracker: &Tracker) -> bool {
    let base = tracker.base(copy);
    let has = |other| tracker.durable(other) >= base;
    secondaries(local).all(|other| has(other) || tracker.is_left_behind(local, other, now))
}

/// The secondaries that get no further, and lack what another one, which follows, could not undo. They are to join anew. The other one
/// came by a full copy, and so its log begins after this one.
fn left_behind(local: &LocalCopy, now: Instant, tracker: &Tracker) -> BTreeSet<CopyId> {
    let following = secondaries(local).filter(|copy| tracker.follows(local, *copy, now));
    let base = following.map(|copy| tracker.base(copy)).max();
    let Some(base) = base.filter(|base| *base > local.base()) else {
        return BTreeSet::new();
    };
    // Who was not heard in this epoch has what the earlier ones logged, as far as anybody knows: a full copy begins where the slowest
    // secondary stands, or that one lacks so much that its log is no longer kept (`trim`).
    let lacks = |copy: &CopyId| match tracker.furthest(*copy) {
        Some(furthest) => furthest < base,
        None => base.epoch == local.row().epoch,
    };
    let lacks = |copy: &CopyId| lacks(copy) && tracker.is_left_behind(local, *copy, now);
    let free = secondaries(local).filter(|copy| local.may_join_anew(*copy));
    free.filter(lacks).collect()
}

/// All but this copy.
fn secondaries(local: &LocalCopy) -> impl Iterator<Item = CopyId> {
    let secondaries = local.row().secondaries.iter().copied();
    secondaries.filter(|copy| *copy != local.id())
}
