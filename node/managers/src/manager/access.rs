//! Keeps the access control of a manager's ports in step with the grants in the manager's local tables.
//!
//! The grants apply only once the tables have recovered their state from before the restart, and belong to a founded
//! cluster. Until then, access depends on the caller's certificate alone. Without TLS no caller can prove an identity,
//! and the services themselves refuse requests that they cannot decide.

use crate::raft::Group;
use understudy_runtime::access::Access;

/// Applies each change of the grants to `access`, for as long as the group runs.
pub(super) async fn follow(group: Group, access: Access) {
    let mut recovered = group.recovered();
    if recovered.wait_for(|recovered| *recovered).await.is_err() {
        return;
    }
    let Ok(view) = group.stale() else {
        return;
    };
    let mut revisions = view.revisions();
    let mut applied = None;
    loop {
        revisions.borrow_and_update();
        let changed = view.with(|tables| {
            let (table, is_founded) = (tables.access(), tables.cluster().is_some());
            let is_new = is_founded && applied != Some(table.revision());
            is_new.then(|| table.clone())
        });
        if let Some(table) = changed {
            access.update(&table);
            applied = Some(table.revision());
        }
        if revisions.changed().await.is_err() {
            return;
        }
    }
}
