//! Reports this node's subscribers to the distribution's primary: which of them take part in consent, and their answers
//! to open updates (updates that wait for consent).
//!
//! The reports describe state, not events. An unacknowledged report is repeated, and a subscriber that the primary has
//! forgotten joins again. Only a subscriber's departure is an event, which is repeated until it is acknowledged once. A
//! `Word` is one message of a `Tell` call.

use super::reading::StoredReplica;
use super::tell::send_to_primary;
use crate::distribution::{Departure, Feed, Present, ReceivedAnswer};
use prost::Message;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use understudy_proto::SubscriberId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{SUBSCRIBERS_MAX, WORDS_PER_CALL_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::tell_request::word::Kind;
use understudy_proto::v1::tell_request::{Join, Renew, Word};
use understudy_proto::v1::tell_response::Reply;
use understudy_wire as wire;

/// The delay that batches changes of the subscriber set into one report.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The delay before an unacknowledged report is repeated. The delay grows linearly, up to `RETRY_FACTOR_MAX` times this
/// value.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const RETRY_FACTOR_MAX: u32 = 6;
/// The retry delay for answers to open updates. The delay is short because writers wait for these answers.
const ANSWER_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The shortest and the longest interval between renewals of the subscribers.
const RENEW_INTERVAL: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(20));
/// Every nth renewal is replaced by a new join of all subscribers. If a subscriber moved here from another node, that
/// node's outdated report may have reached the primary late.
const REJOIN_EVERY: u64 = 10;
/// The size limit of one call. The largest single message has 10 KiB.
const CALL_BYTES: usize = 1024 * 1024;

/// Reports the subscribers of one feed to the primary.
pub(super) struct Reporter<'a> {
    pub copy: &'a StoredReplica,
    pub namespace: &'a str,
    pub feed: &'a Feed,
}

/// The subscribers that the primary is known to have registered.
struct Joined {
    /// The last acknowledged `Join` message of each subscriber.
    subscribers: HashMap<SubscriberId, Arc<Join>>,
    /// The time of the next renewal.
    renew_at: Instant,
    renewals: u64,
    /// The feed's count of primary changes at the last renewal.
    primary_changes: u64,
}

/// The results of a batch of messages. `T` identifies the subject of each message.
struct Replies<T> {
    answered: Vec<(T, Reply)>,
    /// Messages that the primary may not have received.
    lost: Vec<T>,
}

