//! A *pipe* is one pipelined stream to one node. Requests are sent in batches, and responses are matched by tag.
//!
//! Batching uses no timer. Whenever the connection can take another message, it gets all waiting requests (`Outgoing`).
//! So a single request is sent at once, and concurrent requests are sent together. A request has no task or channel of
//! its own. A broken pipe is never repaired: its requests fail, and the next request opens a new pipe.

use super::channel::Channel;
use super::connection_task::{ConnectionTask, yield_to_tasks};
use super::pending_requests::PendingRequests;
use super::progress::{AttemptLimit, Awaiting, CallState, Transfer};
use super::status::{attempt_error, is_wrong_server};
use super::stream_codec::{Batch, decode_into, execute_stream};
use super::stream_item::StreamItem;
use crate::error::AttemptError;
use crate::settings::Settings;
use bytes::Bytes;
use futures::Stream;
use smallvec::SmallVec;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, stream_answer};

/// The list of decoded responses keeps at most this capacity from one message to the next.
const RESPONSES_KEPT_MAX: usize = 32;

type CallResult = Result<stream_answer::Kind, AttemptError>;
type Pending = Mutex<PendingRequests<Request, CallResult>>;

#[derive(Debug)]
struct Request {
    item: StreamItem,
    queued_at: Instant,
}

#[derive(Debug)]
pub(crate) struct Pipe {
    pending: Arc<Pending>,
    transfer: Transfer,
    /// The start of the newest attempt that has its response. At first, the time at which the pipe was opened.
    newest_answered: Mutex<Instant>,
    /// Dropping this ends the reader. Otherwise the server would keep the stream, and thus the connection, open.
    _open: oneshot::Sender<()>,
}

impl Pipe {
    /// Opens a stream; the connection is made when the first request goes out.
    pub fn open(
        channel: Channel,
        connection: &ConnectionTask,
        address: &str,
        settings: &Settings,
    ) -> Pipe {
        let pending = Arc::<Pending>::default();
        let outgoing = Outgoing {
            pending: pending.clone(),
            batch_max: settings.batch_max,
            batch_bytes_max: settings.batch_bytes_max,
            started_at: None,
        };
        let (channel, transfer) = channel.tracked();
        let reading = read_responses(channel, address.to_string(), outgoing, pending.clone());
        let (open, dropped) = oneshot::channel();
        let end = CloseOnDrop(pending.clone());
        connection.run(async move {
            let _end = end;
            tokio::select! {
                () = reading => {}
                // The pipe was dropped. Each waiting caller holds the pipe, so none is left.
                _ = dropped => {}
            }
        });
        Pipe {
            pending,
            transfer,
            newest_answered: Mutex::new(Instant::now()),
            _open: open,
        }
    }

    pub fn closed(&self) -> bool {
        lock(&self.pending).closed()
    }

    /// Sends a request. `since` is the time from which its deadline counts.
    pub fn send(
        &self,
        item: StreamItem,
        since: Instant,
    ) -> Result<PendingResponse<'_>, AttemptError> {
        let _awaiting = self.transfer.await_response();
        let added = lock(&self.pending).add(Request {
            item,
            queued_at: since,
        });
        let Some((tag, sender)) = added else {
            return Err(AttemptError::NotSent("the stream is broken".to_string()));
        };
        wake(sender);
        Ok(PendingResponse {
            pipe: self,
            tag,
            _awaiting,
        })
    }
}

/// Fails all pending requests when the reader ends for any reason, including a panic or the end of its runtime.
struct CloseOnDrop(Arc<Pending>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        close(&self.0, "the stream's reader has ended");
    }
}

fn close(pending: &Pending, why: &str) {
    let end = |sent| match sent {
        true => Err(AttemptError::Lost(why.to_string())),
        false => Err(AttemptError::NotSent(why.to_string())),
    };
    let wakers = lock(pending).close(end);
    wake(wakers);
}

/// The future of one response. Dropping it frees the request's slot.
pub(crate) struct PendingResponse<'a> {
    pipe: &'a Pipe,
    tag: u64,
    _awaiting: Option<Awaiting<'a>>,
}

impl PendingResponse<'_> {
    /// Waits for the response, unless the attempt stalls or reaches its deadline.
    pub async fn within(&mut self, limit: &AttemptLimit) -> CallResult {
        if let Ok(response) = timeout_at(limit.first_check(), &mut *self).await {
            self.on_response(limit);
            return response;
        }
        // Boxed, so that the future of a quick request stays small.
        Box::pin(self.while_progressing(*limit)).await
    }

    async fn while_progressing(&mut self, limit: AttemptLimit) -> CallResult {
        let (pipe, tag) = (self.pipe, self.tag);
        // The number of body chunks that the connection had taken when the request was first seen as sent. The request
        // is in one of them.
        let mut chunks = None;
        let state = move || {
            if chunks.is_none() && lock(&pipe.pending).was_sent(tag) {
                chunks = Some(pipe.transfer.chunks());
            }
            CallState {
                written: chunks.is_some_and(|chunks| pipe.transfer.has_written(chunks)),
                received_at: pipe.transfer.received_at(),
                newest_answered: Some(*lock(&pipe.newest_answered)),
            }
        };
        let Some(response) = pipe.transfer.run_with(limit, &mut *self, state).await else {
            return self.on_timeout(pipe.transfer.why_timed_out(limit));
        };
        self.on_response(&limit);
        response
    }

    fn on_response(&self, limit: &AttemptLimit) {
        let mut newest = lock(&self.pipe.newest_answered);
        *newest = limit.began().max(*newest);
    }

    fn on_timeout(&self, why: String) -> CallResult {
        let mut pending = lock(&self.pipe.pending);
        let noop = Context::from_waker(Waker::noop());
        if let Poll::Ready(response) = pending.poll_response(self.tag, &noop) {
            // The response arrived at the last moment.
            return response;
        }
        // Free the slot under the same lock, so that a request reported as not sent is never sent.
        let freed = pending.free(self.tag);
        drop(pending);
        match freed.is_some_and(|freed| freed.was_sent()) {
            true => Err(AttemptError::Lost(why)),
            false => Err(AttemptError::NotSent(why)),
        }
    }
}

