//! Who waits for records that touch keys with a prefix, by shard: one scout reads the log for all of them, and wakes those whom a record
//! concerns. So a write costs a thousand watches of other prefixes a comparison each.
//!
//! Nothing here reads the log, or gives records. Whoever is woken reads it himself, from where the scout found nothing for him.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use understudy_proto::{LogPosition, ShardId};

/// Records whose keys are remembered, for those who come when they have read what was there before.
const RECENT: usize = 256;
/// For every so many who wait, each waits once more as long, up to a limit: to tell them all how far the scout is would cost more
/// than the writes.
const CROWD: usize = 100;
const TIMES_MAX: usize = 10;
/// A scout that nobody needed for so long ends.
const UNUSED: Duration = Duration::from_secs(10);

/// The scouts of a node, by shard.
#[derive(Default)]
pub struct Scouts(Mutex<HashMap<ShardId, Arc<Scout>>>);

pub struct Scout(Mutex<Seen>);

/// A record, and the keys that it touches.
pub type Touched = (LogPosition, Vec<Bytes>);

struct Seen {
    /// Up to here the log was looked through.
    through: LogPosition,
    /// The oldest first.
    recent: VecDeque<Touched>,
    waiting: Vec<Waiting>,
    /// When somebody last waited.
    used: Instant,
    ended: bool,
}

struct Waiting {
    /// Up to where it has read.
    at: LogPosition,
    prefix: Bytes,
    /// Hears up to where there is nothing for it.
    wake: oneshot::Sender<LogPosition>,
}

impl Scouts {
    /// The scout of a shard. True: it is new, and has to begin after that place.
    pub fn of(&self, shard: ShardId, at: LogPosition) -> (Arc<Scout>, bool) {
        let mut scouts = self.0.lock();
        if let Some(scout) = scouts.get(&shard).filter(|scout| !scout.0.lock().ended) {
            return (scout.clone(), false);
        }
        let scout = Arc::new(Scout(Mutex::new(Seen::from(at))));
        scouts.insert(shard, scout.clone());
        (scout, true)
    }

    /// It looks no more: all who wait are woken.
    pub fn ended(&self, shard: ShardId, ended: &Arc<Scout>) {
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
    /// Waits until a record after that place touches such a key, or so long, and longer in a crowd. Gives the place up to which there is
    /// none; `None`: nobody looks there any more.
    pub async fn until_touched(
        &self,
        at: LogPosition,
        prefix: &Bytes,
        limit: Duration,
    ) -> Option<LogPosition> {
        let (wake, mut woken) = oneshot::channel();
        let limit = {
            let mut seen = self.0.lock();
            let prefix = prefix.clone();
            seen.wait(Waiting { at, prefix, wake });
            seen.patience(limit)
        };
        match timeout(limit, &mut woken).await {
            Ok(heard) => heard.ok(),
            Err(_) => Some(self.0.lock().leave(at, &mut woken)),
        }
    }

    pub fn through(&self) -> LogPosition {
        self.0.lock().through
    }

    /// Whether anybody waits, or did a moment ago.
    pub fn is_used(&self) -> bool {
        self.0.lock().is_used()
    }

    /// What comes after the last record that it was told of.
    pub fn note(&self, touched: Vec<Touched>) {
        self.0.lock().note(touched);
    }
}

impl Seen {
    fn from(at: LogPosition) -> Seen {
        Seen {
            through: at,
            recent: VecDeque::new(),
            waiting: Vec::new(),
            used: Instant::now(),
            ended: false,
        }
    }

    fn is_used(&mut self) -> bool {
        self.waiting.retain(|waiting| !waiting.wake.is_closed());
        if !self.waiting.is_empty() {
            self.used = Instant::now();
        }
        self.used.elapsed() < UNUSED
    }

    fn patience(&self, alone: Duration) -> Duration {
        alone * (self.waiting.len() / CROWD).clamp(1, TIMES_MAX) as u32
    }

    /// Wakes it at once when it has to read on.
    fn wait(&mut self, waiting: Waiting) {
        self.used = Instant::now();
        let clear = self.clear_until(waiting.at, &waiting.prefix);
        if clear < self.through {
            let _ = waiting.wake.send(clear);
        } else if !self.ended {
            self.waiting.push(Waiting {
                at: clear,
                ..waiting
            });
        }
    }

    /// Of one that waits no longer, and may have been woken at the last moment.
    fn leave(&self, at: LogPosition, woken: &mut oneshot::Receiver<LogPosition>) -> LogPosition {
        woken
            .try_recv()
            .unwrap_or_else(|_| self.passed(at, self.through))
    }

