//! Writes standard error from a dedicated thread, so that logging never blocks on the reader.
//!
//! A stalled reader (a paused pager, a hanging log collector) fills the pipe, and a plain write would then block the
//! logging thread for ever. Instead, lines are queued up to a limit. Further lines are dropped and counted, and the
//! count is logged when the reader resumes. If the reader or terminal is gone, only the lines are lost.
//!
//! `tracing-appender` also queues lines, but does not report dropped ones. It also writes to standard output when it
//! ends, which blocks if that is the same pipe.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The limit of the queue: a few seconds of a busy node's log at the level `debug`.
const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A handle to the queue of lines. Clones write to the same queue.
#[derive(Clone)]
pub(super) struct Lines(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    arrived: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// The total size of `lines`.
    bytes: usize,
    /// True while a line that was taken from the queue is being written.
    writing: bool,
    /// Lines dropped since the last report. Nonzero only while lines are queued or being written, so the writer thread
    /// always gets to report them.
    dropped: u64,
    dropped_total: u64,
}

impl Lines {
    /// Starts the writer thread. It calls `on_dropped` with the number of lines that are missing at that point of the
    /// log.
    pub fn start(out: impl Write + Send + 'static, on_dropped: fn(u64)) -> io::Result<Lines> {
        let lines = Lines(Arc::default());
        let shared = lines.0.clone();
        let thread = std::thread::Builder::new().name("log".to_string());
        thread.spawn(move || shared.write(out, on_dropped))?;
        Ok(lines)
    }

    pub fn push(&self, line: &[u8]) {
        let mut queue = self.0.queue.lock();
        let full = queue.bytes + line.len() > QUEUE_BYTES_MAX && !queue.lines.is_empty();
        // Keep dropping until the gap is reported, so that there is one gap and not many small ones.
        if queue.dropped > 0 || full {
            queue.dropped += 1;
            queue.dropped_total += 1;
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line.to_vec());
        self.0.arrived.notify_one();
    }

    /// Waits until all lines are written, but at most for `limit`.
    pub fn wait_written(&self, limit: Duration) {
        let until = Instant::now() + limit;
        let mut queue = self.0.queue.lock();
        while queue.writing || !queue.lines.is_empty() {
            if self.0.written.wait_until(&mut queue, until).timed_out() {
                return;
            }
        }
    }

    /// Returns the number of lines dropped since the start.
    pub fn dropped_total(&self) -> u64 {
        self.0.queue.lock().dropped_total
    }
}

impl Shared {
    fn write(&self, mut out: impl Write, on_dropped: fn(u64)) {
        loop {
            let line = {
                let mut queue = self.queue.lock();
                loop {
                    match queue.lines.pop_front() {
                        Some(line) => {
                            queue.bytes -= line.len();
                            queue.writing = true;
                            break line;
                        }
                        None => self.arrived.wait(&mut queue),
                    }
                }
            };
            // A failed write cannot be reported anywhere.
            let _ = out.write_all(&line);
            let missing = {
                let mut queue = self.queue.lock();
                match queue.bytes <= QUEUE_BYTES_MAX / 2 {
                    true => std::mem::take(&mut queue.dropped),
                    false => 0,
                }
            };
            if missing > 0 {
                on_dropped(missing);
            }
            self.queue.lock().writing = false;
            self.written.notify_all();
        }
    }
}

/// Each call of `write` is one log event.
impl Write for Lines {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.push(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{PipeReader, PipeWriter, Read};
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    static MISSING: AtomicU64 = AtomicU64::new(0);

    fn start() -> (Lines, PipeReader) {
        let (reader, writer): (PipeReader, PipeWriter) = io::pipe().unwrap();
        let on_dropped = |missing| {
            MISSING.fetch_add(missing, Relaxed);
        };
        (Lines::start(writer, on_dropped).unwrap(), reader)
    }

    #[test]
    fn a_stalled_reader_loses_lines_and_the_count_is_reported() {
        let (lines, mut reader) = start();
        let line = [b'x'; 1_024];
        // Far more than the pipe and the queue hold: a plain write would block here.
        let all = 2 * QUEUE_BYTES_MAX / line.len();
        (0..all).for_each(|_| lines.push(&line));
        lines.wait_written(Duration::from_millis(1));
        let dropped = lines.dropped_total();
        assert!(dropped > 0 && dropped < all as u64);
        let mut rest = vec![0; (all - dropped as usize) * line.len()];
        reader.read_exact(&mut rest).unwrap();
        lines.wait_written(Duration::from_secs(60));
        assert_eq!(MISSING.load(Relaxed), dropped);
        // The log works again afterwards.
        lines.push(b"last");
        let mut last = [0; 4];
        reader.read_exact(&mut last).unwrap();
        assert_eq!(&last, b"last");
    }

    #[test]
    fn a_closed_reader_does_not_block_logging() {
        let (lines, reader) = start();
        drop(reader);
        lines.push(b"one\n");
        lines.push(b"two\n");
        lines.wait_written(Duration::from_secs(60));
        assert!(lines.0.queue.lock().lines.is_empty());
    }

    #[test]
    fn a_line_longer_than_the_bound_does_not_end_the_log() {
        let (lines, mut reader) = start();
        let long = vec![b'x'; QUEUE_BYTES_MAX + 1];
        lines.push(&long);
        let mut read = vec![0; long.len()];
        reader.read_exact(&mut read).unwrap();
        lines.wait_written(Duration::from_secs(60));
        lines.push(b"next");
        let mut next = [0; 4];
        reader.read_exact(&mut next).unwrap();
        assert_eq!(&next, b"next");
    }
}