impl Future for PendingResponse<'_> {
    type Output = CallResult;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult> {
        lock(&self.pipe.pending).poll_response(self.tag, cx)
    }
}

impl Drop for PendingResponse<'_> {
    fn drop(&mut self) {
        // The request may be large, so drop it after the lock is released.
        let _freed = lock(&self.pipe.pending).free(self.tag);
    }
}

/// The request stream. Each poll by the connection returns a batch of the waiting requests.
#[derive(Debug)]
struct Outgoing {
    pending: Arc<Pending>,
    batch_max: usize,
    batch_bytes_max: usize,
    started_at: Option<Instant>,
}

impl Outgoing {
    /// Returns `None` if no request waits.
    fn take_batch(
        &self,
        pending: &mut PendingRequests<Request, CallResult>,
        started_at: Instant,
    ) -> Option<Batch> {
        let count_max = pending.unsent_max().min(self.batch_max);
        if count_max == 0 {
            return None;
        }
        let now = Instant::now();
        let (mut items, mut bytes) = (SmallVec::with_capacity(count_max), 0);
        while items.len() < count_max
            && let Some(request) = pending.unsent()
        {
            bytes += request.item.request_len();
            if bytes > self.batch_bytes_max && !items.is_empty() {
                break;
            }
            let waited_ms = now.duration_since(request.queued_at).as_millis() as u32;
            if !request.item.deduct(waited_ms) {
                // The caller's deadline has passed too, and it gets a "not sent" error.
                pending.skip_unsent();
            } else if let Some((tag, request)) = pending.take_unsent() {
                items.push((tag, request.item));
            }
        }
        let sent_us = (now.duration_since(started_at).as_micros() as u64).max(1);
        (!items.is_empty()).then_some(Batch { items, sent_us })
    }
}

impl Stream for Outgoing {
    type Item = Batch;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Batch>> {
        // The connection polls for the first message when the stream starts.
        let started_at = *self.started_at.get_or_insert_with(Instant::now);
        let mut pending = lock(&self.pending);
        match self.take_batch(&mut pending, started_at) {
            Some(batch) => Poll::Ready(Some(batch)),
            None => pending.wait_to_send(cx).map(|()| None),
        }
    }
}

/// Reads responses until the stream ends, and then fails the remaining requests.
async fn read_responses(
    channel: Channel,
    address: String,
    outgoing: Outgoing,
    pending: Arc<Pending>,
) {
    let why = match execute_stream(channel, outgoing).await {
        Ok(messages) => deliver_all(messages, &address, &pending).await,
        Err(status) if is_wrong_server(&status) => {
            let refused = AttemptError::NotSent(status_text(&address, &status));
            let wakers = lock(&pending).close(|_| Err(refused.clone()));
            return wake(wakers);
        }
        Err(status) => status_text(&address, &status),
    };
    close(&pending, &why);
}

/// Delivers responses until the stream ends, and returns why it ended.
async fn deliver_all(
    mut messages: tonic::Streaming<Bytes>,
    address: &str,
    pending: &Pending,
) -> String {
    let (mut response, mut callers) = (v1::StreamResponse::default(), Vec::new());
    loop {
        let decoded = match messages.message().await {
            Ok(Some(message)) => decode_into(&mut response, &message),
            Ok(None) => return "the server ended the stream".to_string(),
            Err(status) => Err(status),
        };
        if let Err(status) = decoded {
            return status_text(address, &status);
        }
        let is_batch = {
            let mut pending = lock(pending);
            for answer in response.answers.drain(..) {
                callers.extend(pending.answer(answer.tag, read_response(answer.kind)));
            }
            let is_batch = callers.len() > 1;
            if is_batch {
                pending.hold();
            }
            is_batch
        };
        wake(callers.drain(..));
        response.answers.shrink_to(RESPONSES_KEPT_MAX);
        if is_batch {
            // Callers that are woken together send their next requests together. Hold the sender until each has run, to
            // keep them in one batch.
            yield_to_tasks().await;
            let sender = lock(pending).release();
            wake(sender);
        }
    }
}

fn status_text(address: &str, status: &tonic::Status) -> String {
    match attempt_error(address, status) {
        AttemptError::Failure(failure) => failure.to_string(),
        AttemptError::NotSent(why) | AttemptError::Lost(why) => why,
    }
}

fn read_response(kind: Option<stream_answer::Kind>) -> Result<stream_answer::Kind, AttemptError> {
    match kind {
        Some(stream_answer::Kind::Failure(failure)) => Err(stream_failure(failure)),
        Some(response) => Ok(response),
        None => Err(AttemptError::Lost(
            "the response has no kind set".to_string(),
        )),
    }
}

/// Converts the failure of one stream item, like a status with ErrorInfo. An unknown reason leaves the outcome unknown.
pub(crate) fn stream_failure(wire: v1::StreamFailure) -> AttemptError {
    let Some(reason) = Reason::parse(&wire.reason) else {
        return AttemptError::Lost(format!("{}: {}", wire.reason, wire.message));
    };
    AttemptError::Failure(Failure::received(reason, wire.message, wire.metadata))
}

fn wake(wakers: impl IntoIterator<Item = Waker>) {
    wakers.into_iter().for_each(Waker::wake);
}

/// Ignores poisoning, because the guarded value is consistent between any two calls.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
