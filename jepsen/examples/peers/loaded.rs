//! Bulk-loads many objects into an Understudy namespace, and provides their keys for later loads.

use crate::load::{Dataset, VALUE_BYTES};
use crate::understudy::{Understudy, apply};
use bytes::Bytes;
use futures::stream::{TryStreamExt, iter};
use std::sync::Arc;
use understudy_client::Write;

/// The number of objects per transaction. Their keys share a shard tag (the part in braces), which keeps them in one
/// shard.
pub const BATCH: u64 = 250;
/// The number of transactions in flight.
const CONCURRENCY: usize = 32;
/// The maximum number of loaded keys that a later load overwrites: enough to cover the key space, and few enough for the client's memory.
const KEYS_MAX: u64 = 1_000_000;

/// Loads `count` objects. Returns a dataset that overwrites loaded objects, so that a load does not change their number.
pub async fn load(understudy: &Understudy, count: u64) -> anyhow::Result<Arc<Dataset>> {
    let step = count.div_ceil(KEYS_MAX) as usize;
    let keys = (0..count).step_by(step).map(loaded_key).collect();
    let (namespace, data) = (
        understudy.namespace().await?,
        Dataset::of(keys, VALUE_BYTES),
    );
    let put = |write: Write, rank| write.put(loaded_key(rank), data.value(rank as usize).clone());
    let firsts = (0..count).step_by(BATCH as usize);
    let batches = firsts.map(|first| first..count.min(first + BATCH));
    apply_all(batches.map(|ranks| ranks.fold(namespace.transaction(), put))).await?;
    Ok(data)
}

/// Applies the writes concurrently.
pub async fn apply_all(writes: impl Iterator<Item = Write>) -> anyhow::Result<()> {
    let apply = async |write| apply(write).await.map(drop);
    let writes = iter(writes.map(Ok));
    writes.try_for_each_concurrent(CONCURRENCY, apply).await
}

fn loaded_key(rank: u64) -> Bytes {
    let (tag, number) = (rank / BATCH, rank % BATCH);
    format!("{{{tag:08x}}}{number:03}").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::proto::shard_of_key::shard_index;

    #[test]
    fn a_batch_stays_in_one_shard_and_batches_cover_all_shards() {
        let shards = |ranks: std::ops::Range<u64>| {
            let shards = ranks.map(|rank| shard_index(&loaded_key(rank), 16));
            shards.collect::<std::collections::BTreeSet<u32>>().len()
        };
        assert_eq!(shards(BATCH..2 * BATCH), 1);
        assert_eq!(shards(0..200 * BATCH), 16);
    }
}
