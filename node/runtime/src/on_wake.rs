//! A wrapper for a future that is rarely ready, but shares its task with frequent work.

use futures::task::AtomicWaker;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

/// Polls the inner future only after that future has woken the task. Polling an idle timer or signal costs about a
/// hundred instructions and often a lock, which a connection would pay several times for each message.
pub struct OnWake<F: ?Sized> {
    future: Pin<Box<F>>,
    signal: Arc<Signal>,
    /// The waker that `signal` forwards to.
    registered: Waker,
}

struct Signal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Signal>) {
        self.is_woken.store(true, SeqCst);
        self.task.wake();
    }
}

impl<F: Future + ?Sized> OnWake<F> {
    pub fn new(future: Pin<Box<F>>) -> OnWake<F> {
        let signal = Signal {
            is_woken: AtomicBool::new(true),
            task: AtomicWaker::new(),
        };
        OnWake {
            future,
            signal: Arc::new(signal),
            registered: Waker::noop().clone(),
        }
    }

    #[cold]
    fn poll_inner(&mut self, context: &Context<'_>) -> Poll<F::Output> {
        // In this order, a concurrent wake-up either finds the task, or has its effect before the poll.
        self.signal.is_woken.store(false, SeqCst);
        self.signal.task.register(context.waker());
        self.registered.clone_from(context.waker());
        let waker = Waker::from(self.signal.clone());
        let polled = self.future.as_mut().poll(&mut Context::from_waker(&waker));
        if polled.is_ready() {
            // A timer may be polled again after it has fired.
            self.signal.is_woken.store(true, SeqCst);
        }
        polled
    }
}

impl<F: Future + ?Sized> Future for OnWake<F> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        match self.signal.is_woken.load(SeqCst) || !self.registered.will_wake(context.waker()) {
            true => self.get_mut().poll_inner(context),
            false => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::task::coop::{consume_budget, has_budget_remaining};

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Wakes>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn the_future_is_polled_only_after_a_wake_up_or_by_a_new_task_and_wakes_the_last_task() {
        let (sender, mut receiver) = oneshot::channel();
        let polls = AtomicUsize::new(0);
        let mut future = OnWake::new(Box::pin(poll_fn(|context| {
            polls.fetch_add(1, SeqCst);
            Pin::new(&mut receiver).poll(context)
        })));
        let tasks: [Arc<Wakes>; 2] = Default::default();
        let wakers = tasks.clone().map(Waker::from);
        let mut poll = |task| Pin::new(&mut future).poll(&mut Context::from_waker(&wakers[task]));
        for task in [0, 0, 0, 1, 1] {
            assert!(poll(task).is_pending());
        }
        assert_eq!(polls.load(SeqCst), 2);
        sender.send(7).unwrap();
        assert_eq!(tasks.map(|wakes| wakes.0.load(SeqCst)), [0, 1]);
        assert_eq!(poll(1), Poll::Ready(Ok(7)));
    }

    #[tokio::test]
    async fn a_timer_fires_even_if_its_task_had_no_budget_left_at_the_first_poll() {
        let task = tokio::spawn(async {
            while has_budget_remaining() {
                consume_budget().await;
            }
            let mut timer = OnWake::new(Box::pin(tokio::time::sleep(Duration::from_millis(10))));
            (&mut timer).await;
            timer.await;
        });
        let ended = tokio::time::timeout(Duration::from_secs(30), task);
        ended.await.unwrap().unwrap();
    }
}
