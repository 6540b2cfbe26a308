//! A write timeout for HTTP/1 connections. HTTP/1 has no pings, so a blocked write is the only sign of a stalled peer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep};
use understudy_proto::limits::HTTP_WAIT_MS_MAX;

/// Limits how long a write may wait for buffer space.
#[derive(Debug)]
pub struct WriteTimeout {
    limit: Duration,
    /// The timer of the write that is currently blocked.
    waiting: Option<Pin<Box<Sleep>>>,
}

impl Default for WriteTimeout {
    fn default() -> WriteTimeout {
        WriteTimeout::after(Duration::from_millis(HTTP_WAIT_MS_MAX))
    }
}

impl WriteTimeout {
    pub fn after(limit: Duration) -> WriteTimeout {
        WriteTimeout {
            limit,
            waiting: None,
        }
    }

    pub fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Passes the result of a write through, or returns an error if the write has been blocked for too long.
    pub fn check<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.waiting = None;
            return written;
        }
        let limit = self.limit;
        let waiting = self.waiting.get_or_insert_with(|| Box::pin(sleep(limit)));
        ready!(waiting.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}