    /// What one that waited at a place may pass over, up to another. Log positions of one epoch are on one branch; of other ones it has to
    /// see for itself whether its place is still on the log.
    fn passed(&self, at: LogPosition, to: LogPosition) -> LogPosition {
        match at.epoch == to.epoch {
            true => at.max(to),
            false => at,
        }
    }

    /// Up to where nothing after that place touches such a key, as far as is known.
    fn clear_until(&self, at: LogPosition, prefix: &Bytes) -> LogPosition {
        let first = self.recent.front().map(|(first, _)| first.version);
        if first.is_none_or(|first| at.version.next() < first) {
            return at;
        }
        let later = self.recent.iter().skip_while(|(pair, _)| *pair <= at);
        let clear = later.take_while(|(_, keys)| !concerns(keys, prefix));
        clear.last().map_or(at, |(pair, _)| self.passed(at, *pair))
    }

    fn note(&mut self, touched: Vec<Touched>) {
        for (pair, keys) in touched {
            let mut next = 0;
            while let Some(waiting) = self.waiting.get(next) {
                if pair <= waiting.at || !concerns(&keys, &waiting.prefix) {
                    next += 1;
                    continue;
                }
                let woken = self.waiting.swap_remove(next);
                let _ = woken.wake.send(self.passed(woken.at, self.through));
            }
            self.through = pair;
            self.recent.push_back((pair, keys));
        }
        let over = self.recent.len().saturating_sub(RECENT);
        self.recent.drain(..over);
    }

    fn end(&mut self) {
        self.ended = true;
        // Their senders go, and wake them.
        self.waiting.clear();
    }
}

fn concerns(keys: &[Bytes], prefix: &Bytes) -> bool {
    keys.iter().any(|key| key.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(epoch: u64, version: u64, key: &'static str) -> Touched {
        (LogPosition::new(epoch, version), vec![key.into()])
    }

    fn wait(
        seen: &mut Seen,
        at: (u64, u64),
        prefix: &'static str,
    ) -> oneshot::Receiver<LogPosition> {
        let (wake, woken) = oneshot::channel();
        seen.wait(Waiting {
            at: LogPosition::new(at.0, at.1),
            prefix: prefix.into(),
            wake,
        });
        woken
    }

    #[test]
    fn only_those_are_woken_whom_a_record_concerns() {
        let mut seen = Seen::from(LogPosition::new(1, 5));
        let mut orders = wait(&mut seen, (1, 5), "order/");
        let mut carts = wait(&mut seen, (1, 5), "cart/");
        let records = [
            record(1, 6, "user/1"),
            record(1, 7, "cart/1"),
            record(1, 8, "user/2"),
        ];
        seen.note(records.into());
        assert_eq!(carts.try_recv(), Ok(LogPosition::new(1, 6)));
        assert!(orders.try_recv().is_err());
        // It waited for long enough, and reads nothing of all that.
        let at = LogPosition::new(1, 5);
        assert_eq!(seen.leave(at, &mut orders), LogPosition::new(1, 8));
    }

    #[test]
    fn a_crowd_is_told_less_often_how_far_the_scout_is() {
        let mut seen = Seen::from(LogPosition::new(1, 5));
        let mut crowd = Vec::new();
        for (waiting, seconds) in [(1, 1), (199, 1), (500, 5), (5_000, 10)] {
            crowd.resize_with(waiting, || wait(&mut seen, (1, 5), "a"));
            assert_eq!(seen.patience(Duration::from_secs(1)).as_secs(), seconds);
        }
    }

    #[test]
    fn who_comes_later_is_told_of_what_came_meanwhile() {
        let mut seen = Seen::from(LogPosition::new(1, 5));
        seen.note(vec![
            record(1, 6, "a"),
            record(1, 7, "b"),
            record(1, 8, "a"),
        ]);
        assert_eq!(
            wait(&mut seen, (1, 5), "b").try_recv(),
            Ok(LogPosition::new(1, 6))
        );
        assert_eq!(
            wait(&mut seen, (1, 6), "b").try_recv(),
            Ok(LogPosition::new(1, 6))
        );
        assert!(wait(&mut seen, (1, 7), "b").try_recv().is_err());
        // Nobody knows what was before the scout began.
        assert_eq!(
            wait(&mut seen, (1, 4), "c").try_recv(),
            Ok(LogPosition::new(1, 4))
        );
    }

    #[test]
    fn nobody_is_led_over_a_place_where_his_log_may_have_been_cut() {
        let mut seen = Seen::from(LogPosition::new(1, 5));
        let mut ahead = wait(&mut seen, (1, 7), "a");
        seen.note(vec![record(2, 6, "x"), record(2, 7, "x")]);
        let at = LogPosition::new(1, 7);
        assert_eq!(seen.leave(at, &mut ahead), at);
        assert_eq!(wait(&mut seen, (1, 7), "a").try_recv(), Ok(at));
    }
}
