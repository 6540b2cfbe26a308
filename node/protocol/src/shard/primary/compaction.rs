//! Releases the part of the log that an application has *compacted*: declared as no longer needed, in one of the
//! shard's objects ([`CompactionRule`]). The primary polls that object. After the rule's delays, it lets `trim.rs` remove the
//! records, and expires the dedup entries that the rule names.
//!
//! # Why the invariants hold
//!
//! 1. A compaction only raises the target of a trim, as a smaller retention would. The bounds of `trim.rs` apply
//!    afterwards, so no record is removed that a candidate lacks or that follows an open cut (I7). A secondary is
//!    demoted only for the size of its lag, so a lagging secondary delays the trim.
//! 2. Dedup entries do not depend on the log: the store saves them before it trims their records.
//! 3. Entries expire through ordinary expiry records, as with a smaller age limit. The client's floor rises with them,
//!    so a late retry gets an unknown outcome and never runs again (I8).
//! 4. The object is read in its visible state, which in an `in_sync` shard no failover undoes. No other state is kept:
//!    a new primary reads the object, and waits for the delay again.

use super::dedup_expiry::DedupExpiry;
use crate::policy::CompactionRule;
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::VecDeque;
use understudy_proto::{LogPosition, Version};

/// Short, because the caller of a compaction may wait for the trim.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// While this many compactions wait for their delay, newer ones are noticed later.
const DELAYED_MAX: usize = 1_024;

/// The progress of a shard's compactions. Each is identified by the first version that it keeps.
#[derive(Debug, Default)]
pub struct Compactions {
    /// `None` if the shard has no rule.
    next_poll: Option<Instant>,
    newest: Version,
    /// The compactions that wait for their delay, each with the time at which it was noticed, oldest first.
    delayed: VecDeque<(Version, Instant)>,

    /// The last record that may be trimmed.
    released: Option<LogPosition>,
}

impl Compactions {
    pub fn next_poll_at(&self) -> Option<Instant> {
        self.next_poll
    }

    pub fn released(&self) -> Option<LogPosition> {
        self.released
    }

    /// Advances the compactions. Returns whether more of the log was released.
    pub fn poll(&mut self, step: &Step<'_>, expiry: &mut DedupExpiry) -> bool {
        let Some(rule) = step.clients.compaction_rule(step.shard()) else {
            self.next_poll = None;
            return false;
        };
        self.next_poll = Some(step.now.next_beat(POLL_EVERY));
        if let Some(first_kept) = read_first_kept(step, &rule)
            && first_kept > self.newest
            && self.delayed.len() < DELAYED_MAX
        {
            self.newest = first_kept;
            self.delayed.push_back((first_kept, step.now));
        }
        let newest_due = |delay: Duration| {
            self.delayed
                .iter()
                .rfind(|(_, at)| step.now.since(*at) >= delay)
                .map(|(version, _)| *version)
        };
        let released = newest_due(rule.delay)
            .and_then(|first_kept| position_before(step.local, first_kept))
            .max(self.released);
        if !expiry.is_sweeping()
            && let Some(first_kept) = newest_due(rule.outcome_delay.max(rule.delay))
        {
            expiry.on_compacted(first_kept, rule);
            self.delayed.retain(|(version, _)| *version > first_kept);
        }
        std::mem::replace(&mut self.released, released) != released
    }
}

/// Returns `None` if the object is unreadable or names a future version. Keeping the log is always safe.
fn read_first_kept(step: &Step<'_>, rule: &CompactionRule) -> Option<Version> {
    let keys = [Bytes::from_static(rule.key)];
    let read = step
        .local
        .read_objects(step.context, &keys, true, None)
        .ok()?;
    let end = read.token.version;
    (rule.first_kept)(read.objects.first()?.as_ref(), end).filter(|first| *first <= end)
}

fn position_before(local: &LocalReplica, version: Version) -> Option<LogPosition> {
    let start = local
        .epoch_starts()
        .iter()
        .rfind(|it| it.version < version)?;
    Some(LogPosition {
        epoch: start.epoch,
        version: Version(version.0 - 1),
    })
}
