//! `understudy bench idempotency`: measures a put's CPU time and the nodes' memory while one shard collects idempotency keys.
//!
//! At each size, the last puts before that size are measured, and then as many plain puts as a baseline. The puts overwrite few objects,
//! so that only the keys make the shard grow.

use super::args::{ClusterArgs, IdempotencyArgs};
use super::keys::key;
use super::{print_json, start};
use crate::measure::load::micros_each;
use crate::measure::procfs;
use crate::terminal::report;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use std::ops::Range;
use std::time::Duration;
use understudy_client::Namespace;

const NAMESPACE: &str = "bench";
const OBJECTS: u64 = 10_000;
const IN_FLIGHT: usize = 256;
const DEADLINE: Duration = Duration::from_secs(60);
static VALUE: [u8; 256] = [b'v'; 256];

/// The figures at one number of keys.
#[derive(Debug, Serialize)]
struct Step {
    keys: u64,
    idempotency_key_cpu_us: f64,
    plain_cpu_us: f64,
    /// The resident memory of the largest node, without mapped files.
    node_bytes: u64,
}

pub async fn run(args: &IdempotencyArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        args.keys.is_sorted_by(|a, b| a < b),
        "the numbers of --keys have to rise"
    );
    let one_shard = ClusterArgs {
        shards: 1,
        ..args.cluster.clone()
    };
    let (local, client) = start(&one_shard, NAMESPACE).await?;
    let (namespace, pids) = (client.namespace(NAMESPACE), local.pids());
    let (mut steps, mut stored) = (Vec::new(), 0);
    for &keys in &args.keys {
        let sample = keys.saturating_sub(args.sample).max(stored)..keys;
        put_all(&namespace, &pids, stored..sample.start, true).await?;
        let idempotency_key_cpu_us = put_all(&namespace, &pids, sample.clone(), true).await?;
        let plain_cpu_us = put_all(&namespace, &pids, sample, false).await?;
        let mut node_bytes = 0;
        for pid in local.node_pids() {
            node_bytes = procfs::rss_anon(pid)?.max(node_bytes);
        }
        steps.push(Step {
            keys,
            idempotency_key_cpu_us,
            plain_cpu_us,
            node_bytes,
        });
        stored = keys;
    }
    drop(local);
    if args.cluster.is_json() {
        return print_json(&steps);
    }
    for step in steps {
        report!(
            "{:>10} keys: server CPU {:.1} us for a put with a key, {:.1} us for a plain put; largest node {} MiB",
            step.keys,
            step.idempotency_key_cpu_us,
            step.plain_cpu_us,
            step.node_bytes >> 20
        )?;
    }
    Ok(())
}

/// Sends one put for each number, and returns the servers' CPU time per put in microseconds.
async fn put_all(
    namespace: &Namespace,
    pids: &[u32],
    numbers: Range<u64>,
    with_keys: bool,
) -> anyhow::Result<f64> {
    let (count, before) = (numbers.end - numbers.start, procfs::cpu_time(pids)?);
    let put = |number: u64| {
        let mut put = namespace.put(key(number % OBJECTS), VALUE.as_slice());
        if with_keys {
            put = put.idempotency_key(format!("order-{number}"));
        }
        put.deadline(DEADLINE).send()
    };
    let puts = stream::iter(numbers).map(put).buffer_unordered(IN_FLIGHT);
    puts.map_ok(drop).try_collect::<()>().await?;
    let used = procfs::cpu_time(pids)?.saturating_sub(before);
    Ok(micros_each(used, count))
}
