//! Lets all data threads of a node share one sync, and one frame to each other node. Together these are a *round*, which
//! costs as much processor time as several writes.
//!
//! Under load, a thread queues its batches and messages, but does not wake the writer and the connections. The last thread
//! that runs out of writes does that. A round does not wait longer than `WAIT_MAX`, nor once it has `BATCHES_ENOUGH` batches.
//!
//! # Why the invariants hold
//!
//! A round only delays wake-ups. Batches and messages enter their queues at the same points and in the same order as without it,
//! and the protocol tolerates any delay of either. A thread that leaves a round open wakes up again after `WAIT_MAX`, so a
//! stalled thread holds up no other.

use super::command::Command;
use super::mailbox::Mailbox;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::Arc;
use std::task::Waker;
use understudy_protocol::time::{Duration, Instant};

/// About one time slice of the kernel, so that a busy thread that waits for a processor still joins the round.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(3);
/// With this many batches, the cost of a round hardly matters.
const BATCHES_ENOUGH: usize = 48;

thread_local! {
    static DEFERRED: RefCell<Deferred> = RefCell::default();
}

/// The senders that this thread has yet to pass to the round.
#[derive(Default)]
struct Deferred {
    is_collecting: bool,
    senders: Vec<Waker>,
}

/// Takes the waker of a task that sends to another node, unless the node's round will wake that task.
#[inline]
pub fn take_unless_deferred(sender: &mut Option<Waker>) -> Option<Waker> {
    sender.take_if(|sender| {
        DEFERRED.with_borrow_mut(|deferred| {
            let senders = &mut deferred.senders;
            if deferred.is_collecting && !senders.iter().any(|it| it.will_wake(sender)) {
                senders.push(sender.clone());
            }
            !deferred.is_collecting
        })
    })
}

/// Sets whether this thread defers senders. A thread that has done so must call [`Rounds::add`].
pub(crate) fn set_collecting(is_collecting: bool) {
    DEFERRED.with_borrow_mut(|deferred| deferred.is_collecting = is_collecting);
}

pub(super) fn has_deferred_senders() -> bool {
    DEFERRED.with_borrow(|deferred| !deferred.senders.is_empty())
}

/// The open round of a node.
pub(super) struct Rounds {
    mailboxes: Vec<Arc<Mailbox<Command>>>,
    open: Mutex<Option<Round>>,
}

struct Round {
    began: Instant,
    senders: Vec<Waker>,
    /// The number of queued batches, if a client waits for any of them.
    batches: usize,
}

impl Rounds {
    pub fn new(mailboxes: Vec<Arc<Mailbox<Command>>>) -> Rounds {
        let open = Mutex::default();
        Rounds { mailboxes, open }
    }

    /// Adds this thread's deferred senders, and its awaited batches. Their work `began` at the given time.
    pub fn add(&self, batches: usize, began: Instant) {
        DEFERRED.with_borrow_mut(|deferred| {
            if batches == 0 && deferred.senders.is_empty() {
                return;
            }
            let mut open = self.open.lock();
            let round = open.get_or_insert_with(|| Round {
                began,
                senders: Vec::new(),
                batches: 0,
            });
            round.senders.append(&mut deferred.senders);
            round.batches += batches;
        });
    }

    /// Whether any thread may be about to add to the round.
    pub fn has_busy_thread(&self) -> bool {
        self.mailboxes.iter().any(|mailbox| mailbox.is_busy())
    }

    pub fn is_open(&self) -> bool {
        self.open.lock().is_some()
    }

    /// Wakes the senders so far. Returns whether the round stays open, because it has batches.
    pub fn send(&self) -> bool {
        let mut open = self.open.lock();
        let senders = open.as_mut().map(|it| std::mem::take(&mut it.senders));
        open.take_if(|round| round.batches == 0);
        let is_open = open.is_some();
        drop(open);
        senders.into_iter().flatten().for_each(Waker::wake);
        is_open
    }

    /// Ends the round, and wakes its senders. Returns whether the caller must start a sync.
    pub fn end(&self) -> bool {
        self.end_if(|_| true)
    }

    /// Like `end`, but only for a round that must not wait any longer.
    pub fn end_if_due(&self, now: Instant) -> bool {
        self.end_if(|round| round.batches >= BATCHES_ENOUGH || now >= round.began + WAIT_MAX)
    }

    fn end_if(&self, is_over: impl FnOnce(&mut Round) -> bool) -> bool {
        let ended = self.open.lock().take_if(is_over);
        ended.is_some_and(|round| {
            round.senders.into_iter().for_each(Waker::wake);
            round.batches > 0
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::task::Wake;

    #[derive(Default)]
    struct Sender(AtomicUsize);

    impl Wake for Sender {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    /// Queues three messages for the sender on another thread, which adds `batches` to the round.
    fn collect(rounds: &Rounds, sender: &Arc<Sender>, batches: usize) {
        let work = || {
            let mut waker = Some(Waker::from(sender.clone()));
            set_collecting(true);
            for _ in 0..3 {
                assert!(take_unless_deferred(&mut waker).is_none());
            }
            rounds.add(batches, Instant::ZERO);
            set_collecting(false);
            assert!(take_unless_deferred(&mut waker).is_some());
        };
        std::thread::scope(|scope| drop(scope.spawn(work)));
    }

    #[test]
    fn the_batches_of_all_threads_need_one_sync() {
        let (rounds, sender) = (Rounds::new(Vec::new()), Arc::default());
        collect(&rounds, &sender, 1);
        collect(&rounds, &sender, 1);
        assert!(!rounds.end_if_due(Instant::ZERO));
        assert_eq!(sender.0.load(SeqCst), 0);
        assert!(rounds.send(), "the batches keep the round open");
        assert_eq!(sender.0.load(SeqCst), 2);
        assert_eq!([rounds.end(), rounds.end()], [true, false]);

        collect(&rounds, &sender, 0);
        assert!(!rounds.send() && !rounds.is_open());
        assert_eq!(sender.0.load(SeqCst), 3);
    }

    #[test]
    fn an_old_or_full_round_ends_although_a_thread_is_busy() {
        let mailbox = Arc::new(Mailbox::new());
        let (rounds, sender) = (Rounds::new(vec![mailbox.clone()]), Arc::default());
        mailbox.mark_busy();
        assert!(rounds.has_busy_thread());
        for (batches, now) in [
            (1, Instant::ZERO + WAIT_MAX),
            (BATCHES_ENOUGH, Instant::ZERO),
        ] {
            collect(&rounds, &sender, batches);
            assert!(rounds.end_if_due(now) && !rounds.is_open());
        }
        assert_eq!(sender.0.load(SeqCst), 2);
    }
}
