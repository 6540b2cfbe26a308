//! Wakes watches that wait for records with a key prefix. For each shard, one shared reader (a *scout*) scans the log
//! for all waiters, and wakes those that a record matches. So a write costs a thousand watches of other prefixes only
//! one comparison each. Waiters without a prefix have a scout of their own, which only follows the end of the log.
//!
//! One waiter can wait at the scouts of many shards, and needs no task or timer for each.
//!
//! This file neither reads the log nor delivers records. A woken waiter reads the log itself, from the position up to
//! which the scout found no match.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use understudy_proto::{LogPosition, ShardId};

/// The memory for the keys of recent records, which are kept for waiters that arrive slightly behind the scout.
const RECENT_BYTES_MAX: usize = 16 * 1024;
/// The number of waiters for each step by which the timeout of a wait is multiplied, up to `TIMEOUT_FACTOR_MAX`.
/// Without longer timeouts, reporting the scout's progress to many waiters would cost more than the writes.
const WAITERS_PER_STEP: usize = 100;
const TIMEOUT_FACTOR_MAX: usize = 10;
/// The time without waiters after which a scout ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The scouts of a node, by shard and by whether they compare keys.
#[derive(Default)]
pub struct Scouts(Mutex<HashMap<(ShardId, bool), Arc<Scout>>>);

pub struct Scout(Mutex<ScoutState>);

/// A record's position, and the keys that it touches.
pub type RecordKeys = (LogPosition, Vec<Bytes>);

struct ScoutState {
    shard: ShardId,
    /// The position up to which the log was scanned.
    through: LogPosition,
    /// The recent records, oldest first.
    recent: VecDeque<RecordKeys>,
    recent_bytes: usize,
    waits: Vec<Wait>,
    /// The last time at which there was a waiter.
    used_at: Instant,
    ended: bool,
}

/// A reader that waits for records with a key prefix. Dropping it ends its waits.
pub struct Waiter(Arc<WaiterState>);

struct WaiterState {
    prefix: Bytes,
    /// The shards whose waits have ended, each with the position up to which no record matches.
    woken: Mutex<Vec<(ShardId, LogPosition)>>,
    notify: Notify,
    is_dropped: AtomicBool,
}

/// The wait of one waiter at one scout. A watch has one for each shard, so it has to be small.
struct Wait {
    /// The position up to which the waiter has read.
    at: LogPosition,
    waiter: Arc<WaiterState>,
}

impl Waiter {
    pub fn new(prefix: Bytes) -> Waiter {
        Waiter(Arc::new(WaiterState {
            prefix,
            woken: Mutex::default(),
            notify: Notify::new(),
            is_dropped: AtomicBool::new(false),
        }))
    }

    pub fn has_prefix(&self) -> bool {
        !self.0.prefix.is_empty()
    }

    /// Returns after a wait has ended, possibly one that `take_woken` has already returned.
    pub async fn until_woken(&self) {
        self.0.notify.notified().await;
    }

    /// Returns the shards to read again, each with the position up to which no record matches.
    pub fn take_woken(&self) -> Vec<(ShardId, LogPosition)> {
        std::mem::take(&mut self.0.woken.lock())
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.is_dropped.store(true, Relaxed);
    }
}

impl Wait {
    fn wake(&self, shard: ShardId, skippable: LogPosition) {
        self.waiter.woken.lock().push((shard, skippable));
        self.waiter.notify.notify_one();
    }
}

impl Scouts {
    /// Returns the shard's scout, and whether it is new. The caller has to start a new scout after `at`.
    pub fn get_or_create(
        &self,
        shard: ShardId,
        compares_keys: bool,
        at: LogPosition,
    ) -> (Arc<Scout>, bool) {
        let (mut scouts, key) = (self.0.lock(), (shard, compares_keys));
        if let Some(scout) = scouts.get(&key).filter(|scout| !scout.0.lock().ended) {
            return (scout.clone(), false);
        }
        let scout = Arc::new(Scout(Mutex::new(ScoutState::new(shard, at))));
        scouts.insert(key, scout.clone());
        (scout, true)
    }

    /// Whether a running scout can spare a reader the records without the prefix. Then the reader should wait there even before it
    /// has reached the end of the log, which other clients' large writes may keep it from ever reaching.
    pub fn can_skip(&self, shard: ShardId, prefix: &[u8]) -> bool {
        !prefix.is_empty() && self.0.lock().contains_key(&(shard, true))
    }

    /// Removes a scout that has ended, and wakes all its waiters.
    pub fn on_ended(&self, shard: ShardId, compares_keys: bool, ended: &Arc<Scout>) {
        ended.0.lock().end();
        let (mut scouts, key) = (self.0.lock(), (shard, compares_keys));
        if scouts
            .get(&key)
            .is_some_and(|scout| Arc::ptr_eq(scout, ended))
        {
            scouts.remove(&key);
        }
    }
}

