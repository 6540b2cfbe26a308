//! Converts Understudy's objects and their changes, in wire format, to the values that etcd clients see.
//!
//! An etcd key is an object with two components: the unnamed one holds the value, and `METADATA` holds etcd's metadata.

use bytes::Bytes;
use understudy_etcd::revision;
use understudy_etcd::{Entry, METADATA, ObjectState};
use understudy_proto::v1;
use understudy_wire as wire;

/// Returns a component's bytes, or `None` if it is a counter or absent.
pub fn data(value: Option<&v1::Value>) -> Option<Bytes> {
    match value?.kind.as_ref()? {
        v1::value::Kind::Data(data) => Some(data.clone()),
        v1::value::Kind::Counter(_) => None,
    }
}

/// Returns the object's stored value, metadata and revision, which together are called a `ObjectState` (one side of a change).
pub fn side_of(object: &v1::Object) -> Option<ObjectState> {
    let component = |name: &[u8]| {
        let mut all = object.components.iter();
        data(all.find(|component| component.name == name)?.value.as_ref())
    };
    Some(ObjectState {
        value: component(b"")?,
        metadata: component(METADATA),
        modified: revision_of(object.pair),
    })
}

pub fn revision_of(position: Option<v1::Pair>) -> i64 {
    revision::of(wire::to_log_position(position))
}

pub fn entry_of(side: ObjectState) -> Option<Entry> {
    Entry::from_parts(side.value, side.metadata.as_ref(), side.modified)
}

/// Returns the object before and after a record, or `None` if the record did not set or delete the object's plain
/// value.
pub fn before_and_after(
    change: &v1::ObjectChange,
    revision: i64,
) -> Option<(Option<ObjectState>, Option<ObjectState>)> {
    let find = |name: &[u8]| {
        let mut all = change.components.iter();
        all.find(|component| component.name == name)
    };
    let plain = find(b"")?;
    if plain.added.is_some() || plain.appended_at.is_some() {
        return None;
    }
    let metadata = find(METADATA);
    let before = data(plain.old.as_ref()).map(|value| ObjectState {
        value,
        metadata: metadata.and_then(|metadata| data(metadata.old.as_ref())),
        modified: revision_of(change.before),
    });
    let after = data(plain.new.as_ref()).map(|value| ObjectState {
        value,
        metadata: metadata.and_then(|metadata| data(metadata.new.as_ref())),
        modified: revision,
    });
    Some((before, after))
}

/// Returns a record's changes to objects. The record of an orphan that was not applied again has none.
pub fn effective_changes(record: &v1::LogRecord) -> impl Iterator<Item = &v1::ObjectChange> {
    writes_of(record).filter(|change| !change.components.is_empty())
}

/// Like `effective_changes`, but includes the objects of which only the time to live changed.
pub fn writes_of(record: &v1::LogRecord) -> impl Iterator<Item = &v1::ObjectChange> {
    use v1::log_record::Kind;
    let did_nothing = matches!(record.kind(), Kind::Conflict | Kind::Discarded);
    let changes = record.changes.iter().filter(move |_| !did_nothing);
    changes.filter(|it| {
        !it.components.is_empty() || it.old_expires_at_ms.or(it.expires_at_ms).is_some()
    })
}
