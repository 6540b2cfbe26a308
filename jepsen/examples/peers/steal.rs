//! Measures steal time: the share of processor time that the host of a virtual machine gave to other machines.

use anyhow::Context;

/// The cumulative times of all processors, in clock ticks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuTimes {
    total: u64,
    steal: u64,
}

impl CpuTimes {
    pub fn read() -> anyhow::Result<CpuTimes> {
        let stat = std::fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
        CpuTimes::parse(&stat).context("cannot parse /proc/stat")
    }

    /// Steal is the eighth number. The guest times that follow it are already part of the first two.
    fn parse(stat: &str) -> Option<CpuTimes> {
        let fields = stat.lines().next()?.strip_prefix("cpu ")?;
        let numbers = fields.split_whitespace().map(|field| field.parse().ok());
        let ticks: Vec<u64> = numbers.take(8).collect::<Option<_>>()?;
        Some(CpuTimes {
            total: ticks.iter().sum(),
            steal: *ticks.get(7)?,
        })
    }

    pub fn steal_percent_since(self, before: CpuTimes) -> f64 {
        let total = self.total.saturating_sub(before.total).max(1);
        100.0 * self.steal.saturating_sub(before.steal) as f64 / total as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_a_share_of_all_time_without_guest_time() {
        let before = CpuTimes::parse("cpu  10 0 10 10 0 0 0 5 9 9\ncpu0 1 2\n").unwrap();
        let after = CpuTimes::parse("cpu  60 0 30 34 0 0 0 11 50 9\n").unwrap();
        assert_eq!(after.steal_percent_since(before), 6.0);
        assert_eq!(before.steal_percent_since(before), 0.0);
    }

    #[test]
    fn a_malformed_line_is_rejected() {
        for stat in [
            "",
            "cpu  1 2 3",
            "cpu  1 2 3 4 5 6 7 x",
            "intr 1 2 3 4 5 6 7 8",
        ] {
            assert_eq!(CpuTimes::parse(stat), None, "{stat}");
        }
    }
}
