//! Approximate sizes of the replicas' messages on the wire and of their batches on disk.

use crate::world::Volume;
use understudy_protocol::object::Object;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::{Batch, StoreChange};

/// The size of a message without objects, and the overhead of each component.
const SMALL_BYTES: usize = 60;

pub fn size_of(message: &Message) -> u64 {
    let contents: usize = match message {
        Message::Records(records) => records.records.iter().map(SentRecord::size).sum(),
        Message::CopyChunk(chunk) => {
            let objects = chunk.objects.iter();
            objects.map(|(_, object)| size_of_object(object)).sum()
        }
        Message::Delta(chunk) => {
            let objects = chunk.objects.iter();
            let objects = objects.filter_map(|(_, object)| object.as_ref());
            objects.map(size_of_object).sum()
        }
        Message::Transaction(message) => return message.size() as u64,
        _ => 0,
    };
    (SMALL_BYTES + contents) as u64
}

/// Returns how much a batch writes. In `in_sync` mode, objects and outcomes come in a later batch than their records.
pub fn volume_of(batch: &Batch, in_sync: bool) -> Volume {
    let mut volume = Volume {
        updates: 0,
        rows: 0,
        bytes: 0,
    };
    for change in batch.expanded().iter() {
        match change {
            StoreChange::AppendRecord { record, .. } => {
                volume.updates += 1;
                // An `in_sync` replica reads the record again after the commit, to apply it.
                volume.rows += 1 + u64::from(in_sync);
                volume.bytes += record.bytes.len() as u64;
            }
            StoreChange::PutObject { .. } => volume.rows += Volume::ROWS_PER_OBJECT,
            _ => {}
        }
    }
    volume
}

fn size_of_object(object: &Object) -> usize {
    let components = object.components.iter();
    components.map(|each| SMALL_BYTES + each.value.size()).sum()
}
