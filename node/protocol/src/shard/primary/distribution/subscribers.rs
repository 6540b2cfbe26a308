//! Tracks the logged subscribers of a distribution. Changes are batched and logged a little later. A subscriber that
//! stays silent too long is removed.

use super::prefixes::any_in_scope;
use crate::consent::{Subscriber, subscriber_key};
use crate::request::Op;
use crate::shard::effect::Caller;
use crate::shard::subscriber_call::KnownSubscriber;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::limits::{OPS_PER_REQUEST_MAX, SUBSCRIBERS_MAX};
use understudy_proto::{LogPosition, SubscriberId};

/// The interval between checks for silent subscribers.
const SWEEP_EVERY: Duration = Duration::from_millis(1_000);
/// If a check is at least this late, the delay does not count as the subscribers' silence.
const LATE: Duration = Duration::from_millis(250);
/// The approximate maximum size of the subscriber changes in one record.
const RECORD_BYTES: usize = 1024 * 1024;
/// A rejected subscriber retries well within this time.
const RETRY_WINDOW: Duration = Duration::from_millis(10_000);

#[derive(Debug, Default)]
pub struct Subscribers {
    registered: BTreeMap<SubscriberId, SubscriberEntry>,
    /// The changes that have not been logged yet.
    changes: BTreeMap<SubscriberId, Change>,
    /// The number of callers that wait for these changes.
    waiting: usize,
    /// The subscribers that have left. Each is removed once no open update consults it.
    leaving: BTreeSet<SubscriberId>,
    /// The last time at which a subscriber was rejected because the limit was reached.
    rejected_at: Option<Instant>,
    next_sweep: Instant,
}

#[derive(Debug)]
struct SubscriberEntry {
    subscriber: Subscriber,
    /// The record that registered the subscriber.
    since: LogPosition,
    last_seen: Instant,
}

#[derive(Debug)]
struct Change {
    /// The new registration, or `None` for a removal.
    to: Option<Subscriber>,
    callers: Vec<Caller>,
}

impl Subscribers {
    /// Adds a subscriber that is already in the log.
    pub fn add(
        &mut self,
        id: SubscriberId,
        subscriber: Subscriber,
        since: LogPosition,
        now: Instant,
    ) {
        let entry = SubscriberEntry {
            subscriber,
            since,
            last_seen: now,
        };
        self.registered.insert(id, entry);
    }

    pub fn is_empty(&self) -> bool {
        self.registered.is_empty()
    }

    /// Returns whether one more subscriber fits within the limit. If not, records the rejection for `is_over_limit`.
    pub fn try_admit(&mut self, now: Instant) -> bool {
        let is_new = |(id, change): &(&SubscriberId, &Change)| {
            change.to.is_some() && !self.registered.contains_key(id)
        };
        let count = self.registered.len();
        let fits = count + self.changes.len() < SUBSCRIBERS_MAX
            || count + self.changes.iter().filter(is_new).count() < SUBSCRIBERS_MAX;
        if !fits {
            self.rejected_at = Some(now);
        }
        fits
    }

    /// Whether a subscriber was recently rejected because of the limit. Such a subscriber exists, but would not be
    /// consulted.
    pub fn is_over_limit(&self, now: Instant) -> bool {
        let rejected_at = self.rejected_at;
        rejected_at.is_some_and(|at| now.since(at) < RETRY_WINDOW)
    }

    pub fn get(&self, id: SubscriberId) -> Option<&Subscriber> {
        self.registered.get(&id).map(|entry| &entry.subscriber)
    }

    /// Whether the subscriber is logged, or has a pending change.
    pub fn contains(&self, id: SubscriberId) -> bool {
        self.registered.contains_key(&id) || self.changes.contains_key(&id)
    }

    /// Records that the subscriber is alive.
    pub fn touch(&mut self, id: SubscriberId, now: Instant) {
        if let Some(entry) = self.registered.get_mut(&id) {
            entry.last_seen = now;
        }
    }

    /// Records that the subscriber is alive, and cancels an earlier leave. Returns the position of its registration, or
    /// `None` if it is unknown or has a pending change.
    pub fn renew(&mut self, id: SubscriberId, now: Instant) -> Option<LogPosition> {
        self.leaving.remove(&id);
        self.touch(id, now);
        let entry = self.registered.get(&id)?;
        (!self.changes.contains_key(&id)).then_some(entry.since)
    }

    /// Records that the subscriber has left.
    pub fn mark_leaving(&mut self, id: SubscriberId) {
        self.leaving.insert(id);
    }

