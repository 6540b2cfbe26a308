//! Reads CPU times from the scheduler's statistics. The times in `usage` advance in steps of 10 ms, which is too coarse for one request.

use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The CPU time of each thread in nanoseconds, by the thread's directory in `/proc`.
pub struct ThreadTimes(BTreeMap<PathBuf, u64>);

impl ThreadTimes {
    pub fn read(pids: &[u32]) -> anyhow::Result<ThreadTimes> {
        let mut times = BTreeMap::new();
        for pid in pids {
            let path = format!("/proc/{pid}/task");
            let threads =
                std::fs::read_dir(&path).with_context(|| format!("cannot read {path}"))?;
            // A thread may exit at any moment.
            times.extend(threads.flatten().filter_map(|thread| {
                let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
                Some((thread.path(), text.split(' ').next()?.parse::<u64>().ok()?))
            }));
        }
        ensure!(!times.is_empty(), "this kernel has no /proc/PID/schedstat");
        Ok(ThreadTimes(times))
    }

    /// Returns the CPU time between two readings, without the threads that have exited in between.
    pub fn since(&self, before: &ThreadTimes) -> Duration {
        let used = self.0.iter().map(|(thread, now)| {
            now.saturating_sub(before.0.get(thread).copied().unwrap_or_default())
        });
        Duration::from_nanos(used.sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_exits_does_not_lower_the_total() {
        let before = ThreadTimes([("old".into(), 900), ("main".into(), 10)].into());
        let after = ThreadTimes([("main".into(), 15), ("new".into(), 2)].into());
        assert_eq!(after.since(&before), Duration::from_nanos(7));
    }
}
