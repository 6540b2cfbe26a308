//! Decodes `StreamRequest` messages into items whose strings and lists are reused by the next message.
//!
//! The functions that return an `Option` handle the common fields only. `None` means that prost has to decode the
//! message, and to decide whether it is valid.

use super::{bytes_key, varint_key};
use bytes::Bytes;
use prost::{DecodeError, Message};
use understudy_proto::limits::NAME_BYTES_MAX;
use understudy_proto::v1::{self, op, stream_item::Kind};

/// The maximum number of items that are kept between two messages.
const ITEMS_KEPT: usize = 16;
/// The maximum capacity of a list that is kept between two messages.
const ELEMENTS_KEPT: usize = 4;

/// The current message of a stream.
#[derive(Debug, Default)]
pub struct RequestBatch {
    /// The first `len` items belong to the message. The others are empty, and only hold allocations.
    items: Vec<v1::StreamItem>,
    len: usize,
    sent_us: u64,
}

impl RequestBatch {
    /// Replaces the content with the decoded message. Keys and values are slices of `message`.
    pub fn decode(&mut self, message: &Bytes) -> Result<(), DecodeError> {
        self.clear();
        if self.decode_common(message).is_none() {
            *self = RequestBatch::default();
            let v1::StreamRequest { items, sent_us } = Message::decode(message.clone())?;
            (self.len, self.items, self.sent_us) = (items.len(), items, sent_us);
        }
        Ok(())
    }

    /// Returns the items, from which the caller may take any part.
    pub fn items(&mut self) -> &mut [v1::StreamItem] {
        &mut self.items[..self.len]
    }

    pub fn sent_us(&self) -> u64 {
        self.sent_us
    }

    /// Releases the message, and all but a few small allocations.
    #[inline]
    pub fn clear(&mut self) {
        if self.len > 0 {
            self.clear_items();
        }
        self.sent_us = 0;
    }

    fn clear_items(&mut self) {
        if self.items.capacity() > ITEMS_KEPT {
            self.items.truncate(ITEMS_KEPT);
            self.items.shrink_to(ITEMS_KEPT);
        }
        for item in self.items.iter_mut().take(self.len) {
            item.tag = 0;
            match &mut item.kind {
                Some(Kind::Execute(request)) => clear_execute(request),
                Some(Kind::Read(request)) => clear_read(request),
                None => {}
            }
        }
        self.len = 0;
    }

    pub(super) fn decode_common(&mut self, message: &Bytes) -> Option<()> {
        let mut fields = Fields(message);
        while let Some(key) = fields.byte() {
            match key {
                LEN_1 => {
                    if self.len == self.items.len() {
                        self.items.push(v1::StreamItem::default());
                    }
                    decode_item(fields.nested()?, message, &mut self.items[self.len])?;
                    self.len += 1;
                }
                INT_2 => self.sent_us = fields.varint()?,
                _ => return None,
            }
        }
        Some(())
    }
}

// Both patterns name every field, so that a new field cannot leak from one request into the next.
fn clear_execute(request: &mut v1::ExecuteRequest) {
    let v1::ExecuteRequest {
        request_id,
        namespace,
        shard,
        ops,
        preconditions,
        copies,
        deadline_ms,
        answered_upto,
        refuse_forwarding,
        resolves,
        site,
        consent_ms,
        consent_willing,
        call,
        idempotency_key,
        wait,
    } = request;
    (*request_id, *shard, *resolves, *call) = (None, None, None, None);
    (*copies, *deadline_ms, *answered_upto, *consent_ms) = (0, 0, 0, 0);
    (*refuse_forwarding, *consent_willing, *wait) = (false, false, false);
    *idempotency_key = Bytes::new();
    clear_name(namespace);
    clear_name(site);
    clear_list(ops);
    clear_list(preconditions);
}