    /// Queues a change to be logged. The caller, if any, waits for it.
    pub fn queue_change(
        &mut self,
        id: SubscriberId,
        to: Option<Subscriber>,
        caller: Option<Caller>,
    ) {
        let change = self.changes.entry(id).or_insert(Change {
            to: None,
            callers: Vec::new(),
        });
        change.to = to;
        self.waiting += usize::from(caller.is_some());
        change.callers.extend(caller);
    }

    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the subscribers that registered before `before`, and whose scope contains any of the sorted `keys`.
    pub fn affected<'a>(
        &'a self,
        keys: &'a [Bytes],
        before: LogPosition,
    ) -> impl Iterator<Item = (SubscriberId, &'a Subscriber)> {
        let known = self.registered.iter();
        let known = known.filter(move |(_, known)| known.since < before);
        known
            .map(|(id, known)| (*id, &known.subscriber))
            .filter(|(_, subscriber)| any_in_scope(keys, &subscriber.scope))
    }

    // ---- logging and removal

    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Whether a subscriber must be removed, now or once no open update consults it.
    pub fn has_leaving(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Returns the time of the next check for silent subscribers.
    pub fn next_sweep(&self) -> Instant {
        match self.registered.is_empty() {
            true => Instant(u64::MAX),
            false => self.next_sweep,
        }
    }

    /// Queues the removal of subscribers that left or stayed silent too long, except those that an open update
    /// consults.
    pub fn sweep(&mut self, now: Instant, is_consulted: impl Fn(SubscriberId) -> bool) {
        let free = self.leaving.iter().filter(|id| !is_consulted(**id));
        for id in free.copied().collect::<Vec<_>>() {
            self.forget(id);
        }
        if now < self.next_sweep {
            return;
        }
        let late = now.since(self.next_sweep);
        if late >= LATE {
            // The primary stalled or had no lease, so it could not have heard from any subscriber.
            for entry in self.registered.values_mut() {
                entry.last_seen = now.min(entry.last_seen + late);
            }
        }
        self.next_sweep = now + SWEEP_EVERY;
        let is_silent = |(id, entry): &(&SubscriberId, &SubscriberEntry)| {
            now.since(entry.last_seen) >= entry.subscriber.keep && !is_consulted(**id)
        };
        let silent: Vec<_> = self
            .registered
            .iter()
            .filter(is_silent)
            .map(|(id, _)| *id)
            .collect();
        for id in silent {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: SubscriberId) {
        if !self.changes.contains_key(&id) {
            self.queue_change(id, None, None);
        }
    }

    /// Removes and returns as many pending changes as fit into one record, each with its waiting callers.
    pub fn take_changes(&mut self) -> Vec<(SubscriberId, Option<Subscriber>, Vec<Caller>)> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while taken.len() < OPS_PER_REQUEST_MAX && bytes < RECORD_BYTES {
            let Some((id, change)) = self.changes.pop_first() else {
                break;
            };
            let scope = change.to.as_ref().map(|to| to.scope.prefixes());
            let scope = scope.unwrap_or_default().iter().map(Bytes::len);
            bytes += 300 + scope.sum::<usize>();
            self.waiting -= change.callers.len();
            taken.push((id, change.to, change.callers));
        }
        taken
    }

    /// Applies a change that has been logged at `record`.
    pub fn on_logged(
        &mut self,
        id: SubscriberId,
        to: Option<Subscriber>,
        record: LogPosition,
        now: Instant,
    ) {
        match to {
            Some(subscriber) => self.add(id, subscriber, record, now),
            None => {
                self.registered.remove(&id);
                self.leaving.remove(&id);
            }
        }
    }

    /// Drops all pending changes, and returns their callers.
    pub fn take_callers(&mut self) -> impl Iterator<Item = Caller> + use<> {
        self.waiting = 0;
        let changes = std::mem::take(&mut self.changes).into_values();
        changes.flat_map(|change| change.callers)
    }

    pub fn report(&self) -> Vec<KnownSubscriber> {
        let known = self.registered.iter();
        let report = known.map(|(id, known)| KnownSubscriber {
            id: *id,
            subscriber: known.subscriber.clone(),
            since: known.since,
        });
        report.collect()
    }
}

/// Returns the operation that logs a subscriber change.
pub fn change_to_op(id: SubscriberId, to: Option<&Subscriber>) -> Op {
    let key = subscriber_key(id);
    match to {
        Some(subscriber) => Op::Put {
            key,
            value: subscriber.encode(),
        },
        None => Op::Delete { key },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::scope::Scope;

    fn subscriber(prefix: &'static str) -> Subscriber {
        Subscriber {
            name: String::new(),
            scope: Scope::new([Bytes::from(prefix)]).unwrap(),
            keep: Duration::from_millis(60_000),
        }
    }

    #[test]
    fn limit_counts_each_subscriber_once_and_a_rejection_is_remembered_briefly() {
        let (mut subscribers, at) = (Subscribers::default(), LogPosition::new(1, 2));
        let (now, id) = (Instant(1), |number: usize| SubscriberId(number as u128));
        for number in 1..SUBSCRIBERS_MAX {
            subscribers.add(id(number), subscriber("a/"), at, now);
        }
        // A changed scope does not count as another subscriber.
        subscribers.queue_change(id(1), Some(subscriber("b/")), None);
        subscribers.queue_change(id(2), None, None);
        assert!(subscribers.try_admit(now) && !subscribers.is_over_limit(now));
        subscribers.queue_change(id(0), Some(subscriber("a/")), None);
        assert!(!subscribers.try_admit(now) && subscribers.is_over_limit(now));
        assert!(!subscribers.is_over_limit(now + RETRY_WINDOW));
        for (id, to, _) in subscribers.take_changes() {
            subscribers.on_logged(id, to, at, now);
        }
        assert!(subscribers.try_admit(now), "one left");
    }
}
