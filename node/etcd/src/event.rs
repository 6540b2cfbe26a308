//! Converts a record's change of an object into an event for watchers.

use crate::entry::Entry;
use crate::messages::mvccpb::event::EventType;
use crate::messages::mvccpb::{Event, KeyValue};
use crate::namespace::to_user_key;
use bytes::Bytes;

/// An object before or after the record: its plain value, the component [`METADATA`](crate::METADATA), and the version
/// that wrote it.
#[derive(Clone, Debug)]
pub struct ObjectState {
    pub value: Bytes,
    pub metadata: Option<Bytes>,
    pub modified: i64,
}

impl ObjectState {
    fn to_key_value(&self, key: &Bytes) -> Option<KeyValue> {
        let entry = Entry::from_parts(self.value.clone(), self.metadata.as_ref(), self.modified);
        entry.map(|entry| entry.into_key_value(key))
    }
}

/// Returns the event, or `None` if the change concerns no key of etcd's clients. `revision` is the record's.
pub fn event(
    key: &Bytes,
    before: Option<&ObjectState>,
    after: Option<&ObjectState>,
    revision: i64,
) -> Option<Event> {
    let user_key = to_user_key(key)?;
    let kv = match after {
        Some(after) => after.to_key_value(key)?,
        None => KeyValue {
            key: user_key,
            mod_revision: revision,
            ..KeyValue::default()
        },
    };
    let kind = match after {
        Some(_) => EventType::Put,
        None => EventType::Delete,
    };
    // If an etcd client created the key, any old object was hidden by a tombstone.
    let is_created = kv.version == 1 && after.is_some_and(|after| after.metadata.is_some());
    let before = before.filter(|_| !is_created);
    Some(Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: before.and_then(|before| before.to_key_value(key)),
    })
}
