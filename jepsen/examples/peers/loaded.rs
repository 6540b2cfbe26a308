//! Many objects in a namespace of Understudy: how they get there quickly, and what their keys are.

use crate::load::Data;
use crate::stage::VALUE_BYTES;
use crate::understudy::Understudy;
use anyhow::ensure;
use bytes::Bytes;
use futures::stream::{TryStreamExt, iter};
use std::sync::Arc;
use std::time::Duration;
use understudy_client::Settings;

/// Objects of one transaction while they are loaded, which a tag keeps in one shard.
const LOADED_TOGETHER: u64 = 250;
/// Transactions on the way meanwhile.
const AT_A_TIME: usize = 32;
/// Of the loaded objects so many are written again: enough to be everywhere, and the client can hold their keys.
const DRAWN_MAX: u64 = 1_000_000;
const DEADLINE: Duration = Duration::from_secs(60);

/// Many objects in few transactions.
pub async fn load(understudy: &Understudy, name: &str, count: u64) -> anyhow::Result<()> {
    let client = understudy.client(Settings::default()).await?;
    let (namespace, data) = (client.namespace(name), Data::new(VALUE_BYTES));
    let firsts = (0..count).step_by(LOADED_TOGETHER as usize);
    let writes = firsts.map(|first| {
        let mut write = namespace.transaction().deadline(DEADLINE);
        for rank in first..count.min(first + LOADED_TOGETHER) {
            write = write.put(loaded_key(rank), data.value(rank as usize).clone());
        }
        Ok(write)
    });
    iter(writes)
        .try_for_each_concurrent(AT_A_TIME, |write| async {
            let written = write.send().await?;
            ensure!(written.applied(), "loading comes to {:?}", written.outcome);
            anyhow::Ok(())
        })
        .await
}

/// For a load that writes them again, so that their number stays.
pub fn data(count: u64) -> Arc<Data> {
    let step = count.div_ceil(DRAWN_MAX) as usize;
    let keys = (0..count).step_by(step).map(loaded_key).collect();
    Data::of(keys, VALUE_BYTES)
}

fn loaded_key(rank: u64) -> Bytes {
    let (tag, number) = (rank / LOADED_TOGETHER, rank % LOADED_TOGETHER);
    format!("{{{tag:08x}}}{number:03}").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::proto::shard_of_key::shard_index;

    #[test]
    fn what_is_loaded_together_is_in_one_shard() {
        let shards = |ranks: std::ops::Range<u64>| {
            let shards = ranks.map(|rank| shard_index(&loaded_key(rank), 16));
            shards.collect::<std::collections::BTreeSet<u32>>().len()
        };
        assert_eq!(shards(LOADED_TOGETHER..2 * LOADED_TOGETHER), 1);
        assert_eq!(shards(0..200 * LOADED_TOGETHER), 16);
    }
}
