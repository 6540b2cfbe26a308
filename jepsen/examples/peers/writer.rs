//! The disk baseline: one sequential writer that appends to a file and syncs it, in a loop.

use crate::figures::{DISK_RATE, Measured, VALUE_RATE};
use crate::load::{Timing, Window};
use anyhow::Context;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use understudy_devcluster::measure::load::random_value;

/// Appends `bytes` between syncs to a temporary file inside `parent`.
pub async fn measure(parent: &Path, bytes: usize, timing: Timing) -> anyhow::Result<Measured> {
    let mut file = tempfile::tempfile_in(parent).context("cannot create a temporary file")?;
    // The data is random, because a disk may store zeros at no cost.
    let data = random_value(&mut rand::rng(), bytes as u32);
    let (window, mut written) = (Window::open(timing), 0);
    while let Some(started) = window.next_start(None).await {
        let data = data.clone();
        // Each append is its own blocking task, so that a stopped run waits for one append only.
        file = tokio::task::spawn_blocking(move || append(file, &data)).await??;
        if window.contains(started) {
            written += bytes;
        }
    }
    let rate = written as f64 / 1e6 / window.from.elapsed().as_secs_f64();
    Ok(vec![(DISK_RATE, rate), (VALUE_RATE, rate)])
}

fn append(mut file: File, data: &[u8]) -> std::io::Result<File> {
    file.write_all(data)?;
    file.sync_data()?;
    Ok(file)
}
