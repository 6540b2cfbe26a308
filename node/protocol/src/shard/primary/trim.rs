//! How long a log is kept: by size and age, never what a copy of the row still needs, never past an open cut. While the disk has
//! little room it is kept for the copies only, and less is held for those that lag.
//!
//! The primary decides; the others trim to the primary's base, which its pulse tells.

use super::joining::JoinAnew;
use super::log::Log;
use super::tracker::{LogNeeded, Tracker};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::store::{Room, StoreError};
use crate::time::{Duration, Instant};
use std::collections::BTreeSet;
use understudy_proto::{CopyId, LogPosition};

const TRIM_EVERY: Duration = Duration::from_millis(1_000);

/// With little room on the disk a copy that lags has this part of the usual log held for it.
const HELD_WITH_LITTLE_ROOM: u64 = 8;

/// When the log is looked at again.
#[derive(Debug, Default)]
pub struct Trimming {
    next: Instant,
    /// Secondaries that lack more than is kept for them.
    anew: JoinAnew,
}

impl Trimming {
    pub fn next(&self) -> Instant {
        self.next
    }

    pub fn on_row(&mut self) {
        self.anew.on_row();
    }

    /// At a serving primary, about once a second.
    pub fn trim(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        tracker: &Tracker,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if context.now < self.next {
            return Ok(());
        }
        self.next = context.now.next_beat(TRIM_EVERY);
        log.look_back(local, context)?;
        let mut lack_much = BTreeSet::new();
        let upto = upto(local, context, log, tracker, &mut lack_much);
        self.anew.ask(local, lack_much, out);
        match upto {
            Some(upto) => log.trim_to(local, context, upto, out),
            None => Ok(()),
        }
    }
}

/// How much log is kept where nobody needs more.
pub fn kept_bytes(local: &LocalCopy, context: &Context<'_>) -> u64 {
    let kept = context.clients.log_retention(local.shard()).bytes;
    kept.unwrap_or(local.settings().log_bytes)
}

/// The last record that nobody needs any more. `lack_much`: the secondaries for which it can no longer be kept.
fn upto(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    tracker: &Tracker,
    lack_much: &mut BTreeSet<CopyId>,
) -> Option<LogPosition> {
    let kept = context.clients.log_retention(local.shard());
    let log_bytes = kept_bytes(local, context);
    let log_age_ms = kept.age.unwrap_or(local.settings().log_age).as_millis();
    let trim_points = log.trim_points();
    let (wanted, log_bytes) = match context.stored.room() {
        Room::Enough => {
            let wanted = trim_points.wanted(log_bytes, log_age_ms, context.wall_ms);
            (wanted, log_bytes)
        }
        Room::Tight | Room::Short { .. } => (
            trim_points.last_before(local.visible()),
            log_bytes / HELD_WITH_LITTLE_ROOM,
        ),
    };
    let row = local.row();
    let wanted = wanted?.min(local.visible());
    let mut upto = row.oldest_open_cut.map_or(wanted, |cut| wanted.min(cut));
    let is_over = |after, times| trim_points.bytes_after(after) > log_bytes.saturating_mul(times);
    // One that did not tell yet how far it is gets time to do so. It has what was trimmed, like every secondary.
    let lacks_much = |copy| match tracker.furthest(copy) {
        Some(furthest) => is_over(furthest, 2),
        None => tracker.is_stuck(local, copy, context.now) && is_over(local.base(), 2),
    };
    for copy in row.secondaries.iter().chain(&row.joining).copied() {
        match tracker.needs_log(local, copy) {
            LogNeeded::Certainly { after } => {
                // While a cut is open, too: it may stay open because of this copy, which lacks what was given back.
                let lacks = after.max(local.base()) < wanted;
                let may_leave = row.secondaries.contains(&copy) && local.may_join_anew(copy);
                if lacks && may_leave && lacks_much(copy) {
                    lack_much.insert(copy);
                }
                upto = upto.min(after);
            }
            // A joining copy that makes progress is waited for; one that is not here is rebuilt anyway.
            LogNeeded::Gladly { after } if !is_over(after, 4) => upto = upto.min(after),
            LogNeeded::Gladly { .. } | LogNeeded::No => {}
        }
    }
    Some(upto)
}
