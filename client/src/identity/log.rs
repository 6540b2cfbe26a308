//! Logs a mismatch (a connection that reached another server than the expected one) once, however many connections and
//! retries of this process run into it.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A mismatch that has not occurred for this long is over. If it occurs again, it is logged again.
const EXPIRY: Duration = Duration::from_secs(600);
/// While this many mismatches last, further ones are not logged.
const MISMATCHES_MAX: usize = 1_024;

static RECENT: Mutex<Recent> = Mutex::new(Recent(BTreeMap::new()));

pub(super) fn log_once(address: &str, why: &str) {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    let is_new = recent.record(format!("{address} {why}"), Instant::now());
    drop(recent);
    if is_new {
        tracing::warn!(
            address,
            why,
            "connected to the wrong server; closing the connection and resolving the address again"
        );
    }
}

/// The time at which each mismatch last occurred.
struct Recent(BTreeMap<String, Instant>);

impl Recent {
    /// Returns whether the mismatch is to be logged.
    fn record(&mut self, mismatch: String, now: Instant) -> bool {
        if let Some(last) = self.0.get_mut(&mismatch) {
            return now.duration_since(std::mem::replace(last, now)) >= EXPIRY;
        }
        self.0.retain(|_, last| now.duration_since(*last) < EXPIRY);
        self.0.len() < MISMATCHES_MAX && self.0.insert(mismatch, now).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mismatch_is_logged_once_for_as_long_as_it_lasts() {
        let (mut recent, start) = (Recent(BTreeMap::new()), Instant::now());
        assert!(recent.record("a".into(), start));
        assert!(recent.record("b".into(), start));
        for step in 1..=4 {
            assert!(!recent.record("a".into(), start + EXPIRY / 2 * step));
        }
        assert!(recent.record("a".into(), start + EXPIRY * 3));
    }

    #[test]
    fn the_number_of_remembered_mismatches_is_limited() {
        let (mut recent, start) = (Recent(BTreeMap::new()), Instant::now());
        let logged = (0..=MISMATCHES_MAX).filter(|n| recent.record(n.to_string(), start));
        assert_eq!(logged.count(), MISMATCHES_MAX);
        assert!(recent.record("later".into(), start + EXPIRY));
        assert_eq!(recent.0.len(), 1);
    }
}
