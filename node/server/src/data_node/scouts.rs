//! Wakes watches that wait for records with a key prefix. For each shard, one shared reader (a *scout*) scans the log
//! for all waiters, and wakes those that a record matches. So a write costs a thousand watches of other prefixes only
//! one comparison each.
//!
//! This file neither reads the log nor delivers records. A woken waiter reads the log itself, from the position up to
//! which the scout found no match.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use understudy_proto::{LogPosition, ShardId};

/// The number of recent records whose keys are kept, for waiters that arrive slightly behind the scout.
const RECENT_RECORDS_MAX: usize = 256;
/// The number of waiters for each step by which the timeout of a wait is multiplied, up to `TIMEOUT_FACTOR_MAX`.
/// Without longer timeouts, reporting the scout's progress to many waiters would cost more than the writes.
const WAITERS_PER_STEP: usize = 100;
const TIMEOUT_FACTOR_MAX: usize = 10;
/// The time without waiters after which a scout ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The scouts of a node, by shard.
#[derive(Default)]
pub struct Scouts(Mutex<HashMap<ShardId, Arc<Scout>>>);

pub struct Scout(Mutex<ScoutState>);

/// A record's position, and the keys that it touches.
pub type RecordKeys = (LogPosition, Vec<Bytes>);

struct ScoutState {
    /// The position up to which the log was scanned.
    through: LogPosition,
    /// The recent records, oldest first.
    recent: VecDeque<RecordKeys>,
    waiters: Vec<Waiter>,
    /// The last time at which there was a waiter.
    used_at: Instant,
    ended: bool,
}

struct Waiter {
    /// The position up to which the waiter has read.
    at: LogPosition,
    prefix: Bytes,
    /// Receives the position up to which no record matches.
    wake: oneshot::Sender<LogPosition>,
}

impl Scouts {
    /// Returns the shard's scout, and whether it is new. The caller has to start a new scout after `at`.
    pub fn get_or_create(&self, shard: ShardId, at: LogPosition) -> (Arc<Scout>, bool) {
        let mut scouts = self.0.lock();
        if let Some(scout) = scouts.get(&shard).filter(|scout| !scout.0.lock().ended) {
            return (scout.clone(), false);
        }
        let scout = Arc::new(Scout(Mutex::new(ScoutState::from(at))));
        scouts.insert(shard, scout.clone());
        (scout, true)
    }

    /// Removes a scout that has ended, and wakes all its waiters.
    pub fn on_ended(&self, shard: ShardId, ended: &Arc<Scout>) {
        ended.0.lock().end();
        let mut scouts = self.0.lock();
        if scouts
            .get(&shard)
            .is_some_and(|scout| Arc::ptr_eq(scout, ended))
        {
            scouts.remove(&shard);
        }
    }
}

impl Scout {
    /// Waits until a record after `at` touches a key with the prefix, or until `limit`, which is extended if there are
    /// many waiters. Returns the position up to which no record matches, or `None` if the scout has ended.
    pub async fn wait_for_match(
        &self,
        at: LogPosition,
        prefix: &Bytes,
        limit: Duration,
    ) -> Option<LogPosition> {
        let (wake, mut woken) = oneshot::channel();
        let limit = {
            let mut state = self.0.lock();
            let prefix = prefix.clone();
            state.add_waiter(Waiter { at, prefix, wake });
            state.scaled_timeout(limit)
        };
        match timeout(limit, &mut woken).await {
            Ok(result) => result.ok(),
            Err(_) => Some(self.0.lock().on_timeout(at, &mut woken)),
        }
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
        self.0.lock().on_records(records);
    }
}

impl ScoutState {
    fn from(at: LogPosition) -> ScoutState {
        ScoutState {
            through: at,
            recent: VecDeque::new(),
            waiters: Vec::new(),
            used_at: Instant::now(),
            ended: false,
        }
    }

    fn check_used(&mut self) -> bool {
        self.waiters.retain(|waiter| !waiter.wake.is_closed());
        if !self.waiters.is_empty() {
            self.used_at = Instant::now();
        }
        self.used_at.elapsed() < IDLE_TIMEOUT
    }

    fn scaled_timeout(&self, base: Duration) -> Duration {
        base * (self.waiters.len() / WAITERS_PER_STEP).clamp(1, TIMEOUT_FACTOR_MAX) as u32
    }

    /// Adds a waiter, or wakes it at once if it has records to read.
    fn add_waiter(&mut self, waiter: Waiter) {
        self.used_at = Instant::now();
        let skippable = self.no_match_until(waiter.at, &waiter.prefix);
        if skippable < self.through {
            let _ = waiter.wake.send(skippable);
        } else if !self.ended {
            self.waiters.push(Waiter {
                at: skippable,
                ..waiter
            });
        }
    }

