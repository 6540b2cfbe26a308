//! Reads the CPU time, memory and disk writes of local processes from `/proc`. Sizes are in bytes.

use anyhow::Context;
use std::time::Duration;

/// The unit of times in `/proc`. It is fixed for user space on every Linux architecture that we build for.
const TICK_MS: u64 = 10;

/// Returns the total user and system time of the processes.
pub fn cpu_time(pids: &[u32]) -> anyhow::Result<Duration> {
    let ticks = sum(pids, "stat", |stat| ticks(stat, 2))?;
    Ok(Duration::from_millis(ticks * TICK_MS))
}

/// Like [`cpu_time`], but includes reaped children. Redis rewrites its log in a child process.
pub fn cpu_time_with_children(pids: &[u32]) -> anyhow::Result<Duration> {
    let ticks = sum(pids, "stat", |stat| ticks(stat, 4))?;
    Ok(Duration::from_millis(ticks * TICK_MS))
}

/// Returns the total user and system time of those running threads of the processes whose names are selected.
pub fn cpu_time_of_threads(
    pids: &[u32],
    is_selected: impl Fn(&str) -> bool,
) -> anyhow::Result<Duration> {
    let total = sum_of_threads(pids, "stat", |stat| match is_selected(name(stat)?) {
        true => ticks(stat, 2),
        false => Some(0),
    })?;
    Ok(Duration::from_millis(total * TICK_MS))
}

/// Returns how often the running threads of the processes have gone to sleep.
pub fn sleeps(pids: &[u32]) -> anyhow::Result<u64> {
    sum_of_threads(pids, "status", |text| {
        field(text, "voluntary_ctxt_switches:")
    })
}

fn sum_of_threads(
    pids: &[u32],
    file: &str,
    parse: impl Fn(&str) -> Option<u64>,
) -> anyhow::Result<u64> {
    let mut total = 0;
    for pid in pids {
        let path = format!("/proc/{pid}/task");
        let threads = std::fs::read_dir(&path).with_context(|| format!("cannot read {path}"))?;
        // A thread may exit at any moment.
        let files = threads.flatten().map(|thread| thread.path().join(file));
        for text in files.flat_map(std::fs::read_to_string) {
            total += parse(&text).with_context(|| format!("cannot parse {path}/*/{file}"))?;
        }
    }
    Ok(total)
}

/// Returns the time for which a processor has had nothing to run.
pub fn idle_time(processor: usize) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
    let ticks = idle_ticks(&stat, processor).context("cannot parse /proc/stat")?;
    Ok(Duration::from_millis(ticks * TICK_MS))
}

/// Sums the fields `idle` and `iowait`.
fn idle_ticks(stat: &str, processor: usize) -> Option<u64> {
    let name = format!("cpu{processor} ");
    let fields = stat.lines().find_map(|line| line.strip_prefix(&name))?;
    fields
        .split_whitespace()
        .skip(3)
        .take(2)
        .map(|it| it.parse::<u64>().ok())
        .sum()
}

/// Returns the resident set size.
pub fn rss(pid: u32) -> anyhow::Result<u64> {
    Ok(sum(&[pid], "status", |text| field(text, "VmRSS:"))? * 1_024)
}

/// Returns the resident set size without mapped files, such as the executable that all our processes share.
pub fn rss_anon(pid: u32) -> anyhow::Result<u64> {
    Ok(sum(&[pid], "status", |text| field(text, "RssAnon:"))? * 1_024)
}

/// Returns the total proportional set size, in which a page that the processes share counts once.
pub fn pss(pids: &[u32]) -> anyhow::Result<u64> {
    Ok(sum(pids, "smaps_rollup", |text| field(text, "Pss:"))? * 1_024)
}

/// Returns the total of disk writes. The kernel counts full pages, and counts a page again if it is dirtied after writeback.
pub fn written_bytes(pids: &[u32]) -> anyhow::Result<u64> {
    sum(pids, "io", |text| field(text, "write_bytes:"))
}

/// Returns the bytes that the processes have read from files, whether or not the kernel had them cached.
pub fn read_bytes(pids: &[u32]) -> anyhow::Result<u64> {
    sum(pids, "io", |text| field(text, "rchar:"))
}

fn sum(pids: &[u32], file: &str, parse: fn(&str) -> Option<u64>) -> anyhow::Result<u64> {
    let read = |pid| {
        let path = format!("/proc/{pid}/{file}");
        let text = std::fs::read_to_string(&path);
        let text = text.with_context(|| format!("cannot read {path}; is the process running?"))?;
        parse(&text).with_context(|| format!("cannot parse {path}"))
    };
    pids.iter().map(read).sum()
}

/// Sums `count` fields of `stat`, from field 14 on. The name in field 2 may contain anything, so counting starts after its last bracket.
fn ticks(stat: &str, count: usize) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    (0..count).map(|_| fields.next()?.parse::<u64>().ok()).sum()
}

/// Returns the name of the process or thread in `stat`.
fn name(stat: &str) -> Option<&str> {
    Some(stat.split_once('(')?.1.rsplit_once(')')?.0)
}

/// Returns the number in the line that starts with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brackets_in_a_process_name_do_not_shift_the_fields() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 1 2 3 4 250 50 20 5 20 0 1 0 9";
        assert_eq!((ticks(stat, 2), ticks(stat, 4)), (Some(300), Some(325)));
        assert_eq!(name(stat), Some("a b) c"));
        assert_eq!(ticks("7 (short) S 1 7 7 0 -1 4194560 1 2 3 4 250", 2), None);
    }

    #[test]
    fn the_idle_time_is_that_of_one_processor() {
        let stat = "cpu  9 9 9 9 9 9\ncpu10 1 1 1 1 1 1\ncpu1 1 2 3 40 5 6\n";
        assert_eq!((idle_ticks(stat, 1), idle_ticks(stat, 2)), (Some(45), None));
    }

    #[test]
    fn a_field_is_matched_at_the_start_of_a_line() {
        let io = "cancelled_write_bytes: 7\nwrite_bytes: 4096\n";
        assert_eq!(field(io, "write_bytes:"), Some(4096));
        assert_eq!(field("VmRSS:\t  1200 kB\n", "VmRSS:"), Some(1200));
        assert_eq!(field(io, "read_bytes:"), None);
    }

    #[test]
    fn the_current_process_can_be_measured() {
        let pid = std::process::id();
        assert!(cpu_time(&[pid]).is_ok());
        std::thread::sleep(Duration::from_millis(1));
        assert!(sleeps(&[pid]).unwrap() > 0);
        assert!(cpu_time_of_threads(&[pid], |_| true).is_ok());
        assert!(cpu_time_of_threads(&[pid], |_| false).unwrap().is_zero());
        let (all, anon) = (rss(pid).unwrap(), rss_anon(pid).unwrap());
        assert!(all > anon && anon > 10_000, "{all} {anon}");
    }
}
