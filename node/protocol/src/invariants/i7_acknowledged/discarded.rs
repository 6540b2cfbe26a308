//! I7 for discarded orphans: an acknowledged write is discarded only for a reason that the namespace's policy allows.

use super::super::{Branches, Checked, Violation};
use crate::policy::ConflictPolicy;
use crate::record::conflict::ConflictBody;
use crate::record::conflict::is_reserved;
use crate::record::{Body, Record};
use understudy_proto::{ReplicaId, ShardId};

/// Checks the first record that discards an orphan. Later ones only log that record again.
pub fn check_discard(
    replica: ReplicaId,
    shard: ShardId,
    record: &Record,
    branches: &Branches,
) -> Checked {
    let (Body::Conflict(body), Some(policy)) = (&record.body, branches.known_policy(shard)) else {
        return Ok(());
    };
    let orphan = body.conflict.orphan.position;
    if body.change.is_some() || branches.first_discard(shard, orphan) != Some(record.position) {
        return Ok(());
    }
    let is_allowed = match policy {
        ConflictPolicy::Discard => true,
        ConflictPolicy::HoldForAPerson | ConflictPolicy::ReapplyIfUnchanged => false,
        ConflictPolicy::Merge => was_applied_by_retry(body, shard, branches),
    };
    if is_allowed {
        return Ok(());
    }
    let position = record.position;
    let what = format!(
        "shard {shard} at {replica}: {position} discards {orphan} under the policy {policy:?}"
    );
    Err(Violation::new("I7", what))
}

/// Whether a retry has written every object that the orphan wrote.
fn was_applied_by_retry(body: &ConflictBody, shard: ShardId, branches: &Branches) -> bool {
    let orphan = body.conflict.request();
    let retry = body
        .replaced
        .as_ref()
        .and_then(|it| branches.get(shard, it.position));
    let Some(Body::Request(retry)) = retry.map(|known| &known.record.body) else {
        return false;
    };
    let mut written = orphan
        .changes
        .iter()
        .filter(|it| it.is_write() && !is_reserved(&it.key));
    retry.fingerprint == orphan.fingerprint
        && written.all(|first| {
            retry
                .changes
                .iter()
                .any(|it| it.key == first.key && it.is_write())
        })
}
