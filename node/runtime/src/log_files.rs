//! Rotates the log files of child processes.
//!
//! A file that exceeds the size limit is copied to a second file, replacing that one, and then truncated. The child
//! keeps writing to its open file, which works because it appends.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The size at which a file is rotated. Each process has a current and a rotated file.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Rotates oversized files until the future is dropped. `list` is called for each check, and returns the files.
pub async fn rotate_periodically(
    list: impl Fn() -> io::Result<Vec<PathBuf>> + Clone + Send + 'static,
) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let list = list.clone();
        // A hanging disk blocks only this task.
        let rotated = tokio::task::spawn_blocking(move || {
            let files = list()?;
            files
                .iter()
                .try_for_each(|file| rotate_if_large(file, FILE_BYTES_MAX))
        });
        if let Ok(Err(error)) = rotated.await {
            tracing::warn!(%error, "rotating the log files of child processes failed");
        }
    }
}

/// Moves the contents of NAME.log to NAME.log.1 if they exceed `bytes_max`.
fn rotate_if_large(file: &Path, bytes_max: u64) -> io::Result<()> {
    if fs::metadata(file)?.len() <= bytes_max {
        return Ok(());
    }
    // Truncate even if the copy fails: on a full disk, the limit matters more than the text.
    let copied = fs::copy(file, file.with_extension("log.1"));
    File::options().write(true).open(file)?.set_len(0)?;
    copied?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_large_log_is_rotated_while_its_process_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n1.log");
        let mut process = File::options()
            .create(true)
            .append(true)
            .open(&path)
            .unwrap();
        process.write_all(b"long enough").unwrap();
        rotate_if_large(&path, 11).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"long enough");
        process.write_all(b"!").unwrap();
        rotate_if_large(&path, 11).unwrap();
        process.write_all(b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        let before = dir.path().join("n1.log.1");
        assert_eq!(fs::read(before).unwrap(), b"long enough!");
    }
}
