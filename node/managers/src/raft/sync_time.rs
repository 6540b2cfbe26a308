//! Measures the sync time of this manager's disk, and derives the election timeout that the disk needs.
//!
//! A candidate syncs its vote before it requests votes, and a voter syncs before it responds. If that takes longer than the election
//! timeout, elections never end. So the disk is measured before the manager joins, and a slow disk raises the timeout. openraft's timeouts
//! are fixed at its start, so a disk that becomes slow later is only reported.

use super::settings::RaftSettings;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// The sync time is the minimum of this many samples, because another process may use the disk briefly.
const SAMPLES: usize = 5;
/// Older samples say nothing about the disk's current speed.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
/// One sample at or below this time ends the measurement.
const FAST: Duration = Duration::from_millis(20);

/// Measures the sync time in the directory, with a temporary file.
pub(super) fn measure(dir: &Path) -> io::Result<Duration> {
    let path = dir.join("SYNC_TIME");
    let mut file = File::create(&path)?;
    let mut shortest = Duration::MAX;
    for _ in 0..SAMPLES {
        let began = Instant::now();
        file.write_all(&[0; 512])?;
        file.sync_data()?;
        shortest = shortest.min(began.elapsed());
        if shortest <= FAST {
            break;
        }
    }
    fs::remove_file(&path)?;
    Ok(shortest)
}

/// The latest syncs of the log.
#[derive(Debug, Default)]
pub(super) struct SyncTimes(Mutex<VecDeque<(Instant, Duration)>>);

impl SyncTimes {
    pub(super) fn record(&self, duration: Duration) {
        let mut latest = self.0.lock();
        latest.truncate(SAMPLES - 1);
        latest.push_front((Instant::now(), duration));
    }

    /// Returns the shortest sync time, or `None` if there are too few recent samples.
    pub(super) fn shortest(&self) -> Option<Duration> {
        let latest = self.0.lock();
        let recent = latest
            .iter()
            .filter(|(at, _)| at.elapsed() <= SAMPLE_AGE_MAX);
        let samples: Vec<Duration> = recent.map(|(_, duration)| *duration).collect();
        (samples.len() == SAMPLES).then(|| samples.into_iter().min())?
    }
}

impl RaftSettings {
    /// Returns settings that fit this sync time, or `None` if the current ones do.
    pub(super) fn for_disk(&self, sync: Duration) -> Option<RaftSettings> {
        if 2 * sync <= self.election_timeout_max {
            return None;
        }
        // Three syncs happen in sequence: the candidate's, the voters', and the one with which they accept the new leader.
        let steps = (3 * sync.as_millis() as u64).div_ceil(50);
        let shortest = Duration::from_millis(50 * steps).min(SLOWEST);
        Some(RaftSettings {
            election_timeout_min: shortest,
            election_timeout_max: 2 * shortest,
            ..self.clone()
        })
    }
}

/// The cap of the minimum election timeout. The tables accept twice this value. A still slower disk may need several elections.
const SLOWEST: Duration = Duration::from_secs(30);

/// Returns the settings with which a manager on that disk starts.
pub(super) fn settings_for(base: &RaftSettings, disk: &Path) -> io::Result<RaftSettings> {
    let sync = measure(disk)?;
    let Some(fitting) = base.for_disk(sync) else {
        return Ok(base.clone());
    };
    tracing::warn!(
        sync_ms = sync.as_millis() as u64,
        "raft: this manager's disk is slow: the election timeout is {} ms instead of the configured {} ms, and the nodes' leases grow \
         to match. Put {} on a faster, dedicated disk",
        fitting.election_timeout_max.as_millis(),
        base.election_timeout_max.as_millis(),
        disk.display(),
    );
    Ok(fitting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_gets_time_for_an_election_and_a_fast_one_changes_nothing() {
        let ms = Duration::from_millis;
        let usual = RaftSettings::default();
        assert_eq!(usual.for_disk(ms(150)), None);
        let slow = usual.for_disk(ms(600)).unwrap();
        assert_eq!(slow.election_timeout_min, ms(1_800));
        assert_eq!(slow.election_timeout_max, ms(3_600));
        assert_eq!(slow.for_disk(ms(600)), None, "that is enough");
        let slowest = usual.for_disk(ms(60_000)).unwrap();
        assert_eq!(slowest.election_timeout_max, ms(60_000));
    }

    #[test]
    fn a_disk_is_slow_when_none_of_its_latest_syncs_was_fast() {
        let ms = Duration::from_millis;
        let times = SyncTimes::default();
        for _ in 1..SAMPLES {
            times.record(ms(700));
        }
        assert_eq!(times.shortest(), None, "too few");
        times.record(ms(5));
        assert_eq!(times.shortest(), Some(ms(5)));
        for _ in 0..SAMPLES {
            times.record(ms(700));
        }
        assert_eq!(times.shortest(), Some(ms(700)));
    }

    #[test]
    fn measuring_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        measure(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
