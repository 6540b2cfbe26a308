//! The situation in which objects expire, counters are merged, and wall clocks are wrong.
//!
//! [`Expiry`] is the part of the world that is drawn. [`ManagersClock`] derives bounds on the managers' clock from real
//! time and from the machines' clocks, for invariant I15. The bounds use no reading that a leader or a node computed.

use super::env::wall_ms;
use super::network::Endpoint;
use crate::dice::SeededRng;
use understudy_protocol::policy::ConflictPolicy;
use understudy_protocol::time::ClusterTime;

/// The errors of wall clocks that a leader accepts. The default skew limit is 60 s.
const SMALL_ERRORS_MS: [i64; 4] = [-2_000, -300, 300, 2_000];
/// The size of a manager's error beyond the skew limit. No node has a similar error, so no leader may step that far.
const MANAGER_ERROR_MS: i64 = 600_000;
const NODE_ERROR_MS: i64 = 7_200_000;
/// The leader, the node and the bounds each round their times to milliseconds.
const ROUNDING_MS: u64 = 3;

#[derive(Clone, Debug)]
pub struct Expiry {
    /// The longest time to live.
    pub ttl_max_ms: u64,
    /// Each machine's errors are in the order in which they begin.
    wall_errors: Vec<WallError>,
    /// The time from which all wall clocks are right.
    right_from_us: u64,
}

/// A step of a machine's wall clock, after which the clock is `ahead_ms` ahead of real time.
#[derive(Clone, Copy, Debug)]
struct WallError {
    machine: Endpoint,
    from_us: u64,
    ahead_ms: i64,
}

impl Expiry {
    /// Returns whether the seed's world has this situation. About a quarter do. The remainders leave out the seeds that
    /// are kept for past bugs and for rare mutants.
    pub fn is_enabled(seed: u64) -> bool {
        matches!(seed % 23, 1 | 3 | 4 | 8 | 9 | 10)
    }

    /// In a third of the worlds all wall clocks are right, and in another third only those of the managers are. The
    /// bounds of I15 are tightest in these worlds.
    pub fn draw(rng: &mut SeededRng, nodes: usize, managers: usize, until_us: u64) -> Expiry {
        let ttl_max_ms = *rng.pick(&[200, 1_000, 4_000]);
        let (nodes, managers) = *rng.pick(&[(0, 0), (nodes, 0), (nodes, managers)]);
        let nodes = (0..nodes).map(|node| (Endpoint::Node(node), NODE_ERROR_MS));
        let managers = (0..managers).map(|it| (Endpoint::Manager(it), MANAGER_ERROR_MS));
        let mut wall_errors = Vec::new();
        for (machine, large_ms) in nodes.chain(managers) {
            let mut from_us = rng.below(2) * rng.below(until_us);
            for _ in 0..rng.below(3) {
                let ahead_ms = match rng.permille(300) {
                    true => *rng.pick(&[large_ms, -large_ms]),
                    false => *rng.pick(&SMALL_ERRORS_MS),
                };
                wall_errors.push(WallError {
                    machine,
                    from_us,
                    ahead_ms,
                });
                from_us = rng.between(from_us, until_us);
            }
        }
        Expiry {
            ttl_max_ms,
            wall_errors,
            right_from_us: until_us,
        }
    }

    /// Gives two of three namespaces the policy that merges orphans.
    pub fn draw_policies(rng: &mut SeededRng, policies: &mut [ConflictPolicy]) {
        for policy in policies.iter_mut().filter(|_| rng.permille(667)) {
            *policy = ConflictPolicy::Merge;
        }
    }

    /// Returns how far the machine's wall clock is ahead of real time.
    pub fn wall_error_ms(&self, machine: Endpoint, now_us: u64) -> i64 {
        let has_begun = |it: &&WallError| it.machine == machine && it.from_us <= now_us;
        let current = self.wall_errors.iter().rfind(has_begun);
        let current = current.filter(|_| now_us < self.right_from_us);
        current.map_or(0, |it| it.ahead_ms)
    }
}

/// The causes that can have moved the managers' clock away from real time so far.
#[derive(Debug, Default)]
pub struct ManagersClock {
    ahead_ms: u64,
    behind_ms: u64,
    fast_ppm: u64,
    slow_ppm: u64,
}

impl ManagersClock {
    /// Records the drift of a machine that may measure the managers' time.
    pub fn add_drift(&mut self, drift_ppm: i64) {
        self.fast_ppm = self.fast_ppm.max(drift_ppm.max(0).unsigned_abs());
        self.slow_ppm = self.slow_ppm.max(drift_ppm.min(0).unsigned_abs());
    }

    /// Records a step of the clock by a leader whose wall clock has this error.
    pub fn on_step(&mut self, error_ms: i64) {
        if (0..MANAGER_ERROR_MS).contains(&error_ms) {
            self.ahead_ms = self.ahead_ms.max(error_ms.unsigned_abs());
        }
    }

    /// Records the error of a leader's wall clock. A leader that is behind does not make up the time without a leader.
    pub fn on_leading(&mut self, error_ms: i64) {
        if (0..MANAGER_ERROR_MS).contains(&-error_ms) {
            self.behind_ms = self.behind_ms.max(error_ms.unsigned_abs());
        }
    }

    pub fn bounds(&self, now_us: u64) -> ClusterTime {
        let slack_ms = |ppm: u64| now_us * ppm / 1_000_000_000 + ROUNDING_MS;
        ClusterTime {
            earliest_ms: wall_ms(now_us) - self.behind_ms - slack_ms(self.slow_ppm),
            latest_ms: wall_ms(now_us) + self.ahead_ms + slack_ms(self.fast_ppm),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_drift_and_errors_within_the_skew_limit_widen_the_bounds() {
        let mut clock = ManagersClock::default();
        clock.add_drift(1_000);
        for error_ms in [300, -2_000, MANAGER_ERROR_MS, -MANAGER_ERROR_MS] {
            clock.on_leading(error_ms);
            clock.on_step(error_ms);
        }
        let (bounds, real_ms) = (clock.bounds(10_000_000), wall_ms(10_000_000));
        assert_eq!(bounds.earliest_ms, real_ms - 2_000 - ROUNDING_MS);
        assert_eq!(bounds.latest_ms, real_ms + 300 + 10 + ROUNDING_MS);
    }
}
