//! The mapping between a key as etcd's clients see it and the object that stores it.
//!
//! The value is the object's plain value. The component `m` holds the create revision, version and lease, as varints.
//! The mod revision is that of the object's log position. A key that was written once and has no lease needs no
//! `m`, because its create revision equals its mod revision. An object that a native client puts is read in the same
//! way.

use crate::messages::mvccpb::KeyValue;
use crate::namespace::to_user_key;
use crate::revision;
use bytes::Bytes;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::codec::{Malformed, Put, Reader};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::request::Op;

/// The name of the component with a key's metadata.
pub const METADATA: &[u8] = b"m";

/// An existing key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub value: Bytes,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

impl Entry {
    /// Builds an entry from the plain value and the component `m`, if any. Returns `None` if `m` is malformed.
    pub fn from_parts(value: Bytes, metadata: Option<&Bytes>, modified: i64) -> Option<Entry> {
        let mut entry = Entry {
            value,
            created: modified,
            modified,
            version: 1,
            lease: 0,
        };
        if let Some(metadata) = metadata {
            entry.read_metadata(metadata).ok()?;
        }
        Some(entry)
    }

    /// Reads the fields that [`Entry::write`] stores in the component `m`.
    fn read_metadata(&mut self, metadata: &Bytes) -> Result<(), Malformed> {
        let mut reader = Reader::new(metadata.clone());
        let created = reader.varint()? as i64;
        self.version = reader.varint()? as i64;
        self.lease = reader.varint()? as i64;
        if self.version != 1 {
            self.created = created;
        }
        reader.finish()
    }

    /// Reads the entry from an object.
    ///
    /// # Errors
    /// A native client stored a counter or something else that is not a plain value.
    pub fn from_object(key: &Bytes, object: &Object) -> Result<Entry, Failure> {
        let modified = revision::of(object.last.pair);
        let refused = |why: &str| {
            let key = String::from_utf8_lossy(key);
            let what = format!(
                "{key} {why}; use another key, or delete it with `understudy delete KEY -n etcd`"
            );
            Failure::no(Reason::NotAllowed, what)
        };
        let value = match object.component(b"").map(|plain| &plain.value) {
            Some(Value::Data(value)) => value.clone(),
            Some(Value::Counter(_)) => {
                return Err(refused("is a counter, which etcd's clients cannot use"));
            }
            None => return Err(refused("has no plain value, which etcd's clients need")),
        };
        let metadata = match object.component(METADATA).map(|metadata| &metadata.value) {
            Some(Value::Data(metadata)) => Some(metadata),
            _ => None,
        };
        let entry = Entry::from_parts(value, metadata, modified);
        entry.ok_or_else(|| refused("has a component m that no etcd client wrote"))
    }

    /// Appends the operations that store this entry under `key`. An entry that replaces an object that a tombstone hides
    /// always gets metadata, which tells watchers that the old object was no previous value.
    pub fn write(&self, key: &Bytes, replaces_hidden: bool, ops: &mut Vec<Op>) {
        ops.push(Op::Put {
            key: key.clone(),
            value: self.value.clone(),
        });
        if self.version == 1 && self.lease == 0 && !replaces_hidden {
            return;
        }
        let mut metadata = Vec::with_capacity(12);
        // A new key stores 0 and derives its create revision from its record, whose log position can still change.
        metadata.put_varint(if self.version == 1 {
            0
        } else {
            self.created as u64
        });
        metadata.put_varint(self.version as u64);
        metadata.put_varint(self.lease as u64);
        ops.push(Op::SetComponent {
            key: key.clone(),
            name: Bytes::from_static(METADATA),
            value: metadata.into(),
        });
    }

    pub fn into_key_value(self, key: &Bytes) -> KeyValue {
        KeyValue {
            key: to_user_key(key).unwrap_or_default(),
            create_revision: self.created,
            mod_revision: self.modified,
            version: self.version,
            value: self.value,
            lease: self.lease,
        }
    }
}

/// Parses an object's plain value as a decimal number.
pub fn parse_number(object: &Object) -> Option<i64> {
    match &object.component(b"")?.value {
        Value::Data(digits) => std::str::from_utf8(digits).ok()?.parse().ok(),
        Value::Counter(_) => None,
    }
}

/// Decodes the message in one of this package's internal objects.
pub fn decode_message<M: prost::Message + Default>(
    key: &Bytes,
    object: &Object,
) -> Result<M, Failure> {
    let decoded = match object.component(b"").map(|plain| &plain.value) {
        Some(Value::Data(bytes)) => M::decode(bytes.clone()).ok(),
        _ => None,
    };
    decoded.ok_or_else(|| {
        let key = key.escape_ascii();
        let why = format!(
            "{key} holds a value that no etcd client wrote; delete it with `understudy delete KEY -n etcd`"
        );
        Failure::no(Reason::NotAllowed, why)
    })
}
