//! Keeps the record of a conflict within `RECORD_BYTES_MAX`.
//!
//! A conflict holds a whole record, and its own record adds the last writers and perhaps a dedup entry. So it can be larger than any
//! request, and would grow with every resolution that a failover cuts off. Such a conflict loses its largest object changes.
//!
//! No acknowledged write is lost by that (I7): the operations, the conditions and the outcome stay, and `--take` needs only the
//! operations. A conflict is never applied or undone by its changes. They only show the old values, and which objects to look at.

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
    /// Removes as few object changes as it takes for the conflict to fit into one record with the dedup entry that it replaces.
    pub(super) fn abridge(&mut self, replaced: Option<&DedupEntry>) {
        let beside = RECORD_OVERHEAD + replaced.map_or(0, |entry| entry.encode().len());
        let mut excess = (self.encode().len() + beside).saturating_sub(RECORD_BYTES_MAX);
        if excess == 0 {
            return;
        }
        let changes = std::mem::take(&mut self.cut_off.body.changes);
        let mut kept: Vec<_> = changes.into_iter().zip(self.stands.drain(..)).collect();
        kept.sort_by_cached_key(|(change, _)| Reverse(least_size(change)));
        kept.retain(|(change, _)| {
            let fits = excess == 0;
            excess = excess.saturating_sub(least_size(change));
            fits
        });
        kept.sort_by(|(a, _), (b, _)| a.key.cmp(&b.key));
        (self.cut_off.body.changes, self.stands) = kept.into_iter().unzip();
    }
}

/// A lower bound of the bytes that the change takes in a record, in every format.
fn least_size(change: &ObjectChange) -> usize {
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
