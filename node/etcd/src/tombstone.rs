//! Range tombstones, which delete any number of keys at one revision.
//!
//! A deletion that does not fit into one record stores its ranges as a component of the object [`TOMBSTONES`]. The
//! tombstone's revision is the version of that record. It *hides* each key in its ranges that was last written before
//! that revision. Later *sweep* records delete the hidden objects in small batches, and then the tombstone.
//!
//! # Why no write is lost, and no deleted key returns
//!
//! - The tombstone is part of the request's own record, so the deletion is atomic, replicated and deduplicated like any
//!   other write.
//! - Every read of a client's key applies the tombstones of the same revision.
//! - A later write has a higher version than the tombstone, so it is neither hidden nor swept. A tombstone keeps its
//!   version: if a forced promotion cuts it off, it becomes a conflict and is not reapplied. Nodes refuse native writes
//!   of [`TOMBSTONES`], so neither a conflict's resolution nor an import can repeat a tombstone or a sweep.
//! - A sweep deletes only hidden objects, so it changes nothing that etcd's clients see. Any node may request one at any
//!   time.
//! - No object becomes hidden after the tombstone was written. So none is left when the cursor has passed all ranges. The
//!   cursor is written with each batch, and so survives a failover.
//!
//! Native clients see an object until it is swept. Any native write before that counts as a later write, even if it sets
//! only a component or a time to live, and so keeps the object.

use crate::entry::Entry;
use crate::messages::{KeyRange, StoredTombstone, Sweep, Swept};
use crate::namespace::{Keys, TOMBSTONES};
use crate::refusal::Abort;
use crate::revision;
use crate::state::Overlay;
use crate::write::delete;
use bytes::Bytes;
use prost::Message;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::KEY_BYTES_MAX;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::request::Op;

/// The component that holds the name of the tombstone being swept, followed by the next key. Only sweeps write it. It is
/// never removed, so the object's version shows whether a tombstone came and went between two reads.
pub const SWEEP_CURSOR: &[u8] = b"";
/// With this many tombstones, or bytes of them, a further one has to wait for the sweeps.
const PENDING_MAX: usize = 64;
const PENDING_BYTES_MAX: usize = 64 * 1024;
/// The size of one sweep, which delays the shard's other writes by a few milliseconds.
const SWEEP_KEYS: usize = 500;
const SWEEP_BYTES: usize = 1024 * 1024;

#[derive(Clone, PartialEq, Debug)]
pub struct Tombstone {
    pub revision: i64,
    name: Bytes,
    /// Sorted by their first keys.
    ranges: Vec<KeyRange>,
}

impl Tombstone {
    /// Decodes a component of [`TOMBSTONES`] that was written at `revision`. Returns `None` for the cursor.
    pub fn decode(name: &Bytes, value: &Bytes, revision: i64) -> Option<Tombstone> {
        if name == SWEEP_CURSOR {
            return None;
        }
        // Decoding a slice copies the keys, so that a tombstone does not keep a page of the log alive.
        let ranges = StoredTombstone::decode(&value[..]).ok()?.ranges;
        Some(Tombstone {
            revision,
            name: Bytes::copy_from_slice(name),
            ranges,
        })
    }

    /// Returns the tombstones in the object [`TOMBSTONES`], oldest first.
    pub fn all_in(object: &Object) -> Vec<Tombstone> {
        let components = object.visible_components().iter();
        let decoded = components.filter_map(|component| match &component.value {
            Value::Data(value) => {
                Tombstone::decode(&component.name, value, revision::of(component.pair))
            }
            Value::Counter(_) => None,
        });
        decoded.collect()
    }

    /// Whether the tombstone hides a shard key that was last written at the revision `modified`.
    pub fn hides(&self, key: &[u8], modified: i64) -> bool {
        let contains = |range: &KeyRange| range.from[..] <= *key && *key < range.to[..];
        modified < self.revision && self.ranges.iter().any(contains)
    }

    pub fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        let overlaps = |range: &KeyRange| range.from[..] < *to && *from < range.to[..];
        self.ranges.iter().any(overlaps)
    }

    pub fn into_ranges(self) -> impl Iterator<Item = Keys> {
        let ranges = self.ranges.into_iter();
        ranges.map(|range| Keys::Range(range.from, range.to))
    }
}