impl Scout {
    /// Wakes the waiter once, when a record after `at` touches a key with its prefix or begins an epoch, or when the scout
    /// ends.
    pub fn add_waiter(&self, at: LogPosition, waiter: &Waiter) {
        self.0.lock().add_waiter(at, waiter);
    }

    /// Returns the position up to which no record matches a waiter that was added at `at`. The result is valid only if a
    /// later `take_woken` does not return the shard.
    pub fn skippable(&self, at: LogPosition) -> LogPosition {
        skip_to(at, self.through())
    }

    /// Extends the timeout of a wait if there are many waiters.
    pub fn scaled_timeout(&self, base: Duration) -> Duration {
        let steps = self.0.lock().waits.len() / WAITERS_PER_STEP;
        base * steps.clamp(1, TIMEOUT_FACTOR_MAX) as u32
    }

    pub fn through(&self) -> LogPosition {
        self.0.lock().through
    }

    /// Returns whether there is a waiter, or was one within `IDLE_TIMEOUT`.
    pub fn check_used(&self) -> bool {
        self.0.lock().check_used()
    }

    /// Processes the next records of the log.
    pub fn on_records(&self, records: Vec<RecordKeys>) {
        let mut state = self.0.lock();
        for (position, keys) in records {
            state.advance(position, |wait| {
                position.epoch != wait.at.epoch || matches_prefix(&keys, &wait.waiter.prefix)
            });
            state.remember(position, keys);
        }
    }

    /// Wakes all waiters before the end of the log. For a scout that does not compare keys.
    pub fn on_log_end(&self, end: LogPosition) {
        self.0.lock().advance(end, |_| true);
    }
}

/// Returns how far a waiter at `at` may skip towards `to`. Positions of one epoch are on one branch of the log. Across
/// epochs, the waiter has to check for itself whether its position is still in the log.
fn skip_to(at: LogPosition, to: LogPosition) -> LogPosition {
    match at.epoch == to.epoch {
        true => at.max(to),
        false => at,
    }
}

impl ScoutState {
    fn new(shard: ShardId, at: LogPosition) -> ScoutState {
        ScoutState {
            shard,
            through: at,
            recent: VecDeque::new(),
            recent_bytes: 0,
            waits: Vec::new(),
            used_at: Instant::now(),
            ended: false,
        }
    }

    fn remember(&mut self, position: LogPosition, keys: Vec<Bytes>) {
        self.recent_bytes += size_of_keys(&keys);
        self.recent.push_back((position, keys));
        while self.recent_bytes > RECENT_BYTES_MAX
            && let Some((_, oldest)) = self.recent.pop_front()
        {
            self.recent_bytes -= size_of_keys(&oldest);
        }
    }

    fn check_used(&mut self) -> bool {
        self.waits
            .retain(|wait| !wait.waiter.is_dropped.load(Relaxed));
        if !self.waits.is_empty() {
            self.used_at = Instant::now();
        }
        self.used_at.elapsed() < IDLE_TIMEOUT
    }

    /// Adds a waiter, or wakes it at once if it has records to read.
    fn add_waiter(&mut self, at: LogPosition, waiter: &Waiter) {
        self.used_at = Instant::now();
        let wait = Wait {
            at: self.no_match_until(at, &waiter.0.prefix),
            waiter: waiter.0.clone(),
        };
        match wait.at < self.through || self.ended {
            true => wait.wake(self.shard, wait.at),
            false => self.waits.push(wait),
        }
    }

    /// Returns the position up to which no known record after `at` touches a key with the prefix.
    fn no_match_until(&self, at: LogPosition, prefix: &Bytes) -> LogPosition {
        let first = self.recent.front().map(|(first, _)| first.version);
        if first.is_none_or(|first| at.version.next() < first) {
            return at;
        }
        let later = self
            .recent
            .iter()
            .skip_while(|(position, _)| *position <= at);
        let skippable = later.take_while(|(_, keys)| !matches_prefix(keys, prefix));
        skippable
            .last()
            .map_or(at, |(position, _)| skip_to(at, *position))
    }

    /// Moves on to `position`, and wakes the waiters before it that `is_match` selects.
    fn advance(&mut self, position: LogPosition, is_match: impl Fn(&Wait) -> bool) {
        let is_over = |wait: &mut Wait| wait.at < position && is_match(wait);
        for wait in self.waits.extract_if(.., is_over) {
            wait.wake(self.shard, skip_to(wait.at, self.through));
        }
        self.through = position;
    }

