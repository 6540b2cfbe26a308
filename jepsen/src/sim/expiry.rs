//! The situation in which objects expire, counters are merged, and wall clocks are wrong.

use super::faults::{Fault, FaultKind};
use super::network::Endpoint;
use crate::rng::SeededRng;
use std::ops::Range;
use understudy_protocol::policy::ConflictPolicy;

const SMALL_ERRORS_MS: [i64; 4] = [-2_000, -300, 300, 2_000];
const LARGE_ERROR_MS: i64 = 7_200_000;

#[derive(Clone, Debug)]
pub struct Expiry {
    /// The longest time to live.
    pub ttl_max_ms: u64,
    /// Each machine's errors are in the order in which they begin.
    wall_errors: Vec<WallError>,
    /// A period in which all machines follow a wrong time server, and its error.
    shared_error: Option<(Range<u64>, i64)>,
    /// Whether most clients only log in, set a time to live, and log out. Each such write depends on the one before.
    pub has_logins: bool,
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

    /// In a third of the worlds no wall clock has its own error, and in another third only those of the nodes have.
    pub fn draw(rng: &mut SeededRng, nodes: usize, managers: usize, until_us: u64) -> Expiry {
        let ttl_max_ms = *rng.pick(&[200, 1_000, 4_000]);
        let (nodes, managers) = *rng.pick(&[(0, 0), (nodes, 0), (nodes, managers)]);
        let nodes = (0..nodes).map(Endpoint::Node);
        let managers = (0..managers).map(Endpoint::Manager);
        let mut wall_errors = Vec::new();
        for machine in nodes.chain(managers) {
            let mut from_us = rng.below(2) * rng.below(until_us);
            for _ in 0..rng.below(3) {
                let ahead_ms = match rng.permille(300) {
                    true => *rng.pick(&[LARGE_ERROR_MS, -LARGE_ERROR_MS]),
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
        let shared_error = rng.permille(400).then(|| {
            let from_us = rng.below(2) * rng.below(until_us);
            (
                from_us..rng.between(from_us, until_us),
                *rng.pick(&[LARGE_ERROR_MS, -LARGE_ERROR_MS]),
            )
        });
        Expiry {
            ttl_max_ms,
            shared_error,
            has_logins: rng.permille(500),
            wall_errors,
            right_from_us: until_us,
        }
    }

    /// Returns faults that orphan logins, early enough for the clients to see the writes return. The two shards belong to
    /// different namespaces.
    pub fn faults(&self, shards: u32) -> impl Iterator<Item = Fault> {
        let cut_off = |(at_us, shard)| {
            [
                Fault {
                    at_us,
                    lasts_us: 400_000,
                    what: FaultKind::PrimaryAlone { shard },
                },
                Fault {
                    at_us: at_us + 300_000,
                    lasts_us: 700_000,
                    what: FaultKind::CrashPrimary { shard, seen: true },
                },
            ]
        };
        let times = [(100_000, 0), (1_800_000, shards - 1)];
        times
            .into_iter()
            .filter(|_| self.has_logins)
            .flat_map(cut_off)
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
        let shared = self
            .shared_error
            .as_ref()
            .filter(|(period, _)| period.contains(&now_us));
        current.map_or(0, |it| it.ahead_ms) + shared.map_or(0, |(_, ahead_ms)| *ahead_ms)
    }
}
