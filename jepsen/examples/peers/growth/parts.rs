//! What it costs the servers to change a small part of an object: of a small one, and of one of about a megabyte.
//!
//! One client writes, one write at a time. Their number is fixed, not their time, for a value cannot grow beyond 1 MiB. The objects
//! are read back in the end.

use super::{Found, apply, namespace, server_cpu, settle};
use crate::understudy::{NODES, Understudy};
use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::Rng;
use understudy_client::{Namespace, Object, Write};

/// Enough for the kernel's ticks of 10 ms.
const WRITES: usize = 1_000;
const COMPONENT_BYTES: usize = 1_000;
const APPENDED_BYTES: usize = 100;
/// It is 900 kB half way through the appends.
const LARGE_VALUE_BYTES: usize = 900_000 - WRITES * APPENDED_BYTES / 2;
/// So many small values share the appends, so that they stay small.
const SMALL_VALUES: usize = 100;

pub async fn round(understudy: &Understudy) -> anyhow::Result<Vec<Found>> {
    let namespace = namespace(understudy).await?;
    let few = set_ms(understudy, &namespace, 10).await?;
    let many = set_ms(understudy, &namespace, 1_000).await?;
    let small = append_ms(understudy, &namespace, SMALL_VALUES, APPENDED_BYTES).await?;
    let large = append_ms(understudy, &namespace, 1, LARGE_VALUE_BYTES).await?;
    Ok(vec![
        Found::new("CPU of setting 1 of 10 components of 1 kB", few, "ms"),
        Found::new("CPU of setting 1 of 1,000 components of 1 kB", many, "ms"),
        Found::new("ratio of setting", many / few, "times"),
        Found::new("CPU of appending 100 B to at most 1 kB", small, "ms"),
        Found::new("CPU of appending 100 B to about 900 kB", large, "ms"),
        Found::new("ratio of appending", large / small, "times"),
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
    let first = noise(components, COMPONENT_BYTES);
    apply(first.iter().enumerate().fold(namespace.transaction(), set)).await?;
    let values = noise(WRITES, COMPONENT_BYTES);
    let write = |number: usize| set(namespace.transaction(), (number, &values[number]));
    let ms = each_ms(understudy, write).await?;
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
    for (number, value) in noise(objects, first_bytes).into_iter().enumerate() {
        apply(namespace.put(key(number), value)).await?;
    }
    let ends = noise(WRITES, APPENDED_BYTES);
    let write = |number: usize| namespace.append(key(number), "", ends[number].clone());
    let ms = each_ms(understudy, write).await?;
    let due = first_bytes + WRITES / objects * APPENDED_BYTES;
    for number in 0..objects {
        let object = read(namespace, key(number)).await?;
        let bytes = object.value().map_or(0, Bytes::len);
        ensure!(bytes == due, "a value has {bytes} bytes, not {due}");
    }
    Ok(ms)
}

/// All writes are in one shard, and the last one waits for all copies. So what these do is counted.
async fn each_ms(understudy: &Understudy, write: impl Fn(usize) -> Write) -> anyhow::Result<f64> {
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
    let found = namespace.get(key.clone()).send().await?;
    found.with_context(|| format!("{key} is not there"))
}

/// Values that no store can compress.
fn noise(count: usize, bytes: usize) -> Vec<Bytes> {
    let value = |_| {
        let mut value = vec![0; bytes];
        rand::rng().fill_bytes(&mut value);
        Bytes::from(value)
    };
    (0..count).map(value).collect()
}
