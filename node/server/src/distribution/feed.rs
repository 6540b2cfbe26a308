//! The feed of one namespace on this server. It broadcasts changes to all subscribers, and collects their answers to
//! open updates (updates that wait for consent). An open update is sent to subscribers as an *offer*.
//!
//! The task that reads the log pushes each step once for all subscribers. A subscriber that falls too many steps behind
//! catches up separately.

use super::advance::{Advance, Offer};
use super::answers::{Answers, ReceivedAnswer};
use super::subscribers::{Departure, Present, Removed, Subscribers};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, broadcast};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::v1::subscribe_request::Others;
use understudy_proto::{LogPosition, RequestId, SubscriberId};
use understudy_protocol::shard::subscriber_call::ConsentAnswer;

/// The number of steps that a subscriber may lag before it needs its own catch-up.
const ADVANCES_MAX: usize = 64;
/// The maximum staleness of a state that is served to a new subscriber.
const STALENESS_MAX: Duration = Duration::from_secs(30);

/// An event that is broadcast to all subscribers.
#[derive(Clone, Debug)]
pub(super) enum FeedEvent {
    Advance(Arc<Advance>),
    /// The feed has failed, and sends no more events.
    End(Failure),
}

/// The state up to `at` contains all writes that were acknowledged before the time `fresh`.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreshUpTo {
    pub at: LogPosition,
    pub fresh: Option<Instant>,
}

#[derive(Debug)]
pub struct Feed {
    pub(super) events: broadcast::Sender<FeedEvent>,
    state: Mutex<State>,
    subscribers: Mutex<Subscribers>,
    answers: Mutex<Answers>,
    /// Signals that there are answers to send.
    answered: Notify,
    /// Signals that the set of subscribers has changed.
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    freshness: FreshUpTo,
    ended: bool,
    open: BTreeMap<RequestId, Arc<Offer>>,
    /// The number of primary changes since the feed started.
    primary_changes: u64,
}

impl Default for Feed {
    fn default() -> Feed {
        Feed {
            events: broadcast::Sender::new(ADVANCES_MAX),
            state: Mutex::default(),
            subscribers: Mutex::default(),
            answers: Mutex::default(),
            answered: Notify::new(),
            changed: Notify::new(),
        }
    }
}

/// Methods for the task that reads the log.
impl Feed {
    pub fn set_freshness(&self, freshness: FreshUpTo) {
        self.state.lock().freshness = freshness;
    }

    pub fn advance(&self, advance: Advance) {
        let mut state = self.state.lock();
        for decided in &advance.decided {
            let open = state.open.get(&decided.update);
            if open.is_some_and(|open| open.opened == decided.opened) {
                state.open.remove(&decided.update);
                self.answers.lock().on_decided(decided.update);
            }
        }
        for offer in &advance.opened {
            let previous = state.open.insert(offer.update, offer.clone());
            if previous.is_some_and(|previous| previous.opened != offer.opened) {
                self.answers.lock().on_decided(offer.update);
            }
        }
        // Sending only fails if there are no subscribers.
        let _ = self.events.send(FeedEvent::Advance(Arc::new(advance)));
    }

    /// Handles a change of primary. The new primary has no answers yet, and restarts the time for consent.
    pub fn on_new_primary(&self) {
        let mut state = self.state.lock();
        state.primary_changes += 1;
        let open = state.open.values_mut();
        let renewed = open.map(|offer| {
            *offer = Arc::new(offer.renewed());
            offer.clone()
        });
        let renewed = Advance {
            opened: renewed.collect(),
            ..Advance::default()
        };
        let _ = self.events.send(FeedEvent::Advance(Arc::new(renewed)));
        drop(state);
        self.resend_all();
        self.changed.notify_one();
    }

    /// Ends the feed because its source can no longer be read.
    pub fn end(&self, failure: Failure) {
        self.state.lock().ended = true;
        let _ = self.events.send(FeedEvent::End(failure));
    }

    pub fn has_ended(&self) -> bool {
        self.state.lock().ended
    }

    /// Returns the updates that wait for consent.
    pub fn offers(&self) -> Vec<Arc<Offer>> {
        self.state.lock().open.values().cloned().collect()
    }
}

/// Methods for the task that forwards the subscribers' answers and presence.
impl Feed {
    /// Waits for answers to open updates, and takes them. The caller must pass each one to `mark_acked`, `mark_sent` or
    /// `requeue`.
    pub async fn answers(&self, count_max: usize) -> Vec<ReceivedAnswer> {
        loop {
            let answered = self.answered.notified();
            let answers = self.answers_now(count_max);
            if !answers.is_empty() {
                return answers;
            }
            answered.await;
        }
    }

