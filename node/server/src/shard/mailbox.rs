//! What waits for one data thread's copies. Taken all at once, so that what came together is handled, written and answered together.
//!
//! Whoever has a place to answer to is told of the end by that place: what waits when the reader ends, and what comes later, is dropped.

use parking_lot::Mutex;
use std::task::{Context, Poll, Waker};

/// Many writers, one reader.
pub(super) struct Mailbox<T>(Mutex<Waiting<T>>);

struct Waiting<T> {
    items: Vec<T>,
    /// The reader, while it waits for the first.
    reader: Option<Waker>,
    closed: bool,
}

impl<T> Mailbox<T> {
    pub fn new() -> Mailbox<T> {
        Mailbox(Mutex::new(Waiting {
            items: Vec::new(),
            reader: None,
            closed: false,
        }))
    }

    pub fn push(&self, item: T) {
        // Without a bound there is room.
        let _ = self.push_bounded(item, usize::MAX);
    }

    /// Takes the item unless so many wait already; then it is given back.
    pub fn push_bounded(&self, item: T, limit: usize) -> Result<(), T> {
        let mut waiting = self.0.lock();
        if waiting.closed {
            drop(waiting);
            drop(item);
            return Ok(());
        }
        if waiting.items.len() >= limit {
            return Err(item);
        }
        waiting.items.push(item);
        let reader = waiting.reader.take();
        drop(waiting);
        wake(reader);
        Ok(())
    }

    /// Takes the items in order, as many as there is room for, and wakes the reader but once.
    pub fn extend_bounded(&self, items: Vec<T>, limit: usize) {
        let mut waiting = self.0.lock();
        if waiting.closed || items.is_empty() {
            return;
        }
        let room = limit.saturating_sub(waiting.items.len());
        waiting.items.extend(items.into_iter().take(room));
        let reader = waiting.reader.take();
        drop(waiting);
        wake(reader);
    }

    /// For the reader: everything that waits, in order. `into` is empty.
    pub fn poll_take(&self, context: &Context<'_>, into: &mut Vec<T>) -> Poll<()> {
        let mut waiting = self.0.lock();
        if waiting.items.is_empty() {
            waiting.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        // Both keep their memory for the next time.
        std::mem::swap(&mut waiting.items, into);
        Poll::Ready(())
    }

    /// The same without waiting for the first.
    pub fn take(&self, into: &mut Vec<T>) {
        std::mem::swap(&mut self.0.lock().items, into);
    }

    /// Nobody reads any more.
    pub fn close(&self) {
        let mut waiting = self.0.lock();
        waiting.closed = true;
        let left = std::mem::take(&mut waiting.items);
        drop(waiting);
        drop(left);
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
        let nobody = Context::from_waker(Waker::noop());
        let _ = mailbox.poll_take(&nobody, &mut taken);
        taken
    }

    #[test]
    fn what_there_is_no_room_for_is_lost_and_the_rest_keeps_its_order() {
        let mailbox = Mailbox::new();
        mailbox.extend_bounded(vec![1, 2], 4);
        mailbox.extend_bounded(vec![3, 4, 5], 4);
        assert_eq!(mailbox.push_bounded(6, 4), Err(6));
        assert_eq!(taken(&mailbox), [1, 2, 3, 4]);
    }

    #[test]
    fn nothing_waits_for_a_reader_that_ended() {
        let (mailbox, item) = (Mailbox::new(), Arc::new(()));
        mailbox.push(item.clone());
        mailbox.close();
        mailbox.push(item.clone());
        mailbox.extend_bounded(vec![item.clone()], 4);
        assert_eq!(Arc::strong_count(&item), 1);
        assert!(taken(&mailbox).is_empty());
    }
}
