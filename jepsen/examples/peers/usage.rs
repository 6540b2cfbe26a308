//! The resources that servers and clients have used: CPU time, disk writes and memory.

use crate::figures::*;
use crate::understudy::NODES;
use anyhow::Context;
use std::path::Path;
use std::time::Duration;
use understudy_devcluster::measure::procfs;

/// One reading of a system's usage.
pub struct Usage {
    /// The cumulative figures. The difference of two readings is the usage in between.
    pub totals: Measured,
    /// The figures of this moment, such as memory.
    pub levels: Measured,
}

impl Usage {
    /// Reads the usage that the kernel accounts for the server processes `pids` and for this process.
    pub fn read(pids: &[u32]) -> anyhow::Result<Usage> {
        let cpu = procfs::cpu_time_with_children(pids)?;
        let mut usage = Usage::new(cpu, procfs::written_bytes(pids)?)?;
        usage.levels.push((MEMORY, procfs::pss(pids)? as f64 / 1e6));
        Ok(usage)
    }

    /// Takes the totals of all servers, and reads those of the clients and the network. Every system has `NODES` replicas.
    pub fn new(server_cpu: Duration, disk_bytes: u64) -> anyhow::Result<Usage> {
        let client_cpu = procfs::cpu_time(&[std::process::id()])?;
        let totals = vec![
            (SERVER_CPU, server_cpu.as_micros() as f64),
            (CLIENT_CPU, client_cpu.as_micros() as f64),
            (ON_DISK, disk_bytes as f64 / NODES as f64),
            (SEGMENTS, data_segments()? as f64),
        ];
        let levels = Vec::new();
        Ok(Usage { totals, levels })
    }

    /// Returns the figures of a load that completed `requests` in the `time` since an earlier reading.
    pub fn since(self, before: &Usage, requests: u64, time: Duration) -> Measured {
        let used = |figure| Some(value(&self.totals, figure)? - value(&before.totals, figure)?);
        let (requests, micros) = (requests.max(1) as f64, time.as_micros() as f64);
        let each = |(figure, _): &(Figure, f64)| (*figure, used(*figure).map(|it| it / requests));
        let cpu = used(SERVER_CPU).filter(|cpu| *cpu > 0.0);
        let maintenance = used(MAINTENANCE_CPU).zip(cpu);
        let rates = [
            (SERVER_SHARE, cpu.map(|cpu| 100.0 * cpu / micros)),
            (
                MAINTENANCE_SHARE,
                maintenance.map(|(part, cpu)| 100.0 * part / cpu),
            ),
            (
                DISK_RATE,
                used(ON_DISK).map(|bytes| bytes * NODES as f64 / micros),
            ),
        ];
        let figures = self.totals.iter().map(each).chain(rates);
        let reported = figures.filter_map(|(figure, value)| Some((figure, value?)));
        reported.chain(self.levels).collect()
    }
}

fn data_segments() -> anyhow::Result<u64> {
    let text = std::fs::read_to_string("/proc/net/netstat")?;
    let mut lines = text.lines().map(str::split_whitespace);
    let (names, values) = lines.next().zip(lines.next()).context("no TCP counters")?;
    let counter = names
        .zip(values)
        .find(|(name, _)| *name == "TCPOrigDataSent");
    Ok(counter.context("no count of TCP segments")?.1.parse()?)
}

/// Returns the disk space of a directory, as `du` counts it.
pub fn dir_bytes(dir: &Path) -> anyhow::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // Running servers may delete files and directories at any moment.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            bytes += dir_bytes(&entry.path()).unwrap_or_default();
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the figures of two requests in one second, for which the servers wrote 6 MB.
    fn two_requests() -> Measured {
        let before = Usage::new(Duration::ZERO, 1_000).unwrap();
        let mut after = Usage::new(Duration::ZERO, 6_001_000).unwrap();
        after.totals.push((SENT, 3.0));
        after.since(&before, 2, Duration::from_secs(1))
    }

    #[test]
    fn a_counter_that_one_reading_lacks_is_not_reported() {
        assert_eq!(value(&two_requests(), SENT), None);
    }

    #[test]
    fn disk_rate_covers_all_replicas_and_disk_bytes_cover_one() {
        let rounded = |figure| value(&two_requests(), figure).map(f64::round);
        assert_eq!([DISK_RATE, ON_DISK].map(rounded), [Some(6.0), Some(1e6)]);
    }

    #[test]
    fn dir_size_includes_nested_files() {
        let dir = tempfile::tempdir().unwrap();
        let empty = dir_bytes(dir.path()).unwrap();
        std::fs::create_dir(dir.path().join("below")).unwrap();
        std::fs::write(dir.path().join("below/file"), vec![1; 100_000]).unwrap();
        std::fs::File::open(dir.path().join("below/file"))
            .and_then(|file| file.sync_all())
            .unwrap();
        assert!(dir_bytes(dir.path()).unwrap() >= empty + 100_000);
    }
}
