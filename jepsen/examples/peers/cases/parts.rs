//! Measures the server CPU time and the disk writes of changing a small part of an object, for a small object and for one of about a megabyte.
//!
//! One client sends one write at a time. The number of writes is fixed instead of their duration, because a value cannot grow beyond 1 MiB.
//! The objects are read back at the end.

use super::{server_cpu, settle};
use crate::figures::{Measured, ON_DISK, SERVER_CPU};
use crate::understudy::{NODES, Understudy, apply};
use anyhow::{Context, ensure};
use bytes::Bytes;
use understudy_client::{Namespace, Object, Write};
use understudy_devcluster::measure::load::random_value;
use understudy_devcluster::measure::procfs::written_bytes;

/// Enough writes to outweigh the 10 ms resolution of CPU times.
const WRITES: usize = 1_000;
const COMPONENT_BYTES: usize = 1_000;
const APPENDED_BYTES: usize = 100;
/// The initial size, chosen so that the value has 900 kB halfway through the appends.
const LARGE_VALUE_BYTES: usize = 900_000 - WRITES * APPENDED_BYTES / 2;
/// The appends are spread over this many small values, so that these stay small.
const SMALL_VALUES: usize = 100;

pub async fn set(understudy: &Understudy, components: usize) -> anyhow::Result<Measured> {
    let namespace = &understudy.namespace().await?;
    let key = format!("{{parts}}components-{components}");
    let name = |number: usize| format!("{:04}", number % components);
    let set = |write: Write, (number, value): (usize, &Bytes)| {
        write.set_component(key.clone(), name(number), value.clone())
    };
    let first = random_values(components, COMPONENT_BYTES);
    apply(first.iter().enumerate().fold(namespace.transaction(), set)).await?;
    let values = random_values(WRITES, COMPONENT_BYTES);
    let write = |number: usize| set(namespace.transaction(), (number, &values[number]));
    let measured = cost_per_write(understudy, write).await?;
    let object = read(namespace, key.clone()).await?;
    let is_set = |number: usize| object.data(name(number)) == Some(&values[number]);
    ensure!(
        object.components.len() == components && (WRITES - components..WRITES).all(is_set),
        "{key} does not have the components that were set"
    );
    Ok(measured)
}

pub async fn append_to_small(understudy: &Understudy) -> anyhow::Result<Measured> {
    append(understudy, SMALL_VALUES, APPENDED_BYTES).await
}

pub async fn append_to_large(understudy: &Understudy) -> anyhow::Result<Measured> {
    append(understudy, 1, LARGE_VALUE_BYTES).await
}

async fn append(
    understudy: &Understudy,
    objects: usize,
    first_bytes: usize,
) -> anyhow::Result<Measured> {
    let namespace = &understudy.namespace().await?;
    let key = |number: usize| format!("{{parts}}value-{first_bytes}-{}", number % objects);
    for (number, value) in random_values(objects, first_bytes).into_iter().enumerate() {
        apply(namespace.put(key(number), value)).await?;
    }
    let suffixes = random_values(WRITES, APPENDED_BYTES);
    let write = |number: usize| namespace.append(key(number), "", suffixes[number].clone());
    let measured = cost_per_write(understudy, write).await?;
    let expected = first_bytes + WRITES / objects * APPENDED_BYTES;
    for number in 0..objects {
        let object = read(namespace, key(number)).await?;
        let bytes = object.value().map_or(0, Bytes::len);
        ensure!(
            bytes == expected,
            "a value has {bytes} bytes, not {expected}"
        );
    }
    Ok(measured)
}

/// Measures the servers' cost of one write. All writes go to one shard and the last one waits for all replicas, so the secondaries'
/// work is included.
async fn cost_per_write(
    understudy: &Understudy,
    write: impl Fn(usize) -> Write,
) -> anyhow::Result<Measured> {
    settle(understudy).await?;
    let (cpu, bytes) = (server_cpu(understudy)?, written_bytes(&understudy.pids())?);
    for number in 0..WRITES - 1 {
        apply(write(number)).await?;
    }
    let others = NODES as u32 - 1;
    let last = apply(write(WRITES - 1).copies(others)).await?;
    ensure!(last.copies_durable == others, "a copy lacks the last write");
    let cpu = server_cpu(understudy)? - cpu;
    let bytes = written_bytes(&understudy.pids())? - bytes;
    Ok(vec![
        (SERVER_CPU, cpu * 1e6 / WRITES as f64),
        (ON_DISK, bytes as f64 / (WRITES * NODES) as f64),
    ])
}

async fn read(namespace: &Namespace, key: String) -> anyhow::Result<Object> {
    let object = namespace.get(key.clone()).send().await?;
    object.with_context(|| format!("{key} does not exist"))
}

fn random_values(count: usize, bytes: usize) -> Vec<Bytes> {
    let value = |_| random_value(&mut rand::rng(), bytes as u32);
    (0..count).map(value).collect()
}
