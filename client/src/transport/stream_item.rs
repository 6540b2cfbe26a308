//! One request of a stream, in the form in which it waits to be sent.
//!
//! A small request is encoded by its caller from borrowed fields, so that no message has to be cloned for it and the
//! connection's task only copies bytes. A large request stays a message that shares its values with the caller, so that
//! the values are copied only once. Both forms produce the same bytes as prost.
//!
//! `prost::encoding` is absent from prost's documentation, but all generated code calls it, so it is stable within a
//! version of prost.

use bytes::BufMut;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, message};
use understudy_proto::v1::stream_item::Kind;

/// A request counts as small up to this size of its keys and values.
pub(crate) const SMALL_BYTES_MAX: usize = 2048;
/// The buffer space that a request typically needs in addition to its keys and values.
const OVERHEAD_BYTES: usize = 128;

/// The number of the field `StreamRequest.items`.
const ITEMS: u32 = 1;
/// The numbers of the fields of `StreamItem`.
const TAG: u32 = 1;
const EXECUTE: u32 = 2;
const READ: u32 = 3;
/// The number of the field `deadline_ms`, in both `ExecuteRequest` and `ReadRequest`.
const DEADLINE_MS: u32 = 7;

#[derive(Debug)]
pub(crate) struct StreamItem {
    is_write: bool,
    /// Never 0, which would mean the server's default.
    deadline_ms: u32,
    body: Body,
}

#[derive(Debug)]
enum Body {
    /// The request's fields, and the offset of the field `deadline_ms` in them.
    Encoded { fields: Vec<u8>, deadline_at: usize },
    /// The request, and the encoded size of its fields without `deadline_ms`.
    Message { kind: Box<Kind>, other_bytes: usize },
}

impl StreamItem {
    pub fn from_message(kind: Kind) -> StreamItem {
        let (is_write, deadline_ms, bytes) = match &kind {
            Kind::Execute(request) => (true, request.deadline_ms, request.encoded_len()),
            Kind::Read(request) => (false, request.deadline_ms, request.encoded_len()),
        };
        let body = Body::Message {
            kind: Box::new(kind),
            other_bytes: bytes - uint_len(deadline_ms.into()),
        };
        StreamItem {
            is_write,
            deadline_ms,
            body,
        }
    }

    /// Returns the time that the server has to start a write. Returns `None` for a read, which the server never refuses
    /// as late.
    pub fn start_timeout_ms(&self) -> Option<u32> {
        self.is_write.then_some(self.deadline_ms)
    }

    /// Shortens the deadline. Returns false, and changes nothing, if no time would be left.
    pub fn deduct(&mut self, waited_ms: u32) -> bool {
        let old_ms = self.deadline_ms;
        if waited_ms >= old_ms {
            return false;
        }
        self.deadline_ms -= waited_ms;
        match &mut self.body {
            _ if waited_ms == 0 => {}
            Body::Encoded {
                fields,
                deadline_at,
            } => {
                // A key, and a varint of at most 5 bytes.
                let mut field = [0; 6];
                put_uint(DEADLINE_MS, self.deadline_ms.into(), &mut &mut field[..]);
                let field = &field[..uint_len(self.deadline_ms.into())];
                let old_field = *deadline_at..*deadline_at + uint_len(old_ms.into());
                fields.splice(old_field, field.iter().copied());
            }
            Body::Message { kind, .. } => match &mut **kind {
                Kind::Execute(request) => request.deadline_ms = self.deadline_ms,
                Kind::Read(request) => request.deadline_ms = self.deadline_ms,
            },
        }
        true
    }

    /// Returns the encoded size without the tag. For many small operations, it is several times the size of their keys
    /// and values.
    pub fn request_len(&self) -> usize {
        nested_len(self.fields_len())
    }

    /// Returns the number of bytes that [`StreamItem::encode`] writes.
    pub fn encoded_len(&self, tag: u64) -> usize {
        nested_len(uint_len(tag) + self.request_len())
    }

    /// Writes the request as an element of `StreamRequest.items`.
    pub fn encode(&self, tag: u64, buffer: &mut impl BufMut) {
        // Three keys, and three varints of at most 10 bytes. One write to `buffer` is cheaper than one for each byte.
        let mut header = [0; 33];
        let mut rest = &mut header[..];
        put_nested(ITEMS, uint_len(tag) + self.request_len(), &mut rest);
        put_uint(TAG, tag, &mut rest);
        let kind = if self.is_write { EXECUTE } else { READ };
        put_nested(kind, self.fields_len(), &mut rest);
        let unused = rest.len();
        buffer.put_slice(&header[..header.len() - unused]);
        match &self.body {
            Body::Encoded { fields, .. } => buffer.put_slice(fields),
            Body::Message { kind, .. } => match &**kind {
                Kind::Execute(request) => request.encode_raw(buffer),
                Kind::Read(request) => request.encode_raw(buffer),
            },
        }
    }

    fn fields_len(&self) -> usize {
        match &self.body {
            Body::Encoded { fields, .. } => fields.len(),
            Body::Message { other_bytes, .. } => other_bytes + uint_len(self.deadline_ms.into()),
        }
    }
}

