//! Exponential backoff for restarts of a process. The delay doubles up to a maximum, and is reset after the process has
//! run for a while.

use std::time::Duration;

/// The restart delays of one process.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// The uptime after which the process counts as healthy again.
    stable: Duration,
    failures: u32,
}

impl Backoff {
    pub fn new(first: Duration, max: Duration, stable: Duration) -> Backoff {
        Backoff {
            first,
            max,
            stable,
            failures: 0,
        }
    }

    /// Returns the delay before restarting a process that exited after `uptime`.
    pub fn next_delay(&mut self, uptime: Duration) -> Duration {
        if uptime >= self.stable {
            self.failures = 0;
        }
        let factor = 1_u32.checked_shl(self.failures).unwrap_or(u32::MAX);
        self.failures = self.failures.saturating_add(1);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Forgets earlier failures, because the operator started the process.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum_and_resets_after_a_stable_run() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(250), ms(1_500), ms(10_000));
        let pauses = |backoff: &mut Backoff, times: usize| -> Vec<u64> {
            let pauses = (0..times).map(|_| backoff.next_delay(ms(10)).as_millis() as u64);
            pauses.collect()
        };
        assert_eq!(pauses(&mut backoff, 5), [250, 500, 1_000, 1_500, 1_500]);
        assert_eq!(pauses(&mut backoff, 60).last(), Some(&1_500));
        assert_eq!(backoff.next_delay(ms(10_000)), ms(250));
        assert_eq!(backoff.next_delay(ms(10)), ms(500));
        backoff.reset();
        assert_eq!(backoff.next_delay(ms(10)), ms(250));
    }
}
