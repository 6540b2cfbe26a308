//! Encodes the result of a write or a read as one element of `StreamResponse.answers`, with the same bytes as prost.
//!
//! A result is encoded in one pass. The length of a nested message is filled in afterwards, and the message is moved if
//! its length takes more bytes than expected. Large results are therefore left to prost, which measures them first.

use super::{bytes_key, varint_key};
use crate::objects::{age_ms, level};
use bytes::Bytes;
use understudy_proto::{LogPosition, NodeId, ShardId, v1};
use understudy_protocol::dedup::Fate;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::shard::ShardReadResponse;
use understudy_protocol::shard::effect::WriteResponse;

/// The maximum number of bytes that one call appends.
pub const DIRECT_BYTES_MAX: usize = 64 * 1024;
/// An upper bound on the encoded size of a response, an object or a component, without its key, name, value and parts.
const OVERHEAD_MAX: usize = 128;

/// The stream item that a response belongs to, and the replica that produced the response.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub tag: u64,
    pub shard: ShardId,
    pub node: NodeId,
}

/// Appends the response to a write. Returns false, and appends nothing, unless the write was applied and returns no object.
pub fn encode_executed(out: &mut Vec<u8>, origin: Origin, response: &WriteResponse) -> bool {
    let Outcome::Applied(results) = &response.outcome else {
        return false;
    };
    let is_object = |result: &OpResult| matches!(result, OpResult::Object(Some(_)));
    if (results.len() + 1) * OVERHEAD_MAX > DIRECT_BYTES_MAX
        || results.iter().any(is_object)
        || response.fate != Fate::InEffect
    {
        return false;
    }
    nested(out, 1, 0, |out| {
        number(out, 1, origin.tag);
        nested(out, 2, 0, |out| {
            nested(out, 1, 0, |out| {
                number(out, 1, v1::outcome::Status::Applied as u64);
                for result in results.iter() {
                    nested(out, 2, 0, |out| match result {
                        OpResult::Existed(existed) => present(out, 1, u64::from(*existed)),
                        OpResult::Counter(counter) => present(out, 2, zigzag(*counter)),
                        OpResult::Length(length) => present(out, 3, *length),
                        OpResult::Object(None) => nested(out, 4, 0, |_| {}),
                        OpResult::Object(Some(_)) => unreachable!("no result is an object"),
                    });
                }
            });
            pair(out, 2, response.pair);
            number(out, 3, origin.shard.0);
            number(out, 4, u64::from(response.duplicate));

            number(out, 6, u64::from(response.copies_durable));
            number(out, 7, level(response.level) as u64);
            number(out, 8, origin.node.0);
        });
    });
    true
}

/// Appends the response to a read of `keys`. Returns false, and appends nothing, if the response is large. `ttl_ms`
/// converts an expiry time to the remaining time.
pub fn encode_read(
    out: &mut Vec<u8>,
    origin: Origin,
    keys: &[Bytes],
    response: &ShardReadResponse,
    ttl_ms: impl Fn(u64) -> Option<u64>,
) -> bool {
    let objects = || keys.iter().zip(&response.objects);
    let (mut payload, mut parts) = (0, 1 + keys.len());
    for (key, object) in objects() {
        if let Some(object) = object {
            payload += key.len() + object.size();
            parts += object.components.len();
        }
    }
    if payload + parts * OVERHEAD_MAX > DIRECT_BYTES_MAX {
        return false;
    }
    out.reserve(payload + parts * OVERHEAD_MAX);
    nested(out, 1, payload, |out| {
        number(out, 1, origin.tag);
        nested(out, 3, payload, |out| {
            for (key, found) in objects() {
                match found {
                    Some(found) => object(out, key, found, &ttl_ms),
                    None => nested(out, 1, 0, |_| {}),
                }
            }
            pair(out, 2, response.token);
            number(out, 3, origin.shard.0);
            number(out, 4, origin.node.0);
            if let Some(age_ms) = age_ms(response) {
                present(out, 5, age_ms);
            }
        });
    });
    true
}