    fn end(&mut self) {
        self.ended = true;
        for wait in self.waits.drain(..) {
            wait.wake(self.shard, skip_to(wait.at, self.through));
        }
    }
}

/// Returns the memory of a `RecordKeys` with these keys.
pub fn size_of_keys(keys: &[Bytes]) -> usize {
    size_of::<RecordKeys>() + size_of_val(keys) + keys.iter().map(Bytes::len).sum::<usize>()
}

fn matches_prefix(keys: &[Bytes], prefix: &Bytes) -> bool {
    keys.iter().any(|key| key.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(epoch: u64, version: u64, key: &'static str) -> RecordKeys {
        (LogPosition::new(epoch, version), vec![key.into()])
    }

    /// Returns a scout at (1, 5).
    fn scout() -> Scout {
        let state = ScoutState::new(ShardId(1), LogPosition::new(1, 5));
        Scout(Mutex::new(state))
    }

    fn wait(scout: &Scout, at: (u64, u64), prefix: &'static str) -> Waiter {
        let waiter = Waiter::new(prefix.into());
        scout.add_waiter(LogPosition::new(at.0, at.1), &waiter);
        waiter
    }

    fn woken_at(waiter: &Waiter) -> Option<(u64, u64)> {
        let (_, at) = waiter.take_woken().pop()?;
        Some((at.epoch.0, at.version.0))
    }

    #[test]
    fn record_wakes_only_matching_waiters() {
        let scout = scout();
        let orders = wait(&scout, (1, 5), "order/");
        let carts = wait(&scout, (1, 5), "cart/");
        let records = [
            record(1, 6, "user/1"),
            record(1, 7, "cart/1"),
            record(1, 8, "user/2"),
        ];
        scout.on_records(records.into());
        assert_eq!(woken_at(&carts), Some((1, 6)));
        assert_eq!(woken_at(&orders), None);
        let skippable = scout.skippable(LogPosition::new(1, 5));
        assert_eq!(skippable, LogPosition::new(1, 8));
    }

    #[test]
    fn timeout_grows_with_the_number_of_waiters() {
        let scout = scout();
        let mut crowd = Vec::new();
        for (waiting, seconds) in [(1, 1), (199, 1), (500, 5), (5_000, 10)] {
            crowd.resize_with(waiting, || wait(&scout, (1, 5), "a"));
            let timeout = scout.scaled_timeout(Duration::from_secs(1));
            assert_eq!(timeout.as_secs(), seconds);
        }
    }

    #[test]
    fn late_waiter_is_woken_for_recent_records() {
        let scout = scout();
        scout.on_records(vec![
            record(1, 6, "a"),
            record(1, 7, "b"),
            record(1, 8, "a"),
        ]);
        assert_eq!(woken_at(&wait(&scout, (1, 5), "b")), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 6), "b")), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "b")), None);
        // Records from before the scout's start are unknown.
        assert_eq!(woken_at(&wait(&scout, (1, 4), "c")), Some((1, 4)));
    }

    #[test]
    fn a_record_with_many_long_keys_is_not_kept_and_not_skipped() {
        let scout = scout();
        let large = (
            LogPosition::new(1, 7),
            vec![Bytes::from(vec![b'k'; 1_000]); 1_000],
        );
        scout.on_records(vec![record(1, 6, "a"), large, record(1, 8, "a")]);
        assert_eq!(scout.0.lock().recent, [record(1, 8, "a")]);
        assert_eq!(woken_at(&wait(&scout, (1, 5), "k")), Some((1, 5)));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "k")), None);
    }

    #[test]
    fn waiter_does_not_skip_across_an_epoch_change() {
        let scout = scout();
        let ahead = wait(&scout, (1, 7), "a");
        scout.on_records(vec![record(2, 6, "x"), record(2, 7, "x")]);
        assert_eq!(woken_at(&ahead), Some((1, 7)));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "a")), Some((1, 7)));
    }

    #[test]
    fn waiter_without_a_prefix_skips_nothing() {
        let scout = scout();
        let (behind, at_end) = (wait(&scout, (1, 5), ""), wait(&scout, (1, 9), ""));
        scout.on_log_end(LogPosition::new(1, 9));
        assert_eq!((woken_at(&behind), woken_at(&at_end)), (Some((1, 5)), None));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "")), Some((1, 7)));
    }

    #[test]
    fn an_ended_scout_wakes_its_waiters_and_later_ones() {
        let scout = scout();
        let early = wait(&scout, (1, 5), "a");
        scout.on_records(vec![record(1, 6, "x")]);
        scout.0.lock().end();
        assert_eq!(woken_at(&early), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 6), "a")), Some((1, 6)));
    }
}
