//! Wakes the readers that wait for records with a key prefix. Each watched shard has one *scout*, which keeps the waiters
//! in the order of their prefixes. So a write costs one lookup for each of its keys, and wakes only the waiters that it matches.
//!
//! The shard's data thread tells the scout the keys of each record that becomes visible (`scout_feeds`). A record whose
//! keys are unknown matches every waiter, so no waiter skips a record that it wants. A woken waiter reads the log
//! itself, from the position up to which the scout found no match.
//!
//! One waiter can wait at the scouts of many shards, and needs no task or timer for each.

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound::{Included, Unbounded};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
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

/// The scouts of a node.
#[derive(Default)]
pub(super) struct Scouts(Mutex<HashMap<ShardId, Weak<Scout>>>);

pub struct Scout {
    state: Mutex<ScoutState>,
    /// False until a waiter has a prefix. Other waiters match every record.
    needs_keys: AtomicBool,
}

/// A record's position, and the keys that it touches.
pub(super) struct RecordKeys {
    pub position: LogPosition,
    pub keys: Vec<Bytes>,
}

struct ScoutState {
    shard: ShardId,
    /// The position up to which the scout knows the log.
    through: LogPosition,
    /// The records that end at `through`, without a gap, oldest first.
    recent: VecDeque<RecordKeys>,
    recent_bytes: usize,
    /// The waits by prefix. No list is empty.
    waits: BTreeMap<Bytes, Waits>,
    /// The number of waits at the last `check_used`.
    wait_count: usize,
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

type Waits = SmallVec<Wait, 1>;

impl Waiter {
    pub fn new(prefix: Bytes) -> Waiter {
        Waiter(Arc::new(WaiterState {
            prefix,
            woken: Mutex::default(),
            notify: Notify::new(),
            is_dropped: AtomicBool::new(false),
        }))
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
    /// `through` is a position up to which no record matches.
    fn wake(&self, shard: ShardId, through: LogPosition) {
        let skippable = skip_to(self.at, through);
        self.waiter.woken.lock().push((shard, skippable));
        self.waiter.notify.notify_one();
    }
}

impl Scouts {
    /// Returns the shard's scout. A new one begins at `at`, and is passed to `start`.
    pub fn get_or_start(
        &self,
        shard: ShardId,
        at: LogPosition,
        start: impl FnOnce(Arc<Scout>),
    ) -> Arc<Scout> {
        let mut scouts = self.0.lock();
        let known = scouts.get(&shard).and_then(Weak::upgrade);
        if let Some(scout) = known.filter(|scout| !scout.state.lock().ended) {
            return scout;
        }
        if scouts.len() == scouts.capacity() {
            scouts.retain(|_, scout| scout.strong_count() > 0);
        }
        let scout = Arc::new(Scout::new(shard, at));
        scouts.insert(shard, Arc::downgrade(&scout));
        start(scout.clone());
        scout
    }
}

impl Scout {
    pub(super) fn new(shard: ShardId, at: LogPosition) -> Scout {
        let state = ScoutState {
            shard,
            through: at,
            recent: VecDeque::new(),
            recent_bytes: 0,
            waits: BTreeMap::new(),
            wait_count: 0,
            used_at: Instant::now(),
            ended: false,
        };
        Scout {
            state: Mutex::new(state),
            needs_keys: AtomicBool::new(false),
        }
    }

    /// Wakes the waiter once, when a record after `at` may touch a key with its prefix or begins an epoch, or when the scout
    /// ends.
    pub(super) fn add_waiter(&self, at: LogPosition, waiter: &Waiter) {
        if !waiter.0.prefix.is_empty() {
            self.needs_keys.store(true, Relaxed);
        }
        self.state.lock().add_waiter(at, waiter);
    }

    /// Returns the position up to which no record matches a waiter that was added at `at`. The result is valid only if a
    /// later `take_woken` does not return the shard.
    pub fn skippable(&self, at: LogPosition) -> LogPosition {
        skip_to(at, self.state.lock().through)
    }

    /// Extends the timeout of a wait if there are many waiters.
    pub fn scaled_timeout(&self, base: Duration) -> Duration {
        let steps = self.state.lock().wait_count / WAITERS_PER_STEP;
        base * steps.clamp(1, TIMEOUT_FACTOR_MAX) as u32
    }

    pub(super) fn needs_keys(&self) -> bool {
        self.needs_keys.load(Relaxed)
    }

    /// Returns whether there is a waiter, or was one within `IDLE_TIMEOUT`.
    pub(super) fn check_used(&self) -> bool {
        let mut state = self.state.lock();
        state.waits.retain(|_, waits| {
            waits.retain(|wait| !wait.waiter.is_dropped.load(Relaxed));
            !waits.is_empty()
        });
        state.wait_count = state.waits.values().map(Waits::len).sum();
        if state.wait_count > 0 {
            state.used_at = Instant::now();
        }
        state.used_at.elapsed() < IDLE_TIMEOUT
    }

