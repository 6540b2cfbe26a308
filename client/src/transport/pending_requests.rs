//! The requests of one stream: which wait to be sent, and who waits for which answer.
//!
//! A tag names a slot and how often the slot was used, so that an answer that comes after its request was given up reaches
//! nobody. A request stays in its slot until it is handed to the connection: one that is still there certainly did not run.
//! Its caller takes it away when he goes, so what nobody reads takes no more room than those who wait. Once closed, nothing is
//! taken any more.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

/// `R`: what is sent. `A`: what comes back.
#[derive(Debug)]
pub(crate) struct PendingRequests<R, A> {
    slots: Vec<Slot<R, A>>,
    free: Vec<u32>,
    /// Tags, in the order in which they came; some may have been given up meanwhile.
    unsent: VecDeque<u64>,
    /// Who sends, while there is nothing to send.
    sender: Option<Waker>,
    held: bool,
    closed: bool,
}

#[derive(Debug)]
struct Slot<R, A> {
    /// Raised whenever the slot is freed.
    used: u32,
    pending: Option<Pending<R, A>>,
}

/// One request whose caller waits.
#[derive(Debug)]
pub(crate) struct Pending<R, A> {
    /// Until it is handed to the connection.
    request: Option<R>,
    caller: Option<Waker>,
    answer: Option<A>,
}

