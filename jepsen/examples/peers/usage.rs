//! The resources that servers and clients have used: CPU time, disk writes and memory.

use anyhow::Context;
use std::path::Path;
use std::time::Duration;
use understudy_devcluster::measure::procfs;

/// Cumulative usage since the servers started. The difference of two readings is the usage in between.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Usage {
    pub server_cpu: Duration,
    /// The part of `server_cpu` that Understudy's nodes spend on moving data into and within RocksDB: drain, flush and compaction.
    pub maintenance_cpu: Option<Duration>,
    /// The CPU time of this process, which runs all clients.
    pub client_cpu: Duration,
    pub disk_bytes: u64,
    /// The current memory of all servers. It is not cumulative.
    pub resident_bytes: u64,
    /// The current mean resident set size of Understudy's nodes.
    pub node_resident_bytes: Option<f64>,
    /// Bytes sent to each secondary, if the system reports them.
    pub sent_bytes: Option<f64>,
    /// Bytes written to each replica's store, if the system reports them.
    pub stored_bytes: Option<f64>,
    /// The syncs of all replicas, if the system reports them.
    pub syncs: Option<f64>,
    /// The requests that the servers have received, including retries, if the system reports them.
    pub requests: Option<f64>,
    /// The TCP segments with new data that all processes of this network namespace have sent.
    pub segments: u64,
}

impl Usage {
    /// Reads the usage that the kernel accounts for the server processes `pids` and for this process.
    pub fn read(pids: &[u32]) -> anyhow::Result<Usage> {
        Ok(Usage {
            server_cpu: procfs::cpu_time_with_children(pids)?,
            maintenance_cpu: None,
            client_cpu: procfs::cpu_time_with_children(&[std::process::id()])?,
            disk_bytes: procfs::written_bytes(pids)?,
            resident_bytes: procfs::pss(pids)?,
            node_resident_bytes: None,
            sent_bytes: None,
            stored_bytes: None,
            syncs: None,
            requests: None,
            segments: data_segments()?,
        })
    }

    pub fn since(&self, before: &Usage) -> Usage {
        let diff = |now: Option<f64>, before: Option<f64>| Some(now? - before?);
        Usage {
            server_cpu: self.server_cpu.saturating_sub(before.server_cpu),
            maintenance_cpu: (self.maintenance_cpu.zip(before.maintenance_cpu))
                .map(|(now, before)| now.saturating_sub(before)),
            client_cpu: self.client_cpu.saturating_sub(before.client_cpu),
            disk_bytes: self.disk_bytes.saturating_sub(before.disk_bytes),
            resident_bytes: self.resident_bytes,
            node_resident_bytes: self.node_resident_bytes,
            sent_bytes: diff(self.sent_bytes, before.sent_bytes),
            stored_bytes: diff(self.stored_bytes, before.stored_bytes),
            syncs: diff(self.syncs, before.syncs),
            requests: diff(self.requests, before.requests),
            segments: self.segments.saturating_sub(before.segments),
        }
    }
}

pub fn data_segments() -> anyhow::Result<u64> {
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
        // Running servers may delete files at any moment.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            bytes += dir_bytes(&entry.path())?;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_that_a_system_does_not_report_stays_none() {
        let own = Usage::read(&[std::process::id()]).unwrap();
        let later = Usage {
            disk_bytes: own.disk_bytes + 5,
            sent_bytes: Some(3.0),
            ..own.clone()
        };
        let between = later.since(&own);
        assert_eq!((between.disk_bytes, between.sent_bytes), (5, None));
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
