//! Waits for what touches keys with a prefix: the [scout](crate::data_node::scouts) of a shard reads its log for all who do.

use super::records::{LOOK_AGAIN, RecordReader};
use crate::data_node::node::Node;
use crate::data_node::scouts::{Scout, Touched};
use bytes::Bytes;
use std::sync::Arc;
use understudy_ports::wire;
use understudy_ports::wire::log_record::log_record;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ShardId, Version, v1};
use understudy_protocol::record::EncodedRecord;

/// Waits until a record touches such a key, or a second, and longer in a crowd. What comes before that is passed over.
pub(crate) async fn until_touched(
    reader: &mut RecordReader,
    prefix: &Bytes,
) -> Result<(), Failure> {
    let Some(at) = reader.last().filter(|_| !prefix.is_empty()) else {
        return reader.moved().await;
    };
    let (node, shard) = (reader.node(), reader.shard());
    let (scout, is_new) = node.scouts.of(shard, at);
    if is_new {
        tokio::spawn(run(node.clone(), shard, scout.clone()));
    }
    match scout.until_touched(at, prefix, LOOK_AGAIN).await {
        Some(clear) => {
            reader.pass_over(clear);
            Ok(())
        }
        None => reader.moved().await,
    }
}

async fn run(node: Arc<Node>, shard: ShardId, scout: Arc<Scout>) {
    // Whatever went wrong, each reader meets it himself.
    let _ = look_through(&node, shard, &scout).await;
    node.scouts.ended(shard, &scout);
}

/// As long as somebody waits for what it finds.
async fn look_through(node: &Arc<Node>, shard: ShardId, scout: &Scout) -> Result<(), Failure> {
    let from = Some(scout.through());
    let mut reader = RecordReader::open(node.clone(), shard, from, Version::ZERO).await?;
    while scout.is_used() {
        let records = reader.next().await?;
        if records.is_empty() {
            reader.moved().await?;
            continue;
        }
        scout.note(records.iter().map(touched).collect::<Result<_, _>>()?);
    }
    Ok(())
}

fn touched(encoded: &EncodedRecord) -> Result<Touched, Failure> {
    let record = log_record(encoded)
        .map_err(|error| Failure::no(Reason::StorageCorrupt, error.to_string()))?;
    Ok((encoded.pair, touched_keys(&record).cloned().collect()))
}

/// What the request named or changed; a key may come several times.
pub(super) fn touched_keys(record: &v1::LogRecord) -> impl Iterator<Item = &Bytes> {
    let named = record.ops.iter().filter_map(wire::key_of);
    let tested = record.preconditions.iter().map(|tested| &tested.key);
    let changed = record.changes.iter().map(|change| &change.key);
    named.chain(tested).chain(changed)
}
