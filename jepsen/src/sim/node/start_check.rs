//! Runs a node's startup check on each replica. It must find nothing on a disk that loses only its unsynced tail.
//!
//! A real node repairs what the check finds, and abandons a store that cannot be repaired. A false alarm on a healthy
//! replica, even one that was rolled back, rebuilt or trimmed, would destroy data. So the check runs at every start in
//! every seed.

use understudy_proto::{ReplicaId, ShardId};
use understudy_protocol::invariants::{Checked, Violation};
use understudy_protocol::startup::{Window, check};
use understudy_protocol::store::{Saved, StoreError, Stored};

pub fn check_at_start(
    replica: ReplicaId,
    shard: ShardId,
    saved: &Saved,
    stored: &dyn Stored,
) -> Checked {
    let violation = |what: String| {
        Err(Violation {
            invariant: "I5",
            what: format!("the start check of {replica} s{shard}: {what}"),
        })
    };
    // The check examines a window of the newest log records. Both the longest and the shortest window are tried,
    // because a short one meets objects that were last written before it.
    let short = check(shard, saved, stored, Window::per_replica(usize::MAX));
    let both = check(shard, saved, stored, Window::per_replica(1)).and_then(|mut findings| {
        let more = short?;
        findings.repairs.extend(more.repairs);
        findings.mismatches.extend(more.mismatches);
        Ok(findings)
    });
    match both {
        Err(StoreError::Io(_)) => Ok(()),
        Err(error) => violation(error.to_string()),
        Ok(findings) if findings.repairs.is_empty() && findings.mismatches.is_empty() => Ok(()),
        Ok(findings) => violation(format!(
            "objects {:?}, {} dedup entries",
            findings.mismatches, findings.dedup_repaired
        )),
    }
}