    /// Moves on to the visible end of the log. `records` are those up to `end` whose keys are known, in order.
    pub(super) fn advance(&self, records: impl Iterator<Item = RecordKeys>, end: LogPosition) {
        let mut state = self.state.lock();
        for record in records {
            // A later epoch may have replaced a record of an earlier one.
            let is_next = record.position.epoch == end.epoch
                && record.position.epoch == state.through.epoch
                && record.position.version == state.through.version.next();
            if is_next {
                state.on_record(record);
            }
        }
        if end > state.through {
            state.on_unknown_records(end);
        }
    }

    /// Wakes all waiters, and those that are added later.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.ended = true;
        for wait in std::mem::take(&mut state.waits).into_values().flatten() {
            wait.wake(state.shard, state.through);
        }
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
    /// Adds a waiter, or wakes it at once if it has records to read.
    fn add_waiter(&mut self, at: LogPosition, waiter: &Waiter) {
        self.used_at = Instant::now();
        let prefix = &waiter.0.prefix;
        let wait = Wait {
            at: self.no_match_until(at, prefix),
            waiter: waiter.0.clone(),
        };
        match wait.at < self.through || self.ended {
            true => wait.wake(self.shard, wait.at),
            false => self.waits.entry(prefix.clone()).or_default().push(wait),
        }
    }

    /// Returns the position up to which no known record after `at` touches a key with the prefix.
    fn no_match_until(&self, at: LogPosition, prefix: &[u8]) -> LogPosition {
        let first = self.recent.front().map(|first| first.position.version);
        if first.is_none_or(|first| at.version.next() < first) {
            return at;
        }
        let later = self
            .recent
            .range(self.recent.partition_point(|it| it.position <= at)..);
        let skippable = later.take_while(|it| !it.keys().any(|key| key.starts_with(prefix)));
        skippable.last().map_or(at, |it| skip_to(at, it.position))
    }

    fn on_record(&mut self, record: RecordKeys) {
        for key in record.keys() {
            self.wake_prefixes_of(key, record.position);
        }
        self.through = record.position;
        self.recent_bytes += record.size();
        self.recent.push_back(record);
        while self.recent_bytes > RECENT_BYTES_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.size();
        }
    }

    /// Each step shortens `key` to the longest part that can still be an unvisited prefix.
    fn wake_prefixes_of(&mut self, mut key: &[u8], position: LogPosition) {
        loop {
            let mut before = self.waits.range_mut::<[u8], _>((Unbounded, Included(key)));
            let Some((prefix, waits)) = before.next_back() else {
                return;
            };
            let common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
            key = &key[..common];
            if common < prefix.len() {
                continue;
            }
            if !wake_before(waits, position, self.shard, self.through) {
                self.waits.remove(key);
            }
            match key.split_last() {
                Some((_, shorter)) => key = shorter,
                None => return,
            }
        }
    }

    fn on_unknown_records(&mut self, end: LogPosition) {
        self.waits
            .retain(|_, waits| wake_before(waits, end, self.shard, self.through));
        self.recent.clear();
        (self.through, self.recent_bytes) = (end, 0);
    }
}

/// Wakes the waiters that have not read up to `position`. Returns whether any waiter is left.
fn wake_before(
    waits: &mut Waits,
    position: LogPosition,
    shard: ShardId,
    through: LogPosition,
) -> bool {
    waits.retain(|wait| {
        if wait.at < position {
            wait.wake(shard, through);
        }
        wait.at >= position
    });
    !waits.is_empty()
}

impl RecordKeys {
    /// A record without keys matches the empty prefix.
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let empty = self.keys.is_empty().then_some(&[][..]);
        self.keys.iter().map(|key| &key[..]).chain(empty)
    }

