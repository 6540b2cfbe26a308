//! openraft's Tokio runtime, with one difference: openraft's timeout does not apply to a call that has its own.
//!
//! openraft logs a failure if a heartbeat takes longer than one heartbeat interval, or a vote longer than the minimum election timeout.
//! Healthy managers with a longer round trip would fill their logs with these warnings. `network` knows how long each call may take.

use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

thread_local! {
    /// Set when a call with its own timeout returns `Pending`, and read by the enclosing timeout in the same poll.
    static HAS_OWN_TIMEOUT: Cell<bool> = const { Cell::new(false) };
}

/// Awaits a call that is certain to end, and disables the innermost openraft timeout around it.
pub(super) async fn with_own_timeout<T>(call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    poll_fn(|context| {
        let polled = call.as_mut().poll(context);
        if polled.is_pending() {
            HAS_OWN_TIMEOUT.set(true);
        }
        polled
    })
    .await
}

/// The runtime of openraft.
pub(crate) struct Runtime(TokioRuntime);

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runtime")
    }
}

/// A future with a timeout, which is disabled when the future signals that it has its own.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    limit: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl<F> Timeout<F> {
    fn new(future: F, limit: tokio::time::Sleep) -> Timeout<F> {
        Timeout {
            future: Box::pin(future),
            limit: Some(Box::pin(limit)),
        }
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outer = HAS_OWN_TIMEOUT.replace(false);
        let polled = self.future.as_mut().poll(context);
        if HAS_OWN_TIMEOUT.replace(outer) {
            self.limit = None;
        }
        match (polled, &mut self.limit) {
            (Poll::Ready(value), _) => Poll::Ready(Ok(value)),
            (Poll::Pending, Some(limit)) => limit.as_mut().poll(context).map(|()| Err(Elapsed)),
            (Poll::Pending, None) => Poll::Pending,
        }
    }
}

/// The error of an expired timeout.
#[derive(Debug)]
pub(crate) struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no answer in time")
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout::new(future, Self::sleep(duration))
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout::new(future, Self::sleep_until(deadline))
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Runtime {
        Runtime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_call_with_its_own_timeout_disables_that_of_openraft() {
        let long = || tokio::time::sleep(Duration::from_millis(300));
        let short = Duration::from_millis(10);
        assert!(Runtime::timeout(short, long()).await.is_err());
        assert!(
            Runtime::timeout(short, with_own_timeout(long()))
                .await
                .is_ok()
        );
        // The outer of two nested timeouts still applies.
        let inner = Runtime::timeout(short, with_own_timeout(long()));
        assert!(
            Runtime::timeout(short, inner).await.is_err(),
            "only the innermost timeout is disabled"
        );
    }
}
