//! Runs all futures (*parts*) of one connection in one task.
//!
//! In tonic, a connection consists of several futures that dispatch requests, encode a stream's messages, and write and
//! read the socket. Each message wakes them in sequence. As separate tasks, each would be scheduled separately,
//! possibly on another thread. In one task, a message passes through all of them at once.
//!
//! `FuturesUnordered` schedules the task once more whenever one part wakes another. That extra poll is needed, because
//! it wakes an idle thread. Without it, no thread would poll for I/O while a caller computes on the thread that
//! delivered its response.

use futures::future::{BoxFuture, CatchUnwind, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;

type Part = BoxFuture<'static, ()>;
/// A part whose panic ends only that part, as with a task.
type Isolated = CatchUnwind<AssertUnwindSafe<Part>>;

/// A handle for adding futures to the task. The task ends when all handles are dropped and all futures are done, or
/// with its runtime.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionTask {
    sender: mpsc::UnboundedSender<Part>,
}

impl ConnectionTask {
    pub fn start() -> ConnectionTask {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut parts = Parts {
            receiver,
            running: FuturesUnordered::new(),
        };
        tokio::spawn(poll_fn(move |cx| parts.poll(cx)));
        ConnectionTask { sender }
    }

    /// Drops the part if the task has ended.
    pub fn run(&self, part: impl Future<Output = ()> + Send + 'static) {
        let _ = self.sender.send(Box::pin(part));
    }

    /// Whether the task has ended because its runtime is gone.
    pub fn has_ended(&self) -> bool {
        self.sender.is_closed()
    }
}

impl hyper::rt::Executor<Part> for ConnectionTask {
    fn execute(&self, part: Part) {
        let _ = self.sender.send(part);
    }
}

struct Parts {
    /// Dropped first, so that the task already counts as ended when a caller notices that a part is gone.
    receiver: mpsc::UnboundedReceiver<Part>,
    running: FuturesUnordered<Isolated>,
}

impl Parts {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let is_open = loop {
                match self.receiver.poll_recv(cx) {
                    Poll::Ready(Some(part)) => {
                        self.running.push(AssertUnwindSafe(part).catch_unwind())
                    }
                    Poll::Ready(None) => break false,
                    Poll::Pending => break true,
                }
            };
            match ready!(self.running.poll_next_unpin(cx)) {
                Some(_) => {}
                None if is_open => return Poll::Pending,
                None => return Poll::Ready(()),
            }
        }
    }
}

/// Yields from a part to the other tasks that are ready.
///
/// `FuturesUnordered` yields its task only after parts have woken themselves twice. After one wake it would poll other
/// parts instead. `tokio::task::yield_now` is unsuitable, because it wakes the task only when its thread is idle, and
/// no other thread can steal it. One caller with a long computation would then block all others.
pub(crate) async fn yield_to_tasks() {
    let mut wakes = 2;
    poll_fn(|cx| {
        if wakes == 0 {
            return Poll::Ready(());
        }
        wakes -= 1;
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use tokio::sync::oneshot;
    use tokio::task::yield_now;

    #[tokio::test]
    async fn a_panic_in_one_part_does_not_end_the_others() {
        let connection = ConnectionTask::start();
        let (release, released) = oneshot::channel::<()>();
        let (response, responded) = oneshot::channel();
        connection.run(async move {
            let _ = released.await;
            let _ = response.send("still there");
        });
        connection.run(async { panic!("on purpose") });
        let (done, after) = oneshot::channel();
        connection.run(async move {
            let _ = done.send(());
        });
        after.await.expect("a later part runs");
        release.send(()).expect("an earlier part waits");
        assert_eq!(responded.await, Ok("still there"));
        assert!(!connection.has_ended());
    }

    #[tokio::test]
    async fn a_part_lets_other_tasks_go_first() {
        let connection = ConnectionTask::start();
        for _ in 0..5 {
            connection.run(pending());
        }
        let (begin, begun) = oneshot::channel::<()>();
        let (done, order) = oneshot::channel();
        connection.run(async move {
            let _ = begun.await;
            let other = tokio::spawn(async {});
            yield_to_tasks().await;
            let _ = done.send(other.is_finished());
        });
        // Now only this part is awake.
        yield_now().await;
        begin.send(()).expect("it waits");
        assert_eq!(order.await, Ok(true));
    }
}
