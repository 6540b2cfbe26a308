//! The pending requests of one stream: those that wait to be sent, and the callers that wait for responses.
//!
//! A tag consists of a slot's index and its use count, so that a late response to an abandoned request is ignored. A
//! request stays in its slot until it is handed to the connection, so a request that is still there certainly did not
//! run. A caller removes its request when it stops waiting, so memory use is bounded by the number of waiting callers.
//! Once closed, the table accepts no more requests.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

/// `R` is the request type, and `A` the response type.
#[derive(Debug)]
pub(crate) struct PendingRequests<R, A> {
    slots: Vec<Slot<R, A>>,
    free: Vec<u32>,
    /// The tags of unsent requests in arrival order. Some of the requests may have been abandoned.
    unsent: VecDeque<u64>,
    /// The waker of the sending task, while it has nothing to send.
    sender: Option<Waker>,
    /// Whether the sending task is not woken for new requests, so that they accumulate into one batch.
    held: bool,
    closed: bool,
}

#[derive(Debug)]
struct Slot<R, A> {
    /// Incremented whenever the slot is freed.
    generation: u32,
    pending: Option<Pending<R, A>>,
}

/// One request whose caller is waiting.
#[derive(Debug)]
pub(crate) struct Pending<R, A> {
    /// `None` once the request was handed to the connection.
    request: Option<R>,
    caller: Option<Waker>,
    response: Option<A>,
}

impl<R, A> Pending<R, A> {
    /// Whether the request was handed to the connection. If a freed request was not, it never will be.
    pub fn was_sent(&self) -> bool {
        self.request.is_none()
    }
}

impl<R, A> Default for PendingRequests<R, A> {
    fn default() -> Self {
        PendingRequests {
            slots: Vec::new(),
            free: Vec::new(),
            unsent: VecDeque::new(),
            sender: None,
            held: false,
            closed: false,
        }
    }
}