impl<R, A> Pending<R, A> {
    /// The request was handed to the connection; else it never will be.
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
    /// A tag for a request, and who is to be woken to send it. `None`: closed.
    pub fn add(&mut self, request: R) -> Option<(u64, Option<Waker>)> {
        if self.closed {
            return None;
        }
        let at = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot {
                used: 0,
                pending: None,
            });
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[at as usize];
        slot.pending = Some(Pending {
            request: Some(request),
            caller: None,
            answer: None,
        });
        let tag = u64::from(slot.used) << 32 | u64::from(at);
        self.unsent.push_back(tag);
        if self.unsent.len() > 2 * self.slots.len() {
            // Nothing is sent, and most of these were given up.
            self.unsent.retain(|tag| is_open(&self.slots, *tag));
        }
        Some((tag, self.sender.take_if(|_| !self.held)))
    }

    /// The request that is to be sent next.
    pub fn unsent(&mut self) -> Option<&mut R> {
        // Nobody waits any more for those that were given up.
        while let Some(tag) = self.unsent.front()
            && !is_open(&self.slots, *tag)
        {
            self.unsent.pop_front();
        }
        let tag = *self.unsent.front()?;
        self.pending(tag)?.request.as_mut()
    }

    /// Takes that request away, to hand it to the connection.
    pub fn take_unsent(&mut self) -> Option<(u64, R)> {
        let tag = self.unsent.pop_front()?;
        let request = self.pending(tag)?.request.take()?;
        Some((tag, request))
    }

    /// That request is never sent. Its caller still waits.
    pub fn skip_unsent(&mut self) {
        self.unsent.pop_front();
    }

    /// While there is nothing to send: who sends is woken for the next request. Ready: there will be none.
    pub fn wait_to_send(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.closed {
            return Poll::Ready(());
        }
        self.sender = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Nobody is woken to send until [`PendingRequests::release`].
    pub fn hold(&mut self) {
        self.held = true;
    }

    /// Gives who is to be woken to send what came meanwhile.
    pub fn release(&mut self) -> Option<Waker> {
        self.held = false;
        self.sender.take_if(|_| !self.unsent.is_empty())
    }

    /// Takes an answer, and gives who is to be woken for it. The first one counts.
    pub fn answer(&mut self, tag: u64, answer: A) -> Option<Waker> {
        let pending = self.pending(tag)?;
        if pending.answer.is_none() {
            pending.answer = Some(answer);
        }
        pending.caller.take()
    }

    /// The answer; the caller is woken when it is there.
    pub fn poll_answer(&mut self, tag: u64, cx: &Context<'_>) -> Poll<A> {
        let pending = self.pending(tag).expect("its caller frees a slot");
        match pending.answer.take() {
            Some(answer) => Poll::Ready(answer),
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

    /// The caller goes, answered or not, and takes all that is his. `None`: he went before.
    pub fn free(&mut self, tag: u64) -> Option<Pending<R, A>> {
        let slot = self.slots.get_mut(tag as u32 as usize)?;
        if slot.used != (tag >> 32) as u32 {
            return None;
        }
        let left = slot.pending.take()?;
        slot.used = slot.used.wrapping_add(1);
        self.free.push(tag as u32);
        Some(left)
    }

    /// Takes nothing any more, and answers whatever waits; `end` is told whether the request was handed to the connection.
    /// Gives all who are to be woken.
    pub fn close(&mut self, end: impl Fn(bool) -> A) -> Vec<Waker> {
        self.closed = true;
        self.unsent.clear();
        let pending = self
            .slots
            .iter_mut()
            .filter_map(|slot| slot.pending.as_mut());
        let waiting = pending.filter(|pending| pending.answer.is_none());
        let callers = waiting.filter_map(|pending| {
            pending.answer = Some(end(pending.was_sent()));
            pending.caller.take()
        });
        callers.chain(self.sender.take()).collect()
    }

    pub fn closed(&self) -> bool {
        self.closed
    }

    fn pending(&mut self, tag: u64) -> Option<&mut Pending<R, A>> {
        let slot = self.slots.get_mut(tag as u32 as usize)?;
        match slot.used == (tag >> 32) as u32 {
            true => slot.pending.as_mut(),
            false => None,
        }
    }
}

fn is_open<R, A>(slots: &[Slot<R, A>], tag: u64) -> bool {
    let slot = slots.get(tag as u32 as usize);
    slot.is_some_and(|slot| slot.used == (tag >> 32) as u32 && slot.pending.is_some())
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

    /// Adds it, and sends it.
    fn send(pending: &mut Texts, request: &'static str) -> u64 {
        let (tag, _) = pending.add(request).expect("open");
        assert_eq!(pending.unsent(), Some(&mut { request }));
        assert_eq!(pending.take_unsent(), Some((tag, request)));
        tag
    }

    /// The caller goes. Whether the request was sent.
    fn free(pending: &mut Texts, tag: u64) -> bool {
        pending.free(tag).expect("he waited").was_sent()
    }

    #[test]
    fn a_late_answer_reaches_nobody() {
        let mut pending = Texts::default();
        let cx = Context::from_waker(Waker::noop());
        let old = send(&mut pending, "old");
        assert!(free(&mut pending, old), "it was sent");
        assert!(pending.free(old).is_none(), "he went once");
        // Of no request.
        assert!(pending.answer(old, "late").is_none());
        assert!(pending.answer(old + (1 << 32), "early").is_none());
        let new = send(&mut pending, "new");
        assert_ne!(old, new, "the same slot has another tag");
        assert!(pending.answer(old, "late").is_none());
        assert!(pending.poll_answer(new, &cx).is_pending());
        assert!(pending.answer(new, "in time").is_some());
        assert!(pending.answer(new, "again").is_none());
        assert_eq!(pending.poll_answer(new, &cx), Poll::Ready("in time"));
    }

    #[test]
    fn what_was_given_up_is_not_sent() {
        let mut pending = Texts::default();
        let tags = ["a", "b", "c"].map(|text| pending.add(text).expect("open").0);
        for given_up in [tags[0], tags[2]] {
            assert!(!free(&mut pending, given_up));
        }
        assert_eq!(pending.unsent(), Some(&mut "b"));
        pending.skip_unsent();
        assert_eq!(pending.unsent(), None);
        assert!(!free(&mut pending, tags[1]), "its time was over");
    }

    #[test]
    fn what_was_given_up_takes_no_room_while_nothing_is_sent() {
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
    fn who_sends_is_woken_once_and_not_while_it_is_held() {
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
    fn the_end_answers_all_and_takes_nothing_more() {
        let mut pending = Texts::default();
        let cx = Context::from_waker(Waker::noop());
        let sent = send(&mut pending, "sent");
        let (unsent, _) = pending.add("unsent").expect("open");
        assert!(pending.poll_answer(sent, &cx).is_pending());
        let end = |sent| if sent { "lost" } else { "not sent" };
        assert_eq!(pending.close(end).len(), 1, "the other did not wait yet");
        assert_eq!(pending.poll_answer(sent, &cx), Poll::Ready("lost"));
        assert_eq!(pending.poll_answer(unsent, &cx), Poll::Ready("not sent"));
        assert!(pending.unsent().is_none());
        assert!(pending.add("late").is_none());
        assert!(pending.wait_to_send(&cx).is_ready());
    }
}
