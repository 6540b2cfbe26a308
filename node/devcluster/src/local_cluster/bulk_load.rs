//! Loads many objects: groups the rows by shard into large transactions, and sends several at once.
//!
//! The demo's data and the benchmark's initial fill are loaded this way. Each transaction is retried under one request
//! id, so a failover loads nothing twice.

use anyhow::Context;
use bytes::Bytes;
use std::time::Duration;
use tokio::task::JoinSet;
use understudy_client::{Namespace, Written};
use understudy_proto::shard_of_key::shard_index;

/// The limits of one transaction: half of the maximum number of operations, and a size that keeps its record well below
/// the record limit.
const ROWS_MAX: usize = 500;
const BYTES_MAX: usize = 512 * 1024;
/// The maximum number of transactions in flight.
const IN_FLIGHT: usize = 16;
/// The deadline of one transaction, over all its attempts.
const DEADLINE: Duration = Duration::from_secs(60);

/// Puts every row, and returns the number of rows. Of rows with the same key, the later one wins.
pub async fn load(
    namespace: &Namespace,
    rows: impl IntoIterator<Item = (Bytes, Bytes)>,
) -> anyhow::Result<u64> {
    load_expiring(namespace, rows, None).await
}

/// Like [`load`], and gives all objects this expiry time. That doubles the number of operations in a transaction.
pub async fn load_expiring(
    namespace: &Namespace,
    rows: impl IntoIterator<Item = (Bytes, Bytes)>,
    expires_at_ms: Option<u64>,
) -> anyhow::Result<u64> {
    let shards = namespace.route().await?.shard_count();
    let mut waiting: Vec<Batch> = (0..shards).map(|_| Batch::default()).collect();
    let mut sending = JoinSet::new();
    let mut count = 0;
    for (key, value) in rows {
        let batch = &mut waiting[shard_index(&key, shards) as usize];
        batch.push(key, value);
        count += 1;
        if batch.is_full() {
            send(
                namespace,
                std::mem::take(batch),
                expires_at_ms,
                &mut sending,
            )
            .await?;
        }
    }
    for batch in waiting.into_iter().filter(|batch| !batch.rows.is_empty()) {
        send(namespace, batch, expires_at_ms, &mut sending).await?;
    }
    while let Some(sent) = sending.join_next().await {
        check(sent?)?;
    }
    Ok(count)
}

#[derive(Default)]
struct Batch {
    rows: Vec<(Bytes, Bytes)>,
    bytes: usize,
}

impl Batch {
    fn push(&mut self, key: Bytes, value: Bytes) {
        self.bytes += key.len() + value.len();
        self.rows.push((key, value));
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= ROWS_MAX || self.bytes >= BYTES_MAX
    }
}

type WriteResult = Result<Written, understudy_client::Error>;

async fn send(
    namespace: &Namespace,
    batch: Batch,
    expires_at_ms: Option<u64>,
    sending: &mut JoinSet<WriteResult>,
) -> anyhow::Result<()> {
    if sending.len() >= IN_FLIGHT
        && let Some(sent) = sending.join_next().await
    {
        check(sent?)?;
    }
    let mut write = namespace.transaction().deadline(DEADLINE);
    for (key, value) in batch.rows {
        write = write.put(key.clone(), value);
        if let Some(at_ms) = expires_at_ms {
            write = write.expire_at(key, at_ms);
        }
    }
    sending.spawn(write.send());
    Ok(())
}

fn check(response: WriteResult) -> anyhow::Result<()> {
    let written = response.context("loading")?;
    anyhow::ensure!(
        written.applied(),
        "loading: a transaction had the outcome {:?}",
        written.outcome
    );
    Ok(())
}
