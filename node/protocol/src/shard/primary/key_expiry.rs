//! Expires the dedup entries of idempotency keys.
//!
//! A key is a client with one request, and without a session or a floor. Its entry expires by age alone, and the key may
//! then run again. So an entry must never expire early (I8), and must still expire if the primary changes every day.
//!
//! # The shard's clock
//!
//! Age is measured on a clock that belongs to the shard's log. While the shard has keys, the primary regularly logs a
//! *time mark*: its last version, with the clock's reading. A new primary continues from the newest mark in its log, on its
//! own monotonic clock. An entry expires once a mark at or after its version is older than the namespace's age limit.
//!
//! Between two marks of one log, the clock advances by at most the real time between them: a primary adds only time
//! that it measured after the earlier mark was logged. The entry was logged before its mark, so its real age is at least
//! the mark's age. No wall clock and no manager is involved. The clock loses the time without a primary, and at most
//! `MARK_INTERVAL_MAX` at each change of primary, which only delays expiry.
//!
//! A mark is stored as the floor of a pseudo-client ([`time_mark_client`]), and is written and removed by ordinary expiry
//! records. So marks are replicated, undone, copied and backed up together with the entries that they date.
//!
//! # The cost
//!
//! Keys are stored by their hash, so a *sweep* passes over all of them. There are `SWEEPS_PER_AGE` sweeps in a key's life,
//! and none before the oldest mark is old enough. So each removed key costs that many sequential steps in the store, which
//! read fewer bytes than one lookup through an index by age would. A sweep speeds up with the rate of new keys.
//! Its pace only decides when an entry is examined, and never whether the entry may expire.

use super::dedup_expiry::{SWEEPS_PER_AGE, expirable_upto, shard_entry};
use crate::dedup::Fate;
use crate::record::expiry::{
    ClientExpiry, ClientState, ExpiryBody, client_state_id, time_mark_client, time_mark_version,
};
use crate::shard::effect::Context;
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::{Duration, Instant};
use std::collections::VecDeque;
use understudy_proto::{ClientId, LogPosition, RequestId, Revision, Sequence, Version};

/// The bytes of entries that one step of a sweep removes at most. The resulting record is not much larger. A step waits for
/// the previous one to commit, so over a slow link it grows with the keys that arrive meanwhile.
/// The largest step removes more keys with small outcomes than can be uncommitted at once.
const SWEEP_BYTES_MIN: usize = 64 * 1024;
const SWEEP_BYTES_MAX: usize = 2 * 1024 * 1024;
const SWEEP_BYTES_PER_NEW_KEY: usize = 256;
/// A sweep's *work* is counted in removed keys. Passing this many entries counts as much as removing one.
const SCANNED_PER_WORK: usize = SWEEPS_PER_AGE as usize;
/// The work that a sweep owes for each new key. With more than one, a backlog shrinks.
const WORK_PER_KEY: usize = 2;
/// With this much work owed, the next step does not wait for the next heartbeat interval.
const WORK_DUE: usize = 256;
/// The bytes read per step when the marks are loaded. A shard has about `SWEEPS_PER_AGE` marks.
const MARKS_BYTES: usize = 2 * 1024;
/// The longest time between two marks.
const MARK_INTERVAL_MAX: Duration = Duration::from_millis(60_000);

/// The primary's in-memory state for the idempotency keys of its shard.
#[derive(Debug, Default)]
pub struct KeyExpiry {
    /// `None` until the marks are loaded from the store.
    clock: Option<ShardClock>,
    /// The earliest time of the next step.
    next_step: Instant,
    /// The time of the next mark, or `None` while the shard has no keys.
    next_mark: Option<Instant>,
    /// Whether a key may have been logged since the last mark. The store may not show that key yet.
    has_new_keys: bool,
    sweep: Option<Sweep>,
    /// The version up to which the last sweep removed all entries.
    swept_upto: Version,
}

#[derive(Debug)]
struct ShardClock {
    /// The marks in the log, oldest first.
    marks: VecDeque<TimeMark>,
    /// The clock's reading at `started_at`, in milliseconds.
    started_ms: u64,
    started_at: Instant,
}

/// All records up to `version` were logged before the shard's clock read `ms`.
#[derive(Clone, Copy, Debug)]
struct TimeMark {
    version: Version,
    ms: u64,
}

/// One pass over all keys in id order, which removes the old ones.
#[derive(Debug)]
struct Sweep {
    after: RequestId,
    work_owed: usize,
    /// The keys that were logged since the last step.
    new_keys: usize,
    stepped_at: Instant,
}