impl<R, A> PendingRequests<R, A> {
    /// Adds a request. Returns its tag and the waker of the sending task, or `None` if the table is closed.
    pub fn add(&mut self, request: R) -> Option<(u64, Option<Waker>)> {
        if self.closed {
            return None;
        }
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot {
                generation: 0,
                pending: None,
            });
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[index as usize];
        slot.pending = Some(Pending {
            request: Some(request),
            caller: None,
            response: None,
        });
        let tag = u64::from(slot.generation) << 32 | u64::from(index);
        self.unsent.push_back(tag);
        if self.unsent.len() > 2 * self.slots.len() {
            // The sender is blocked, and most of these requests were abandoned.
            self.unsent.retain(|tag| is_waiting(&self.slots, *tag));
        }
        Some((tag, self.sender.take_if(|_| !self.held)))
    }

    /// Returns an upper bound on the number of requests that wait to be sent.
    pub fn unsent_max(&self) -> usize {
        self.unsent.len()
    }

    /// Returns the next request to send.
    pub fn unsent(&mut self) -> Option<&mut R> {
        // Skip abandoned requests.
        while let Some(tag) = self.unsent.front()
            && !is_waiting(&self.slots, *tag)
        {
            self.unsent.pop_front();
        }
        let tag = *self.unsent.front()?;
        self.pending(tag)?.request.as_mut()
    }

    /// Removes the next request, to hand it to the connection.
    pub fn take_unsent(&mut self) -> Option<(u64, R)> {
        let tag = self.unsent.pop_front()?;
        let request = self.pending(tag)?.request.take()?;
        Some((tag, request))
    }

    /// Skips the next request, which is then never sent. Its caller keeps waiting.
    pub fn skip_unsent(&mut self) {
        self.unsent.pop_front();
    }

    /// Registers the sending task to be woken for the next request. Returns `Ready` if the table is closed.
    pub fn wait_to_send(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.closed {
            return Poll::Ready(());
        }
        self.sender = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Stops waking the sending task until [`PendingRequests::release`].
    pub fn hold(&mut self) {
        self.held = true;
    }

    /// Ends the hold. Returns the waker of the sending task if requests are waiting.
    pub fn release(&mut self) -> Option<Waker> {
        self.held = false;
        self.sender.take_if(|_| !self.unsent.is_empty())
    }

    /// Stores a response, and returns the caller's waker. Only the first response for a tag counts.
    pub fn answer(&mut self, tag: u64, response: A) -> Option<Waker> {
        let pending = self.pending(tag)?;
        if pending.response.is_none() {
            pending.response = Some(response);
        }
        pending.caller.take()
    }

    /// Returns the response, or registers the caller to be woken when it arrives.
    pub fn poll_response(&mut self, tag: u64, cx: &Context<'_>) -> Poll<A> {
        let pending = self.pending(tag).expect("only the caller frees its slot");
        match pending.response.take() {
            Some(response) => Poll::Ready(response),
            None => {
                pending.caller = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Whether the request was handed to the connection.
    pub fn was_sent(&mut self, tag: u64) -> bool {
        self.pending(tag).is_some_and(|pending| pending.was_sent())
    }

    /// Frees the slot of a caller that stops waiting, and returns its contents. Returns `None` if it was already freed.
    pub fn free(&mut self, tag: u64) -> Option<Pending<R, A>> {
        let slot = self.slots.get_mut(tag as u32 as usize)?;
        if slot.generation != (tag >> 32) as u32 {
            return None;
        }
        let freed = slot.pending.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(tag as u32);
        Some(freed)
    }

    /// Closes the table, and completes each waiting request with `end(was_sent)`. Returns all wakers to wake.
    pub fn close(&mut self, end: impl Fn(bool) -> A) -> Vec<Waker> {
        self.closed = true;
        self.unsent.clear();
        let pending = self
            .slots
            .iter_mut()
            .filter_map(|slot| slot.pending.as_mut());
        let waiting = pending.filter(|pending| pending.response.is_none());
        let callers = waiting.filter_map(|pending| {
            pending.response = Some(end(pending.was_sent()));
            pending.caller.take()
        });
        callers.chain(self.sender.take()).collect()
    }

    pub fn closed(&self) -> bool {
        self.closed
    }

    fn pending(&mut self, tag: u64) -> Option<&mut Pending<R, A>> {
        let slot = self.slots.get_mut(tag as u32 as usize)?;
        match slot.generation == (tag >> 32) as u32 {
            true => slot.pending.as_mut(),
            false => None,
        }
    }
}

fn is_waiting<R, A>(slots: &[Slot<R, A>], tag: u64) -> bool {
    let slot = slots.get(tag as u32 as usize);
    slot.is_some_and(|slot| slot.generation == (tag >> 32) as u32 && slot.pending.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    type Texts = PendingRequests<&'static str, &'static str>;

    /// Adds a request and sends it.
    fn send(pending: &mut Texts, request: &'static str) -> u64 {
        let (tag, _) = pending.add(request).expect("open");
        assert_eq!(pending.unsent(), Some(&mut { request }));
        assert_eq!(pending.take_unsent(), Some((tag, request)));
        tag
    }

    /// Frees the slot, and returns whether the request was sent.
    fn free(pending: &mut Texts, tag: u64) -> bool {
        pending.free(tag).expect("the slot is in use").was_sent()
    }

    #[test]
    fn a_late_response_is_ignored() {
        let mut pending = Texts::default();
        let cx = Context::from_waker(Waker::noop());
        let old = send(&mut pending, "old");
        assert!(free(&mut pending, old), "it was sent");
        assert!(pending.free(old).is_none(), "a slot is freed only once");
        // These tags match no request.
        assert!(pending.answer(old, "late").is_none());
        assert!(pending.answer(old + (1 << 32), "early").is_none());
        let new = send(&mut pending, "new");
        assert_ne!(old, new, "the same slot has another tag");
        assert!(pending.answer(old, "late").is_none());
        assert!(pending.poll_response(new, &cx).is_pending());
        assert!(pending.answer(new, "in time").is_some());
        assert!(pending.answer(new, "again").is_none());
        assert_eq!(pending.poll_response(new, &cx), Poll::Ready("in time"));
    }

    #[test]
    fn an_abandoned_request_is_not_sent() {
        let mut pending = Texts::default();
        let tags = ["a", "b", "c"].map(|text| pending.add(text).expect("open").0);
        for abandoned in [tags[0], tags[2]] {
            assert!(!free(&mut pending, abandoned));
        }
        assert_eq!(pending.unsent(), Some(&mut "b"));
        pending.skip_unsent();
        assert_eq!(pending.unsent(), None);
        assert!(!free(&mut pending, tags[1]), "its time was over");
    }

    #[test]
    fn abandoned_requests_use_no_memory_while_the_sender_is_blocked() {
        let mut pending = Texts::default();
        let (first, _) = pending.add("first").expect("open");
        for _ in 0..1_000 {
            let (tag, _) = pending.add("impatient").expect("open");
            assert!(!free(&mut pending, tag));
        }
        assert_eq!(pending.slots.len(), 2);
        assert!(pending.unsent.len() <= 4, "{}", pending.unsent.len());
        assert_eq!(pending.take_unsent(), Some((first, "first")));
        assert_eq!(pending.unsent(), None);
    }

    #[test]
    fn the_sender_is_woken_once_and_not_during_a_hold() {
        let mut pending = Texts::default();
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let cx = Context::from_waker(&waker);
        assert!(pending.wait_to_send(&cx).is_pending());
        for (text, wakes) in [("a", true), ("b", false)] {
            let (_, sender) = pending.add(text).expect("open");
            assert_eq!(sender.is_some(), wakes, "{text}");
        }
        while pending.unsent().is_some() {
            pending.take_unsent();
        }
        pending.hold();
        assert!(pending.wait_to_send(&cx).is_pending());
        assert!(pending.add("c").expect("open").1.is_none());
        pending.release().expect("c waits").wake();
        assert_eq!(woken.0.load(Ordering::SeqCst), 1);
        assert!(pending.release().is_none(), "it is awake");
    }

    #[test]
    fn closing_completes_all_requests_and_refuses_new_ones() {
        let mut pending = Texts::default();
        let cx = Context::from_waker(Waker::noop());
        let sent = send(&mut pending, "sent");
        let (unsent, _) = pending.add("unsent").expect("open");
        assert!(pending.poll_response(sent, &cx).is_pending());
        let end = |sent| if sent { "lost" } else { "not sent" };
        assert_eq!(pending.close(end).len(), 1, "the other did not wait yet");
        assert_eq!(pending.poll_response(sent, &cx), Poll::Ready("lost"));
        assert_eq!(pending.poll_response(unsent, &cx), Poll::Ready("not sent"));
        assert!(pending.unsent().is_none());
        assert!(pending.add("late").is_none());
        assert!(pending.wait_to_send(&cx).is_ready());
    }
}
