//! Waits for records that touch keys with a given prefix. One task per shard, the [scout](crate::data_node::scouts),
//! scans the log for all such waiters.

use super::records::{IDLE_POLL, RecordReader};
use crate::data_node::node::Node;
use crate::data_node::scouts::{RecordKeys, Scout};
use bytes::Bytes;
use std::sync::Arc;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ShardId, Version, v1};
use understudy_protocol::record::EncodedRecord;
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// Waits until a record touches a key with the prefix, and skips the records before it. Times out after a second, or
/// later if there are many waiters.
pub(crate) async fn until_touched(
    reader: &mut RecordReader,
    prefix: &Bytes,
) -> Result<(), Failure> {
    let Some(at) = reader.last().filter(|_| !prefix.is_empty()) else {
        return reader.wait_for_change().await;
    };
    let (node, shard) = (reader.node(), reader.shard());
    let (scout, is_new) = node.scouts.get_or_create(shard, at);
    if is_new {
        tokio::spawn(run(node.clone(), shard, scout.clone()));
    }
    match scout.wait_for_match(at, prefix, IDLE_POLL).await {
        Some(skippable) => {
            reader.skip_to(skippable);
            Ok(())
        }
        None => reader.wait_for_change().await,
    }
}

async fn run(node: Arc<Node>, shard: ShardId, scout: Arc<Scout>) {
    // The error can be ignored, because each waiter's own reader will run into it.
    let _ = scan_log(&node, shard, &scout).await;
    node.scouts.on_ended(shard, &scout);
}

/// Scans the log for as long as the scout has users.
async fn scan_log(node: &Arc<Node>, shard: ShardId, scout: &Scout) -> Result<(), Failure> {
    let from = Some(scout.through());
    let mut reader = RecordReader::open(node.clone(), shard, from, Version::ZERO).await?;
    while scout.check_used() {
        let records = reader.next().await?;
        if records.is_empty() {
            reader.wait_for_change().await?;
            continue;
        }
        scout.on_records(records.iter().map(keys_of).collect::<Result<_, _>>()?);
    }
    Ok(())
}

fn keys_of(encoded: &EncodedRecord) -> Result<RecordKeys, Failure> {
    let record = log_record(encoded)
        .map_err(|error| Failure::no(Reason::StorageCorrupt, error.to_string()))?;
    Ok((encoded.position, touched_keys(&record).cloned().collect()))
}

/// Returns the keys that the request named, tested or changed. A key may occur more than once.
pub(super) fn touched_keys(record: &v1::LogRecord) -> impl Iterator<Item = &Bytes> {
    let named = record.ops.iter().filter_map(wire::key_of);
    let tested = record.preconditions.iter().map(|tested| &tested.key);
    let changed = record.changes.iter().map(|change| &change.key);
    named.chain(tested).chain(changed)
}
