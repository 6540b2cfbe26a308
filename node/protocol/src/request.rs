//! A client's request to one shard: operations and preconditions, or a function call.
//!
//! # Stored form
//!
//! | tag | operation | fields |
//! |---|---|---|
//! | 1 | put | key, value |
//! | 2 | delete | key |
//! | 3 | set component | key, name, value |
//! | 4 | remove component | key, name |
//! | 5 | add | key, name, signed delta |
//! | 6 | append | key, name, data |
//! | 7 | get | key |
//! | 8 | expire, from feature level 12 on | key, varint time to live, varint expiry time, flag *only if unset* |
//! | 9 | add without a result, from feature level 17 on | as for 5, and fingerprints use that tag |
//!
//! | tag | precondition | fields |
//! |---|---|---|
//! | 1 | written at | key, log position |
//! | 2 | component value | key, name, stored value |
//! | 3 | absent | key, flag |
//! | 4 | counter at least, from feature level 11 on | key, name, signed bound |
//! | 5 | counter at most, from feature level 11 on | key, name, signed bound |
//!
//! Keys, names, data and the values of operations are bytes. A *stored value* is tag 0 and bytes, or tag 1 and a signed counter.

use crate::codec::{Malformed, Put, Reader};
use crate::object::Value;
use bytes::{BufMut, Bytes};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;
use understudy_proto::{ClientId, LogPosition, NamespaceId, RequestId, Sequence};

/// One operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    Put {
        key: Bytes,
        value: Bytes,
    },
    Delete {
        key: Bytes,
    },
    SetComponent {
        key: Bytes,
        name: Bytes,
        value: Bytes,
    },
    RemoveComponent {
        key: Bytes,
        name: Bytes,
    },
    Add {
        key: Bytes,
        name: Bytes,
        delta: i64,
        /// The caller waives the new value, so the addition can share its lock with others.
        no_result: bool,
    },
    Append {
        key: Bytes,
        name: Bytes,
        data: Bytes,
    },
    Get {
        key: Bytes,
    },
    /// Sets the object's expiry time to `at_ms`, or removes it if that is 0.
    Expire {
        key: Bytes,
        /// The time to live that the client requested. If it is not 0, `at_ms` is 0 until the primary has computed it. So
        /// every attempt has the same fingerprint, and a secondary can rerun the logged operation without a clock.
        after_ms: u64,
        at_ms: u64,
        only_if_unset: bool,
    },
}

/// A condition that must hold before the operations run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Precondition {
    WrittenAt {
        key: Bytes,
        position: LogPosition,
    },
    ComponentValue {
        key: Bytes,
        name: Bytes,
        value: Value,
    },
    Absent {
        key: Bytes,
        absent: bool,
    },
    /// The counter is not below the bound. An absent counter counts as 0, and bytes fail the condition.
    AtLeast {
        key: Bytes,
        name: Bytes,
        bound: i64,
    },
    /// Like `AtLeast`, but the counter is not above the bound.
    AtMost {
        key: Bytes,
        name: Bytes,
        bound: i64,
    },
}

impl Op {
    pub fn key(&self) -> &Bytes {
        match self {
            Op::Put { key, .. }
            | Op::Delete { key }
            | Op::SetComponent { key, .. }
            | Op::RemoveComponent { key, .. }
            | Op::Add { key, .. }
            | Op::Append { key, .. }
            | Op::Expire { key, .. }
            | Op::Get { key } => key,
        }
    }

    /// Returns the approximate size in a record.
    pub fn size(&self) -> usize {
        let rest = match self {
            Op::Put { value, .. } => value.len(),
            Op::SetComponent { name, value, .. } => name.len() + value.len(),
            Op::Append { name, data, .. } => name.len() + data.len(),
            Op::Add { name, .. } | Op::RemoveComponent { name, .. } => name.len() + 8,
            Op::Expire { .. } => 16,
            Op::Delete { .. } | Op::Get { .. } => 0,
        };
        self.key().len() + rest
    }