    /// Returns the position for a waiter that timed out, and that may have been woken at the last moment.
    fn on_timeout(
        &self,
        at: LogPosition,
        woken: &mut oneshot::Receiver<LogPosition>,
    ) -> LogPosition {
        woken
            .try_recv()
            .unwrap_or_else(|_| self.skip_to(at, self.through))
    }

    /// Returns how far a waiter at `at` may skip towards `to`. Positions of one epoch are on one branch of the log.
    /// Across epochs, the waiter has to check for itself whether its position is still in the log.
    fn skip_to(&self, at: LogPosition, to: LogPosition) -> LogPosition {
        match at.epoch == to.epoch {
            true => at.max(to),
            false => at,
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
            .map_or(at, |(position, _)| self.skip_to(at, *position))
    }

    fn on_records(&mut self, records: Vec<RecordKeys>) {
        for (position, keys) in records {
            let mut next = 0;
            while let Some(waiter) = self.waiters.get(next) {
                if position <= waiter.at || !matches_prefix(&keys, &waiter.prefix) {
                    next += 1;
                    continue;
                }
                let woken = self.waiters.swap_remove(next);
                let _ = woken.wake.send(self.skip_to(woken.at, self.through));
            }
            self.through = position;
            self.recent.push_back((position, keys));
        }
        let excess = self.recent.len().saturating_sub(RECENT_RECORDS_MAX);
        self.recent.drain(..excess);
    }

    fn end(&mut self) {
        self.ended = true;
        // Dropping the senders wakes the waiters.
        self.waiters.clear();
    }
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

    fn wait(
        state: &mut ScoutState,
        at: (u64, u64),
        prefix: &'static str,
    ) -> oneshot::Receiver<LogPosition> {
        let (wake, woken) = oneshot::channel();
        state.add_waiter(Waiter {
            at: LogPosition::new(at.0, at.1),
            prefix: prefix.into(),
            wake,
        });
        woken
    }

    #[test]
    fn record_wakes_only_matching_waiters() {
        let mut state = ScoutState::from(LogPosition::new(1, 5));
        let mut orders = wait(&mut state, (1, 5), "order/");
        let mut carts = wait(&mut state, (1, 5), "cart/");
        let records = [
            record(1, 6, "user/1"),
            record(1, 7, "cart/1"),
            record(1, 8, "user/2"),
        ];
        state.on_records(records.into());
        assert_eq!(carts.try_recv(), Ok(LogPosition::new(1, 6)));
        assert!(orders.try_recv().is_err());
        // The waiter times out, and skips all these records.
        let at = LogPosition::new(1, 5);
        assert_eq!(state.on_timeout(at, &mut orders), LogPosition::new(1, 8));
    }

    #[test]
    fn timeout_grows_with_the_number_of_waiters() {
        let mut state = ScoutState::from(LogPosition::new(1, 5));
        let mut crowd = Vec::new();
        for (waiting, seconds) in [(1, 1), (199, 1), (500, 5), (5_000, 10)] {
            crowd.resize_with(waiting, || wait(&mut state, (1, 5), "a"));
            assert_eq!(
                state.scaled_timeout(Duration::from_secs(1)).as_secs(),
                seconds
            );
        }
    }

    #[test]
    fn late_waiter_is_woken_for_recent_records() {
        let mut state = ScoutState::from(LogPosition::new(1, 5));
        state.on_records(vec![
            record(1, 6, "a"),
            record(1, 7, "b"),
            record(1, 8, "a"),
        ]);
        assert_eq!(
            wait(&mut state, (1, 5), "b").try_recv(),
            Ok(LogPosition::new(1, 6))
        );
        assert_eq!(
            wait(&mut state, (1, 6), "b").try_recv(),
            Ok(LogPosition::new(1, 6))
        );
        assert!(wait(&mut state, (1, 7), "b").try_recv().is_err());
        // Records from before the scout's start are unknown.
        assert_eq!(
            wait(&mut state, (1, 4), "c").try_recv(),
            Ok(LogPosition::new(1, 4))
        );
    }

    #[test]
    fn waiter_does_not_skip_across_an_epoch_change() {
        let mut state = ScoutState::from(LogPosition::new(1, 5));
        let mut ahead = wait(&mut state, (1, 7), "a");
        state.on_records(vec![record(2, 6, "x"), record(2, 7, "x")]);
        let at = LogPosition::new(1, 7);
        assert_eq!(state.on_timeout(at, &mut ahead), at);
        assert_eq!(wait(&mut state, (1, 7), "a").try_recv(), Ok(at));
    }
}