impl KeyExpiry {
    /// Notes that a key may have been logged, so that marks resume, and a sweep keeps up.
    pub fn on_entry(&mut self) {
        if let Some(sweep) = &mut self.sweep {
            sweep.work_owed += WORK_PER_KEY;
            sweep.new_keys += 1;
            if sweep.work_owed >= WORK_DUE {
                self.next_step = self.next_step.min(sweep.stepped_at);
            }
        }
        self.has_new_keys = true;
        self.next_mark.get_or_insert(Instant::ZERO);
    }

    /// Returns the time from which `advance` has work, or `None` if the shard has no keys.
    pub fn next_step_at(&self) -> Option<Instant> {
        match self.clock.is_none() || self.sweep.is_some() {
            true => Some(self.next_step),
            false => self.next_mark.map(|at| at.max(self.next_step)),
        }
    }

    /// Returns the body of a record that logs a mark or expires keys, or `None` if there is nothing to log. The caller
    /// must log the record. All reads precede the changes that assume so.
    pub fn advance(&mut self, step: &Step<'_>) -> Result<Option<ExpiryBody>, StoreError> {
        if self.next_step_at().is_none_or(|at| step.now < at) {
            return Ok(None);
        }
        self.next_step = step.now.next_beat(step.interval());
        let age = step.clients.dedup_retention(step.shard()).age;
        if self.clock.is_none() {
            let clock = ShardClock::load(step.local, step.context)?;
            if has_keys(step)? {
                self.next_mark = Some(step.now);
            }
            self.clock = Some(clock);
        }
        let is_mark_due = self.next_mark.is_some_and(|at| step.now >= at);
        if !is_mark_due && self.sweep.is_none() {
            return Ok(None);
        }
        let before = shard_entry(step)?;
        // Once a sweep has found keys, `has_keys` might step over all those that were just removed.
        let start = client_state_id(ClientId::FIRST_KEYED);
        let found_keys = self.sweep.as_ref().is_some_and(|it| it.after != start);
        let needs_mark = is_mark_due && (found_keys || has_keys(step)?);
        let mut clients = self.continue_sweep(step, age)?;
        if is_mark_due {
            // The store shows a new key only after a moment, so the next step checks again.
            let may_have_keys = std::mem::take(&mut self.has_new_keys) || needs_mark;
            let interval = Duration(age.0 / SWEEPS_PER_AGE).min(MARK_INTERVAL_MAX);
            let is_settled = step.local.position() == step.local.visible();
            self.next_mark = (may_have_keys || !is_settled).then(|| step.now + interval);
        }
        if needs_mark && let Some(clock) = &mut self.clock {
            clients.extend(clock.mark(step.local.position().version, step.now, age));
            let upto = self.expired_upto(step.local, step.now, age);
            if self.sweep.is_none() && upto > self.swept_upto {
                self.start_sweep(upto, step.now);
            }
        }
        clients.sort_by_key(|client| client.client);
        Ok((!clients.is_empty()).then_some(ExpiryBody {
            // No session has ended, so the revision in the shard's state stays as it is.
            sessions: Revision::ZERO,
            before,
            clients,
        }))
    }

    fn start_sweep(&mut self, upto: Version, now: Instant) {
        self.swept_upto = upto;
        self.sweep = Some(Sweep {
            after: client_state_id(ClientId::FIRST_KEYED),
            work_owed: 0,
            new_keys: 0,
            stepped_at: now,
        });
    }

    /// Returns the version up to which entries are old enough, and are not needed to reconcile orphans.
    fn expired_upto(&self, local: &LocalReplica, now: Instant, age: Duration) -> Version {
        let old = self.clock.as_ref().map(|clock| clock.old_upto(now, age));
        old.unwrap_or_default().min(expirable_upto(local).version)
    }

    /// Reads the sweep's next page, and returns the keys in it that expire.
    fn continue_sweep(
        &mut self,
        step: &Step<'_>,
        age: Duration,
    ) -> Result<Vec<ClientExpiry>, StoreError> {
        let upto = self.expired_upto(step.local, step.now, age);
        let Some(sweep) = &mut self.sweep else {
            return Ok(Vec::new());
        };
        // A cut may have opened since the sweep began. A later sweep then has to repeat the rest.
        self.swept_upto = self.swept_upto.min(upto);
        let (shard, generation) = (step.shard(), step.local.generation());
        let bytes = std::mem::take(&mut sweep.new_keys) * SWEEP_BYTES_PER_NEW_KEY;
        let bytes = bytes.clamp(SWEEP_BYTES_MIN, SWEEP_BYTES_MAX);
        let page = step
            .stored
            .old_dedup(shard, generation, sweep.after, upto, bytes)?;
        let work = page
            .items
            .len()
            .max(page.scanned.div_ceil(SCANNED_PER_WORK));
        sweep.work_owed = sweep.work_owed.saturating_sub(work);
        sweep.stepped_at = step.now;
        match page.next {
            Some(next) => sweep.after = next,
            None => self.sweep = None,
        }
        let (mut expired, expirable) = (Vec::new(), expirable_upto(step.local));
        for (id, entry) in page.items {
            // The operator may still apply a write that is in conflict, so its retry must not run.
            let is_decided = |fate| fate != Fate::InConflict;
            if !id.client.is_keyed()
                || !step
                    .local
                    .fate(step.context, id, &entry)
                    .is_ok_and(is_decided)
            {
                continue;
            }
            if entry.position > expirable || step.local.is_dedup_in_flight(id) {
                // The entry is after a cut of an earlier epoch, or the stored one is outdated. A later sweep decides.
                self.swept_upto = Version::ZERO;
            } else {
                expired.push(ClientExpiry {
                    client: id.client,
                    floor: None,
                    before: None,
                    removed: vec![(id.sequence, entry)],
                });
            }
        }
        Ok(expired)
    }
}

