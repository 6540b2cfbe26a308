//! Lets a write outlive its call, without a task for every write.

use futures::future::BoxFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use tokio::runtime::Handle;

/// Runs a future in its caller's task. If the caller drops it unfinished, the future continues in a task of its own.
pub(super) struct DetachOnDrop<T: Send + 'static> {
    /// `None` once the future has finished.
    future: Option<BoxFuture<'static, T>>,
    detached: Detached,
}

/// Shows a future whether its caller is gone.
#[derive(Clone, Default)]
pub(super) struct Detached(Arc<AtomicBool>);

impl Detached {
    pub fn get(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl<T: Send + 'static> DetachOnDrop<T> {
    pub fn new(start: impl FnOnce(Detached) -> BoxFuture<'static, T>) -> DetachOnDrop<T> {
        let detached = Detached::default();
        DetachOnDrop {
            future: Some(start(detached.clone())),
            detached,
        }
    }
}

impl<T: Send + 'static> Future for DetachOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let future = self
            .future
            .as_mut()
            .expect("a future is not polled after its end");
        let output = ready!(future.as_mut().poll(context));
        self.future = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for DetachOnDrop<T> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take()
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            self.detached.0.store(true, Relaxed);
            runtime.spawn(future);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_dropped_future_finishes_and_knows_that_its_caller_is_gone() {
        let ((resume, resumed), (report, reported)) = (oneshot::channel(), oneshot::channel());
        let mut future = DetachOnDrop::new(|detached| {
            let before = detached.get();
            Box::pin(async move { report.send((before, resumed.await.is_ok(), detached.get())) })
        });
        assert!((&mut future).now_or_never().is_none());
        drop(future);
        resume.send(()).unwrap();
        assert_eq!(reported.await, Ok((false, true, true)));
    }
}