    fn encode(&self, purpose: Purpose, out: &mut Vec<u8>) {
        out.push(match self {
            Op::Put { .. } => 1,
            Op::Delete { .. } => 2,
            Op::SetComponent { .. } => 3,
            Op::RemoveComponent { .. } => 4,
            Op::Add {
                no_result: true, ..
            } if purpose == Purpose::Record => 9,
            Op::Add { .. } => 5,
            Op::Append { .. } => 6,
            Op::Get { .. } => 7,
            Op::Expire { .. } => 8,
        });
        out.put_bytes_field(self.key());
        match self {
            Op::Delete { .. } | Op::Get { .. } => {}
            Op::Put { value, .. } => out.put_bytes_field(value),
            Op::RemoveComponent { name, .. } => out.put_bytes_field(name),
            Op::SetComponent {
                name, value: data, ..
            }
            | Op::Append { name, data, .. } => {
                out.put_bytes_field(name);
                out.put_bytes_field(data);
            }
            Op::Add { name, delta, .. } => {
                out.put_bytes_field(name);
                out.put_signed(*delta);
            }
            Op::Expire {
                after_ms,
                at_ms,
                only_if_unset,
                ..
            } => {
                out.put_varint(*after_ms);
                out.put_varint(*at_ms);
                out.push(u8::from(*only_if_unset));
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Op, Malformed> {
        let tag = reader.u8()?;
        let key = reader.bytes_field()?;
        Ok(match tag {
            1 => Op::Put {
                key,
                value: reader.bytes_field()?,
            },
            2 => Op::Delete { key },
            3 => Op::SetComponent {
                key,
                name: reader.bytes_field()?,
                value: reader.bytes_field()?,
            },
            4 => Op::RemoveComponent {
                key,
                name: reader.bytes_field()?,
            },
            5 | 9 => Op::Add {
                key,
                name: reader.bytes_field()?,
                delta: reader.signed()?,
                no_result: tag == 9,
            },
            6 => Op::Append {
                key,
                name: reader.bytes_field()?,
                data: reader.bytes_field()?,
            },
            7 => Op::Get { key },
            8 => Op::Expire {
                key,
                after_ms: reader.varint()?,
                at_ms: reader.varint()?,
                only_if_unset: reader.bool()?,
            },
            _ => return Err(Malformed("unknown kind of operation")),
        })
    }
}

impl Precondition {
    pub fn key(&self) -> &Bytes {
        match self {
            Precondition::WrittenAt { key, .. }
            | Precondition::ComponentValue { key, .. }
            | Precondition::Absent { key, .. }
            | Precondition::AtLeast { key, .. }
            | Precondition::AtMost { key, .. } => key,
        }
    }

    /// Whether the condition needs the feature `CounterBounds`.
    pub fn is_counter_bound(&self) -> bool {
        matches!(
            self,
            Precondition::AtLeast { .. } | Precondition::AtMost { .. }
        )
    }

    /// Returns the approximate size in a record.
    pub fn size(&self) -> usize {
        let rest = match self {
            Precondition::ComponentValue { name, value, .. } => name.len() + value.size(),
            Precondition::WrittenAt { .. } => 20,
            Precondition::Absent { .. } => 1,
            Precondition::AtLeast { name, .. } | Precondition::AtMost { name, .. } => {
                name.len() + 8
            }
        };
        self.key().len() + rest
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Precondition::WrittenAt { key, position } => {
                out.put_u8(1);
                out.put_bytes_field(key);
                out.put_log_position(*position);
            }
            Precondition::ComponentValue { key, name, value } => {
                out.put_u8(2);
                out.put_bytes_field(key);
                out.put_bytes_field(name);
                value.encode(out);
            }
            Precondition::Absent { key, absent } => {
                out.put_u8(3);
                out.put_bytes_field(key);
                out.put_u8(u8::from(*absent));
            }
            Precondition::AtLeast { key, name, bound }
            | Precondition::AtMost { key, name, bound } => {
                out.put_u8(4 + u8::from(matches!(self, Precondition::AtMost { .. })));
                out.put_bytes_field(key);
                out.put_bytes_field(name);
                out.put_signed(*bound);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Precondition, Malformed> {
        let tag = reader.u8()?;
        let key = reader.bytes_field()?;
        Ok(match tag {
            1 => Precondition::WrittenAt {
                key,
                position: reader.log_position()?,
            },
            2 => Precondition::ComponentValue {
                key,
                name: reader.bytes_field()?,
                value: Value::decode(reader)?,
            },
            3 => Precondition::Absent {
                key,
                absent: reader.bool()?,
            },
            4 => Precondition::AtLeast {
                key,
                name: reader.bytes_field()?,
                bound: reader.signed()?,
            },
            5 => Precondition::AtMost {
                key,
                name: reader.bytes_field()?,
                bound: reader.signed()?,
            },
            _ => return Err(Malformed("unknown kind of precondition")),
        })
    }
}

/// A function call, which a request can have instead of operations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    pub function: String,
    pub input: Bytes,
    /// True if no earlier attempt was sent, and the client ignores this attempt's response once it retries. A call that
    /// changes nothing then needs no record. Otherwise it needs one, because an earlier attempt may still arrive and
    /// run.
    pub first_attempt: bool,
}

/// A client's request to one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub id: RequestId,
    pub ops: Vec<Op>,
    pub preconditions: Vec<Precondition>,
    /// The client no longer needs the responses to its requests up to this sequence.
    pub answered_upto: Sequence,
    /// A hash of the namespace and the content, computed by [`Request::new`] and [`Request::call`].
    pub fingerprint: u64,
    /// If set, `ops` and `preconditions` are empty until the primary has computed them.
    pub call: Option<Box<Call>>,
}

/// The client id of the requests that a primary logs for itself. No client has it, because it is not a UUIDv7.
pub const INTERNAL: ClientId = ClientId(u128::MAX);

/// Builds a request that the primary logs for itself at `position`. It is never retried, so it gets no dedup entry.
pub fn internal_request(position: LogPosition, ops: Vec<Op>) -> Request {
    Request {
        id: RequestId {
            client: INTERNAL,
            sequence: Sequence(position.version.0),
        },
        ops,
        preconditions: Vec::new(),
        answered_upto: Sequence(0),
        fingerprint: 0,
        call: None,
    }
}

/// The size of the lengths and tags of one operation or precondition.
const FIELD_OVERHEAD: usize = 24;

impl Request {
    /// Returns the bytes of the request's keys, names and values.
    pub fn size(&self) -> usize {
        let ops = self.ops.iter().map(Op::size);
        let conditions = self.preconditions.iter().map(Precondition::size);
        let input = self.call.as_ref().map_or(0, |call| call.input.len());
        ops.sum::<usize>() + conditions.sum::<usize>() + input
    }

    /// Whether the request needs the feature `Expiry`.
    pub fn has_expire(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::Expire { .. }))
    }

    /// Returns the keys of all conditions and operations, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let tested = self.preconditions.iter().map(Precondition::key);
        tested.chain(self.ops.iter().map(Op::key))
    }

