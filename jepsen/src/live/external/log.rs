//! The standard error of one client, across its restarts: the start in a file, and the end in memory for messages.

use super::protocol::excerpt;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::PathBuf;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// A client that crashes on every request would otherwise fill the disk with stack traces.
pub const LOG_BYTES_MAX: u64 = 1 << 20;
const TAIL_BYTES: usize = 4 << 10;
const TAIL_LINES: usize = 3;

/// Appends the pipe's data to the file until the pipe closes. Returns the last lines that are not indented.
pub async fn capture(mut stderr: pipe::Receiver, path: PathBuf) -> String {
    let mut buffer = vec![0; 16 << 10];
    let mut tail = Vec::new();
    let mut is_writable = true;
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        // Keep reading when the file or the disk is full, or the client would block.
        is_writable = is_writable && append(&path, &buffer[..count]).unwrap_or(false);
        tail.extend(&buffer[..count]);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    let tail = String::from_utf8_lossy(&tail);
    // Stack traces are indented, and many languages print them after the message.
    let lines: Vec<&str> = tail
        .lines()
        .filter(|line| !line.starts_with(char::is_whitespace))
        .filter(|line| line.contains(char::is_alphanumeric))
        .collect();
    excerpt(&lines[lines.len().saturating_sub(TAIL_LINES)..].join(" | "))
}

/// Returns whether the file can take more data.
fn append(path: &std::path::Path, bytes: &[u8]) -> io::Result<bool> {
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    let free = LOG_BYTES_MAX.saturating_sub(file.metadata()?.len()) as usize;
    file.write_all(&bytes[..bytes.len().min(free)])?;
    if (1..=bytes.len()).contains(&free) {
        file.write_all(b"\n[the log has reached its size limit; further output is discarded]\n")?;
    }
    Ok(bytes.len() < free)
}
