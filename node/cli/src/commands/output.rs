//! The output of commands: a table or JSON, on standard output only.
//!
//! A command prints one JSON document. A stream prints one document per line, and flushes each. Tables have a heading
//! on a terminal, and never colours or borders.
//!
//! A failure to write the output is an error for a read-only command. A command that changed something only warns and
//! keeps its exit status, because the change remains.

pub use understudy_devcluster::terminal::{Output, Rows};
pub(crate) use understudy_devcluster::terminal::{note, report};

use super::exit::CommandError;
use rustix::event::{PollFd, PollFlags, poll};
use std::future::pending;
use std::io::{self, IsTerminal, Write};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use understudy_devcluster::terminal::ignore_broken_pipe;

/// Writes the bytes to standard output, unformatted.
pub fn print_raw(bytes: &[u8]) -> Result<(), CommandError> {
    let mut out = io::stdout().lock();
    Ok(ignore_broken_pipe(
        out.write_all(bytes).and_then(|()| out.flush()),
    )?)
}

/// Detects that the consumer of a streaming command is gone, even while nothing is being written.
#[derive(Debug)]
pub struct StdoutWatcher {
    gone: oneshot::Receiver<()>,
    /// Registered all the time, because in a busy stream Ctrl-C rarely arrives during a wait for it. With `None`,
    /// Ctrl-C kills the process.
    interrupt: Option<Signal>,
}

impl StdoutWatcher {
    pub fn new() -> StdoutWatcher {
        let (sender, gone) = oneshot::channel();
        // The thread is never joined, and ends with the process.
        std::thread::spawn(move || {
            let out = io::stdout();
            let mut fds = [PollFd::new(&out, PollFlags::empty())];
            while poll(&mut fds, None) == Err(rustix::io::Errno::INTR) {}
            let _ = sender.send(());
        });
        let interrupt = signal(SignalKind::interrupt()).ok();
        StdoutWatcher { gone, interrupt }
    }

    /// Completes when standard output is closed or Ctrl-C is pressed.
    pub async fn closed(&mut self) {
        let StdoutWatcher { gone, interrupt } = self;
        let interrupted = async {
            match interrupt {
                Some(interrupt) => interrupt.recv().await,
                None => pending().await,
            }
        };
        tokio::select! {
            _ = gone => {}
            _ = interrupted => {}
        }
    }
}

/// A progress line on standard error for long operations. It is shown only on a terminal.
#[derive(Debug)]
pub struct Progress {
    is_visible: bool,
    last: std::time::Instant,
}

impl Progress {
    pub fn new() -> Progress {
        Progress {
            is_visible: false,
            last: std::time::Instant::now(),
        }
    }

    /// Updates the line, at most ten times per second.
    pub fn update(&mut self, text: impl FnOnce() -> String) {
        if self.last.elapsed().as_millis() < 100 || !io::stderr().is_terminal() {
            return;
        }
        self.last = std::time::Instant::now();
        self.is_visible = true;
        let _ = write!(io::stderr(), "\r{}\x1b[K", text());
    }
}

impl Default for Progress {
    fn default() -> Progress {
        Progress::new()
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_visible {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