    pub fn new(
        id: RequestId,
        namespace: NamespaceId,
        ops: Vec<Op>,
        preconditions: Vec<Precondition>,
        answered_upto: Sequence,
    ) -> Request {
        let conditions = preconditions.iter().map(Precondition::size);
        let sizes = ops.iter().map(Op::size).chain(conditions);
        let size: usize = sizes.map(|size| size + FIELD_OVERHEAD).sum();
        let mut content = Vec::with_capacity(size + 32);
        content.extend_from_slice(&namespace.0.to_be_bytes());
        encode_for(Purpose::Fingerprint, &ops, &preconditions, &mut content);
        let fingerprint = xxhash_rust::xxh3::xxh3_64(&content);
        Request {
            id,
            ops,
            preconditions,
            answered_upto,
            fingerprint,
            call: None,
        }
    }

    /// Creates a request whose operations the primary computes. A retry must have the same input.
    pub fn call(
        id: RequestId,
        namespace: NamespaceId,
        call: Call,
        answered_upto: Sequence,
    ) -> Request {
        let size = call.function.len() + call.input.len() + FIELD_OVERHEAD;
        let mut content = Vec::with_capacity(size + 32);
        content.put_u64(namespace.0);
        // An impossible operation count keeps these fingerprints apart from those of ordinary requests.
        content.put_varint(u64::MAX);
        content.put_bytes_field(call.function.as_bytes());
        content.put_bytes_field(&call.input);
        Request {
            id,
            ops: Vec::new(),
            preconditions: Vec::new(),
            answered_upto,
            fingerprint: xxhash_rust::xxh3::xxh3_64(&content),
            call: Some(Box::new(call)),
        }
    }
}

/// Encodes operations and preconditions as in a record.
pub(crate) fn encode_content(ops: &[Op], preconditions: &[Precondition], out: &mut Vec<u8>) {
    encode_for(Purpose::Record, ops, preconditions, out);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Record,
    /// Older nodes drop the flag `no_result`, and a retry through such a node must have the same fingerprint.
    Fingerprint,
}

fn encode_for(purpose: Purpose, ops: &[Op], preconditions: &[Precondition], out: &mut Vec<u8>) {
    out.put_varint(ops.len() as u64);
    for op in ops {
        op.encode(purpose, out);
    }
    out.put_varint(preconditions.len() as u64);
    for precondition in preconditions {
        precondition.encode(out);
    }
}

/// Returns whether replicas of every version accept a request of this size in its short form (`record/replication_format.rs`).
pub(crate) fn has_short_form(ops: &[Op], preconditions: &[Precondition]) -> bool {
    ops.len().max(preconditions.len()) <= 2 * OPS_PER_REQUEST_MAX
}

pub(crate) fn decode_content(
    reader: &mut Reader,
) -> Result<(Vec<Op>, Vec<Precondition>), Malformed> {
    Ok((reader.list(Op::decode)?, reader.list(Precondition::decode)?))
}
