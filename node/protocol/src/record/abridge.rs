//! Keeps the record of a conflict within `RECORD_BYTES_MAX`.
//!
//! A conflict contains a whole orphaned record, and its own record adds the last writers and perhaps a dedup entry. So
//! it can be larger than any request, and would grow each time that a failover orphans its resolution. Such a conflict
//! loses its largest object changes.
//!
//! That loses no acknowledged write (I7): the operations, the preconditions and the outcome stay, and the operator's
//! command that applies the orphan (`--take`) needs only the operations. A conflict's changes are never applied or
//! undone. They only show the old values, and which objects to inspect.

use super::change::{Change, ObjectChange};
use super::conflict::Conflict;
use crate::dedup::DedupEntry;
use crate::object::Value;
use std::cmp::Reverse;
use understudy_proto::limits::{PUBLIC_MESSAGE_BYTES_MAX, RECORD_BYTES_MAX};

/// Covers the other fields of the record that stores the conflict, and of the record that removes it.
const RECORD_OVERHEAD: usize = 4 * 1024;

const _: () = assert!(
    2 * PUBLIC_MESSAGE_BYTES_MAX + RECORD_BYTES_MAX / 4 + RECORD_OVERHEAD < RECORD_BYTES_MAX,
    "without changes a conflict always fits: a request, its outcome, and the outcome of another attempt"
);

impl Conflict {
    /// Removes as few object changes as necessary for the conflict to fit into one record with the dedup entry that it
    /// replaces.
    pub(super) fn abridge(&mut self, replaced: Option<&DedupEntry>) {
        let overhead = RECORD_OVERHEAD + replaced.map_or(0, |entry| entry.encode().len());
        let mut excess = (self.encode().len() + overhead).saturating_sub(RECORD_BYTES_MAX);
        if excess == 0 {
            return;
        }
        let changes = std::mem::take(&mut self.orphan.body.changes);
        let mut entries: Vec<_> = changes
            .into_iter()
            .zip(self.last_writers.drain(..))
            .collect();
        entries.sort_by_cached_key(|(change, _)| Reverse(min_size(change)));
        entries.retain(|(change, _)| {
            let fits = excess == 0;
            excess = excess.saturating_sub(min_size(change));
            fits
        });
        entries.sort_by(|(a, _), (b, _)| a.key.cmp(&b.key));
        (self.orphan.body.changes, self.last_writers) = entries.into_iter().unzip();
    }
}

/// Returns a lower bound on the change's encoded size, in every format.
fn min_size(change: &ObjectChange) -> usize {
    let components = change.components.iter().map(|component| {
        let value = match &component.change {
            Change::Set {
                old: Some((Value::Data(old), _)),
                ..
            } => old.len(),
            Change::Append { data, .. } => data.len(),
            Change::Set { .. } | Change::Add { .. } => 0,
        };
        component.name.len() + value
    });
    change.key.len() + components.sum::<usize>()
}