    fn size(&self) -> usize {
        let key_bytes = self.keys.iter().map(Bytes::len).sum::<usize>();
        size_of::<RecordKeys>() + size_of_val(&self.keys[..]) + key_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn record(epoch: u64, version: u64, key: &str) -> RecordKeys {
        RecordKeys {
            position: LogPosition::new(epoch, version),
            keys: vec![key.to_string().into()],
        }
    }

    /// Returns a scout at (1, 5).
    fn scout() -> Scout {
        Scout::new(ShardId(1), LogPosition::new(1, 5))
    }

    fn feed<const N: usize>(scout: &Scout, records: [RecordKeys; N]) {
        let end = records[N - 1].position;
        scout.advance(records.into_iter(), end);
    }

    fn wait(scout: &Scout, at: (u64, u64), prefix: &str) -> Waiter {
        let waiter = Waiter::new(prefix.to_string().into());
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
        feed(&scout, records);
        assert_eq!(woken_at(&carts), Some((1, 6)));
        assert_eq!(woken_at(&orders), None);
        let skippable = scout.skippable(LogPosition::new(1, 5));
        assert_eq!(skippable, LogPosition::new(1, 8));
    }

    #[test]
    fn a_key_wakes_exactly_its_prefixes() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut word = || -> String {
            let letters = 0..rng.random_range(0..5);
            letters.map(|_| rng.random_range('a'..='c')).collect()
        };
        for _ in 0..500 {
            let (scout, key) = (scout(), word());
            let prefixes = Vec::from_iter((0..20).map(|_| word()));
            let waiters = Vec::from_iter(prefixes.iter().map(|it| wait(&scout, (1, 5), it)));
            feed(&scout, [record(1, 6, &key)]);
            for (prefix, waiter) in prefixes.iter().zip(waiters) {
                let is_woken = woken_at(&waiter).is_some();
                assert_eq!(is_woken, key.starts_with(prefix), "{key} in {prefixes:?}");
            }
        }
    }

    #[test]
    fn timeout_grows_with_the_number_of_waiters() {
        let scout = scout();
        let mut crowd = Vec::new();
        for (waiting, seconds) in [(1, 1), (199, 1), (500, 5), (5_000, 10), (1, 1)] {
            crowd.resize_with(waiting, || wait(&scout, (1, 5), "a"));
            assert!(scout.check_used());
            let timeout = scout.scaled_timeout(Duration::from_secs(1));
            assert_eq!(timeout.as_secs(), seconds);
        }
    }

    #[test]
    fn late_waiter_is_woken_for_recent_records() {
        let scout = scout();
        feed(
            &scout,
            [record(1, 6, "a"), record(1, 7, "b"), record(1, 8, "a")],
        );
        assert_eq!(woken_at(&wait(&scout, (1, 5), "b")), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 6), "b")), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "b")), None);
        // Records from before the scout's start are unknown.
        assert_eq!(woken_at(&wait(&scout, (1, 4), "c")), Some((1, 4)));
    }

    #[test]
    fn a_record_with_many_long_keys_is_not_kept_and_not_skipped() {
        let scout = scout();
        let large = RecordKeys {
            position: LogPosition::new(1, 7),
            keys: vec![Bytes::from(vec![b'k'; 1_000]); 1_000],
        };
        feed(&scout, [record(1, 6, "a"), large, record(1, 8, "a")]);
        assert_eq!(scout.state.lock().recent.len(), 1);
        assert_eq!(woken_at(&wait(&scout, (1, 5), "k")), Some((1, 5)));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "k")), None);
    }

    #[test]
    fn a_record_with_unknown_keys_is_not_skipped() {
        let scout = scout();
        let early = wait(&scout, (1, 5), "a");
        feed(&scout, [record(1, 6, "x"), record(1, 8, "x")]);
        feed(&scout, [record(1, 9, "x")]);
        assert_eq!(woken_at(&early), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 6), "a")), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 8), "a")), None);
    }

    #[test]
    fn waiter_does_not_skip_across_an_epoch_change() {
        let scout = scout();
        let (behind, ahead) = (wait(&scout, (1, 5), "a"), wait(&scout, (1, 7), "a"));
        feed(&scout, [record(1, 6, "x"), record(2, 6, "x")]);
        feed(&scout, [record(2, 7, "x")]);
        assert_eq!(woken_at(&behind), Some((1, 5)));
        assert_eq!(woken_at(&ahead), Some((1, 7)));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "a")), Some((1, 7)));
    }

    #[test]
    fn waiter_without_a_prefix_skips_nothing() {
        let scout = scout();
        let (behind, at_end) = (wait(&scout, (1, 5), ""), wait(&scout, (1, 9), ""));
        assert!(!scout.needs_keys());
        scout.advance([].into_iter(), LogPosition::new(1, 9));
        assert_eq!((woken_at(&behind), woken_at(&at_end)), (Some((1, 5)), None));
        assert_eq!(woken_at(&wait(&scout, (1, 7), "")), Some((1, 7)));
        let without_keys = RecordKeys {
            position: LogPosition::new(1, 10),
            keys: Vec::new(),
        };
        feed(&scout, [without_keys]);
        assert_eq!(woken_at(&at_end), Some((1, 9)));
        assert_eq!(woken_at(&wait(&scout, (1, 9), "")), Some((1, 9)));
    }

    #[test]
    fn an_ended_scout_wakes_its_waiters_and_later_ones() {
        let scout = scout();
        let early = wait(&scout, (1, 5), "a");
        feed(&scout, [record(1, 6, "x")]);
        scout.end();
        assert_eq!(woken_at(&early), Some((1, 6)));
        assert_eq!(woken_at(&wait(&scout, (1, 6), "a")), Some((1, 6)));
    }
}
