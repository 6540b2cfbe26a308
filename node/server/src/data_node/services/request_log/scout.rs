//! Waits for records that touch keys with a given prefix. One task per shard, the [scout](crate::data_node::watch_readers),
//! scans the log for all such waiters.

use super::records::{IDLE_POLL, RecordReader};
use crate::data_node::node::Node;
use crate::data_node::watch_readers::{RecordKeys, Scout, Waiter, size_of_keys};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::timeout;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, ShardId, Version, v1};
use understudy_protocol::record::EncodedRecord;
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// Waits until a record touches a key with the prefix, and skips the records before it. Times out after a second, or
/// later if there are many waiters.
pub(super) async fn until_touched(
    reader: &mut RecordReader,
    prefix: &Bytes,
) -> Result<(), Failure> {
    let Some(at) = reader.last().filter(|_| !prefix.is_empty()) else {
        return reader.wait_for_change().await;
    };
    let waiter = Waiter::new(prefix.clone());
    let scout = add_waiter(reader.node(), reader.shard(), at, &waiter);
    let _ = timeout(scout.scaled_timeout(IDLE_POLL), waiter.until_woken()).await;
    let skippable = scout.skippable(at);
    reader.skip_to(waiter.take_woken().pop().map_or(skippable, |(_, to)| to));
    Ok(())
}

/// Makes the waiter wait for a matching record after `at`, and starts the shard's scout if necessary. The scout also wakes
/// the waiter if this node is no longer the primary.
pub(crate) fn add_waiter(
    node: &Arc<Node>,
    shard: ShardId,
    at: LogPosition,
    waiter: &Waiter,
) -> Arc<Scout> {
    let compares_keys = waiter.has_prefix();
    let (scout, is_new) = node.scouts.get_or_create(shard, compares_keys, at);
    scout.add_waiter(at, waiter);
    if is_new {
        tokio::spawn(run(node.clone(), shard, compares_keys, scout.clone()));
    }
    scout
}

async fn run(node: Arc<Node>, shard: ShardId, compares_keys: bool, scout: Arc<Scout>) {
    // The error can be ignored, because each waiter's own reader will run into it.
    let _ = scan_log(&node, shard, compares_keys, &scout).await;
    node.scouts.on_ended(shard, compares_keys, &scout);
}

/// Scans the log for as long as the scout has users.
async fn scan_log(
    node: &Arc<Node>,
    shard: ShardId,
    compares_keys: bool,
    scout: &Scout,
) -> Result<(), Failure> {
    let from = Some(scout.through());
    let mut reader = RecordReader::open(node.clone(), shard, from, Version::ZERO).await?;
    while scout.check_used() {
        if compares_keys {
            let records = reader.next_summaries(|record| {
                let keys = keys_of(&record);
                let bytes = keys.as_ref().map_or(0, |(_, keys)| size_of_keys(keys));
                (keys, bytes)
            });
            let records = records.await?;
            if !records.is_empty() {
                scout.on_records(records.into_iter().collect::<Result<_, _>>()?);
                continue;
            }
        } else {
            scout.on_log_end(reader.skip_to_end().await?);
        }
        reader.wait_for_change().await?;
    }
    Ok(())
}

fn keys_of(encoded: &EncodedRecord) -> Result<RecordKeys, Failure> {
    let record = log_record(encoded)
        .map_err(|error| Failure::no(Reason::StorageCorrupt, error.to_string()))?;
    // A decoded key is a slice of its record, and would keep the record's values in memory.
    let keys = BTreeSet::from_iter(touched_keys(&record)).into_iter();
    let keys = keys.map(|key| Bytes::copy_from_slice(key));
    Ok((encoded.position, keys.collect()))
}

/// Returns the keys that the request named, tested or changed. A key may occur more than once.
pub(super) fn touched_keys(record: &v1::LogRecord) -> impl Iterator<Item = &Bytes> {
    let named = record.ops.iter().filter_map(wire::key_of);
    let tested = record.preconditions.iter().map(|tested| &tested.key);
    let changed = record.changes.iter().map(|change| &change.key);
    named.chain(tested).chain(changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_protocol::testing::History;

    #[test]
    fn the_keys_of_a_record_do_not_keep_it_in_memory() {
        let mut history = History::new(ShardId(1));
        history.start_epoch();
        history.put("key", vec![0; 10_000]);
        let record = history.records.last().unwrap();
        let (_, keys) = keys_of(record).unwrap();
        assert_eq!(keys[..], ["key"]);
        assert!(!record.bytes.as_ptr_range().contains(&keys[0].as_ptr()));
    }
}
