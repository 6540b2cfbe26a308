//! Tracks each site's share of a shard's updates at the primary, as a moving average that favours recent periods.
//!
//! A period contributes its shares and not its number of updates, so a burst weighs only as much as the time that it
//! lasts. The counts are soft state: a new primary starts from zero.

use crate::time::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, ShardId};
use understudy_proto::limits::WRITER_SITES_MAX;

/// The share that represents all updates: shares are in thousandths.
pub const FULL_SHARE: u32 = 1_000;
/// The length of a period, if it had enough updates to compute shares.
pub const PERIOD: Duration = Duration::from_millis(1_000);
const UPDATES_MIN: u64 = 4;
/// The maximum length of a period. A period without any update clears the shares.
pub const PERIOD_MAX: Duration = Duration::from_millis(10_000);

/// A primary's report of the sites from which a shard's updates come. The report is repeated, and receivers drop it
/// when it stops arriving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterShares {
    pub shard: ShardId,
    /// The epoch in which the primary counted the updates.
    pub epoch: Epoch,
    /// The share of each site, out of [`FULL_SHARE`], for at most [`WRITER_SITES_MAX`] sites. The sum may be lower.
    /// Empty if no client writes.
    pub sites: BTreeMap<String, u32>,
}

/// The update counts of all shards of one driver.
#[derive(Debug, Default)]
pub struct Writers {
    shards: BTreeMap<ShardId, Counts>,
}

#[derive(Debug)]
struct Counts {
    began: Instant,
    /// The updates in this period, including those of sites beyond the limit.
    updates: u64,
    by_site: BTreeMap<String, u64>,
    /// The average shares of the earlier periods.
    shares: BTreeMap<String, u32>,
}

impl Writers {
    /// Counts one update from the site.
    pub fn count(&mut self, shard: ShardId, site: &str, now: Instant) {
        let counts = self.shards.entry(shard).or_insert_with(|| Counts {
            began: now,
            updates: 0,
            by_site: BTreeMap::new(),
            shares: BTreeMap::new(),
        });
        counts.updates += 1;
        if let Some(count) = counts.by_site.get_mut(site) {
            *count += 1;
        } else if counts.by_site.len() < WRITER_SITES_MAX {
            counts.by_site.insert(site.to_string(), 1);
        }
    }

    pub fn forget(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
    }

    /// Closes the periods that are over, and returns the new shares of their shards.
    pub fn take_due(&mut self, now: Instant) -> Vec<(ShardId, BTreeMap<String, u32>)> {
        let mut due = Vec::new();
        self.shards.retain(|shard, counts| {
            if counts.is_over(now) {
                counts.close(now);
                due.push((*shard, counts.shares.clone()));
            }
            !counts.shares.is_empty() || counts.updates > 0
        });
        due
    }
}

impl Counts {
    fn is_over(&self, now: Instant) -> bool {
        let length = now.since(self.began);
        length >= PERIOD_MAX || (length >= PERIOD && self.updates >= UPDATES_MIN)
    }

    fn close(&mut self, now: Instant) {
        let updates = std::mem::take(&mut self.updates);
        let by_site = std::mem::take(&mut self.by_site);
        let mut old = std::mem::take(&mut self.shares);
        self.began = now;
        if updates == 0 {
            return;
        }
        let share = |count: u64| (count * u64::from(FULL_SHARE) / updates) as u32;
        let mut shares: Vec<(String, u32)> = Vec::new();
        for (site, count) in by_site {
            let before = old.remove(&site).unwrap_or(0);
            shares.push((site, decayed(before) + share(count) / 4));
        }
        shares.extend(
            old.into_iter()
                .map(|(site, before)| (site, decayed(before))),
        );
        shares.retain(|(_, share)| *share > 0);
        shares.sort_by(|(a, of_a), (b, of_b)| of_b.cmp(of_a).then_with(|| a.cmp(b)));
        shares.truncate(WRITER_SITES_MAX);
        self.shares = shares.into_iter().collect();
    }
}

/// Applies one period's decay to a share.
fn decayed(share: u32) -> u32 {
    share * 3 / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: ShardId = ShardId(1);

    struct CountedWriters {
        writers: Writers,
        now: Instant,
        shares: BTreeMap<String, u32>,
    }

    impl CountedWriters {
        fn new() -> CountedWriters {
            CountedWriters {
                writers: Writers::default(),
                now: Instant(5_000_000),
                shares: BTreeMap::new(),
            }
        }

        /// Simulates `seconds` seconds with the given updates per second from each site.
        fn pass(&mut self, seconds: u64, each: &[(&str, u64)]) {
            for _ in 0..seconds {
                for (site, count) in each {
                    (0..*count).for_each(|_| self.writers.count(S, site, self.now));
                }
                self.now = self.now + PERIOD;
                for (_, shares) in self.writers.take_due(self.now) {
                    self.shares = shares;
                }
            }
        }

        fn share(&self, site: &str) -> u32 {
            self.shares.get(site).copied().unwrap_or(0)
        }
    }

    #[test]
    fn shares_follow_the_writing_sites() {
        let mut sim = CountedWriters::new();
        sim.pass(20, &[("a", 90), ("b", 10)]);
        assert!((870..=900).contains(&sim.share("a")), "{:?}", sim.shares);
        assert!((80..=100).contains(&sim.share("b")), "{:?}", sim.shares);
        sim.pass(20, &[("b", 50)]);
        assert!(sim.share("b") > 900, "{:?}", sim.shares);
        assert!(sim.share("a") < 20, "{:?}", sim.shares);
    }

    #[test]
    fn a_burst_weighs_no_more_than_its_time() {
        let mut sim = CountedWriters::new();
        sim.pass(20, &[("a", 10)]);
        sim.pass(1, &[("a", 10), ("b", 100_000)]);
        assert!(sim.share("b") < 260, "{:?}", sim.shares);
        sim.pass(10, &[("a", 10)]);
        assert!(sim.share("a") > 900, "{:?}", sim.shares);
    }

    #[test]
    fn few_updates_are_reported_late_and_an_idle_period_clears_the_shares() {
        let mut sim = CountedWriters::new();
        sim.pass(9, &[]);
        sim.writers.count(S, "a", sim.now);
        sim.pass(9, &[]);
        assert!(sim.shares.is_empty());
        sim.pass(1, &[]);
        assert_eq!(sim.share("a"), 250);
        sim.pass(10, &[]);
        assert!(sim.shares.is_empty(), "{:?}", sim.shares);
        assert!(sim.writers.shards.is_empty());
    }

    #[test]
    fn the_number_of_sites_is_bounded_and_others_count_in_the_total() {
        let mut sim = CountedWriters::new();
        for second in 0..20 {
            for site in 0..4 * WRITER_SITES_MAX {
                let site = format!("s{}", (site + second) % (4 * WRITER_SITES_MAX));
                sim.writers.count(S, &site, sim.now);
            }
            sim.pass(1, &[]);
            assert!(sim.shares.len() <= WRITER_SITES_MAX);
            assert!(sim.shares.values().all(|share| *share < 100));
        }
    }
}
