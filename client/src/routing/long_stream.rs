//! Long-lived streams, such as watches and log followers. Each has its own connection, which closes with the stream.
//!
//! The streams of a connection share one HTTP/2 flow-control window. Stalled readers can exhaust it together, and h2
//! closes a connection on which too many small frames are queued. So a long stream never shares the connection used for
//! requests, and its own window is small enough to stay below h2's limit.

use super::any_server::{self, Call};
use crate::error::Error;
use crate::retry::Attempts;
use crate::shared::Shared;
use crate::transport::channel::Channel;
use crate::transport::server::ConnectionUse;
use crate::transport::status::{STREAMING, attempt_error};
use std::future::Future;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Response, Status, Streaming};

/// A long-lived stream of messages, which its reader reopens when it breaks.
#[derive(Debug)]
pub(crate) struct LongStream<T> {
    current: Option<OpenStream<T>>,
    /// The number of attempts to open the stream since the last message.
    attempts: u32,
}

#[derive(Debug)]
struct OpenStream<T> {
    messages: Streaming<T>,
    /// The permit for a dedicated connection. `None` if the client is at its limit and the stream shares a connection.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The result of reading from a stream.
pub(crate) enum Next<T> {
    Message(T),
    /// The server ended the stream.
    End,
    /// The stream broke. Another server may resume it.
    Break,
}

impl<T> Default for LongStream<T> {
    fn default() -> Self {
        LongStream {
            current: None,
            attempts: 0,
        }
    }
}

impl<T> LongStream<T> {
    pub fn is_open(&self) -> bool {
        self.current.is_some()
    }

    /// Backs off before an attempt to open the stream. The delay grows with each attempt that delivered no message.
    pub async fn back_off(&mut self, shared: &Shared) {
        if self.attempts > 0 {
            let backoff = shared.settings.backoff;
            tokio::time::sleep(backoff.after(self.attempts, rand::random())).await;
        }
        // Counted before the attempt, so that streams that end at once do not spin.
        self.attempts += 1;
    }

    /// Opens the stream at the first server that accepts it.
    pub async fn open<F, R>(
        &mut self,
        shared: &Arc<Shared>,
        call: Call,
        send: F,
    ) -> Result<(), Error>
    where
        F: Fn(Channel) -> R,
        R: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let permit = shared.long_streams.clone().try_acquire_owned().ok();
        let connection = match permit {
            Some(_) => ConnectionUse::OneStream,
            None => ConnectionUse::Streams,
        };
        let messages = any_server::call(shared, call.over(connection), send).await?;
        self.current = Some(OpenStream {
            messages,
            _permit: permit,
        });
        Ok(())
    }

    /// Reads the next message. Fails only on a refusal that a retry at another server cannot fix.
    pub async fn next(&mut self) -> Result<Next<T>, Error> {
        let Some(open) = self.current.as_mut() else {
            return Ok(Next::Break);
        };
        let status = match open.messages.message().await {
            Ok(Some(message)) => {
                self.attempts = 0;
                return Ok(Next::Message(message));
            }
            Ok(None) => {
                self.current = None;
                return Ok(Next::End);
            }
            Err(status) => status,
        };
        self.current = None;
        match Attempts::new(None, false).note(attempt_error(STREAMING, &status)) {
            Some(error) => Err(error),
            None => Ok(Next::Break),
        }
    }
}
