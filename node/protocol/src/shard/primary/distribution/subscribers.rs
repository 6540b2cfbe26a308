//! Who subscribes, as the log has it. Changes are logged together, a little later; who is silent for too long is forgotten.

use super::prefixes::concerns;
use crate::consent::{Subscriber, subscriber_key};
use crate::request::Op;
use crate::shard::effect::Caller;
use crate::shard::subscriber_call::KnownSubscriber;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::limits::{OPS_PER_REQUEST_MAX, SUBSCRIBERS_MAX};
use understudy_proto::{LogPosition, SubscriberId};

/// How often silent ones are looked for.
const SWEEP_EVERY: Duration = Duration::from_millis(1_000);
/// With a later look the time since the last one does not count as silence.
const LATE: Duration = Duration::from_millis(250);
/// Of subscribers in one record.
const RECORD_BYTES: usize = 1024 * 1024;
/// Who was turned away comes again well within this time.
const COMES_AGAIN: Duration = Duration::from_millis(10_000);

#[derive(Debug, Default)]
pub struct Subscribers {
    known: BTreeMap<SubscriberId, SubscriberEntry>,
    /// To be logged.
    changes: BTreeMap<SubscriberId, Change>,
    /// How many callers wait for that.
    waiting: usize,
    /// They ended for good. Who is asked stays until it is asked no more.
    leaving: BTreeSet<SubscriberId>,
    /// When somebody came last for whom there is no room.
    turned_away: Option<Instant>,
    next_sweep: Instant,
}

#[derive(Debug)]
struct SubscriberEntry {
    subscriber: Subscriber,
    /// The record that says so.
    since: LogPosition,
    heard: Instant,
}

#[derive(Debug)]
struct Change {
    /// `None`: it goes.
    to: Option<Subscriber>,
    callers: Vec<Caller>,
}

impl Subscribers {
    /// One that the log has.
    pub fn add(
        &mut self,
        id: SubscriberId,
        subscriber: Subscriber,
        since: LogPosition,
        now: Instant,
    ) {
        let known = SubscriberEntry {
            subscriber,
            since,
            heard: now,
        };
        self.known.insert(id, known);
    }

    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Whether there is room for one more. If not, that is remembered for a while.
    pub fn has_room(&mut self, now: Instant) -> bool {
        let is_new = |(id, change): &(&SubscriberId, &Change)| {
            change.to.is_some() && !self.known.contains_key(id)
        };
        let known = self.known.len();
        let has_room = known + self.changes.len() < SUBSCRIBERS_MAX
            || known + self.changes.iter().filter(is_new).count() < SUBSCRIBERS_MAX;
        if !has_room {
            self.turned_away = Some(now);
        }
        has_room
    }

    /// Somebody is there who would not be asked.
    pub fn lacks_some(&self, now: Instant) -> bool {
        let turned_away = self.turned_away;
        turned_away.is_some_and(|at| now.since(at) < COMES_AGAIN)
    }

    pub fn get(&self, id: SubscriberId) -> Option<&Subscriber> {
        self.known.get(&id).map(|known| &known.subscriber)
    }

    /// Whether the log has it, or soon will.
    pub fn has(&self, id: SubscriberId) -> bool {
        self.known.contains_key(&id) || self.changes.contains_key(&id)
    }

    /// It was heard of.
    pub fn hear(&mut self, id: SubscriberId, now: Instant) {
        if let Some(known) = self.known.get_mut(&id) {
            known.heard = now;
        }
    }

    /// It is there, also if it left before. Since which record it is known, if it is, and nothing about it is to be logged.
    pub fn is_there(&mut self, id: SubscriberId, now: Instant) -> Option<LogPosition> {
        self.leaving.remove(&id);
        self.hear(id, now);
        let known = self.known.get(&id)?;
        (!self.changes.contains_key(&id)).then_some(known.since)
    }

    /// It ended for good.
    pub fn leaves(&mut self, id: SubscriberId) {
        self.leaving.insert(id);
    }

