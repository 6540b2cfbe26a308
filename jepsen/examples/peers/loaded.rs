//! Bulk-loads many objects into an Understudy namespace, and provides their keys for later loads.

use crate::load::Dataset;
use crate::runner::VALUE_BYTES;
use crate::understudy::Understudy;
use anyhow::ensure;
use bytes::Bytes;
use futures::stream::{TryStreamExt, iter};
use std::sync::Arc;
use std::time::Duration;
use understudy_client::Settings;

/// The number of objects per transaction. Their keys share a shard tag (the part in braces), which keeps them in one
/// shard.
const BATCH: u64 = 250;
/// The number of transactions in flight.
const CONCURRENCY: usize = 32;
/// The maximum number of loaded keys that a later load overwrites: enough to cover the key space, and few enough for the client's memory.
const KEYS_MAX: u64 = 1_000_000;
const DEADLINE: Duration = Duration::from_secs(60);

/// Loads `count` objects into the namespace `name`.
pub async fn load(understudy: &Understudy, name: &str, count: u64) -> anyhow::Result<()> {
    let client = understudy.client(Settings::default()).await?;
    let (namespace, data) = (client.namespace(name), Dataset::new(VALUE_BYTES));
    let firsts = (0..count).step_by(BATCH as usize);
    let writes = firsts.map(|first| {
        let mut write = namespace.transaction().deadline(DEADLINE);
        for rank in first..count.min(first + BATCH) {
            write = write.put(loaded_key(rank), data.value(rank as usize).clone());
        }
        Ok(write)
    });
    iter(writes)
        .try_for_each_concurrent(CONCURRENCY, |write| async {
            let written = write.send().await?;
            ensure!(
                written.applied(),
                "a loading transaction was not applied: {:?}",
                written.outcome
            );
            anyhow::Ok(())
        })
        .await
}

/// Returns a dataset that overwrites loaded objects, so that a load does not change their number.
pub fn data(count: u64) -> Arc<Dataset> {
    let step = count.div_ceil(KEYS_MAX) as usize;
    let keys = (0..count).step_by(step).map(loaded_key).collect();
    Dataset::of(keys, VALUE_BYTES)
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
