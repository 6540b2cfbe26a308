//! I12: a replica's log position decreases only when it undoes records, or installs a snapshot or delta that it has
//! *staged* (stored beside its live contents).
//!
//! The deletion of a whole replica, which the managers allowed, does not count as a decrease.
//!
//! # Why it holds
//!
//! A replica's log gets shorter only in `local/undo.rs` and where staged contents are installed. Each does it in one
//! batch (`shard/local/orphans.rs`, `shard/primary/reconcile.rs`).

use super::shadow::Touched;
use super::{Checked, Violation};
use understudy_proto::{LogPosition, ReplicaId, ShardId};

pub(super) fn check_decrease(
    replica: ReplicaId,
    shard: ShardId,
    before: LogPosition,
    after: LogPosition,
    touched: &Touched,
) -> Checked {
    let allowed = !touched.undone.is_empty() || touched.installed || touched.dropped;
    if after >= before || allowed {
        return Ok(());
    }
    let what =
        format!("shard {shard} at {replica}: the position goes back from {before} to {after}");
    Err(Violation::new("I12", what))
}

pub(super) fn opened_at_disk_position(
    replica: ReplicaId,
    shard: ShardId,
    disk: LogPosition,
    opened: LogPosition,
) -> Checked {
    if disk == opened {
        return Ok(());
    }
    let what = format!("shard {shard} at {replica}: opened at {opened}, its disk is at {disk}");
    Err(Violation::new("I12", what))
}
