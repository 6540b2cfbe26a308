//! Measures the server CPU time and the disk writes of changing a small part of an object, for a small object and for one of about a megabyte.
//!
//! One client sends one write at a time. The number of writes is fixed instead of their duration, because a value cannot grow beyond 1 MiB.
//! The objects are read back at the end.

use super::{Sample, apply, namespace, server_cpu, settle};
use crate::understudy::{NODES, Understudy};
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

pub async fn round(understudy: &Understudy) -> anyhow::Result<Vec<Sample>> {
    let namespace = namespace(understudy).await?;
    let set = async |components| {
        let before = written_bytes(&understudy.pids())?;
        let ms = set_ms(understudy, &namespace, components).await?;
        let bytes = written_bytes(&understudy.pids())? - before;
        anyhow::Ok((ms, bytes as f64 / (WRITES * NODES) as f64 / 1e3))
    };
    let ((few, few_kb), (many, many_kb)) = (set(10).await?, set(1_000).await?);
    let small = append_ms(understudy, &namespace, SMALL_VALUES, APPENDED_BYTES).await?;
    let large = append_ms(understudy, &namespace, 1, LARGE_VALUE_BYTES).await?;
    Ok(vec![
        Sample::new("CPU of setting 1 of 10 components of 1 kB", few, "ms"),
        Sample::new("CPU of setting 1 of 1,000 components of 1 kB", many, "ms"),
        Sample::new("ratio of setting", many / few, "times"),
        Sample::new("a replica writes for 1 of 10 components", few_kb, "kB"),
        Sample::new("a replica writes for 1 of 1,000 components", many_kb, "kB"),
        Sample::new("CPU of appending 100 B to at most 1 kB", small, "ms"),
        Sample::new("CPU of appending 100 B to about 900 kB", large, "ms"),
        Sample::new("ratio of appending", large / small, "times"),
    ])
}

async fn set_ms(
    understudy: &Understudy,
    namespace: &Namespace,
    components: usize,
) -> anyhow::Result<f64> {
    let key = format!("{{parts}}components-{components}");
    let name = |number: usize| format!("{:04}", number % components);
    let set = |write: Write, (number, value): (usize, &Bytes)| {
        write.set_component(key.clone(), name(number), value.clone())
    };
    let first = random_values(components, COMPONENT_BYTES);
    apply(first.iter().enumerate().fold(namespace.transaction(), set)).await?;
    let values = random_values(WRITES, COMPONENT_BYTES);
    let write = |number: usize| set(namespace.transaction(), (number, &values[number]));
    let ms = cpu_ms_per_write(understudy, write).await?;
    let object = read(namespace, key.clone()).await?;
    let is_set = |number: usize| object.data(name(number)) == Some(&values[number]);
    ensure!(
        object.components.len() == components && (WRITES - components..WRITES).all(is_set),
        "{key} does not have the components that were set"
    );
    Ok(ms)
}

async fn append_ms(
    understudy: &Understudy,
    namespace: &Namespace,
    objects: usize,
    first_bytes: usize,
) -> anyhow::Result<f64> {
    let key = |number: usize| format!("{{parts}}value-{first_bytes}-{}", number % objects);
    for (number, value) in random_values(objects, first_bytes).into_iter().enumerate() {
        apply(namespace.put(key(number), value)).await?;
    }
    let suffixes = random_values(WRITES, APPENDED_BYTES);
    let write = |number: usize| namespace.append(key(number), "", suffixes[number].clone());
    let ms = cpu_ms_per_write(understudy, write).await?;
    let expected = first_bytes + WRITES / objects * APPENDED_BYTES;
    for number in 0..objects {
        let object = read(namespace, key(number)).await?;
        let bytes = object.value().map_or(0, Bytes::len);
        ensure!(
            bytes == expected,
            "a value has {bytes} bytes, not {expected}"
        );
    }
    Ok(ms)
}

/// Returns the server CPU time per write in ms. All writes go to one shard and the last one waits for all replicas, so the secondaries'
/// work is included.
async fn cpu_ms_per_write(
    understudy: &Understudy,
    write: impl Fn(usize) -> Write,
) -> anyhow::Result<f64> {
    settle(understudy).await?;
    let before = server_cpu(understudy)?;
    for number in 0..WRITES - 1 {
        apply(write(number)).await?;
    }
    let others = NODES as u32 - 1;
    let last = apply(write(WRITES - 1).copies(others)).await?;
    ensure!(last.copies_durable == others, "a copy lacks the last write");
    Ok((server_cpu(understudy)? - before) * 1e3 / WRITES as f64)
}

async fn read(namespace: &Namespace, key: String) -> anyhow::Result<Object> {
    let object = namespace.get(key.clone()).send().await?;
    object.with_context(|| format!("{key} does not exist"))
}

fn random_values(count: usize, bytes: usize) -> Vec<Bytes> {
    let value = |_| random_value(&mut rand::rng(), bytes as u32);
    (0..count).map(value).collect()
}
