//! The stored form of expiry times: a hidden component in each expiring object, and an index ordered by time.
//!
//! Both are ordinary data. So records, undo, snapshots, backups and comparisons need no rules of their own for them.
//! `shard/primary/object_expiry.rs` deletes the objects whose time is over.
//!
//! # Stored form
//!
//! From feature level 12 on, an object's last component may be its *expiry time*: a counter with the milliseconds since
//! 1970 on the managers' clock. The component's name is 257 bytes `ff`, which is longer than any name that a client can
//! use. Objects and records store only the length of this name. Every write of an expiring object sets the component,
//! so a record alone shows whether its objects expire.
//!
//! Each expiring object has one *index entry*: an object with an empty plain value under the key `ff ff 74`, expiry time
//! (u64), the object's key. The record that changes the time lists the changes to the entries, after all other changes.

use crate::codec::{Malformed, Put, Reader, SliceReader};
use crate::object::{Component, LastWrite, Object, Value};
use crate::record::change::{Change, ComponentChange, ObjectChange};
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::limits::COMPONENT_NAME_BYTES_MAX;

const EXPIRY_NAME_BYTES: usize = 257;
const _: () = assert!(EXPIRY_NAME_BYTES > COMPONENT_NAME_BYTES_MAX);

/// The name of the hidden component. It sorts after every other name.
pub static EXPIRY_NAME: Bytes = Bytes::from_static(&[0xff; EXPIRY_NAME_BYTES]);

/// The prefix of the keys of index entries. They sort after all other keys.
pub const INDEX_PREFIX: &[u8] = &[0xff, 0xff, b't'];

/// The number of bytes by which an index entry's key is longer than its object's key.
pub const INDEX_HEADER_BYTES: usize = INDEX_PREFIX.len() + 8;

pub fn is_expiry_name(name: &[u8]) -> bool {
    name.len() == EXPIRY_NAME_BYTES
}

/// Splits an object's components into the visible ones and the expiry time.
pub fn split(components: &[Component]) -> (&[Component], Option<u64>) {
    match components.split_last() {
        Some((last, visible)) if is_expiry_name(&last.name) => (visible, time_of(&last.value)),
        _ => (components, None),
    }
}

/// Returns the hidden component as the record at `position` writes it.
pub fn component(at_ms: u64, position: LogPosition) -> Component {
    Component {
        name: EXPIRY_NAME.clone(),
        value: Value::Counter(i64::try_from(at_ms).unwrap_or(i64::MAX)),
        pair: position,
    }
}

/// Returns the time in the hidden component's value.
pub fn time_of(value: &Value) -> Option<u64> {
    match value {
        Value::Counter(ms) => u64::try_from(*ms).ok(),
        Value::Data(_) => None,
    }
}

#[inline]
pub(crate) fn put_component_name(out: &mut Vec<u8>, name: &[u8]) {
    match is_expiry_name(name) {
        true => out.put_varint(EXPIRY_NAME_BYTES as u64),
        false => out.put_bytes_field(name),
    }
}

#[inline(always)]
pub(crate) fn read_component_name(reader: &mut Reader) -> Result<Bytes, Malformed> {
    match reader.varint()? {
        length if length == EXPIRY_NAME_BYTES as u64 => Ok(EXPIRY_NAME.clone()),
        length => reader.take(usize::try_from(length).unwrap_or(usize::MAX)),
    }
}

/// Like `read_component_name`, without a shared buffer.
pub(crate) fn component_name_in<'a>(reader: &mut SliceReader<'a>) -> Option<&'a [u8]> {
    match usize::try_from(reader.varint()?).ok()? {
        EXPIRY_NAME_BYTES => Some(&EXPIRY_NAME),
        length => reader.take(length),
    }
}

// ---- the index

pub fn is_index_key(key: &[u8]) -> bool {
    key.starts_with(INDEX_PREFIX)
}

pub fn index_key(at_ms: u64, key: &[u8]) -> Bytes {
    [INDEX_PREFIX, &at_ms.to_be_bytes(), key].concat().into()
}

/// Returns the expiry time and the object's key, or `None` if `entry` is not the key of an index entry.
pub fn parse_index_key(entry: &Bytes) -> Option<(u64, Bytes)> {
    let time = entry.strip_prefix(INDEX_PREFIX)?.first_chunk()?;
    Some((u64::from_be_bytes(*time), entry.slice(INDEX_HEADER_BYTES..)))
}

/// A change to one index entry, with the entry's old and new state.
#[derive(Debug)]
pub struct IndexUpdate {
    pub change: ObjectChange,
    pub before: Option<Object>,
    pub after: Option<Object>,
}

/// Returns the changes to the index that a record with these object changes must also have, in key order. `last`
/// identifies the record, and `lookup` returns the newest state of a key.
pub fn index_updates<E>(
    changes: &[ObjectChange],
    last: LastWrite,
    mut lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<Vec<IndexUpdate>, E> {
    let mut updates = Vec::new();
    for change in changes {
        let (old, new) = change.expiry();
        if old == new {
            continue;
        }
        if let Some(at_ms) = old {
            let key = index_key(at_ms, &change.key);
            updates.extend(lookup(&key)?.map(|entry| removal(key, entry)));
        }
        // The object had another time or none, so the new entry does not exist yet.
        updates.extend(new.map(|at_ms| insertion(index_key(at_ms, &change.key), last)));
    }
    updates.sort_unstable_by(|a, b| a.change.key.cmp(&b.change.key));
    Ok(updates)
}

fn insertion(key: Bytes, last: LastWrite) -> IndexUpdate {
    let set = ComponentChange {
        name: Bytes::new(),
        change: Change::Set {
            old: None,
            new: Some(Value::Data(Bytes::new())),
        },
    };
    IndexUpdate {
        change: ObjectChange {
            key,
            before: None,
            components: vec![set],
        },
        before: None,
        after: Some(Object::plain(Bytes::new(), last)),
    }
}

fn removal(key: Bytes, entry: Object) -> IndexUpdate {
    let remove = |component: &Component| ComponentChange {
        name: component.name.clone(),
        change: Change::Set {
            old: Some((component.value.clone(), component.pair)),
            new: None,
        },
    };
    IndexUpdate {
        change: ObjectChange {
            key,
            before: Some(entry.last),
            components: entry.components.iter().map(remove).collect(),
        },
        before: Some(entry),
        after: None,
    }
}
