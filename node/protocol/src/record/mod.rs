//! Records: the entries of a shard's log, and their stored forms. The head of each file here has the bytes.
//!
//! A record is serialised once, by the primary, and stored and sent as it is. It carries everything needed to apply it,
//! to undo it, and to judge later whether it may be applied again. Each bears the running checksum of the one before, so
//! that the checksum of a record covers the whole log up to it.
//!
//! | stored form of | stands in |
//! |---|---|
//! | numbers, lists, log positions | [`crate::codec`] |
//! | frame, head, an epoch start | `entry.rs` |
//! | a request, also one that is recorded again | `request_record.rs` |
//! | its operations, outcome, changes | [`crate::request`], [`crate::outcome`], [`change`] |
//! | what is forgotten | [`expiry`] |
//! | conflicts and discarded requests | [`conflict`] |
//! | subscribers and updates that wait for consent | [`crate::consent`] |
//! | what is stored beside the log | [`crate::store`] |
//!
//! `tests/record_format.rs` pins the bytes. A change of any byte needs a new format number, and a reader for the old one.

mod abridge;
pub mod change;
pub mod conflict;
mod entry;
pub mod expiry;
pub(crate) mod operation_values;
mod request_record;
pub mod sent;

pub use entry::{EncodedRecord, Format, LogEntry};
pub use request_record::{RequestBody, RequestRecord};

use crate::codec::{Malformed, Reader};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::request::{OWN, Op};
use change::ObjectChange;
use conflict::{ConflictBody, id_of_unreadable};
use entry::{KIND_CONFLICT, KIND_DISCARDED, KIND_EPOCH_START, KIND_EXPIRY, StoredBody};
use expiry::{Entries, ExpiryBody};
use understudy_proto::{LogPosition, RequestId};

/// One entry of a shard's log, whatever it is about.
pub type Record = LogEntry<Body>;

/// What a record is about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// A client's request, its outcome and what it changed.
    Request(Box<RequestBody>),
    /// The first record of an epoch. It changes no object.
    EpochStart,
    /// A request that a failover cut off and that is not applied again.
    Conflict(Box<ConflictBody>),
    /// Dedup entries that all copies forget at this version. It changes no object.
    Expiry(Box<ExpiryBody>),
}

impl Record {
    /// The dedup entry of the request that the record is about.
    pub fn dedup(&self) -> Option<(RequestId, DedupEntry)> {
        match &self.body {
            Body::Request(body) if body.id.client == OWN => None,
            Body::Request(body) => Some((
                body.id,
                DedupEntry {
                    pair: self.pair,
                    fingerprint: body.fingerprint,
                    outcome: body.outcome.clone(),
                    conflicts: Vec::new(),
                },
            )),
            Body::Conflict(body) => Some((body.id, body.entry(self.pair))),
            Body::EpochStart | Body::Expiry(_) => None,
        }
    }

    /// What the record makes of the dedup entries.
    pub fn dedup_after(&self) -> impl Iterator<Item = (RequestId, Option<DedupEntry>)> + use<> {
        let expired = match &self.body {
            Body::Expiry(body) => body.after(),
            _ => Entries::new(),
        };
        let request = self.dedup().map(|(id, entry)| (id, Some(entry)));
        request.into_iter().chain(expired)
    }

    /// What its undo makes of them.
    pub fn dedup_before(&self) -> Entries {
        match &self.body {
            Body::Request(body) if body.id.client == OWN => Entries::new(),
            Body::Request(body) => vec![(body.id, None)],
            Body::Conflict(body) => vec![(body.id, body.replaced.clone())],
            Body::Expiry(body) => body.before(),
            Body::EpochStart => Entries::new(),
        }
    }

    /// An object as the record found it, where it tells all of that: the object was absent, or the one operation replaced or deleted
    /// it whole. Nobody has to look the old object up then. `None`: it does not tell.
    pub fn found(&self, change: &ObjectChange) -> Option<Option<Object>> {
        let Some(last) = change.before else {
            return Some(None);
        };
        match &self.body {
            // What was recorded again may have found more than it tells.
            Body::Request(body) if body.earlier.is_empty() => match &body.ops[..] {
                [Op::Put { .. } | Op::Delete { .. }] => Some(Some(change.replaced(last))),
                _ => None,
            },
            _ => None,
        }
    }

    pub fn changes(&self) -> &[ObjectChange] {
        match &self.body {
            Body::Request(body) => &body.changes,
            Body::Conflict(body) => body.change.as_slice(),
            Body::EpochStart | Body::Expiry(_) => &[],
        }
    }

    pub fn request_id(&self) -> Option<RequestId> {
        match &self.body {
            Body::Request(body) => Some(body.id),
            Body::Conflict(body) => Some(body.id),
            Body::EpochStart | Body::Expiry(_) => None,
        }
    }

    /// Whether a failover that cuts the record off undoes it for good: nobody asked for it.
    pub fn is_own(&self) -> bool {
        match &self.body {
            Body::EpochStart | Body::Expiry(_) => true,
            Body::Request(body) => body.id.client == OWN,
            Body::Conflict(_) => false,
        }
    }

    /// Of a conflict of no request, which stands for records that were lost: the one before the first of them.
    pub fn before_lost(&self) -> Option<LogPosition> {
        let Body::Conflict(body) = &self.body else {
            return None;
        };
        let cut_off = &body.conflict.cut_off;
        (body.id == id_of_unreadable(cut_off.pair)).then_some(cut_off.previous)
    }

    pub fn is_epoch_start(&self) -> bool {
        matches!(self.body, Body::EpochStart)
    }

    /// `None`: it is no request's.
    pub fn into_request(self) -> Option<RequestRecord> {
        let Body::Request(body) = self.body else {
            return None;
        };
        Some(LogEntry {
            format: self.format,
            shard: self.shard,
            pair: self.pair,
            previous: self.previous,
            previous_epoch_start: self.previous_epoch_start,
            previous_checksum: self.previous_checksum,
            time_ms: self.time_ms,
            body: *body,
        })
    }
}

impl StoredBody for Body {
    fn kind(&self) -> u8 {
        match self {
            Body::Request(body) => body.kind(),
            Body::EpochStart => KIND_EPOCH_START,
            Body::Conflict(body) if body.change.is_none() => KIND_DISCARDED,
            Body::Conflict(_) => KIND_CONFLICT,
            Body::Expiry(_) => KIND_EXPIRY,
        }
    }

    fn capacity(&self) -> usize {
        match self {
            Body::Request(body) => body.capacity(),
            _ => 512,
        }
    }

    fn encode(&self, format: Format, out: &mut Vec<u8>) {
        match self {
            Body::Request(body) => body.encode(format, out),
            Body::Conflict(body) => body.encode(out),
            Body::Expiry(body) => body.encode(out),
            Body::EpochStart => {}
        }
    }

    fn decode(kind: u8, format: Format, reader: &mut Reader) -> Result<Body, Malformed> {
        Ok(match kind {
            KIND_EPOCH_START => Body::EpochStart,
            KIND_CONFLICT | KIND_DISCARDED => {
                let discarded = kind == KIND_DISCARDED;
                Body::Conflict(Box::new(ConflictBody::decode(reader, discarded)?))
            }
            KIND_EXPIRY => Body::Expiry(Box::new(ExpiryBody::decode(reader)?)),
            _ => Body::Request(Box::new(RequestBody::decode(kind, format, reader)?)),
        })
    }
}