fn clear_read(request: &mut v1::ReadRequest) {
    let v1::ReadRequest {
        namespace,
        keys,
        level,
        shard,
        token,
        staleness_ms,
        deadline_ms,
        refuse_forwarding,
        earlier_tokens,
        site,
    } = request;
    (*shard, *token, *refuse_forwarding) = (None, None, false);
    (*level, *staleness_ms, *deadline_ms) = (0, 0, 0);
    clear_name(namespace);
    clear_name(site);
    clear_list(keys);
    clear_list(earlier_tokens);
}

#[inline]
fn clear_name(name: &mut String) {
    match name.capacity() > NAME_BYTES_MAX {
        true => *name = String::new(),
        false => name.clear(),
    }
}

#[inline]
fn clear_list<T>(list: &mut Vec<T>) {
    if list.capacity() > ELEMENTS_KEPT {
        *list = Vec::new();
    } else if !list.is_empty() {
        list.clear();
    }
}

// The keys of fields, by wire type and field number.
const INT_1: u8 = varint_key(1);
const INT_2: u8 = varint_key(2);
const INT_3: u8 = varint_key(3);
const INT_4: u8 = varint_key(4);
const INT_6: u8 = varint_key(6);
const INT_7: u8 = varint_key(7);
const INT_8: u8 = varint_key(8);
const INT_9: u8 = varint_key(9);
const LEN_1: u8 = bytes_key(1);
const LEN_2: u8 = bytes_key(2);
const LEN_3: u8 = bytes_key(3);
const LEN_4: u8 = bytes_key(4);
const LEN_5: u8 = bytes_key(5);
const LEN_9: u8 = bytes_key(9);
const LEN_10: u8 = bytes_key(10);
const LEN_11: u8 = bytes_key(11);
const LEN_14: u8 = bytes_key(14);
const LEN_15: u8 = bytes_key(15);

fn decode_item(mut fields: Fields, message: &Bytes, item: &mut v1::StreamItem) -> Option<()> {
    let mut has_kind = false;
    while let Some(key) = fields.byte() {
        match key {
            INT_1 => item.tag = fields.varint()?,
            LEN_2 if !has_kind => {
                if !matches!(item.kind, Some(Kind::Execute(_))) {
                    item.kind = Some(Kind::Execute(Default::default()));
                }
                if let Some(Kind::Execute(request)) = &mut item.kind {
                    decode_execute(fields.nested()?, message, request)?;
                }
                has_kind = true;
            }
            LEN_3 if !has_kind => {
                if !matches!(item.kind, Some(Kind::Read(_))) {
                    item.kind = Some(Kind::Read(Default::default()));
                }
                if let Some(Kind::Read(request)) = &mut item.kind {
                    decode_read(fields.nested()?, message, request)?;
                }
                has_kind = true;
            }
            _ => return None,
        }
    }
    has_kind.then_some(())
}

fn decode_execute(
    mut fields: Fields,
    message: &Bytes,
    request: &mut v1::ExecuteRequest,
) -> Option<()> {
    while let Some(key) = fields.byte() {
        match key {
            LEN_1 if request.request_id.is_none() => {
                request.request_id = Some(decode_request_id(fields.nested()?, message)?);
            }
            LEN_2 => fields.name(&mut request.namespace)?,
            INT_3 => request.shard = Some(fields.varint()? as u32),
            LEN_4 => request.ops.push(decode_op(fields.nested()?, message)?),
            LEN_5 => request
                .preconditions
                .push(fields.nested()?.by_prost(message)?),
            INT_6 => request.copies = fields.varint()? as u32,
            INT_7 => request.deadline_ms = fields.varint()? as u32,
            INT_8 => request.answered_upto = fields.varint()?,
            INT_9 => request.refuse_forwarding = fields.varint()? != 0,
            LEN_11 => fields.name(&mut request.site)?,
            LEN_14 if request.call.is_none() => {
                request.call = Some(fields.nested()?.by_prost(message)?)
            }
            LEN_15 => request.idempotency_key = message.slice_ref(fields.bytes()?),
            _ => return None,
        }
    }
    Some(())
}

