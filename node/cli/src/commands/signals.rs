//! Stop signals for foreground commands that have to clean up: `dev`, `demo` and `bench`.
//!
//! Ctrl-C, SIGTERM and a closed terminal (SIGHUP) all request a clean stop. A process started with `nohup` keeps
//! ignoring SIGHUP.

use super::exit::{CommandError, Exit};
use std::future::pending;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if SIGHUP is ignored.
    hangup: Option<Signal>,
    pub received: bool,
}

impl StopSignals {
    pub fn new() -> Result<StopSignals, CommandError> {
        // Check before a handler replaces the inherited disposition.
        let hangup = !hangup_is_ignored();
        Ok(StopSignals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: match hangup {
                true => Some(listen(SignalKind::hangup())?),
                false => None,
            },
            received: false,
        })
    }

    pub async fn wait(&mut self) {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = hangup => {}
        }
        self.received = true;
    }
}

pub fn listen(kind: SignalKind) -> Result<Signal, CommandError> {
    signal(kind).map_err(|error| {
        let what = "cannot install signal handlers";
        CommandError::new(Exit::Failed, what, error.to_string(), "")
    })
}

/// Returns whether SIGHUP is ignored, as under `nohup`. Returns false if `/proc` does not show it.
fn hangup_is_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    ignored_mask(&status).is_some_and(|signals| signals & 1 == 1)
}

/// Parses the mask of ignored signals from `/proc/self/status`. The lowest bit is SIGHUP.
fn ignored_mask(status: &str) -> Option<u64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mask_of_ignored_signals_is_parsed() {
        let status = "Name:\tx\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\t1\n";
        assert_eq!(ignored_mask(status), Some(0x1001));
        assert_eq!(ignored_mask("Name:\tx\n"), None);
        // A Rust program ignores SIGPIPE (13), so that bit must be set.
        let here = std::fs::read_to_string("/proc/self/status").unwrap();
        assert_ne!(ignored_mask(&here).unwrap() & (1 << 12), 0);
    }
}