/// Appends an element of `ReadResponse.objects`.
fn object(out: &mut Vec<u8>, key: &[u8], object: &Object, ttl_ms: impl Fn(u64) -> Option<u64>) {
    let payload = key.len() + object.size();
    nested(out, 1, payload, |out| {
        nested(out, 1, payload, |out| {
            bytes(out, 1, key);
            pair(out, 2, object.last.pair);
            for component in object.visible_components() {
                let size = component.value.size();
                nested(out, 3, size, |out| {
                    bytes(out, 1, &component.name);
                    nested(out, 2, size, |out| match &component.value {
                        Value::Data(data) => present_bytes(out, 1, data),
                        Value::Counter(counter) => present(out, 2, zigzag(*counter)),
                    });
                    pair(out, 3, component.pair);
                });
            }
            if let Some(at_ms) = object.expires_at_ms() {
                present(out, 4, at_ms);
                if let Some(ttl_ms) = ttl_ms(at_ms) {
                    present(out, 5, ttl_ms);
                }
            }
        });
    });
}

fn pair(out: &mut Vec<u8>, field: u8, position: LogPosition) {
    nested(out, field, 0, |out| {
        number(out, 1, position.epoch.0);
        number(out, 2, position.version.0);
    });
}

/// Appends a nested message. `expected` estimates its length, and affects only the speed.
#[inline(always)]
fn nested(out: &mut Vec<u8>, field: u8, expected: usize, content: impl FnOnce(&mut Vec<u8>)) {
    let is_short = expected < 0x80;
    match is_short {
        true => out.extend_from_slice(&[bytes_key(field), 0]),
        false => out.extend_from_slice(&[bytes_key(field), 0, 0]),
    }
    let start = out.len();
    content(out);
    match (is_short, out.len() - start) {
        (true, len @ ..0x80) => out[start - 1] = len as u8,
        (false, len @ 0x80..0x4000) => {
            out[start - 2..start].copy_from_slice(&[len as u8 | 0x80, (len >> 7) as u8]);
        }
        _ => replace_length(out, start, if is_short { 1 } else { 2 }),
    }
}

/// Replaces the `reserved` bytes before `start` with the length of everything from `start` on.
#[inline(never)]
fn replace_length(out: &mut Vec<u8>, start: usize, reserved: usize) {
    let (end, at) = (out.len(), start - reserved);
    let len = end - start;
    let width = prost::length_delimiter_len(len);
    out.resize(end.max(at + width + len), 0);
    out.copy_within(start..end, at + width);
    out.truncate(at + width + len);
    let written = prost::encode_length_delimiter(len, &mut &mut out[at..at + width]);
    written.expect("the slice has the width of the length");
}

/// Appends a number, unless it is the default.
#[inline(always)]
fn number(out: &mut Vec<u8>, field: u8, value: u64) {
    if value != 0 {
        present(out, field, value);
    }
}

/// Appends a number that is optional or part of a `oneof`, so that 0 is sent too.
#[inline(always)]
fn present(out: &mut Vec<u8>, field: u8, value: u64) {
    key_and_varint(out, varint_key(field), value);
}

/// Appends bytes, unless they are empty.
#[inline(always)]
fn bytes(out: &mut Vec<u8>, field: u8, value: &[u8]) {
    if !value.is_empty() {
        present_bytes(out, field, value);
    }
}

#[inline(always)]
fn present_bytes(out: &mut Vec<u8>, field: u8, value: &[u8]) {
    key_and_varint(out, bytes_key(field), value.len() as u64);
    out.extend_from_slice(value);
}

#[inline(always)]
fn key_and_varint(out: &mut Vec<u8>, key: u8, mut value: u64) {
    if value < 0x80 {
        return out.extend_from_slice(&[key, value as u8]);
    }
    out.push(key);
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}
