//! The mapping between log positions and etcd's revisions.
//!
//! A revision is the version of a record, plus `ERA_SKIP` for each era before the record's epoch. A forced promotion
//! begins a new era. So the new primary's revisions are above all that the lost records had, although it reuses their
//! versions.
//!
//! The revisions of earlier eras count as compacted, because a client that names one may have seen lost records.

use understudy_proto::{Epoch, LogPosition, Version};
use understudy_protocol::tables::ERA_EPOCHS;

/// More than twice the number of records that a log can hold, or that a forced promotion can lose.
const ERA_SKIP: i64 = 1 << 40;

/// Returns the revision of the record at `position`.
#[inline]
pub fn of(position: LogPosition) -> i64 {
    position.version.0.cast_signed() + skipped(position.epoch)
}

/// Returns the version that has this revision in the era of `epoch`. Returns `None` if the era has no such version.
pub fn to_version(revision: i64, epoch: Epoch) -> Option<Version> {
    let version = revision.saturating_sub(skipped(epoch));
    (version > 0).then_some(Version(version.cast_unsigned()))
}

/// Whether an era or a restore has skipped far beyond `revision`, so that the revision counts as compacted.
pub fn is_skipped(revision: i64, newest: i64) -> bool {
    revision < newest - ERA_SKIP / 2
}

#[inline]
fn skipped(epoch: Epoch) -> i64 {
    (epoch.0 / ERA_EPOCHS).cast_signed() * ERA_SKIP
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_era_starts_above_the_lost_revisions() {
        // A restore can raise the versions by up to 2^52.
        for base in [0, 1 << 41, 1 << 52] {
            for era in [0, 1, 7] {
                let lost = LogPosition::new(era * ERA_EPOCHS + 3, base + 4_000_000_000);
                let first = LogPosition::new((era + 1) * ERA_EPOCHS, base + 2);
                assert!(of(first) > of(lost) && is_skipped(of(lost), of(first)));
                assert!(!is_skipped(of(first), of(first) + 4_000_000_000));
                assert_eq!(to_version(of(first), first.epoch), Some(first.version));
            }
        }
        assert_eq!(of(LogPosition::new(1 << 49, 7)), 7);
        assert_eq!(to_version(7, Epoch(ERA_EPOCHS)), None);
    }
}
