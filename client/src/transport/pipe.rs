//! One pipelined stream to one node: requests go out in batches, answers come back by tag.
//!
//! Nobody gathers on a timer: whenever the connection can take another message, it gets all that waits (`Outgoing`), so a
//! lone request goes at once and a crowd goes together. A request has no task and no channel of its own.
//! A pipe that broke is never mended: its requests fail, and the next one opens a new pipe.

use super::channel::Channel;
use super::connection_task::{ConnectionTask, let_others_go};
use super::pending_requests::PendingRequests;
use super::progress::{AttemptLimit, CallState, Transfer};
use super::status::{attempt_error, is_wrong_server};
use super::stubs::objects;
use crate::error::AttemptError;
use crate::settings::Settings;
use futures::Stream;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::{self, objects_client::ObjectsClient, stream_answer, stream_item};

type Answer = Result<stream_answer::Kind, AttemptError>;
type Pending = Mutex<PendingRequests<Request, Answer>>;

#[derive(Debug)]
struct Request {
    kind: stream_item::Kind,
    /// In a message. A thousand small operations have several times the bytes of their keys and values.
    bytes: usize,
    since: Instant,
}

impl Request {
    /// What waited here has less time left at the server. False: none.
    fn has_time_left(&mut self, now: Instant) -> bool {
        let waited_ms = now.duration_since(self.since).as_millis() as u32;
        let deadline_ms = match &mut self.kind {
            stream_item::Kind::Execute(request) => &mut request.deadline_ms,
            stream_item::Kind::Read(request) => &mut request.deadline_ms,
        };
        *deadline_ms = deadline_ms.saturating_sub(waited_ms);
        // 0 would stand for the default.
        *deadline_ms > 0
    }
}

#[derive(Debug)]
pub(crate) struct Pipe {
    pending: Arc<Pending>,
    transfer: Transfer,
    opened: Instant,
    /// When the newest attempt began that has its response, in microseconds after `opened`.
    newest_answered_us: AtomicU64,
    /// Ends the reading with it: a server answers as long as somebody listens, and the connection would stay open.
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
            began: None,
        };
        let (channel, transfer) = channel.tracked();
        // Servers of the first release answer with all that gathered, however much that is.
        let stub = objects(channel).max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let reading = read_answers(stub, address.to_string(), outgoing, pending.clone());
        let (open, left) = oneshot::channel();
        let end = End(pending.clone());
        connection.run(async move {
            let _end = end;
            tokio::select! {
                () = reading => {}
                // Nobody waits any more: whoever does holds the pipe.
                _ = left => {}
            }
        });
        Pipe {
            pending,
            transfer,
            opened: Instant::now(),
            newest_answered_us: AtomicU64::new(0),
            _open: open,
        }
    }

    pub fn closed(&self) -> bool {
        lock(&self.pending).closed()
    }

    /// Sends a request. `since`: when its time began to count.
    pub fn send(
        &self,
        kind: stream_item::Kind,
        since: Instant,
    ) -> Result<PendingAnswer<'_>, AttemptError> {
        let bytes = kind.encoded_len();
        let added = lock(&self.pending).add(Request { kind, bytes, since });
        let Some((tag, sender)) = added else {
            return Err(AttemptError::NotSent("the stream is broken".to_string()));
        };
        wake(sender);
        Ok(PendingAnswer { pipe: self, tag })
    }
}

/// Nobody waits for answers that nobody reads any more, however the reading ended: also when it panicked, or when the runtime
/// ended that it ran in.
struct End(Arc<Pending>);

impl Drop for End {
    fn drop(&mut self) {
        close(&self.0, "nobody reads the stream any more");
    }
}

fn close(pending: &Pending, why: &str) {
    let end = |sent| match sent {
        true => Err(AttemptError::Lost(why.to_string())),
        false => Err(AttemptError::NotSent(why.to_string())),
    };
    let woken = lock(pending).close(end);
    wake(woken);
}

/// A caller that waits for an answer. His slot is freed when he goes, answered or not.
pub(crate) struct PendingAnswer<'a> {
    pipe: &'a Pipe,
    tag: u64,
}

impl PendingAnswer<'_> {
    /// The response, unless the attempt stalls or reaches its deadline.
    pub async fn within(mut self, limit: AttemptLimit) -> Answer {
        let answer = match timeout_at(limit.first_check(), &mut self).await {
            Ok(answer) => Some(answer),
            // Boxed, so that the future of a quick request stays small.
            Err(_) => Box::pin(self.while_progressing(limit)).await,
        };
        let Some(answer) = answer else {
            return self.out_of_time(self.pipe.transfer.why_timed_out(limit));
        };
        let began_us = (limit.began() - self.pipe.opened).as_micros() as u64;
        self.pipe.newest_answered_us.fetch_max(began_us, Relaxed);
        answer
    }

    async fn while_progressing(&mut self, limit: AttemptLimit) -> Option<Answer> {
        let (pipe, tag) = (self.pipe, self.tag);
        // The request is within this many chunks of the stream.
        let mut chunks = None;
        let state = move || {
            if chunks.is_none() && lock(&pipe.pending).was_sent(tag) {
                chunks = Some(pipe.transfer.chunks());
            }
            let newest_answered = Duration::from_micros(pipe.newest_answered_us.load(Relaxed));
            CallState {
                written: chunks.is_some_and(|chunks| pipe.transfer.has_written(chunks)),
                received_at: pipe.transfer.received_at(),
                newest_answered: Some(pipe.opened + newest_answered),
            }
        };
        pipe.transfer.run_with(limit, self, state).await
    }

    fn out_of_time(&self, why: String) -> Answer {
        let mut pending = lock(&self.pipe.pending);
        let nobody = Context::from_waker(Waker::noop());
        if let Poll::Ready(answer) = pending.poll_answer(self.tag, &nobody) {
            // At the last moment.
            return answer;
        }
        // Freed under the same lock: what is told as not sent stays so.
        let left = pending.free(self.tag);
        drop(pending);
        match left.is_some_and(|left| left.was_sent()) {
            true => Err(AttemptError::Lost(why)),
            false => Err(AttemptError::NotSent(why)),
        }
    }
}

