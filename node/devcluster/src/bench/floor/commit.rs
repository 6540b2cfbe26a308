//! Measures RocksDB alone: one thread writes a batch and syncs it, in a loop.
//!
//! Each batch has as many puts as the store's clients have requests in flight. This file uses RocksDB directly because it measures the
//! layer below the store.

use crate::bench::args::Workload;
use crate::bench::keys::Keys;
use crate::bench::measured::Measured;
use crate::measure::load::{Latencies, Window, random_value};
use crate::measure::temp_dir;
use anyhow::Context;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use rocksdb::{DB, Options, WriteBatch, WriteOptions};
use std::path::Path;
use std::time::Instant;

/// Runs the load on a database in a temporary directory inside `parent`.
pub fn run(parent: Option<&Path>, workload: &Workload) -> anyhow::Result<Measured> {
    let dir = temp_dir("understudy-floor-", parent)?;
    let mut options = Options::default();
    options.create_if_missing(true);
    let db = DB::open(&options, dir.path()).context("cannot open RocksDB")?;
    let mut sync = WriteOptions::default();
    sync.set_sync(true);
    let keys = Keys::new(workload);
    let mut rng = ChaCha8Rng::seed_from_u64(workload.seed);
    let value = random_value(&mut rng, workload.value_size);
    let (mut latency, window) = (Latencies::default(), Window::open(workload.timing()));
    loop {
        let mut batch = WriteBatch::default();
        for _ in 0..workload.workers() {
            batch.put(keys.draw(&mut rng), &value);
        }
        let started = Instant::now();
        db.write_opt(batch, &sync)?;
        let now = Instant::now();
        if now >= window.to {
            break;
        }
        if now >= window.from {
            latency.record_n(now - started, u64::from(workload.workers()));
        }
    }
    Ok(Measured::new("rocksdb group commit", workload, &latency))
}
