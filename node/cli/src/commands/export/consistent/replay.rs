//! Collects the history of each key in any order of the keys, and folds it into the key's final object.
//!
//! A history is a sequence of *steps*: the copied object, and records that name only this key. A record has either a
//! logged change, or the operations of an intent. Each step is stored with the id of the copy that it belongs to.

use super::sorter::{Merge, Sorter};
use super::{CommandError, data_error, disk_error};
use bytes::{Buf, Bytes};
use std::collections::HashSet;
use understudy_proto::{LogPosition, RequestId, ShardId};
use understudy_protocol::codec::Malformed;
use understudy_protocol::evaluate::evaluate;
use understudy_protocol::object::Object;
use understudy_protocol::outcome::Outcome;
use understudy_protocol::record::change::ObjectChange;
use understudy_protocol::record::{Format, RequestRecord};
use understudy_protocol::request::{Op, Request, internal_request};
use understudy_protocol::transaction::unevaluated;

/// Identifies one attempt to copy a shard.
pub type CopyId = u32;

/// The kinds of steps. An object sorts first, because its changes may arrive before it.
const OBJECT: u8 = 0;
const RECORD: u8 = 1;

#[derive(Default)]
pub struct Histories(Sorter);

impl Histories {
    pub fn add_object(
        &mut self,
        copy: CopyId,
        key: &[u8],
        encoded: &[u8],
    ) -> Result<(), CommandError> {
        self.add(copy, key, OBJECT, encoded)
    }

    /// The changes of one key must be added in the order of the log.
    pub fn add_change(
        &mut self,
        copy: CopyId,
        (position, id): (LogPosition, RequestId),
        change: &ObjectChange,
    ) -> Result<(), CommandError> {
        let mut record = record_of(position, id, Vec::new());
        record.body.changes.push(change.clone());
        self.add(copy, &change.key, RECORD, &record.encode().bytes)
    }

    /// Adds all operations of an intent on one key, after the key's changes.
    pub fn add_ops(
        &mut self,
        copy: CopyId,
        (position, id): (LogPosition, RequestId),
        ops: &[Op],
    ) -> Result<(), CommandError> {
        let record = record_of(position, id, ops.to_vec());
        self.add(copy, ops[0].key(), RECORD, &record.encode().bytes)
    }

    fn add(&mut self, copy: CopyId, key: &[u8], kind: u8, step: &[u8]) -> Result<(), CommandError> {
        let value = [&copy.to_be_bytes(), step].concat();
        self.0.push((key.to_vec(), kind), value).map_err(disk_error)
    }

    /// Ignores the steps of all but these copies.
    pub fn replay(self, copies: HashSet<CopyId>) -> Result<Objects, CommandError> {
        let steps = self.0.finish().map_err(disk_error)?;
        Ok(Objects { steps, copies })
    }
}

fn request_of(id: RequestId, ops: Vec<Op>) -> Request {
    Request {
        id,
        ..internal_request(LogPosition::ZERO, ops)
    }
}

fn record_of(position: LogPosition, id: RequestId, ops: Vec<Op>) -> RequestRecord {
    RequestRecord {
        format: Format::Whole,
        shard: ShardId::ZERO,
        position,
        previous: LogPosition::ZERO,
        previous_epoch_start: LogPosition::ZERO,
        previous_checksum: 0,
        time_ms: 0,
        body: unevaluated(request_of(id, ops)),
    }
}

/// The final objects, in key order.
pub struct Objects {
    steps: Merge,
    copies: HashSet<CopyId>,
}

impl Objects {
    pub fn next_object(&mut self) -> Result<Option<(Bytes, Object)>, CommandError> {
        let mut object = None;
        while let Some(entry) = self.steps.next() {
            let ((key, kind), step) = entry.map_err(disk_error)?;
            let mut step = Bytes::from(step);
            if self.copies.contains(&step.get_u32()) {
                let next = match kind {
                    OBJECT => Object::decode(step).map(Some),
                    _ => apply(&key, object, &step),
                };
                object = next.map_err(data_error)?;
            }
            if object.is_some() && self.steps.next_key() != Some(&key) {
                return Ok(object.map(|object| (key.into(), object)));
            }
        }
        Ok(None)
    }
}

fn apply(key: &[u8], object: Option<Object>, record: &Bytes) -> Result<Option<Object>, Malformed> {
    let (RequestRecord { position, body, .. }, _) = RequestRecord::decode(record)?;
    if let Some(change) = body.changes.first() {
        let changed = change.apply(object, position, body.id);
        return changed.map_err(|_| Malformed("an object does not match the log"));
    }
    // The other keys are entries of the index of expiry times.
    let lookup = |it: &Bytes| Ok::<_, Malformed>(object.as_ref().filter(|_| it == key).cloned());
    let evaluated = evaluate(&request_of(body.id, body.ops), position, lookup)?;
    if !matches!(evaluated.outcome, Outcome::Applied(_)) {
        return Err(Malformed("a part of a committed transaction fails"));
    }
    let written = evaluated
        .written
        .after
        .into_iter()
        .find(|(it, _)| it == key);
    let mut after = written.map_or(object, |(_, after)| after);
    // The position of the finish record is unknown, and the intent's would be wrong.
    if let Some(Object { last, components }) = &mut after {
        let all = components.iter_mut().map(|it| &mut it.pair);
        for pair in all.chain([&mut last.pair]).filter(|it| **it == position) {
            *pair = LogPosition::ZERO;
        }
    }
    Ok(after)
}
