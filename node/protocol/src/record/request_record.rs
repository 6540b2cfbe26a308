//! The record of a client's request: its operations and preconditions, its outcome, and its changes.
//!
//! # Stored form
//!
//! A record's *kind* is the tag of its body's type. A request has kind 1, with the fields below. The modules
//! [`crate::request`], [`crate::outcome`] and [`super::change`] document how these fields are encoded.
//!
//! | field | form |
//! |---|---|
//! | request id | request id |
//! | fingerprint | u64: XXH3-64 of the namespace id (u64), operations and preconditions in their stored forms |
//! | operations | list |
//! | preconditions | list |
//! | outcome | outcome |
//! | changes | list of object changes, in the order of the keys, one for each object that was read, tested or written |
//!
//! Kind 5 is a request that a failover orphaned (left on the old primary only), logged again at a new position. It is
//! either reapplied, or holds only its failed outcome. A *branch* is one line of history of the log. A failover
//! abandons the branch that holds the orphans.
//!
//! | field | form |
//! |---|---|
//! | earlier | non-empty list of the request's earlier log positions, on abandoned branches, oldest first |
//! | | then the fields of kind 1 |
//!
//! The operations, preconditions, fingerprint and outcome are copied from the request's original record. The last
//! writers and old values in the changes describe the objects as they are on the current branch. If the outcome is a
//! failure, the changes are those of the original record, without their components.
//!
//! Kind 7, from feature level 12 on, is an orphan that was *merged*: applied to objects that had changed since it ran.
//! Its outcome is still the response that the client got, and its changes are those on the current branch. A record
//! that logs a merged record again has kind 7 too.
//!
//! | field | form |
//! |---|---|
//! | | the fields of kind 5 |
//! | merged | outcome: the results of the operations on this branch |

use super::change::{Change, ObjectChange};
use super::conflict::is_reserved;
use super::entry::{Format, KIND_MERGED, KIND_REAPPLIED, KIND_REQUEST, LogEntry, StoredBody};
use super::operation_values::OperationValues;
use super::slot_form;
use crate::codec::{Malformed, Put, Reader};
use crate::outcome::Outcome;
use crate::request::{INTERNAL, Op, Precondition, decode_content, encode_content};
use crate::transaction::RecordRole;
use bytes::BufMut;
use understudy_proto::{LogPosition, RequestId};

/// A record that is known to be a request's.
pub type RequestRecord = LogEntry<RequestBody>;

impl RequestRecord {
    /// Returns the record with the position at which its request ran, as a conflict stores it.
    pub(crate) fn into_original(mut self) -> RequestRecord {
        if let Some(first) = self.body.earlier.first() {
            self.position = *first;
            self.body.earlier.clear();
            self.body.merged = None;
        }
        self
    }
}

/// A client's request and the result of running it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestBody {
    pub id: RequestId,
    pub fingerprint: u64,
    pub ops: Vec<Op>,
    pub preconditions: Vec<Precondition>,
    pub outcome: Outcome,
    /// One for each object that was read, tested or written, in the order of their keys.
    pub changes: Vec<ObjectChange>,
    /// The positions at which the same effect was logged on abandoned branches, oldest first. Empty if the request
    /// first ran in this record.
    pub earlier: Vec<LogPosition>,
    /// The results on this branch, if the request was merged into changed objects. `earlier` is then not empty.
    pub merged: Option<Outcome>,
}

impl RequestBody {
    /// Returns the position at which the request first ran, given the position of this record.
    pub fn ran_at(&self, position: LogPosition) -> LogPosition {
        self.earlier.first().copied().unwrap_or(position)
    }

    pub fn role(&self) -> RecordRole {
        RecordRole::of(&self.preconditions)
    }

    /// Whether the record is one shard's part of a transaction across shards: a decision or a finish record.
    pub fn is_part(&self) -> bool {
        self.role() != RecordRole::Whole
    }

    /// For a finish record, returns the position of the intent that it applies.
    pub fn finished_intent(&self) -> Option<LogPosition> {
        match self.role() {
            RecordRole::Finish { intent, .. } => Some(intent),
            _ => None,
        }
    }

    /// An internal request has no dedup entry. Nor does a finish record whose request id was not new in its shard.
    pub fn has_dedup_entry(&self) -> bool {
        self.id.client != INTERNAL
            && !matches!(
                self.role(),
                RecordRole::Finish {
                    has_entry: false,
                    ..
                }
            )
    }

