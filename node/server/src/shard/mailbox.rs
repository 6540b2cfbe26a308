//! The command queue of one data thread. The reader takes all items at once, so that commands that arrived together are
//! handled, written and acknowledged together.
//!
//! When the reader ends, queued and later items are dropped. Their senders notice that through the dropped reply
//! channels.

use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Context, Poll, Waker};

/// A queue with many writers and one reader.
pub(super) struct Mailbox<T> {
    queue: Mutex<Queue<T>>,
    /// Whether the reader has writes to handle. It is only a hint for the other threads.
    is_busy: AtomicBool,
}

struct Queue<T> {
    items: Vec<T>,
    /// The number of items that `items` stand for.
    count: usize,
    /// The reader's waker, while it waits for an item.
    reader: Option<Waker>,
    closed: bool,
}

impl<T> Queue<T> {
    /// Swapping keeps both allocations for reuse.
    fn take(&mut self, into: &mut Vec<T>) {
        std::mem::swap(&mut self.items, into);
        self.count = 0;
    }
}

impl<T> Mailbox<T> {
    pub fn new() -> Mailbox<T> {
        Mailbox {
            queue: Mutex::new(Queue {
                items: Vec::new(),
                count: 0,
                reader: None,
                closed: false,
            }),
            is_busy: AtomicBool::new(false),
        }
    }

    /// Call this before pushing an item that may lead to batches or messages. The push then makes the reader clear the mark.
    #[inline]
    pub fn mark_busy(&self) {
        self.is_busy.store(true, Relaxed);
    }

    pub fn mark_idle_if_empty(&self) {
        if self.queue.lock().items.is_empty() {
            // Of two threads that become idle together, at least one must see that both are.
            self.is_busy.store(false, SeqCst);
        }
    }

    pub fn is_busy(&self) -> bool {
        self.is_busy.load(SeqCst)
    }

    pub fn push(&self, item: T) {
        // An unbounded push cannot fail.
        let _ = self.push_bounded(item, usize::MAX);
    }

    /// Queues the item, or returns it if `limit` items are already queued.
    pub fn push_bounded(&self, item: T, limit: usize) -> Result<(), T> {
        self.push_counted(item, 1, limit)
    }

    /// Like `push_bounded`, for an item that stands for `count` items. The last item that is accepted may exceed the limit.
    #[inline]
    pub fn push_counted(&self, item: T, count: usize, limit: usize) -> Result<(), T> {
        let mut queue = self.queue.lock();
        if queue.closed {
            drop(queue);
            drop(item);
            return Ok(());
        }
        if queue.count >= limit {
            return Err(item);
        }
        queue.count += count;
        queue.items.push(item);
        let reader = queue.reader.take();
        drop(queue);
        wake(reader);
        Ok(())
    }

    /// Moves all queued items into `into`, which must be empty. Returns `Pending` if there are none.
    pub fn poll_take(&self, context: &Context<'_>, into: &mut Vec<T>) -> Poll<()> {
        let mut queue = self.queue.lock();
        if queue.items.is_empty() {
            queue.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        queue.take(into);
        Poll::Ready(())
    }

    /// Like `poll_take`, but does not wait for an item.
    pub fn take(&self, into: &mut Vec<T>) {
        self.queue.lock().take(into);
    }

    /// Marks the reader as gone, and drops the queued items.
    pub fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        let dropped = std::mem::take(&mut queue.items);
        drop(queue);
        drop(dropped);
    }
}

fn wake(reader: Option<Waker>) {
    if let Some(reader) = reader {
        reader.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn taken<T>(mailbox: &Mailbox<T>) -> Vec<T> {
        let mut taken = Vec::new();
        let context = Context::from_waker(Waker::noop());
        let _ = mailbox.poll_take(&context, &mut taken);
        taken
    }

    #[test]
    fn items_beyond_the_limit_are_dropped_and_order_is_kept() {
        let mailbox = Mailbox::new();
        mailbox.push(1);
        assert_eq!(mailbox.push_counted(2, 3, 4), Ok(()));
        assert_eq!(mailbox.push_bounded(6, 4), Err(6));
        assert_eq!(taken(&mailbox), [1, 2]);
        assert_eq!(mailbox.push_bounded(6, 4), Ok(()));
    }

    #[test]
    fn a_closed_mailbox_drops_all_items() {
        let (mailbox, item) = (Mailbox::new(), Arc::new(()));
        mailbox.push(item.clone());
        mailbox.close();
        mailbox.push(item.clone());
        assert_eq!(Arc::strong_count(&item), 1);
        assert!(taken(&mailbox).is_empty());
    }
}