    /// Takes the unsent answers without waiting.
    pub fn answers_now(&self, count_max: usize) -> Vec<ReceivedAnswer> {
        self.answers.lock().take(count_max)
    }

    pub fn mark_acked(&self, answers: &[ReceivedAnswer]) {
        self.answers.lock().mark_acked(answers);
    }

    /// Marks answers as sent on a path without acknowledgements.
    pub fn mark_sent(&self, answers: &[ReceivedAnswer]) {
        self.answers.lock().mark_sent(answers);
    }

    /// Returns the last listings of those authors of `answers` that have left for good.
    pub fn departed_authors(
        &self,
        answers: &[ReceivedAnswer],
    ) -> BTreeMap<SubscriberId, Subscriber> {
        let buffer = self.answers.lock();
        let left = answers.iter().filter_map(|received| {
            let subscriber = buffer.departed(received)?.clone();
            Some((received.answer.subscriber, subscriber))
        });
        left.collect()
    }

    pub fn requeue(&self, answers: &[ReceivedAnswer]) {
        self.answers.lock().requeue(answers);
        self.answered.notify_one();
    }

    /// Queues all answers again, because a new recipient may have none of them.
    pub fn resend_all(&self) {
        self.answers.lock().resend_all();
        self.answered.notify_one();
    }

    /// Queues the answers to one update again.
    pub fn resend_for(&self, update: RequestId) {
        self.answers.lock().resend_for(update);
        self.answered.notify_one();
    }

    /// Returns the number of primary changes since the feed started.
    pub fn primary_changes(&self) -> u64 {
        self.state.lock().primary_changes
    }

    /// Returns the subscribers that take part in consent and have reported recently.
    pub fn present(&self) -> Vec<Present> {
        self.subscribers.lock().present()
    }

    /// Returns the subscribers that have left for good, until `ack_departure` is called for them.
    pub fn departures(&self) -> Vec<Departure> {
        self.subscribers.lock().departures()
    }

    pub fn ack_departure(&self, id: SubscriberId) {
        self.subscribers.lock().ack_departure(id);
    }

    /// Waits until the set of subscribers has changed since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Whether there are no subscribers, and nothing remains to be reported about earlier ones.
    pub fn is_empty(&self) -> bool {
        self.subscribers.lock().is_empty() && !self.answers.lock().has_departed_answers()
    }

    /// Returns a counter that changes whenever the set of subscribers or a subscriber's position changes.
    pub fn changes(&self) -> u64 {
        self.subscribers.lock().changes()
    }

    /// Returns the subscribers, and the log position of this server's state.
    pub fn list(&self) -> (Vec<Subscriber>, LogPosition) {
        let listed = self.subscribers.lock().list();
        (listed, self.state.lock().freshness.at)
    }
}

/// Methods for the subscribers' streams.
impl Feed {
    /// Returns the staleness of the state up to `sent`. Returns `None` if it is unknown, or if this server has a newer
    /// state.
    pub(super) fn age(&self, sent: LogPosition) -> Option<Duration> {
        let freshness = self.state.lock().freshness;
        let fresh = freshness.fresh.filter(|_| sent >= freshness.at)?;
        Some(fresh.elapsed())
    }

    /// Whether this server's state is known to be recent enough for a subscriber that has no state yet.
    pub fn is_fresh(&self) -> bool {
        let fresh = self.state.lock().freshness.fresh;
        fresh.is_some_and(|fresh| fresh.elapsed() < STALENESS_MAX)
    }

    /// Fails if the feed has ended. A stream that subscribed to the events after the end has missed the `End` event.
    pub(super) fn check_not_ended(&self) -> Result<(), Failure> {
        match self.has_ended() {
            true => {
                let why = "this server can no longer read the distribution; try another server";
                Err(Failure::no(Reason::Starting, why))
            }
            false => Ok(()),
        }
    }

    pub fn add(self: &Arc<Feed>, subscriber: Subscriber) -> Result<Membership, Failure> {
        let (number, id) = self.subscribers.lock().add(subscriber)?;
        self.changed.notify_one();
        Ok(Membership {
            feed: self.clone(),
            number,
            id,
        })
    }
}

/// A subscriber's membership in a feed. Dropping it removes the subscriber.
#[derive(Debug)]
pub struct Membership {
    pub feed: Arc<Feed>,
    number: u64,
    id: SubscriberId,
}

