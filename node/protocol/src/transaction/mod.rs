//! Transactions across shards: their ids, stored objects and messages. `shard/primary/transactions` runs them, and
//! its header has the argument for their invariants.
//!
//! The shard of a transaction's smallest key is its *coordinator*, and the other shards are *participants*. Each shard's
//! share of the operations and conditions is a *part*. A participant stores its part as an *intent* until it learns the
//! *decision*, which the coordinator stores.
//!
//! # Records
//!
//! All are request records (kind 1), from feature level 16 on. From level 18 on they have a shorter encoding (`record/slot_form.rs`).
//!
//! | record | request id | operations |
//! |---|---|---|
//! | intent | internal | put of the intent |
//! | decision | the client's | the coordinator's part, and a put of the decision if a participant writes |
//! | finish | the client's | a participant's part, and the deletion of its intent |
//! | abort, forgetting | internal | deletions of an intent or of decisions |
//!
//! A decision record has the outcome of the whole transaction, and so does its dedup entry. A finish record has the outcome
//! of its part, and a dedup entry without an outcome. If the request id gained an entry or fell below the floor after the
//! intent, the finish record has no entry. [`RecordRole`] tells these records apart.

mod message;
mod plan;
mod role;
mod route;
mod stored;

pub use message::{Certainty, Commit, Kind, Prepare, Refusal, TransactionMessage, Whole};
pub use plan::{Plan, PlannedPart, check_size};
pub use role::RecordRole;
pub use route::Route;
pub use stored::{Decision, Intent, Slot, Stored};

use crate::codec::{Malformed, Put, Reader};
use crate::outcome::Outcome;
use crate::record::conflict::is_reserved;
use crate::record::{Body, Record, RequestBody};
use crate::request::{Op, Request, decode_content, encode_content};
use bytes::{BufMut, Bytes};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{Epoch, Sequence, ShardId};

/// The prefix of the keys of intents and decisions.
pub const TRANSACTION_PREFIX: &[u8] = &[0xff, 0xff, b'p'];

pub fn is_transaction_key(key: &[u8]) -> bool {
    key.starts_with(TRANSACTION_PREFIX)
}

/// Whether any operation may change an object.
pub fn writes(ops: &[Op]) -> bool {
    ops.iter().any(|op| !matches!(op, Op::Get { .. }))
}

/// Returns a part as the body of a conflict, if its changes are unknown.
pub fn unevaluated(part: Request) -> RequestBody {
    RequestBody {
        id: part.id,
        fingerprint: part.fingerprint,
        ops: part.ops,
        preconditions: part.preconditions,
        outcome: Outcome::Applied(Default::default()),
        changes: Vec::new(),
        earlier: Vec::new(),
        merged: None,
    }
}

/// Returns the intent that a record writes, if the intent would change objects.
pub fn writing_intent(record: &Record) -> Option<Intent> {
    let Body::Request(body) = &record.body else {
        return None;
    };
    match &body.ops[..] {
        [Op::Put { key, value }] if is_transaction_key(key) => {
            match Stored::decode(value.clone()) {
                Ok(Stored::Intent(intent)) if writes(&intent.part.ops) => Some(intent),
                _ => None,
            }
        }
        _ => None,
    }
}

/// The shards of a namespace, which have consecutive ids. They never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    pub first: ShardId,
    pub shards: u32,
}

impl Layout {
    pub fn shard(self, index: u32) -> ShardId {
        ShardId(self.first.0 + u64::from(index))
    }

    pub fn index(self, shard: ShardId) -> u32 {
        (shard.0 - self.first.0) as u32
    }

    /// Whether the keys belong to more than one shard. Reserved keys belong to any shard.
    pub fn spans_shards<'a>(self, keys: impl Iterator<Item = &'a Bytes>) -> bool {
        let mut keys = keys.filter(|key| !is_reserved(key));
        let Some(first) = keys.next() else {
            return false;
        };
        let mut index = None;
        keys.filter(|key| *key != first).any(|key| {
            shard_index(key, self.shards)
                != *index.get_or_insert_with(|| shard_index(first, self.shards))
        })
    }
}

/// Identifies one attempt of a coordinator to run a transaction. An epoch has one primary, so no id is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AttemptId {
    /// The coordinator's index in the namespace. A restore keeps indexes, but may change shard ids.
    pub coordinator: u32,
    pub epoch: Epoch,
    pub number: u64,
}

impl AttemptId {
    fn encode(self, out: &mut Vec<u8>) {
        out.put_varint(self.coordinator.into());
        out.put_varint(self.epoch.0);
        out.put_varint(self.number);
    }

    fn decode(reader: &mut Reader) -> Result<AttemptId, Malformed> {
        Ok(AttemptId {
            coordinator: reader.u32_varint()?,
            epoch: Epoch(reader.varint()?),
            number: reader.varint()?,
        })
    }
}

/// Returns an upper bound on the size of an encoded part, with the fields around it.
fn part_capacity(part: &Request) -> usize {
    96 + part.size() + 24 * (part.ops.len() + part.preconditions.len())
}

fn encode_part(part: &Request, out: &mut Vec<u8>) {
    out.put_request_id(part.id);
    out.put_u64(part.fingerprint);
    encode_content(&part.ops, &part.preconditions, out);
}

fn decode_part(reader: &mut Reader) -> Result<Request, Malformed> {
    let (id, fingerprint) = (reader.request_id()?, reader.u64()?);
    let (ops, preconditions) = decode_content(reader)?;
    Ok(Request {
        id,
        ops,
        preconditions,
        answered_upto: Sequence(0),
        fingerprint,
        call: None,
    })
}
