//! Decides whether Understudy had a reason to trim a log that a final read needs.
//!
//! With a reason the run is invalid, because its final state cannot be checked. Without one, the missing records are a
//! violation. The decision uses only what the harness did and saw, and the nodes' default settings.

use super::faults::{DiskFault, FaultKind, FaultOutcome, Replaced};
use super::run::RunResult;
use super::system::Host;
use std::time::Duration;
use understudy_proto::limits::DELTA_RECORDS_MIN;
use understudy_protocol::policy::LOG_BYTES_DEFAULT;

const NOTE: &str = "the log begins only at version ";
/// An upper bound for the log that one operation of a workload adds.
const OPERATION_BYTES_MAX: u64 = 1_024;
/// The default of `retention.log_age_ms`, less an hour for the other phases of a run, and two for clocks that jump.
const LOG_AGE: Duration = Duration::from_secs(21 * 3_600);
/// The default of `storage.reserve_bytes`. A node trims its logs with less than twice its reserve free.
const RESERVE_BYTES: u64 = 256 << 20;

/// Returns the note of a read that needs trimmed log records.
pub(super) fn trimmed_note(first_version: u64) -> String {
    format!("{NOTE}{first_version}")
}

/// The inverse of [`trimmed_note`].
pub(super) fn first_version_in(note: &str) -> Option<u64> {
    note.strip_prefix(NOTE)?.parse().ok()
}

/// The facts of a run that can justify a trimmed log.
#[derive(Default)]
pub(super) struct TrimCauses {
    faults: Vec<FaultKind>,
    operations: u64,
    worked: Duration,
    is_space_low: bool,
}

impl TrimCauses {
    pub fn of(result: &RunResult, hosts: &[Host]) -> TrimCauses {
        let faults = result.faults.iter();
        let faults = faults.filter(|fault| !matches!(fault.outcome, FaultOutcome::Skipped(_)));
        let (ok, failed, unknown) = result.counts.sums();
        TrimCauses {
            faults: faults.map(|fault| fault.kind).collect(),
            operations: ok + failed + unknown,
            worked: result.worked,
            is_space_low: hosts.iter().any(is_space_low),
        }
    }

    /// Returns the reason for which the log may begin at this version.
    pub fn justify(&self, first_version: u64) -> Option<&'static str> {
        let had = |kind| self.faults.contains(&kind);
        let had_disk = |fault| had(FaultKind::Disk(fault));
        if had_disk(DiskFault::Damaged) || had(FaultKind::Replace(Replaced::Node)) {
            Some("a replica was rebuilt")
        } else if had_disk(DiskFault::Full) || had_disk(DiskFault::Out) || self.is_space_low {
            Some("a disk was nearly full")
        } else if first_version > DELTA_RECORDS_MIN && !self.faults.is_empty() {
            Some("a replica may have caught up by a delta")
        } else if self.operations * OPERATION_BYTES_MAX > LOG_BYTES_DEFAULT || self.worked > LOG_AGE
        {
            Some("the log may have exceeded its retention")
        } else {
            None
        }
    }
}

fn is_space_low(host: &Host) -> bool {
    rustix::fs::statvfs(&host.folder).is_ok_and(|disk| {
        let reserve = RESERVE_BYTES.min(disk.f_blocks * disk.f_frsize / 8);
        disk.f_bavail * disk.f_frsize < 2 * reserve
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::Target;

    #[test]
    fn only_some_faults_and_long_runs_justify_a_trim() {
        let kill = FaultKind::Kill(Target::All);
        for (fault, operations, first_version, is_justified) in [
            (None, 20_000, 15_000, false),
            (None, 100_000, 7, true),
            (Some(kill), 20_000, 7, false),
            (Some(kill), 20_000, 15_000, true),
            (Some(FaultKind::Disk(DiskFault::Hangs)), 100, 7, false),
            (Some(FaultKind::Disk(DiskFault::Full)), 100, 7, true),
            (Some(FaultKind::Replace(Replaced::Manager)), 100, 7, false),
            (Some(FaultKind::Replace(Replaced::Node)), 100, 7, true),
        ] {
            let causes = TrimCauses {
                faults: Vec::from_iter(fault),
                operations,
                ..TrimCauses::default()
            };
            let reason = causes.justify(first_version);
            assert_eq!(reason.is_some(), is_justified, "{fault:?}: {reason:?}");
        }
    }
}