impl Reporter<'_> {
    /// Runs until the future is dropped or the replica cannot be read.
    pub async fn run(&self) -> Result<(), Failure> {
        tokio::select! {
            result = self.forward_answers() => result,
            result = self.keep_joined() => result,
        }
    }

    /// Sends the messages to the primary. After a failed call, the remaining messages are not sent and count as lost.
    async fn report<T>(&self, messages: impl IntoIterator<Item = (T, Kind)>) -> Replies<T> {
        let (mut answered, mut lost) = (Vec::new(), Vec::new());
        for call in split_into_calls(messages) {
            let (subjects, messages): (Vec<T>, Vec<Word>) = call.into_iter().unzip();
            if !lost.is_empty() {
                lost.extend(subjects);
                continue;
            }
            let (node, shard) = (&self.copy.node, self.copy.shard);
            match send_to_primary(node, shard, self.namespace, messages).await {
                Ok(replies) if replies.len() == subjects.len() => {
                    answered.extend(subjects.into_iter().zip(replies));
                }
                _ => lost = subjects,
            }
        }
        Replies { answered, lost }
    }

    /// Returns the relayed subscribers that their relay may not represent, because the log has them with a scope that
    /// exceeds the relay's. The log entry may belong to an earlier subscriber with the same id. Reporting resumes once
    /// that entry is gone.
    async fn outside_relay_scope<'s>(
        &self,
        subscribers: impl Iterator<Item = (SubscriberId, Option<&'s Arc<Scope>>)>,
    ) -> Result<HashSet<SubscriberId>, Failure> {
        let relayed = subscribers.filter_map(|(id, relay)| Some((id, relay?.clone())));
        let relayed: Vec<(SubscriberId, Arc<Scope>)> = relayed.collect();
        if relayed.is_empty() {
            return Ok(HashSet::new());
        }
        let ids = relayed.iter().map(|(id, _)| *id).collect();
        let logged = self.copy.scopes_of(ids).await?;
        let excluded = relayed.into_iter().filter(|(id, relay)| {
            let logged = logged.get(id);
            logged.is_some_and(|scope| !relay.covers(scope))
        });
        Ok(excluded.map(|(id, _)| id).collect())
    }

    // ---- answers to open updates

    async fn forward_answers(&self) -> Result<(), Failure> {
        loop {
            let mut answers = self.feed.answers(WORDS_PER_CALL_MAX).await;
            let subscriber_of = |item: &ReceivedAnswer| item.answer.subscriber;
            let relayed = answers
                .iter()
                .map(|item| (subscriber_of(item), item.relay.as_ref()));
            let excluded = self.outside_relay_scope(relayed).await?;
            answers.retain(|item| !excluded.contains(&subscriber_of(item)));
            let messages = answers.into_iter().map(|item| {
                let message = wire::vote_message(&item.answer);
                (item, message)
            });
            let Replies { answered, mut lost } = self.report(messages).await;
            let mut acked = Vec::with_capacity(answered.len());
            for (item, reply) in answered {
                match reply.refused {
                    None => acked.push(item),
                    Some(_) => lost.push(item),
                }
            }
            self.feed.mark_acked(&acked);
            if !lost.is_empty() {
                self.feed.requeue(&lost);
                sleep(ANSWER_RETRY_DELAY).await;
            }
        }
    }

    // ---- joins, renewals and departures

    async fn keep_joined(&self) -> Result<(), Failure> {
        let (mut next, mut failures) = (Instant::now(), 0);
        let mut joined = Joined {
            subscribers: HashMap::new(),
            renew_at: next,
            renewals: 0,
            primary_changes: self.feed.primary_changes(),
        };
        loop {
            tokio::select! {
                () = self.feed.changed() => sleep(BATCH_DELAY).await,
                () = sleep_until(next) => {}
            }
            let leaves_acked = self.report_departures().await?;
            next = match self.report_present(&mut joined).await? && leaves_acked {
                true => {
                    failures = 0;
                    joined.renew_at
                }
                false => {
                    failures = RETRY_FACTOR_MAX.min(failures + 1);
                    Instant::now() + RETRY_DELAY * failures
                }
            };
        }
    }

    /// Reports the subscribers that have left for good. Returns false if a report was not acknowledged.
    async fn report_departures(&self) -> Result<bool, Failure> {
        let left = self.feed.departures();
        let relayed = left.iter().map(|left| (left.id, left.relay.as_ref()));
        let excluded = self.outside_relay_scope(relayed).await?;
        let messages = left.into_iter().map(|Departure { id, .. }| {
            let message = Kind::Leave(wire::subscriber_id(id));
            (id, message)
        });
        let messages = messages.filter(|(id, _)| !excluded.contains(id));
        let replies = self.report(messages).await;
        let mut all_acked = replies.lost.is_empty();
        for (id, reply) in replies.answered {
            match is_leave_accepted(&reply) {
                true => self.feed.ack_departure(id),
                false => all_acked = false,
            }
        }
        // Excluded subscribers need no report.
        excluded
            .into_iter()
            .for_each(|id| self.feed.ack_departure(id));
        Ok(all_acked)
    }

    /// Renews and joins the present subscribers. Returns false if the primary does not know all of them afterwards.
    async fn report_present(&self, joined: &mut Joined) -> Result<bool, Failure> {
        // A subscriber that is moving between connections may be listed twice.
        let present_now = self.feed.present().into_iter();
        let present_now: HashMap<SubscriberId, Present> =
            present_now.map(|it| (it.id, it)).collect();
        let known = &mut joined.subscribers;
        known.retain(|id, _| present_now.contains_key(id));
        let min_keep = present_now
            .values()
            .map(|present| present.join.keep_ms)
            .min();
        let min_keep = Duration::from_millis(min_keep.unwrap_or(u32::MAX).into());
        let interval = (min_keep / 3).clamp(RENEW_INTERVAL.0, RENEW_INTERVAL.1);
        let primaries = self.feed.primary_changes();
        if Instant::now() >= joined.renew_at || primaries != joined.primary_changes {
            joined.renewals += 1;
            if joined.renewals.is_multiple_of(REJOIN_EVERY) {
                known.clear();
            } else if !self.renew(known).await {
                return Ok(false);
            }
            joined.renew_at = Instant::now() + interval;
            joined.primary_changes = primaries;
        }
        joined.renew_at = joined.renew_at.min(Instant::now() + interval);
        let new = present_now.into_values();
        let new = new.filter(|present| known.get(&present.id) != Some(&present.join));
        let mut new: Vec<Present> = new.collect();
        let relayed = new.iter().map(|new| (new.id, new.relay.as_ref()));
        let excluded = self.outside_relay_scope(relayed).await?;
        new.retain(|new| !excluded.contains(&new.id));
        let messages = new.into_iter().map(|new| {
            let message = Kind::Join((*new.join).clone());
            (new, message)
        });
        let replies = self.report(messages).await;
        let mut all_known = excluded.is_empty() && replies.lost.is_empty();
        for (new, reply) in replies.answered {
            match reply.since {
                Some(_) => drop(known.insert(new.id, new.join)),
                None => all_known = false,
            }
        }
        Ok(all_known)
    }

    /// Renews the subscribers, and removes from `known` those that the primary has forgotten, so that they join again.
    /// Returns false if the renewal was not acknowledged.
    async fn renew(&self, known: &mut HashMap<SubscriberId, Arc<Join>>) -> bool {
        let ids = known.keys().map(|id| wire::subscriber_id(*id));
        let ids: Vec<_> = ids.collect();
        let messages = ids.chunks(SUBSCRIBERS_MAX).map(|ids| {
            let subscriber_ids = ids.to_vec();
            ((), Kind::Renew(Renew { subscriber_ids }))
        });
        let replies = self.report(messages).await;
        let mut all_acked = replies.lost.is_empty();
        for ((), reply) in &replies.answered {
            all_acked &= reply.refused.is_none();
            let unknown = reply.unknown.iter();
            for id in unknown.filter_map(|id| SubscriberId::from_slice(id)) {
                known.remove(&id);
            }
        }
        all_acked
    }
}

