//! Records: the entries of a shard's log, and their encodings. Each file's header documents its bytes.
//!
//! The primary encodes a record once, and it is stored and sent unchanged. It has everything needed to apply it, to
//! undo it, and to decide later whether it can be reapplied. Each record contains its predecessor's running checksum,
//! so its own checksum covers the whole log up to it. An *orphan* is a record that a failover left on the old primary
//! only.
//!
//! | encoding of | documented in |
//! |---|---|
//! | numbers, lists, log positions | [`crate::codec`] |
//! | frame, header, an epoch start | `entry.rs` |
//! | a request, also a reapplied one | `request_record.rs` |
//! | a request that writes an intent or a decision | `slot_form.rs` |
//! | a plain put, read without decoding | `plain_put.rs` |
//! | its operations, outcome, changes | [`crate::request`], [`crate::outcome`], [`change`] |
//! | the expiry of dedup entries | [`expiry`] |
//! | conflicts and discarded requests | [`conflict`] |
//! | subscribers and updates that wait for consent | [`crate::consent`] |
//! | transactions across shards | [`crate::transaction`] |
//! | expiry times and their index | [`crate::ttl`] |
//! | the data that is stored beside the log | [`crate::store`] |
//!
//! `tests/record_format/mod.rs` pins the bytes. A change of any byte needs a new format number, and a reader for the old
//! one.

mod abridge;
pub mod change;
pub mod conflict;
mod entry;
pub mod expiry;
mod old_objects;
pub(crate) mod operation_values;
mod plain_put;
pub mod replication_format;
mod request_record;
mod slot_form;

pub use entry::{EncodedRecord, Format, LogEntry};
pub use old_objects::OldObjects;
pub use plain_put::{PlainPut, PutView};
pub use request_record::{RequestBody, RequestRecord};

use crate::codec::{Malformed, Reader};
use crate::dedup::{DedupEntry, Fate};
use crate::request::INTERNAL;
use change::ObjectChange;
use conflict::{ConflictBody, id_of_unreadable, is_reserved};
use entry::{KIND_CONFLICT, KIND_DISCARDED, KIND_EPOCH_START, KIND_EXPIRY, StoredBody};
use expiry::{Entries, ExpiryBody};
use understudy_proto::{LogPosition, RequestId};

/// One entry of a shard's log, of any kind.
pub type Record = LogEntry<Body>;

/// The kind-specific content of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// A client's request, with its outcome and changes.
    Request(Box<RequestBody>),
    /// The first record of an epoch. It changes no object.
    EpochStart,
    /// An orphaned request that is not reapplied.
    Conflict(Box<ConflictBody>),
    /// The dedup entries that all replicas remove at this version. It changes no object.
    Expiry(Box<ExpiryBody>),
}

impl Record {
    /// Returns the dedup entry of the record's request.
    pub fn dedup(&self) -> Option<(RequestId, DedupEntry)> {
        match &self.body {
            Body::Request(body) if !body.has_dedup_entry() => None,
            Body::Request(body) if body.finished_intent().is_some() => Some((
                body.id,
                DedupEntry::of_part(self.position, body.fingerprint),
            )),
            Body::Request(body) => Some((
                body.id,
                DedupEntry {
                    position: self.position,
                    fingerprint: body.fingerprint,
                    outcome: body.outcome.clone(),
                    conflicts: Vec::new(),
                    fate: Fate::InEffect,
                },
            )),
            Body::Conflict(body) => Some((body.id, body.entry(self.position))),
            Body::EpochStart | Body::Expiry(_) => None,
        }
    }

    /// Returns the changes that applying the record makes to the dedup entries.
    pub fn dedup_after(&self) -> impl Iterator<Item = (RequestId, Option<DedupEntry>)> + use<> {
        let expired = match &self.body {
            Body::Expiry(body) => body.apply_changes(),
            _ => Entries::new(),
        };
        let request = self.dedup().map(|(id, entry)| (id, Some(entry)));
        request.into_iter().chain(expired)
    }

    /// Returns the changes that undoing the record makes to the dedup entries.
    pub fn dedup_before(&self) -> Entries {
        match &self.body {
            Body::Request(body) if !body.has_dedup_entry() => Entries::new(),
            Body::Request(body) => vec![(body.id, None)],
            Body::Conflict(body) => vec![(body.id, body.replaced.clone())],
            Body::Expiry(body) => body.undo_changes(),
            Body::EpochStart => Entries::new(),
        }
    }

    /// Returns the previous states of objects that follow from the record alone.
    pub fn old_objects(&self) -> OldObjects<'_> {
        OldObjects::of(self)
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

    /// Returns whether the primary logged this record for itself. If a failover orphans it, it is undone and not
    /// resubmitted.
    pub fn is_internal(&self) -> bool {
        match &self.body {
            Body::EpochStart | Body::Expiry(_) => true,
            Body::Request(body) => body.id.client == INTERNAL,
            Body::Conflict(body) => body.is_decision(),
        }
    }

    /// Returns whether the primary logged this record to delete objects whose time to live was over. Its other internal
    /// requests name only reserved keys.
    pub fn is_expiry_of_objects(&self) -> bool {
        let Body::Request(body) = &self.body else {
            return false;
        };
        body.id.client == INTERNAL && body.ops.first().is_some_and(|op| !is_reserved(op.key()))
    }

    /// For a placeholder conflict that marks lost records, returns the position before the first of them.
    pub fn lost_after(&self) -> Option<LogPosition> {
        let Body::Conflict(body) = &self.body else {
            return None;
        };
        let orphan = &body.conflict.orphan;
        (body.id == id_of_unreadable(orphan.position)).then_some(orphan.previous)
    }

    pub fn is_epoch_start(&self) -> bool {
        matches!(self.body, Body::EpochStart)
    }

    /// Returns the record as a request record, or `None` if it is of another kind.
    pub fn into_request(self) -> Option<RequestRecord> {
        let Body::Request(body) = self.body else {
            return None;
        };
        Some(LogEntry {
            format: self.format,
            shard: self.shard,
            position: self.position,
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