    /// The caller waits until that is logged.
    pub fn change(&mut self, id: SubscriberId, to: Option<Subscriber>, caller: Option<Caller>) {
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

    /// Whom a change of these keys, which are in their order, concerns; of those that were known before a record.
    pub fn concerned<'a>(
        &'a self,
        keys: &'a [Bytes],
        before: LogPosition,
    ) -> impl Iterator<Item = (SubscriberId, &'a Subscriber)> {
        let known = self.known.iter();
        let known = known.filter(move |(_, known)| known.since < before);
        known
            .map(|(id, known)| (*id, &known.subscriber))
            .filter(|(_, subscriber)| concerns(keys, &subscriber.scope))
    }

    // ---- the log

    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Somebody has to be forgotten, now or when it is asked no more.
    pub fn has_leaving(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// When silent ones are looked for again.
    pub fn next_sweep(&self) -> Instant {
        match self.known.is_empty() {
            true => Instant(u64::MAX),
            false => self.next_sweep,
        }
    }

    /// Lets those go that left, or were silent for too long, but for who is asked.
    pub fn sweep(&mut self, now: Instant, is_asked: impl Fn(SubscriberId) -> bool) {
        let free = self.leaving.iter().filter(|id| !is_asked(**id));
        for id in free.copied().collect::<Vec<_>>() {
            self.forget(id);
        }
        if now < self.next_sweep {
            return;
        }
        let late = now.since(self.next_sweep);
        if late >= LATE {
            // The primary stood still or had no lease: it could hear of nobody.
            for known in self.known.values_mut() {
                known.heard = now.min(known.heard + late);
            }
        }
        self.next_sweep = now + SWEEP_EVERY;
        let is_silent = |(id, known): &(&SubscriberId, &SubscriberEntry)| {
            now.since(known.heard) >= known.subscriber.keep && !is_asked(**id)
        };
        let silent: Vec<_> = self
            .known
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
            self.change(id, None, None);
        }
    }

    /// As many changes as one record takes, each with who waits for it.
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

    /// The change is in the log.
    pub fn is_logged(
        &mut self,
        id: SubscriberId,
        to: Option<Subscriber>,
        record: LogPosition,
        now: Instant,
    ) {
        match to {
            Some(subscriber) => self.add(id, subscriber, record, now),
            None => {
                self.known.remove(&id);
                self.leaving.remove(&id);
            }
        }
    }

    /// Who waits for what is not logged yet.
    pub fn take_callers(&mut self) -> impl Iterator<Item = Caller> + use<> {
        self.waiting = 0;
        let changes = std::mem::take(&mut self.changes).into_values();
        changes.flat_map(|change| change.callers)
    }

    pub fn report(&self) -> Vec<KnownSubscriber> {
        let known = self.known.iter();
        let report = known.map(|(id, known)| KnownSubscriber {
            id: *id,
            subscriber: known.subscriber.clone(),
            since: known.since,
        });
        report.collect()
    }
}

/// The operation that logs it.
pub fn op_of(id: SubscriberId, to: Option<&Subscriber>) -> Op {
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
    fn each_takes_one_place_and_who_finds_none_is_remembered_for_a_while() {
        let (mut subscribers, at) = (Subscribers::default(), LogPosition::new(1, 2));
        let (now, id) = (Instant(1), |number: usize| SubscriberId(number as u128));
        for number in 1..SUBSCRIBERS_MAX {
            subscribers.add(id(number), subscriber("a/"), at, now);
        }
        // Another scope is no other subscriber.
        subscribers.change(id(1), Some(subscriber("b/")), None);
        subscribers.change(id(2), None, None);
        assert!(subscribers.has_room(now) && !subscribers.lacks_some(now));
        subscribers.change(id(0), Some(subscriber("a/")), None);
        assert!(!subscribers.has_room(now) && subscribers.lacks_some(now));
        assert!(!subscribers.lacks_some(now + COMES_AGAIN));
        for (id, to, _) in subscribers.take_changes() {
            subscribers.is_logged(id, to, at, now);
        }
        assert!(subscribers.has_room(now), "one left");
    }
}
