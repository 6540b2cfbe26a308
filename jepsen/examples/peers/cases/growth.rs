//! Measures how long a namespace takes to grow from one shard, and how much that delays puts.
//!
//! HTTP clients put at a fixed rate, and never retry. A put that fails ends the measurement with an error.

use crate::figures::{ELAPSED, Measured, P99_BEFORE, P99_DURING};
use crate::load::{Request, open_loop, p99_ms, worker_rng};
use crate::understudy::{LONG_DEADLINE, NAMESPACE, TIMEOUT, Understudy};
use crate::usage::dir_bytes;
use anyhow::{Context, ensure};
use clap::value_parser;
use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use understudy_devcluster::http::Connections;

const VALUE_BYTES: usize = 1_000;
const CLIENTS: usize = 32;
const KEYS: usize = 3_200;
const WARM_UP: Duration = Duration::from_secs(10);
const BASELINE: Duration = Duration::from_secs(20);
/// Puts still count as part of the growth for this long after it, so that a slow start of a shard shows.
const AFTERMATH: Duration = Duration::from_secs(2);

#[derive(clap::Args, Clone)]
pub struct Growth {
    /// The total size of the values
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..=1_000_000))]
    megabytes: u64,
    /// The size of each value
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u64).range(1..=1_000_000))]
    object_bytes: u64,
    /// The new number of shards
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u32).range(2..))]
    shards: u32,
    /// Puts a second
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Seconds of load afterwards
    #[arg(long, default_value_t = 30)]
    settle: u64,
    /// The flags of `understudy namespace create`
    #[arg(
        long,
        default_value = "--mode in_sync --transactions",
        allow_hyphen_values = true
    )]
    policy: String,
}

impl Growth {
    pub async fn measure(&self, understudy: &Understudy) -> anyhow::Result<Measured> {
        self.fill(understudy).await?;
        let mut put = http_puts(understudy);
        open_loop(self.rate, &mut put, sleep(WARM_UP)).await?;
        let (before, ()) = open_loop(self.rate, &mut put, sleep(BASELINE)).await?;
        let disk_before = dir_bytes(understudy.dir())?;
        let (mut during, grown) = open_loop(self.rate, &mut put, self.grow(understudy)).await?;
        let (took, disk_max) = grown?;
        let settled = sleep(Duration::from_secs(self.settle));
        let (after, ()) = open_loop(self.rate, &mut put, settled).await?;

        let pause = during.iter().max_by_key(|put| put.end - put.start);
        let pause = pause.context("no put was sent")?.clone();
        during.retain(|put| put.end < pause.start || pause.end < put.start);
        Ok(vec![
            (ELAPSED, took.as_secs_f64() * 1e3),
            ("pause: ms", (pause.end - pause.start).as_secs_f64() * 1e3),
            (P99_BEFORE, p99_ms(&before)),
            (P99_DURING, p99_ms(&during)),
            ("after: p99 ms", p99_ms(&after)),
            ("before: MB", disk_before as f64 / 1e6),
            ("at most: MB", disk_max as f64 / 1e6),
            ("after: MB", dir_bytes(understudy.dir())? as f64 / 1e6),
        ])
    }

    async fn fill(&self, understudy: &Understudy) -> anyhow::Result<()> {
        let create = format!("namespace create {NAMESPACE} --shards 1 {}", self.policy);
        understudy.command(&create).await?;
        understudy.wait_until_healthy().await?;
        let size = self.object_bytes;
        let keys = self.megabytes * 1_000_000 / size;
        // A benchmark of gets first writes all its keys.
        let gets = "bench --puts 0 --rate 100 --warm-up 0 --duration 1";
        let fill = format!("{gets} --keys {keys} --value-size {size}");
        understudy.command(&fill).await
    }

    /// Returns the duration of the growth, and the most disk space that the cluster used meanwhile.
    async fn grow(&self, understudy: &Understudy) -> anyhow::Result<(Duration, u64)> {
        let (shards, seconds) = (self.shards, TIMEOUT.as_secs() + self.megabytes);
        let alter = format!(
            "namespace alter {NAMESPACE} --shards {shards} --separate-keys --wait {seconds}"
        );
        let (began, mut disk_max) = (Instant::now(), 0);
        let mut altering = pin!(understudy.command(&alter));
        let took = loop {
            disk_max = disk_max.max(dir_bytes(understudy.dir())?);
            if let Ok(altered) = timeout(Duration::from_secs(1), &mut altering).await {
                break altered.map(|()| began.elapsed())?;
            }
        };
        sleep(AFTERMATH).await;
        let list = understudy.cluster().shards(Some(NAMESPACE)).await?;
        let found = list.shards.len() as u32;
        ensure!(found == shards, "the namespace has {found} shards");
        Ok((took, disk_max.max(dir_bytes(understudy.dir())?)))
    }
}

/// Returns a function that starts the next put. The clients take turns, and each has one put in flight.
fn http_puts(understudy: &Understudy) -> impl FnMut() -> Request + use<> {
    let nodes = understudy.addresses().into_iter().cycle().take(CLIENTS);
    let clients = nodes.map(|node| Arc::new(Mutex::new(Connections::new(&node))));
    let (clients, mut rng, mut sent) = (Vec::from_iter(clients), worker_rng(0), 0);
    // These keys sort between those of the fill, so puts land on both sides of the copy's progress.
    let keys: Vec<u64> = (0..KEYS).map(|_| rng.random()).collect();
    move || {
        sent += 1;
        let (client, key) = (clients[sent % CLIENTS].clone(), keys[sent % KEYS]);
        let head = format!("PUT /v1/{NAMESPACE}/objects/key-{key:016x} HTTP/1.1");
        let value = Alphanumeric.sample_string(&mut rng, VALUE_BYTES);
        Box::pin(async move {
            let (client, body) = (client.lock().await, format!(r#"{{"value":"{value}"}}"#));
            timeout(LONG_DEADLINE, client.send(&head, &body)).await??;
            Ok(())
        })
    }
}