impl Membership {
    pub(super) fn id(&self) -> SubscriberId {
        self.id
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Subscriber)) {
        self.feed.subscribers.lock().update(self.number, change);
    }

    /// Records that the subscriber has reported.
    pub(super) fn mark_active(&self) {
        self.feed.subscribers.lock().mark_active(self.number);
    }

    /// Buffers an answer, unless its update is already decided. Returns false if this stream does not, or no longer,
    /// represent the answer's subscriber.
    pub(super) fn submit_answer(&self, answer: ConsentAnswer) -> bool {
        let (id, update) = (answer.subscriber, answer.update);
        let relay = match id == self.id {
            true => None,
            false => self.feed.subscribers.lock().relay_of(self.number, id),
        };
        if id != self.id && relay.is_none() {
            return false;
        }
        let state = self.feed.state.lock();
        let open = state.open.get(&update);
        if open.is_some_and(|open| open.opened == answer.opened) {
            let received = ReceivedAnswer { answer, relay };
            self.feed.answers.lock().insert(self.number, received);
            self.feed.answered.notify_one();
        }
        true
    }

    /// Records that the subscriber has left for good.
    pub(super) fn leave(&self) {
        let left = self.feed.subscribers.lock().leave(self.number);
        if left.is_some() {
            self.on_gone(vec![(self.id, left)]);
            self.feed.changed.notify_one();
        }
    }

    /// Applies a relay's report of the subscribers that are connected to it.
    pub(super) fn on_others(&self, others: Others) -> Result<(), Failure> {
        let result = self.feed.subscribers.lock().on_others(self.number, others);
        let gone = result.map(|gone| self.on_gone(gone));
        self.feed.changed.notify_one();
        gone
    }

    fn on_gone(&self, gone: Removed) {
        let state = self.feed.state.lock();
        let mut answers = self.feed.answers.lock();
        for (id, left) in gone {
            answers.on_gone(self.number, id, left.as_ref(), state.open.keys().copied());
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let gone = self.feed.subscribers.lock().remove(self.number);
        self.on_gone(gone);
        self.feed.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    fn subscriber(id: u8) -> Subscriber {
        Subscriber {
            subscriber_id: vec![id; 16].into(),
            scope: vec!["a/".into()],
            keep_ms: 60_000,
            ..Subscriber::default()
        }
    }

    fn offer(opened: u64) -> Advance {
        let update = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let opened = LogPosition::new(1, opened);
        let offer = Offer::new((update, opened), Duration::from_secs(9), Vec::new());
        Advance {
            opened: vec![Arc::new(offer)],
            ..Advance::default()
        }
    }

    fn accept(membership: &Membership, opened: u64) -> bool {
        let offer = offer(opened).opened.remove(0);
        membership.submit_answer(ConsentAnswer {
            subscriber: membership.id(),
            update: offer.update,
            opened: offer.opened,
            refusal: None,
        })
    }

    #[test]
    fn only_open_updates_take_answers_and_a_new_primary_gets_them_again() {
        let feed = Arc::new(Feed::default());
        let membership = feed.add(subscriber(7)).unwrap();
        assert!(accept(&membership, 4) && feed.answers_now(9).is_empty());
        feed.advance(offer(4));
        assert!(accept(&membership, 3) && feed.answers_now(9).is_empty());
        accept(&membership, 4);
        let answers = feed.answers_now(9);
        assert_eq!(answers.len(), 1);
        feed.mark_acked(&answers);
        accept(&membership, 4);
        assert!(feed.answers_now(9).is_empty());
        let mut events = feed.events.subscribe();
        let until = feed.offers()[0].until;
        feed.on_new_primary();
        assert_eq!(feed.answers_now(9), answers);
        assert!(feed.offers()[0].until > until && feed.primary_changes() == 1);
        assert!(
            matches!(events.try_recv(), Ok(FeedEvent::Advance(again)) if again.opened.len() == 1)
        );
        // The request was opened again, so earlier answers refer to another state.
        feed.advance(offer(8));
        feed.resend_all();
        assert!(feed.answers_now(9).is_empty());
    }

    #[test]
    fn a_feed_is_not_empty_until_a_departed_subscribers_answer_is_acked() {
        let feed = Arc::new(Feed::default());
        let membership = feed.add(subscriber(7)).unwrap();
        feed.advance(offer(4));
        accept(&membership, 4);
        membership.leave();
        drop(membership);
        let left = feed.departures();
        assert_eq!(left.len(), 1);
        feed.ack_departure(left[0].id);
        assert!(!feed.is_empty(), "it accepted");
        feed.mark_acked(&feed.answers_now(9));
        assert!(feed.is_empty());
    }
}
