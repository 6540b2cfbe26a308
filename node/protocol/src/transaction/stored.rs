//! Intents and decisions. Both are objects under reserved keys, so failovers, snapshots and backups carry them like
//! any other data.
//!
//! A key is a numbered *slot*, which is used again once it is free. With a new key for each transaction, the store would
//! fill with tombstones, and a new primary would have to read them all.
//!
//! # Stored form
//!
//! The key is `ff ff 70` and the slot (u32). The object has one plain value:
//!
//! | tag | object | fields |
//! |---|---|---|
//! | 1 | intent | attempt, varint time in milliseconds since 1970, part |
//! | 2 | decision | attempt, request id, list of the participants that write: varint index, position of the intent |
//! | 3 | intent, from feature level 17 on | as for 1, and the varint number of parts |
//!
//! An *attempt* is three varints: the coordinator's index, its epoch, and a number. A *part* is the request id, the
//! fingerprint of the whole request (u64), operations and conditions.

use super::{AttemptId, TRANSACTION_PREFIX, decode_part, encode_part, part_capacity};
use crate::codec::{Malformed, Put, Reader};
use crate::object::{Object, Value};
use crate::request::Request;
use bytes::Bytes;
use understudy_proto::{LogPosition, RequestId};

const TAG_INTENT: u8 = 1;
const TAG_DECISION: u8 = 2;
const TAG_COUNTED_INTENT: u8 = 3;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Slot(pub u32);

impl Slot {
    pub fn key(self) -> Bytes {
        [TRANSACTION_PREFIX, &self.0.to_be_bytes()].concat().into()
    }

    pub fn of_key(key: &[u8]) -> Result<Slot, Malformed> {
        let number = key.strip_prefix(TRANSACTION_PREFIX);
        let number = number.and_then(|number| number.try_into().ok());
        let number = number.ok_or(Malformed("key of an intent or a decision"))?;
        Ok(Slot(u32::from_be_bytes(number)))
    }
}

/// A participant's promise to apply its part if the coordinator commits the attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Intent {
    pub attempt: AttemptId,
    /// The time of the record that wrote the intent.
    pub time_ms: u64,
    pub part: Request,
    /// The number of shards that log a part if the transaction is applied.
    pub parts: Option<u32>,
}

/// A coordinator's note that an attempt is committed. An aborted attempt has none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    pub attempt: AttemptId,
    pub request: RequestId,
    /// The index of each participant that has to apply its part, and the position of its intent.
    pub writers: Vec<(u32, LogPosition)>,
}

/// The content of a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stored {
    Intent(Intent),
    Decision(Decision),
}

impl Intent {
    /// Encodes an intent with these fields.
    pub fn encode(attempt: AttemptId, time_ms: u64, part: &Request, parts: Option<u32>) -> Bytes {
        let mut out = Vec::with_capacity(part_capacity(part));
        out.push(parts.map_or(TAG_INTENT, |_| TAG_COUNTED_INTENT));
        attempt.encode(&mut out);
        out.put_varint(time_ms);
        encode_part(part, &mut out);
        if let Some(parts) = parts {
            out.put_varint(parts.into());
        }
        out.into()
    }
}

impl Decision {
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64 + 24 * self.writers.len());
        out.push(TAG_DECISION);
        self.attempt.encode(&mut out);
        out.put_request_id(self.request);
        out.put_varint(self.writers.len() as u64);
        for (index, position) in &self.writers {
            out.put_varint((*index).into());
            out.put_log_position(*position);
        }
        out.into()
    }
}

impl Stored {
    pub fn of_object(object: &Object) -> Result<Stored, Malformed> {
        match object.component(b"").map(|component| &component.value) {
            Some(Value::Data(bytes)) => Stored::decode(bytes.clone()),
            _ => Err(Malformed("expected an intent or a decision")),
        }
    }

    pub fn decode(bytes: Bytes) -> Result<Stored, Malformed> {
        let mut reader = Reader::new(bytes);
        let (tag, attempt) = (reader.u8()?, AttemptId::decode(&mut reader)?);
        let stored = match tag {
            TAG_INTENT | TAG_COUNTED_INTENT => Stored::Intent(Intent {
                attempt,
                time_ms: reader.varint()?,
                part: decode_part(&mut reader)?,
                parts: (tag == TAG_COUNTED_INTENT)
                    .then(|| reader.u32_varint())
                    .transpose()?,
            }),
            TAG_DECISION => Stored::Decision(Decision {
                attempt,
                request: reader.request_id()?,
                writers: reader.list(|it| Ok((it.u32_varint()?, it.log_position()?)))?,
            }),
            _ => return Err(Malformed("neither an intent nor a decision")),
        };
        reader.finish()?;
        Ok(stored)
    }
}