impl Future for PendingAnswer<'_> {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        lock(&self.pipe.pending).poll_answer(self.tag, cx)
    }
}

impl Drop for PendingAnswer<'_> {
    fn drop(&mut self) {
        // What he leaves may be large, and goes when the lock is free again.
        let _left = lock(&self.pipe.pending).free(self.tag);
    }
}

/// What the connection pulls: each time, all that waits.
#[derive(Debug)]
struct Outgoing {
    pending: Arc<Pending>,
    batch_max: usize,
    batch_bytes_max: usize,
    began: Option<Instant>,
}

impl Outgoing {
    fn gather(
        &self,
        pending: &mut PendingRequests<Request, Answer>,
        now: Instant,
    ) -> Vec<v1::StreamItem> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        while items.len() < self.batch_max
            && let Some(request) = pending.unsent()
        {
            bytes += request.bytes;
            if bytes > self.batch_bytes_max && !items.is_empty() {
                break;
            }
            if !request.has_time_left(now) {
                // Its caller's time is over as well, and he hears that nothing was sent.
                pending.skip_unsent();
            } else if let Some((tag, request)) = pending.take_unsent() {
                let kind = Some(request.kind);
                items.push(v1::StreamItem { tag, kind });
            }
        }
        items
    }
}

impl Stream for Outgoing {
    type Item = v1::StreamRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let now = Instant::now();
        // The connection asks for the first message when the stream begins.
        let began = *self.began.get_or_insert(now);
        let mut pending = lock(&self.pending);
        let items = self.gather(&mut pending, now);
        if items.is_empty() {
            ready!(pending.wait_to_send(cx));
            return Poll::Ready(None);
        }
        let sent_us = (now.duration_since(began).as_micros() as u64).max(1);
        Poll::Ready(Some(v1::StreamRequest { items, sent_us }))
    }
}

/// Reads answers until the stream ends, then fails what still waits.
async fn read_answers(
    mut stub: ObjectsClient<Channel>,
    address: String,
    outgoing: Outgoing,
    pending: Arc<Pending>,
) {
    let why = match stub.execute_stream(outgoing).await {
        Ok(response) => deliver_all(response.into_inner(), &address, &pending).await,
        Err(status) if is_wrong_server(&status) => {
            let refused = AttemptError::NotSent(why(&address, &status));
            let woken = lock(&pending).close(|_| Err(refused.clone()));
            return wake(woken);
        }
        Err(status) => why(&address, &status),
    };
    close(&pending, &why);
}

/// Delivers until the stream ends; tells why it did.
async fn deliver_all(
    mut answers: tonic::Streaming<v1::StreamResponse>,
    address: &str,
    pending: &Pending,
) -> String {
    let mut callers = Vec::new();
    loop {
        let message = match answers.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return "the server ended the stream".to_string(),
            Err(status) => return why(address, &status),
        };
        let crowd = {
            let mut pending = lock(pending);
            for answer in message.answers {
                callers.extend(pending.answer(answer.tag, read_answer(answer.kind)));
            }
            let crowd = callers.len() > 1;
            if crowd {
                pending.hold();
            }
            crowd
        };
        wake(callers.drain(..));
        if crowd {
            // Whoever was answered together asks again together: what the first one asks waits until each had a turn.
            let_others_go().await;
            let sender = lock(pending).release();
            wake(sender);
        }
    }
}

fn why(address: &str, status: &tonic::Status) -> String {
    match attempt_error(address, status) {
        AttemptError::Failure(failure) => failure.to_string(),
        AttemptError::NotSent(why) | AttemptError::Lost(why) => why,
    }
}

fn read_answer(kind: Option<stream_answer::Kind>) -> Result<stream_answer::Kind, AttemptError> {
    match kind {
        Some(stream_answer::Kind::Failure(failure)) => Err(stream_failure(failure)),
        Some(answer) => Ok(answer),
        None => Err(AttemptError::Lost("an answer of no kind".to_string())),
    }
}

/// A failure of one item: the same as a status with ErrorInfo. A reason that is none of ours tells nothing.
pub(crate) fn stream_failure(wire: v1::StreamFailure) -> AttemptError {
    let Some(reason) = Reason::parse(&wire.reason) else {
        return AttemptError::Lost(format!("{}: {}", wire.reason, wire.message));
    };
    AttemptError::Failure(Failure::received(reason, wire.message, wire.metadata))
}

fn wake(sleepers: impl IntoIterator<Item = Waker>) {
    sleepers.into_iter().for_each(Waker::wake);
}

/// They are whole between any two calls, so a panic elsewhere does not spoil them.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
