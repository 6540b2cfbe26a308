//! Buffers the subscribers' answers to updates that wait for consent.
//!
//! The primary keeps answers only in memory, and loses them in a failover. Each answer is therefore kept for resending
//! until the update is decided or the subscriber is gone. The answers of a subscriber that has left for good are kept
//! until they are acknowledged. A relay gets no acknowledgements, and keeps them until the update is decided.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use understudy_proto::limits::SUBSCRIBERS_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::{RequestId, SubscriberId};
use understudy_protocol::shard::subscriber_call::ConsentAnswer;

/// The maximum number of buffered answers. Subscribers repeat the answers that were dropped.
const ANSWERS_MAX: usize = 2 * SUBSCRIBERS_MAX;

/// A subscriber's answer to an open update, and the relay that it came through.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedAnswer {
    pub answer: ConsentAnswer,
    /// The scope of the relay that forwarded the answer. A relay may not represent a subscriber with a wider scope.
    pub relay: Option<Arc<Scope>>,
}

#[derive(Debug, Default)]
pub struct Answers {
    entries: BTreeMap<AnswerKey, Entry>,
    /// The answers that still have to be sent upstream.
    unsent: BTreeSet<AnswerKey>,
}

type AnswerKey = (RequestId, SubscriberId);

#[derive(Debug)]
struct Entry {
    /// The number of the membership (the subscriber's connection) that gave the answer. A subscriber that has
    /// reconnected answers again under its new membership.
    membership: u64,
    received: ReceivedAnswer,
    delivery: Delivery,
    /// The subscriber's last listing, if it has left for good and will not repeat the answer.
    departed: Option<Box<Subscriber>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Unsent,
    /// The answer was sent towards the primary.
    Sent,
    /// The primary has acknowledged the answer.
    Acked,
}

fn key_of(received: &ReceivedAnswer) -> AnswerKey {
    (received.answer.update, received.answer.subscriber)
}

impl Answers {
    /// Buffers an answer for sending, unless the same answer was already sent.
    pub fn insert(&mut self, membership: u64, received: ReceivedAnswer) {
        let key = key_of(&received);
        let entry = self.entries.get_mut(&key);
        let is_known = entry.is_some();
        if let Some(entry) =
            entry.filter(|it| it.delivery != Delivery::Unsent && it.received == received)
        {
            entry.membership = membership;
            entry.departed = None;
            return;
        }
        if is_known || self.entries.len() < ANSWERS_MAX {
            let entry = Entry {
                membership,
                received,
                delivery: Delivery::Unsent,
                departed: None,
            };
            self.entries.insert(key, entry);
            self.unsent.insert(key);
        }
    }

    /// Takes the next answers to send.
    pub fn take(&mut self, count_max: usize) -> Vec<ReceivedAnswer> {
        let mut taken = Vec::new();
        while taken.len() < count_max
            && let Some(key) = self.unsent.pop_first()
        {
            let entry = self.entries.get(&key);
            taken.extend(entry.map(|entry| entry.received.clone()));
        }
        taken
    }

    /// Marks answers as sent on a path without acknowledgements.
    pub fn mark_sent(&mut self, sent: &[ReceivedAnswer]) {
        for received in sent {
            let entry = self.entries.get_mut(&key_of(received));
            if let Some(entry) = entry.filter(|entry| entry.received == *received) {
                entry.delivery = Delivery::Sent;
            }
        }
    }

    /// Marks answers as acknowledged by the primary.
    pub fn mark_acked(&mut self, acked: &[ReceivedAnswer]) {
        for received in acked {
            let key = key_of(received);
            // The subscriber may have changed its answer meanwhile.
            let Some(entry) = self
                .entries
                .get_mut(&key)
                .filter(|entry| entry.received == *received)
            else {
                continue;
            };
            entry.delivery = Delivery::Acked;
            if entry.departed.is_some() {
                self.entries.remove(&key);
            }
        }
    }

    /// Returns the last listing of the answer's subscriber, if that subscriber has left for good.
    pub fn departed(&self, received: &ReceivedAnswer) -> Option<&Subscriber> {
        self.entries.get(&key_of(received))?.departed.as_deref()
    }

    /// Queues answers again whose delivery failed.
    pub fn requeue(&mut self, lost: &[ReceivedAnswer]) {
        let keys = lost.iter().map(key_of);
        let kept = keys.filter(|key| self.entries.contains_key(key));
        self.unsent.extend(kept);
    }

    /// Queues all answers again, for a new recipient.
    pub fn resend_all(&mut self) {
        let kept = self.entries.values_mut();
        kept.for_each(|entry| entry.delivery = Delivery::Unsent);
        self.unsent.extend(self.entries.keys());
    }

    /// Queues the answers to one update again.
    pub fn resend_for(&mut self, update: RequestId) {
        for (key, entry) in self.entries.range_mut(keys_of(update)) {
            entry.delivery = Delivery::Unsent;
            self.unsent.insert(*key);
        }
    }