/// Encodes a small request. The caller adds the fields in the order of their numbers, including the deadline. A nested
/// message is written with [`ItemWriter::nested`] and its fields, or with [`ItemWriter::message`].
pub(crate) struct ItemWriter {
    fields: Vec<u8>,
    deadline_at: usize,
    deadline_ms: u32,
}

impl ItemWriter {
    /// `bytes` is the size of the request's keys and values.
    pub fn new(bytes: usize) -> ItemWriter {
        ItemWriter {
            fields: Vec::with_capacity(bytes + OVERHEAD_BYTES),
            deadline_at: 0,
            deadline_ms: 0,
        }
    }

    /// Adds an unsigned number, a boolean or an enum value, unless it is 0.
    #[inline]
    pub fn uint(&mut self, number: u32, value: impl Into<u64>) {
        put_uint(number, value.into(), &mut self.fields);
    }

    /// Adds an `optional` number, even if it is 0.
    #[inline]
    pub fn optional_uint(&mut self, number: u32, value: u32) {
        encode_key(number, WireType::Varint, &mut self.fields);
        encode_varint(value.into(), &mut self.fields);
    }

    /// Adds bytes or a string, unless it is empty.
    #[inline]
    pub fn bytes(&mut self, number: u32, value: &[u8]) {
        if !value.is_empty() {
            self.nested(number, value.len());
            self.fields.extend_from_slice(value);
        }
    }

    /// Starts a nested message, whose fields take the next `len` bytes.
    #[inline]
    pub fn nested(&mut self, number: u32, len: usize) {
        put_nested(number, len, &mut self.fields);
    }

    pub fn message(&mut self, number: u32, value: &impl Message) {
        message::encode(number, value, &mut self.fields);
    }

    pub fn deadline_ms(&mut self, deadline_ms: u32) {
        (self.deadline_at, self.deadline_ms) = (self.fields.len(), deadline_ms);
        self.uint(DEADLINE_MS, deadline_ms);
    }

    pub fn into_write(self) -> StreamItem {
        self.into_item(true)
    }

    pub fn into_read(self) -> StreamItem {
        self.into_item(false)
    }

    fn into_item(self, is_write: bool) -> StreamItem {
        let ItemWriter {
            fields,
            deadline_at,
            deadline_ms,
        } = self;
        let body = Body::Encoded {
            fields,
            deadline_at,
        };
        StreamItem {
            is_write,
            deadline_ms,
            body,
        }
    }
}

/// Returns the encoded size of a number field. Like the other size functions, it requires a field number below 16.
pub(crate) fn uint_len(value: u64) -> usize {
    match value {
        0 => 0,
        _ => 1 + encoded_len_varint(value),
    }
}

/// Returns the encoded size of a bytes field.
pub(crate) fn bytes_len(value: &[u8]) -> usize {
    match value.len() {
        0 => 0,
        len => nested_len(len),
    }
}

/// Returns the encoded size of a nested message whose fields take `len` bytes.
pub(crate) fn nested_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

#[inline]
pub(super) fn put_uint(number: u32, value: u64, buffer: &mut impl BufMut) {
    if value != 0 {
        encode_key(number, WireType::Varint, buffer);
        encode_varint(value, buffer);
    }
}

#[inline]
fn put_nested(number: u32, len: usize, buffer: &mut impl BufMut) {
    encode_key(number, WireType::LengthDelimited, buffer);
    encode_varint(len as u64, buffer);
}

/// Asserts that both forms of a request encode as prost encodes `kind`, after a random time in the queue.
#[cfg(test)]
pub(crate) fn assert_encodes_as(encoded: StreamItem, mut kind: Kind, rng: &mut impl rand::Rng) {
    use understudy_proto::v1;
    let items = [encoded, StreamItem::from_message(kind.clone())];
    let deadline_ms = match &mut kind {
        Kind::Execute(request) => &mut request.deadline_ms,
        Kind::Read(request) => &mut request.deadline_ms,
    };
    let (full_ms, waited_ms) = (*deadline_ms, any_number(rng) as u32 % *deadline_ms);
    *deadline_ms -= waited_ms;
    let (tag, request_len) = (any_number(rng), kind.encoded_len());
    let expected = v1::StreamRequest {
        items: vec![v1::StreamItem {
            tag,
            kind: Some(kind),
        }],
        sent_us: 0,
    };
    for mut item in items {
        let is_write = matches!(expected.items[0].kind, Some(Kind::Execute(_)));
        assert_eq!(item.start_timeout_ms(), is_write.then_some(full_ms));
        assert!(!item.deduct(full_ms));
        assert!(item.deduct(waited_ms));
        let mut bytes = Vec::new();
        item.encode(tag, &mut bytes);
        assert_eq!(bytes, expected.encode_to_vec(), "{expected:?}");
        assert_eq!(
            (item.encoded_len(tag), item.request_len()),
            (bytes.len(), request_len)
        );
    }
}

/// Returns 0, or a number whose varint has any length.
#[cfg(test)]
pub(crate) fn any_number(rng: &mut impl rand::Rng) -> u64 {
    rng.next_u64().checked_shr(rng.next_u32() % 80).unwrap_or(0)
}
