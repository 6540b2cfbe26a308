//! Measures the disk: sync latency, write bandwidth and the latency of an uncached read. It uses plain files with a store's access pattern.

use crate::measure::statistics::upper_median;
use crate::measure::temp_dir;
use anyhow::Context;
use rustix::fs::{Advice, fadvise};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The number of blocks that the syncs overwrite in turn.
const JOURNAL_BLOCKS: u32 = 256;
const SYNC_DURATION: Duration = Duration::from_millis(1_500);
const CHUNK_BYTES: usize = 8 * 1024 * 1024;
const CHUNKS: usize = 12;
/// The size of a store block, which is the unit read for one object.
const BLOCK_BYTES: usize = 4_096;
const READS_MAX: u32 = 2_000;
const READ_DURATION: Duration = Duration::from_millis(1_000);

#[derive(Clone, Copy, Debug)]
pub struct DiskCosts {
    pub sync_ms: f64,
    /// The write bandwidth in MB/s.
    pub mbyte: f64,
    pub read_ms: f64,
}

/// Measures in a temporary directory inside `parent`, with `stores` threads that sync concurrently.
pub fn measure(parent: Option<&Path>, stores: u32) -> anyhow::Result<DiskCosts> {
    let dir = temp_dir("understudy-costs-", parent)?;
    let path = |name: String| dir.path().join(name);
    let sync_ms = std::thread::scope(|scope| {
        let each = |store| scope.spawn(move || time_syncs(&path(format!("log-{store}"))));
        let threads: Vec<_> = (0..stores).map(each).collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        let times = joined.map(|time| time.expect("a sync thread panicked"));
        let times: anyhow::Result<Vec<f64>> = times.collect();
        times.map(|times| times.iter().sum::<f64>() / f64::from(stores))
    })?;
    let table = path("table".to_string());
    let mbyte = time_writes(&table, sync_ms)?;
    Ok(DiskCosts {
        sync_ms,
        mbyte,
        read_ms: time_reads(&table)?,
    })
}

/// Returns the mean duration in ms of a small write followed by a sync. Like a store's journal, this overwrites blocks
/// that exist, so that the sync has no metadata to commit.
fn time_syncs(path: &Path) -> anyhow::Result<f64> {
    let mut file = File::create(path)?;
    for _ in 0..JOURNAL_BLOCKS {
        file.write_all(&[0; BLOCK_BYTES])?;
    }
    file.sync_all()?;
    let (started, mut count) = (Instant::now(), 0_u32);
    while started.elapsed() < SYNC_DURATION || count < 10 {
        let offset = u64::from(count % JOURNAL_BLOCKS) * BLOCK_BYTES as u64;
        file.write_all_at(&[0x5a; BLOCK_BYTES], offset)?;
        file.sync_data()?;
        count += 1;
    }
    Ok(ms(started.elapsed()) / f64::from(count))
}

/// Returns the median write bandwidth in MB/s, excluding the fixed cost of the syncs.
fn time_writes(path: &Path, sync_ms: f64) -> anyhow::Result<f64> {
    let mut file = File::create(path)?;
    let mut chunk = vec![0_u8; CHUNK_BYTES];
    let mut took_ms = Vec::new();
    for number in 0..CHUNKS {
        // All blocks differ, so that the file system cannot deduplicate them.
        for (index, block) in chunk.chunks_mut(BLOCK_BYTES).enumerate() {
            block[..16]
                .copy_from_slice(&((number << 32 | index) as u128 * 0x9e37_79b9).to_be_bytes());
        }
        let started = Instant::now();
        file.write_all(&chunk)?;
        file.sync_data()?;
        took_ms.push((ms(started.elapsed()) - sync_ms).max(0.001));
    }
    Ok(CHUNK_BYTES as f64 / 1e3 / upper_median(took_ms.into_iter()))
}

/// Returns the mean duration in ms of an uncached read. On an in-memory file system it is nearly zero.
fn time_reads(path: &Path) -> anyhow::Result<f64> {
    let file = OpenOptions::new().read(true).open(path)?;
    // Drop the file from the page cache, and disable read-ahead.
    for advice in [Advice::Random, Advice::DontNeed] {
        fadvise(&file, 0, None, advice).context("cannot drop the file from the page cache")?;
    }
    let blocks = (CHUNKS * CHUNK_BYTES / BLOCK_BYTES) as u64;
    let mut block = [0; BLOCK_BYTES];
    let (started, mut count) = (Instant::now(), 0_u32);
    while count < READS_MAX && (started.elapsed() < READ_DURATION || count < 10) {
        // The stride is large and coprime with the number of blocks, so reads are far apart and no block is read twice.
        let index = u64::from(count) * 10_007 % blocks;
        file.read_exact_at(&mut block, index * BLOCK_BYTES as u64)?;
        count += 1;
    }
    Ok(ms(started.elapsed()) / f64::from(count))
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_gives_positive_costs_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let measured = measure(Some(dir.path()), 2).unwrap();
        assert!(measured.sync_ms > 0.0 && measured.read_ms > 0.0 && measured.mbyte > 1.0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