    pub fn on_decided(&mut self, update: RequestId) {
        let keys = self.entries.range(keys_of(update));
        let keys: Vec<AnswerKey> = keys.map(|(key, _)| *key).collect();
        for key in keys {
            self.entries.remove(&key);
        }
    }

    /// Handles the end of a subscriber's membership. `left` is the subscriber's last listing, if it has left for good.
    pub fn on_gone(
        &mut self,
        membership: u64,
        subscriber: SubscriberId,
        left: Option<&Subscriber>,
        open: impl Iterator<Item = RequestId>,
    ) {
        for update in open {
            let key = (update, subscriber);
            match self.entries.get_mut(&key) {
                Some(entry) if entry.membership != membership => {}
                Some(entry) if left.is_some() && entry.delivery != Delivery::Acked => {
                    entry.departed = left.cloned().map(Box::new);
                }
                _ => drop(self.entries.remove(&key)),
            }
        }
    }

    /// Whether an answer of a subscriber that has left for good is still unacknowledged.
    pub fn has_departed_answers(&self) -> bool {
        self.entries.values().any(|entry| entry.departed.is_some())
    }
}

fn keys_of(update: RequestId) -> std::ops::RangeInclusive<AnswerKey> {
    (update, SubscriberId(0))..=(update, SubscriberId(u128::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, LogPosition, Sequence};

    fn update(sequence: u64) -> RequestId {
        RequestId {
            client: ClientId(1),
            sequence: Sequence(sequence),
        }
    }

    fn answer(sequence: u64, subscriber: u128, refusal: Option<&str>) -> ReceivedAnswer {
        let answer = ConsentAnswer {
            subscriber: SubscriberId(subscriber),
            update: update(sequence),
            opened: LogPosition::new(1, sequence),
            refusal: refusal.map(str::to_string),
        };
        ReceivedAnswer {
            answer,
            relay: None,
        }
    }

    #[test]
    fn an_answer_is_resent_until_acked_and_again_for_a_new_primary() {
        let mut answers = Answers::default();
        answers.insert(1, answer(1, 7, None));
        answers.insert(1, answer(1, 7, Some("no")));
        answers.insert(2, answer(2, 8, None));
        let taken = answers.take(1);
        assert_eq!(taken, [answer(1, 7, Some("no"))]);
        answers.requeue(&taken);
        let taken = answers.take(9);
        assert_eq!(taken.len(), 2);
        answers.mark_acked(&taken);
        answers.insert(2, answer(2, 8, None));
        assert_eq!(answers.take(9), [], "a repeated answer is not sent again");
        answers.resend_for(update(1));
        assert_eq!(answers.take(9), [answer(1, 7, Some("no"))]);
        answers.resend_all();
        answers.on_decided(update(1));
        assert_eq!(answers.take(9), [answer(2, 8, None)]);
        // The end of another membership does not remove the answer.
        answers.resend_all();
        answers.on_gone(1, SubscriberId(8), None, [update(2)].into_iter());
        assert_eq!(answers.take(9).len(), 1);
        answers.on_gone(2, SubscriberId(8), None, [update(2)].into_iter());
        answers.resend_all();
        assert_eq!(answers.take(9), []);
    }

    #[test]
    fn answers_of_a_departed_subscriber_are_kept_until_acked() {
        let mut answers = Answers::default();
        let leave = |answers: &mut Answers, subscriber| {
            let left = Subscriber::default();
            let (id, open) = (SubscriberId(subscriber), [update(1)].into_iter());
            answers.on_gone(1, id, Some(&left), open);
        };
        answers.insert(1, answer(1, 7, None));
        answers.insert(1, answer(1, 8, None));
        let both = answers.take(9);
        answers.mark_acked(&both[..1]);
        leave(&mut answers, 7);
        assert!(
            !answers.has_departed_answers(),
            "the answer was already acked"
        );
        leave(&mut answers, 8);
        assert!(answers.has_departed_answers());
        answers.requeue(&both);
        let last = answers.take(9);
        assert_eq!(last, [answer(1, 8, None)]);
        answers.mark_acked(&last);
        assert!(!answers.has_departed_answers());
        answers.resend_all();
        assert_eq!(answers.take(9), []);

        // A relay sends answers without getting an acknowledgement.
        answers.insert(1, answer(1, 9, None));
        let sent = answers.take(9);
        answers.mark_sent(&sent);
        answers.insert(1, answer(1, 9, None));
        assert_eq!(answers.take(9), []);
        leave(&mut answers, 9);
        answers.resend_all();
        assert_eq!(answers.take(9), sent);
        assert!(answers.departed(&sent[0]).is_some());
        answers.on_decided(update(1));
        assert!(!answers.has_departed_answers());
    }
}