#[inline]
fn decode_request_id(mut fields: Fields, message: &Bytes) -> Option<v1::RequestId> {
    let (mut client_id, mut sequence) = (&[][..], 0);
    while let Some(key) = fields.byte() {
        match key {
            LEN_1 => client_id = fields.bytes()?,
            INT_2 => sequence = fields.varint()?,
            _ => return None,
        }
    }
    let client_id = message.slice_ref(client_id);
    Some(v1::RequestId {
        client_id,
        sequence,
    })
}

#[inline]
fn decode_op(fields: Fields, message: &Bytes) -> Option<v1::Op> {
    let Some((key, value)) = as_put(fields) else {
        return fields.by_prost(message);
    };
    let (key, value) = (message.slice_ref(key), message.slice_ref(value));
    let kind = Some(op::Kind::Put(op::Put { key, value }));
    Some(v1::Op { kind })
}

/// Returns the key and the value if the operation is a put.
#[inline]
fn as_put(mut op: Fields<'_>) -> Option<(&[u8], &[u8])> {
    op.byte().filter(|key| *key == LEN_1)?;
    let mut put = op.nested()?;
    let (mut key, mut value) = (&[][..], &[][..]);
    while let Some(field) = put.byte() {
        match field {
            LEN_1 => key = put.bytes()?,
            LEN_2 => value = put.bytes()?,
            _ => return None,
        }
    }
    op.0.is_empty().then_some((key, value))
}

fn decode_read(mut fields: Fields, message: &Bytes, request: &mut v1::ReadRequest) -> Option<()> {
    while let Some(key) = fields.byte() {
        match key {
            LEN_1 => fields.name(&mut request.namespace)?,
            LEN_2 => request.keys.push(message.slice_ref(fields.bytes()?)),
            INT_3 => request.level = fields.varint()? as i32,
            INT_4 => request.shard = Some(fields.varint()? as u32),
            LEN_5 if request.token.is_none() => request.token = Some(fields.pair()?),
            INT_6 => request.staleness_ms = fields.varint()? as u32,
            INT_7 => request.deadline_ms = fields.varint()? as u32,
            INT_8 => request.refuse_forwarding = fields.varint()? != 0,
            LEN_9 => request.earlier_tokens.push(fields.pair()?),
            LEN_10 => fields.name(&mut request.site)?,
            _ => return None,
        }
    }
    Some(())
}

/// The unread fields of a message.
#[derive(Clone, Copy)]
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[inline(always)]
    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    #[inline(always)]
    fn varint(&mut self) -> Option<u64> {
        let first = self.byte()?;
        if first < 0x80 {
            return Some(u64::from(first));
        }
        let (mut value, mut shift) = (u64::from(first & 0x7f), 7);
        loop {
            let byte = self.byte()?;
            // The tenth byte has room for a single bit.
            if shift == 63 && byte > 1 {
                return None;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
            shift += 7;
        }
    }

    #[inline(always)]
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    #[inline(always)]
    fn nested(&mut self) -> Option<Fields<'a>> {
        self.bytes().map(Fields)
    }

    #[inline(always)]
    fn name(&mut self, into: &mut String) -> Option<()> {
        into.clear();
        into.push_str(str::from_utf8(self.bytes()?).ok()?);
        Some(())
    }

    fn pair(&mut self) -> Option<v1::Pair> {
        let (mut fields, mut pair) = (self.nested()?, v1::Pair::default());
        while let Some(key) = fields.byte() {
            match key {
                INT_1 => pair.epoch = fields.varint()?,
                INT_2 => pair.version = fields.varint()?,
                _ => return None,
            }
        }
        Some(pair)
    }

    /// Decodes all fields with the generated code.
    #[inline(never)]
    fn by_prost<M: Message + Default>(self, message: &Bytes) -> Option<M> {
        M::decode(message.slice_ref(self.0)).ok()
    }
}