/// Whether the primary has accepted a departure. A subscriber whose consent is pending is removed once the update is
/// decided.
fn is_leave_accepted(reply: &Reply) -> bool {
    let refused = reply.refused.as_ref();
    refused.is_none_or(|why| why.reason == Reason::AwaitsConsent.as_str())
}

/// Splits the messages into batches that each fit one call.
fn split_into_calls<T>(messages: impl IntoIterator<Item = (T, Kind)>) -> Vec<Vec<(T, Word)>> {
    let (mut calls, mut bytes) = (Vec::new(), 0);
    for (subject, kind) in messages {
        let message = Word { kind: Some(kind) };
        let size = message.encoded_len();
        let last = calls.last_mut().filter(|last: &&mut Vec<_>| {
            last.len() < WORDS_PER_CALL_MAX && bytes + size <= CALL_BYTES
        });
        match last {
            Some(last) => {
                bytes += size;
                last.push((subject, message));
            }
            None => {
                bytes = size;
                calls.push(vec![(subject, message)]);
            }
        }
    }
    calls
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::limits::{CONSENT_SCOPE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX};
    use understudy_proto::v1::StreamFailure;

    #[test]
    fn messages_are_split_into_calls_within_the_size_limit() {
        let join = |scope_bytes: usize| {
            Kind::Join(Join {
                scope: vec![vec![b'a'; scope_bytes].into()],
                ..Join::default()
            })
        };
        let lengths = |scope_bytes, count| {
            let words = (0..count).map(|number| (number, join(scope_bytes)));
            let calls = split_into_calls(words);
            let order = calls.iter().flatten().map(|(number, _)| *number);
            assert!(order.eq(0..count));
            for call in &calls {
                let bytes: usize = call.iter().map(|(_, word)| word.encoded_len() + 4).sum();
                assert!(bytes < PUBLIC_MESSAGE_BYTES_MAX);
            }
            calls.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(10, 2_500), [1_000, 1_000, 500]);
        assert_eq!(lengths(CONSENT_SCOPE_BYTES_MAX, 300), [127, 127, 46]);
        assert_eq!(lengths(10, 0), [0; 0]);
    }

    #[test]
    fn a_leave_during_pending_consent_counts_as_accepted() {
        let refused = |reason: Reason| Reply {
            refused: Some(StreamFailure {
                reason: reason.as_str().to_string(),
                ..StreamFailure::default()
            }),
            ..Reply::default()
        };
        assert!(
            is_leave_accepted(&Reply::default())
                && is_leave_accepted(&refused(Reason::AwaitsConsent))
        );
        assert!(!is_leave_accepted(&refused(Reason::Overloaded)));
    }
}