/// Whether the replica has lost entries that would not have expired yet.
pub fn has_lost_keys(local: &LocalReplica, context: &Context<'_>) -> Result<bool, StoreError> {
    let Some(lost) = local.lost_outcomes(context)? else {
        return Ok(false);
    };
    let age = context.clients.dedup_retention(local.shard()).age;
    Ok(ShardClock::load(local, context)?.old_upto(context.now, age) < lost.before.version)
}

/// Whether any key has yet to expire.
fn has_keys(step: &Step<'_>) -> Result<bool, StoreError> {
    let after = Some(client_state_id(ClientId::FIRST_KEYED));
    let (shard, generation) = (step.shard(), step.local.generation());
    let page = step.stored.dedup_after(shard, generation, after, 1)?;
    Ok(page.items.iter().any(|(id, _)| id.client.is_keyed())
        || has_lost_keys(step.local, step.context)?)
}

impl ShardClock {
    /// Reads the marks. The primary is serving, so the store has all records of earlier primaries.
    fn load(local: &LocalReplica, context: &Context<'_>) -> Result<ShardClock, StoreError> {
        let (shard, generation) = (local.shard(), local.generation());
        let mut marks = VecDeque::new();
        let mut after = client_state_id(time_mark_client(Version::ZERO));
        'pages: loop {
            let page = context
                .stored
                .dedup_after(shard, generation, Some(after), MARKS_BYTES)?;
            for (id, entry) in &page.items {
                let Some(version) = time_mark_version(id.client) else {
                    break 'pages;
                };
                let ms = ClientState::from_entry(entry).floor.0;
                marks.push_back(TimeMark { version, ms });
                after = *id;
            }
            if page.done {
                break;
            }
        }
        Ok(ShardClock {
            started_ms: marks.back().map_or(0, |mark| mark.ms),
            started_at: context.now,
            marks,
        })
    }

    fn now_ms(&self, now: Instant) -> u64 {
        self.started_ms + now.since(self.started_at).as_millis()
    }

    /// Whether the mark is older than `age`. The comparison is strict, because readings are rounded down.
    fn is_old(&self, mark: &TimeMark, now: Instant, age: Duration) -> bool {
        self.now_ms(now) - mark.ms > age.as_millis()
    }

    /// Returns the version up to which all records are older than `age`.
    fn old_upto(&self, now: Instant, age: Duration) -> Version {
        let newest = self.marks.iter().rfind(|mark| self.is_old(mark, now, age));
        newest.map_or(Version::ZERO, |mark| mark.version)
    }

    /// Adds a mark, drops the redundant ones, and returns these changes for an expiry record.
    fn mark(&mut self, version: Version, now: Instant, age: Duration) -> Vec<ClientExpiry> {
        let mut dropped = Vec::new();
        // The newest mark is replaced until it is one step after its predecessor, which bounds the number of marks.
        let step_ms = age.as_millis() / SWEEPS_PER_AGE;
        let mut newest = self.marks.iter().rev();
        if let (Some(last), Some(previous)) = (newest.next(), newest.next())
            && last.ms - previous.ms < step_ms
        {
            dropped.extend(self.marks.pop_back());
        }
        // The newest mark that is old enough makes all earlier marks redundant.
        while self
            .marks
            .get(1)
            .is_some_and(|mark| self.is_old(mark, now, age))
        {
            dropped.extend(self.marks.pop_front());
        }
        let ms = self.now_ms(now);
        self.marks.push_back(TimeMark { version, ms });
        let removals = dropped.into_iter().map(|mark| {
            let state = ClientState {
                floor: Sequence(mark.ms),
                removed: LogPosition::ZERO,
            };
            (mark.version, None, Some(state.entry()))
        });
        let changes = removals.chain([(version, Some(Sequence(ms)), None)]);
        let to_expiry = |(version, floor, before)| ClientExpiry {
            client: time_mark_client(version),
            floor,
            before,
            removed: Vec::new(),
        };
        changes.map(to_expiry).collect()
    }
}
