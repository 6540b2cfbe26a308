//! The disk baseline: one sequential writer that appends to a file and syncs it, in a loop.

use crate::load::{Measured, Timing, Window};
use anyhow::Context;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

/// Appends `bytes` between syncs to a temporary file inside `parent`.
pub async fn measure(parent: &Path, bytes: usize, timing: Timing) -> anyhow::Result<Measured> {
    let mut file = tempfile::tempfile_in(parent).context("cannot create a temporary file")?;
    // The data is random, because a disk may store zeros at no cost.
    let data: Arc<Vec<u8>> = Arc::new((0..bytes).map(|_| rand::random()).collect());
    let window = Window::open(timing);
    let from = window.from;
    let mut times_ms = Vec::new();
    while let Some(started) = window.next_start(None).await {
        let data = data.clone();
        // Each append is its own blocking task, so that a stopped run waits for one append only.
        file = tokio::task::spawn_blocking(move || append(file, &data)).await??;
        if started >= from {
            times_ms.push(started.elapsed().as_secs_f64() * 1e3);
        }
    }
    times_ms.sort_by(f64::total_cmp);
    let quantile_ms = |quantile: f64| {
        let index = (times_ms.len() as f64 * quantile) as usize;
        times_ms.get(index).copied().unwrap_or_default()
    };
    Ok(Measured {
        per_second: times_ms.len() as f64 / from.elapsed().as_secs_f64(),
        p50_ms: quantile_ms(0.5),
        p99_ms: quantile_ms(0.99),
        disk_bytes: bytes as f64,
        value_bytes: Some(bytes as f64),
        ..Measured::default()
    })
}

fn append(mut file: File, data: &[u8]) -> std::io::Result<File> {
    file.write_all(data)?;
    file.sync_data()?;
    Ok(file)
}
