//! Tracks the writes after a failover that an orphan must not be merged over, because the objects no longer show them:
//! removed components, reset counters, deleted or replaced objects, and expiry times that were made earlier.
//!
//! Entries are keyed by 64-bit hashes, as in the index of deletions.

use crate::object::Value;
use crate::outcome::Outcome;
use crate::record::change::{Change, ComponentChange};
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::ttl;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::LogPosition;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The maximum number of entries, about 2 MB. On overflow they are dropped, and earlier orphans are not merged.
const ENTRIES_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub struct Removals {
    /// The position of the last removal of each object or component. A removal that found nothing has the inverted hash,
    /// and the position at which it ran.
    last: BTreeMap<u64, LogPosition>,
    /// For each object whose life was shortened, the earliest expiry time that it got.
    shortened_to_ms: BTreeMap<u64, u64>,
    /// The newest record that was added.
    newest: LogPosition,
    /// The entries of the records up to this position may have been dropped.
    dropped_upto: LogPosition,
}

impl Removals {
    /// Adds a record. Records may be added in any order.
    pub fn add(&mut self, record: &Record) {
        if let Body::Request(body) = &record.body
            && matches!(body.outcome, Outcome::Applied(_))
            && !record.is_internal()
        {
            self.add_request(body, record.position);
        }
    }

    pub fn add_request(&mut self, body: &RequestBody, position: LogPosition) {
        let replaces = |op: &&Op| matches!(op, Op::Put { .. } | Op::Delete { .. });
        let replaced: BTreeSet<_> = body.ops.iter().filter(replaces).map(Op::key).collect();
        for change in body.changes.iter().filter(|it| !ttl::is_index_key(&it.key)) {
            let key = &change.key;
            for component in change.visible_components().iter().filter(|it| removes(it)) {
                let hash = match replaced.contains(key) {
                    true => xxh3_64(key),
                    false => component_hash(key, &component.name),
                };
                self.insert(hash, position);
            }
            if let (old, Some(new)) = change.expiry()
                && change.before.is_some()
                && old.is_none_or(|old| new < old)
            {
                let earliest = self.shortened_to_ms.entry(xxh3_64(key)).or_insert(new);
                *earliest = new.min(*earliest);
            }
        }
        for op in &body.ops {
            if let Op::RemoveComponent { key, name } = op
                && !is_changed(body, key, name)
            {
                self.insert(!component_hash(key, name), body.ran_at(position));
            }
        }
        self.newest = self.newest.max(position);
        if self.last.len() + self.shortened_to_ms.len() > ENTRIES_MAX {
            self.last.clear();
            self.shortened_to_ms.clear();
            self.dropped_upto = self.newest;
        }
    }

    fn insert(&mut self, hash: u64, position: LogPosition) {
        let last = self.last.entry(hash).or_default();
        *last = position.max(*last);
    }

    /// Whether no entry of a record after `position` was dropped.
    pub fn is_complete_after(&self, position: LogPosition) -> bool {
        self.dropped_upto <= position
    }

    /// Returns the last put or delete that removed components of the object.
    pub fn of_object(&self, key: &[u8]) -> Option<LogPosition> {
        self.last.get(&xxh3_64(key)).copied()
    }

    /// Returns the last write that removed or reset the component, other than a put or a delete.
    pub fn of_component(&self, key: &[u8], name: &[u8]) -> Option<LogPosition> {
        self.last.get(&component_hash(key, name)).copied()
    }

    /// Whether a request that ran after the position `ran` tried to remove the component while it was absent.
    pub fn has_noop_removal_after(&self, ran: LogPosition, key: &[u8], name: &[u8]) -> bool {
        let last = self.last.get(&!component_hash(key, name));
        last.is_some_and(|last| *last > ran)
    }

    /// Returns the earliest expiry time to which a write shortened the object's life.
    pub fn shortened_to_ms(&self, key: &[u8]) -> Option<u64> {
        self.shortened_to_ms.get(&xxh3_64(key)).copied()
    }
}

/// Whether the change removes a component, or replaces a counter.
fn removes(component: &ComponentChange) -> bool {
    match &component.change {
        Change::Set { old, new } => new.is_none() || matches!(old, Some((Value::Counter(_), _))),
        Change::Add { .. } | Change::Append { .. } => false,
    }
}

fn is_changed(body: &RequestBody, key: &[u8], name: &[u8]) -> bool {
    let at = body.changes.binary_search_by(|it| it.key[..].cmp(key));
    at.is_ok_and(|at| {
        let components = &body.changes[at].components;
        components
            .binary_search_by(|it| it.name[..].cmp(name))
            .is_ok()
    })
}

fn component_hash(key: &[u8], name: &[u8]) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(key))
}
