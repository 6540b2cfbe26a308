//! A key as etcd's clients see it, and the object that keeps it.
//!
//! The value is the object's plain value. What else etcd tells of a key is in the component `m`: create revision, version and lease, as
//! varints. The mod revision is the object's log position. A key that was written once and has no lease needs no `m`: it was made where
//! it was written last. So is what a native client puts.

use crate::messages::mvccpb::KeyValue;
use crate::namespace::to_user_key;
use bytes::Bytes;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::codec::{Malformed, Put, Reader};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::request::Op;

/// The component with what is told beside the value.
pub const FACTS: &[u8] = b"m";

/// A key that is there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub value: Bytes,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

impl Entry {
    /// Of the plain value and the component `m`, if there is one, as a record left them. `None`: `m` is not this package's.
    pub fn of_parts(value: Bytes, facts: Option<&Bytes>, modified: i64) -> Option<Entry> {
        let (created, version, lease) = match facts {
            Some(facts) => read(facts).ok()?,
            None => (0, 1, 0),
        };
        Some(Entry {
            value,
            created: if version == 1 { modified } else { created },
            modified,
            version,
            lease,
        })
    }

    /// # Errors
    /// A native client keeps a counter there, or something else that is no plain value.
    pub fn of(key: &Bytes, object: &Object) -> Result<Entry, Failure> {
        let modified = object.last.pair.version.0 as i64;
        let refused = |why: &str| {
            let key = String::from_utf8_lossy(key);
            let what =
                format!("{key} {why}; use another key, or delete it with `understudy delete`");
            Failure::no(Reason::NotAllowed, what)
        };
        let value = match object.component(b"").map(|plain| &plain.value) {
            Some(Value::Data(value)) => value.clone(),
            Some(Value::Counter(_)) => {
                return Err(refused("is a counter, which etcd's clients cannot use"));
            }
            None => return Err(refused("has no plain value, which etcd's clients need")),
        };
        let facts = match object.component(FACTS).map(|facts| &facts.value) {
            Some(Value::Data(facts)) => Some(facts),
            _ => None,
        };
        let entry = Entry::of_parts(value, facts, modified);
        entry.ok_or_else(|| refused("has a component m that no etcd client wrote"))
    }

    /// The operations that leave it as the object under that key.
    pub fn write(&self, key: &Bytes, ops: &mut Vec<Op>) {
        ops.push(Op::Put {
            key: key.clone(),
            value: self.value.clone(),
        });
        if self.version == 1 && self.lease == 0 {
            return;
        }
        let mut facts = Vec::with_capacity(12);
        // One that was just made stands where its record stands, wherever that comes to stand.
        facts.put_varint(if self.version == 1 {
            0
        } else {
            self.created as u64
        });
        facts.put_varint(self.version as u64);
        facts.put_varint(self.lease as u64);
        ops.push(Op::SetComponent {
            key: key.clone(),
            name: Bytes::from_static(FACTS),
            value: facts.into(),
        });
    }

    pub fn told(self, key: &Bytes) -> KeyValue {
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

/// What stands as decimal digits in an object.
pub fn number(object: &Object) -> Option<i64> {
    match &object.component(b"")?.value {
        Value::Data(digits) => std::str::from_utf8(digits).ok()?.parse().ok(),
        Value::Counter(_) => None,
    }
}

/// The message that stands in an object of this package's own.
pub fn message<M: prost::Message + Default>(key: &Bytes, object: &Object) -> Result<M, Failure> {
    let decoded = match object.component(b"").map(|plain| &plain.value) {
        Some(Value::Data(bytes)) => M::decode(bytes.clone()).ok(),
        _ => None,
    };
    decoded.ok_or_else(|| {
        let key = key.escape_ascii();
        let why =
            format!("{key} holds what no etcd client wrote; delete it with `understudy delete`");
        Failure::no(Reason::NotAllowed, why)
    })
}

fn read(facts: &Bytes) -> Result<(i64, i64, i64), Malformed> {
    let mut reader = Reader::new(facts.clone());
    let mut next = || reader.varint().map(|number| number as i64);
    let facts = (next()?, next()?, next()?);
    reader.finish()?;
    Ok(facts)
}