/// Returns the operation that stores a tombstone for the ranges.
pub(crate) fn store(deleted: &[Keys], revision: i64) -> Op {
    // No key is longer, so further bytes of a bound decide no comparison.
    let shorten = |bound: Bytes| bound.slice(..bound.len().min(KEY_BYTES_MAX + 1));
    let mut bounds: Vec<_> = deleted.iter().map(Keys::bounds).collect();
    bounds.sort_unstable();
    let mut ranges: Vec<KeyRange> = Vec::new();
    for (from, to) in bounds {
        let (from, to) = (shorten(from), shorten(to));
        match ranges.last_mut() {
            Some(last) if from <= last.to => last.to = to.max(last.to.clone()),
            _ => ranges.push(KeyRange { from, to }),
        }
    }
    Op::SetComponent {
        key: Bytes::from_static(TOMBSTONES),
        name: Bytes::copy_from_slice(&revision.to_be_bytes()),
        value: StoredTombstone { ranges }.encode_to_vec().into(),
    }
}

/// Fails unless a further tombstone may be stored.
pub(crate) fn check_room(pending: &[Tombstone]) -> Result<(), Abort> {
    let ranges = pending.iter().flat_map(|tombstone| &tombstone.ranges);
    let bytes: usize = ranges.map(Message::encoded_len).sum();
    match pending.len() < PENDING_MAX && bytes < PENDING_BYTES_MAX {
        true => Ok(()),
        false => Err(wait_for_sweeps()),
    }
}

/// Returns a failure that the calling node retries.
pub(crate) fn wait_for_sweeps() -> Abort {
    let why = "the objects of earlier range deletions are still being removed; retry";
    Failure::no(Reason::Overloaded, why).into()
}

/// Deletes the next batch of the objects that the oldest tombstone hides.
pub(crate) fn sweep(state: &mut Overlay<'_>, request: Sweep) -> Result<Swept, Abort> {
    let pending = state.tombstones()?;
    let mut swept = Swept {
        pending: pending.len() as u32,
        has_advanced: false,
    };
    let Some(tombstone) = pending.first().cloned() else {
        return Ok(swept);
    };
    let mut cursor = read_cursor(state, &tombstone)?;
    if let Some(range) = tombstone.ranges.iter().find(|range| range.to > cursor) {
        let (keys, bytes) = match request.single {
            true => (1, usize::MAX),
            false => (SWEEP_KEYS, SWEEP_BYTES),
        };
        let from = (&range.from).max(&cursor);
        let (objects, is_complete) = state.first_objects(from, &range.to, keys, bytes)?;
        cursor = match objects.last() {
            _ if is_complete => range.to.clone(),
            Some((last, _)) => [&last[..], &[0]].concat().into(),
            None => return Ok(swept),
        };
        for (key, object) in objects {
            // An object that etcd's clients cannot use, such as a counter, is not theirs to delete.
            if let Ok(entry) = Entry::from_object(&key, &object)
                && tombstone.hides(&key, entry.modified)
            {
                delete(state, &key, &entry);
            }
        }
    }
    let key = Bytes::from_static(TOMBSTONES);
    let mut value = [&tombstone.name[..], &cursor].concat();
    if tombstone.ranges.iter().all(|range| range.to <= cursor) {
        let (key, name) = (key.clone(), tombstone.name);
        state.write_internal(Op::RemoveComponent { key, name });
        value.clear();
        swept.pending -= 1;
    }
    state.write_internal(Op::SetComponent {
        key,
        name: Bytes::from_static(SWEEP_CURSOR),
        value: value.into(),
    });
    swept.has_advanced = true;
    Ok(swept)
}

fn read_cursor(state: &mut Overlay<'_>, tombstone: &Tombstone) -> Result<Bytes, Abort> {
    let object = state.read_internal(&Bytes::from_static(TOMBSTONES))?;
    let component = object.as_ref().and_then(|it| it.component(SWEEP_CURSOR));
    Ok(match component.map(|component| &component.value) {
        Some(Value::Data(cursor)) if cursor.starts_with(&tombstone.name) => {
            cursor.slice(tombstone.name.len()..)
        }
        _ => Bytes::new(),
    })
}
