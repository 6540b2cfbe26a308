//! A failure detector based on heartbeat timeouts. It knows nothing about shards, leases or managers.

use crate::time::{Duration, Instant};
use std::collections::BTreeMap;

/// The state of a watched key, by the time since its last heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    Alive,
    Suspect,
    Down,
}

/// The time of the last heartbeat of each watched key.
#[derive(Clone, Debug, Default)]
pub struct Detector<K> {
    last_seen: BTreeMap<K, Instant>,
}

impl<K: Ord + Copy> Detector<K> {
    pub fn new() -> Detector<K> {
        Detector {
            last_seen: BTreeMap::new(),
        }
    }

    /// Starts watching `key`. If no heartbeat ever arrives, the key times out as if it had fallen silent now.
    pub fn watch(&mut self, key: K, now: Instant) {
        self.last_seen.entry(key).or_insert(now);
    }

    pub fn on_heartbeat(&mut self, key: K, now: Instant) {
        let last = self.last_seen.entry(key).or_insert(now);
        *last = (*last).max(now);
    }

    /// Excludes a period that has just ended from the silence of every key, because no heartbeat could arrive in it.
    pub fn exclude(&mut self, from: Instant, until: Instant) {
        for last in self.last_seen.values_mut() {
            *last = *last + until.since(from.max(*last));
        }
    }

    pub fn forget(&mut self, key: K) {
        self.last_seen.remove(&key);
    }

    /// Returns the liveness of `key`. A key that is not watched counts as alive.
    pub fn liveness(&self, key: K, now: Instant, suspect: Duration, down: Duration) -> Liveness {
        let silent = self.last_seen.get(&key).map(|last| now.since(*last));
        match silent {
            Some(silent) if silent >= down => Liveness::Down,
            Some(silent) if silent >= suspect => Liveness::Suspect,
            _ => Liveness::Alive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_key_becomes_suspect_and_then_down() {
        let ms = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut detector = Detector::new();
        detector.watch('a', ms(0));
        let at = |d: &Detector<char>, t| {
            d.liveness(
                'a',
                ms(t),
                Duration::from_millis(500),
                Duration::from_millis(1_000),
            )
        };
        assert_eq!(at(&detector, 499), Liveness::Alive);
        assert_eq!(at(&detector, 500), Liveness::Suspect);
        assert_eq!(at(&detector, 1_000), Liveness::Down);
        detector.on_heartbeat('a', ms(1_200));
        detector.on_heartbeat('a', ms(900));
        assert_eq!(
            at(&detector, 1_600),
            Liveness::Alive,
            "an older heartbeat must not move the time back"
        );
        detector.forget('a');
        assert_eq!(at(&detector, 9_999), Liveness::Alive);
    }
}