    /// Turns a part of a transaction into an ordinary request, as a conflict stores it.
    pub fn keep_only_part(&mut self) {
        self.ops.retain(|op| !is_reserved(op.key()));
        self.preconditions.retain(|it| !is_reserved(it.key()));
        self.changes.retain(|change| !is_reserved(&change.key));
    }

    pub fn change(&self, key: &[u8]) -> Option<&ObjectChange> {
        let at = self.changes.binary_search_by(|it| it.key[..].cmp(key));
        at.ok().map(|at| &self.changes[at])
    }

    /// Returns the approximate size of the encoded record.
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 256;
        let components = self.changes.iter().flat_map(|change| &change.components);
        let old = components.map(|component| match &component.change {
            Change::Set {
                old: Some((value, _)),
                ..
            } => component.name.len() + value.size(),
            _ => component.name.len(),
        });
        let ops = self.ops.iter().map(Op::size);
        let merged = self.merged.as_ref().map_or(0, Outcome::size);
        OVERHEAD + old.chain(ops).sum::<usize>() + self.outcome.size() + merged
    }
}

impl StoredBody for RequestBody {
    fn kind(&self) -> u8 {
        match self.earlier.is_empty() {
            true => KIND_REQUEST,
            false if self.merged.is_some() => KIND_MERGED,
            false => KIND_REAPPLIED,
        }
    }

    fn capacity(&self) -> usize {
        // `size` allows for the key and the last writer of one change.
        let further = self
            .changes
            .iter()
            .skip(1)
            .map(|change| change.key.len() + 64);
        self.size() + further.sum::<usize>()
    }

    fn encode(&self, format: Format, out: &mut Vec<u8>) {
        if (format, self.kind()) == (Format::Slots, KIND_REQUEST) {
            return slot_form::encode(self, out);
        }
        if !self.earlier.is_empty() {
            out.put_varint(self.earlier.len() as u64);
            for position in &self.earlier {
                out.put_log_position(*position);
            }
        }
        out.put_request_id(self.id);
        out.put_u64(self.fingerprint);
        encode_content(&self.ops, &self.preconditions, out);
        self.outcome.encode(out);
        out.put_varint(self.changes.len() as u64);
        let values = values_of(&self.ops, format);
        for change in &self.changes {
            change.encode(&values, out);
        }
        if let Some(merged) = &self.merged {
            assert!(
                !self.earlier.is_empty(),
                "a merged request has an earlier position"
            );
            merged.encode(out);
        }
    }

    fn decode(kind: u8, format: Format, reader: &mut Reader) -> Result<RequestBody, Malformed> {
        let earlier = match kind {
            KIND_REQUEST if format == Format::Slots => return slot_form::decode(reader),
            KIND_REQUEST => Vec::new(),
            KIND_REAPPLIED | KIND_MERGED => decode_earlier(reader)?,
            _ => return Err(Malformed("record of an unknown kind")),
        };
        let id = reader.request_id()?;
        let fingerprint = reader.u64()?;
        let (ops, preconditions) = decode_content(reader)?;
        let outcome = Outcome::decode(reader)?;
        let values = values_of(&ops, format);
        let changes = reader.list(|reader| ObjectChange::decode(&values, reader))?;
        let merged = (kind == KIND_MERGED).then(|| Outcome::decode(reader));
        Ok(RequestBody {
            id,
            fingerprint,
            ops,
            preconditions,
            outcome,
            changes,
            earlier,
            merged: merged.transpose()?,
        })
    }
}

/// Returns the operations' values that an encoded change may refer to instead of repeating them. In
/// `Whole`, each change contains its own new value, so the result is empty.
fn values_of(ops: &[Op], format: Format) -> OperationValues<'_> {
    OperationValues::new(match format {
        Format::Whole => &[],
        Format::Short | Format::Slots => ops,
    })
}

fn decode_earlier(reader: &mut Reader) -> Result<Vec<LogPosition>, Malformed> {
    let earlier = reader.list(Reader::log_position)?;
    match earlier.is_empty() {
        true => Err(Malformed("reapplied record without an earlier position")),
        false => Ok(earlier),
    }
}
