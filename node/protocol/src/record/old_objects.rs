//! Reconstructs the objects that a record found from the record alone, which saves a replica the reads from its store.
//!
//! # Why the result is the whole old object (I5)
//!
//! A put or a deletion removes every component that the object has at that point of the request. Each other old component
//! was removed by an earlier operation. A component that was removed is logged as *set*, with its old value and position,
//! whatever operations precede or follow. The removal of an entry from the index of expiry times lists all components too.
//!
//! A record that was logged again after a failover may not list all components, so it does not qualify.

use super::change::ObjectChange;
use super::operation_values::LINEAR_SEARCH_MAX;
use super::{Body, Record};
use crate::object::Object;
use crate::request::Op;
use crate::ttl::is_index_key;
use std::cell::OnceCell;

#[derive(Debug)]
pub struct OldObjects<'a> {
    /// `None` if the record does not qualify.
    ops: Option<&'a [Op]>,
    /// The keys of the puts and deletions in ascending order, if there are many operations.
    sorted: OnceCell<Vec<&'a [u8]>>,
}

impl<'a> OldObjects<'a> {
    pub(super) fn of(record: &'a Record) -> OldObjects<'a> {
        let ops = match &record.body {
            Body::Request(body) if body.earlier.is_empty() => Some(&body.ops[..]),
            _ => None,
        };
        OldObjects {
            ops,
            sorted: OnceCell::new(),
        }
    }

    /// Returns the state before one of the record's changes, or `None` if the caller must read it.
    pub fn get(&self, change: &ObjectChange) -> Option<Option<Object>> {
        let Some(last) = change.before else {
            return Some(None);
        };
        let (ops, key) = (self.ops.filter(|_| change.is_write())?, &change.key[..]);
        let clears = ops
            .iter()
            .filter(|op| matches!(op, Op::Put { .. } | Op::Delete { .. }));
        let mut cleared = clears.map(|op| &op.key()[..]);
        let is_cleared = if ops.len() <= LINEAR_SEARCH_MAX {
            cleared.any(|other| other == key)
        } else {
            let sorted = self.sorted.get_or_init(|| {
                let mut keys = Vec::from_iter(cleared);
                keys.sort_unstable();
                keys
            });
            sorted.binary_search(&key).is_ok()
        };
        (is_cleared || is_index_key(key)).then(|| Some(change.replaced(last)))
    }
}
