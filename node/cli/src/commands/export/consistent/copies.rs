//! The copies of the shards, and the records that continue them. This module sends no requests.
//!
//! Only the intents and decisions are in memory. Their number is that of the transactions in progress.

use super::replay::{CopyId, Histories, Objects};
use super::{CommandError, data_error};
use crate::backup::{SavedShard, Tail};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{LogPosition, v1};
use understudy_protocol::codec::Malformed;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::record::Record;
use understudy_protocol::record::change::Change;
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::transaction::{Slot, Stored, is_transaction_key};

#[derive(Default)]
pub struct Copies {
    prefix: Bytes,
    histories: Histories,
    /// At most one copy of each shard. Data for a discarded copy is ignored.
    copies: BTreeMap<CopyId, ShardCopy>,
    last_id: CopyId,
}

struct ShardCopy {
    /// The shard, and the last record that was added.
    end: SavedShard,
    /// The content of each slot, with its position. `None` if a record has freed the slot.
    slots: BTreeMap<Slot, Option<(LogPosition, Stored)>>,
}

impl Copies {
    pub fn new(prefix: Bytes) -> Copies {
        Copies {
            prefix,
            ..Copies::default()
        }
    }

    /// Begins a copy whose objects reflect the log up to `end`. Objects and later records may then arrive in any order.
    pub fn begin(&mut self, end: SavedShard) -> CopyId {
        let slots = BTreeMap::new();
        self.last_id += 1;
        self.copies.insert(self.last_id, ShardCopy { end, slots });
        self.last_id
    }

    pub fn discard(&mut self, id: CopyId) {
        self.copies.remove(&id);
    }

    pub fn ends(&self) -> Vec<(CopyId, SavedShard)> {
        let copies = self.copies.iter();
        copies.map(|(id, copy)| (*id, copy.end.clone())).collect()
    }

    pub fn add_objects(
        &mut self,
        id: CopyId,
        objects: Vec<v1::CopiedObject>,
    ) -> Result<(), CommandError> {
        let Some(copy) = self.copies.get_mut(&id) else {
            return Ok(());
        };
        for v1::CopiedObject { key, object } in objects {
            if is_transaction_key(&key) {
                copy.add_slot(&key, &object).map_err(data_error)?;
            } else if is_exported(&self.prefix, &key) {
                self.histories.add_object(id, &key, &object)?;
            }
        }
        Ok(())
    }

    /// Adds the records that `tail` selects.
    pub fn add_records(
        &mut self,
        id: CopyId,
        tail: &mut Tail,
        records: Vec<Bytes>,
    ) -> Result<(), CommandError> {
        let Some(copy) = self.copies.get_mut(&id) else {
            return Ok(());
        };
        let parts = tail.add(&mut copy.end, records).map_err(data_error)?;
        for bytes in parts.iter().flat_map(|part| &part.records) {
            let (record, _) = Record::decode(bytes).map_err(data_error)?;
            let Some(request) = record.request_id() else {
                continue;
            };
            for change in record.changes().iter().filter(|it| it.is_write()) {
                if is_transaction_key(&change.key) {
                    let changed =
                        copy.change_slot(&change.key, record.position, change.component(b""));
                    changed.map_err(data_error)?;
                } else if is_exported(&self.prefix, &change.key) {
                    self.histories
                        .add_change(id, (record.position, request), change)?;
                }
            }
        }
        Ok(())
    }

    /// Applies the intents that a decision names. All shards must be at the cut.
    pub fn into_objects(mut self) -> Result<Objects, CommandError> {
        let ids = self.copies.keys().copied().collect();
        let (mut intents, mut committed) = (BTreeMap::new(), BTreeSet::new());
        for (id, copy) in self.copies {
            for (position, stored) in copy.slots.into_values().flatten() {
                match stored {
                    Stored::Intent(it) => {
                        intents.insert(((copy.end.shard, position), it.attempt), (id, it.part));
                    }
                    Stored::Decision(it) => {
                        committed.extend(it.writers.iter().map(|writer| (*writer, it.attempt)));
                    }
                }
            }
        }
        intents.retain(|intent, _| committed.contains(intent));
        for (((_, position), _), (id, mut part)) in intents {
            part.ops.retain(|op| is_exported(&self.prefix, op.key()));
            part.ops.sort_by(|a, b| a.key().cmp(b.key()));
            for ops in part.ops.chunk_by(|a, b| a.key() == b.key()) {
                self.histories.add_ops(id, (position, part.id), ops)?;
            }
        }
        self.histories.replay(ids)
    }
}

fn is_exported(prefix: &[u8], key: &[u8]) -> bool {
    key.starts_with(prefix) && !is_reserved(key)
}

// Both methods copy the bytes, so that a slot does not keep a whole message in memory.
impl ShardCopy {
    fn add_slot(&mut self, key: &[u8], object: &[u8]) -> Result<(), Malformed> {
        let object = Object::decode(Bytes::copy_from_slice(object))?;
        let content = (object.last.pair, Stored::of_object(&object)?);
        // A record that has changed the slot is newer than the copy.
        self.slots
            .entry(Slot::of_key(key)?)
            .or_insert(Some(content));
        Ok(())
    }

    fn change_slot(
        &mut self,
        key: &[u8],
        position: LogPosition,
        change: Option<&Change>,
    ) -> Result<(), Malformed> {
        let content = match change {
            Some(Change::Set { new: None, .. }) => None,
            Some(Change::Set {
                new: Some(Value::Data(bytes)),
                ..
            }) => Some((position, Stored::decode(Bytes::copy_from_slice(bytes))?)),
            _ => return Err(Malformed("expected an intent or a decision")),
        };
        self.slots.insert(Slot::of_key(key)?, content);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
