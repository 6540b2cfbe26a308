//! One step of a distribution, computed once for all subscribers: the changed objects, and the updates that were opened
//! or decided.
//!
//! An update that needs the subscribers' consent is *opened* by one record, and *decided* by a later one. In between it
//! is *open*, and is *offered* to the subscribers. A subscriber's *scope* is the set of keys that it mirrors.

use crate::shard::branch;
use bytes::Bytes;
use std::sync::Arc;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId};

/// An update that waits for consent, and the position of the record that opened it.
pub type UpdateId = (RequestId, LogPosition);

/// A step from one committed state to a newer one, or to the same state with other open updates.
#[derive(Debug)]
pub struct Advance<V, O> {
    pub from: LogPosition,
    pub to: LogPosition,
    /// The epoch starts of the log that the changes were read from. If empty, the changes were not read from a log, and
    /// apply only to the state at `from`.
    pub epoch_starts: Vec<LogPosition>,
    /// `None` if each subscriber has to catch up separately.
    pub changes: Option<Vec<Change<V>>>,
    /// The updates that wait for consent from this step on, in log order.
    pub opened: Vec<Arc<O>>,
    /// The updates that no longer wait, in log order.
    pub decided: Vec<Decided>,
}

#[derive(Clone, Debug)]
pub struct Change<V> {
    pub key: Bytes,
    /// The first and the last record of the step that changed the object.
    pub first: LogPosition,
    pub last: LogPosition,
    /// The object after the step; `None`: it is deleted.
    pub object: Option<V>,
}

/// A key that differs between two states: the record that wrote the object last and the object, or `None` if it is deleted.
pub type Difference<V> = (Bytes, Option<(LogPosition, V)>);

/// An update that waits for consent.
pub trait Offer {
    fn name(&self) -> UpdateId;

    /// The keys that the update writes or deletes.
    fn keys(&self) -> impl Iterator<Item = &Bytes>;

    fn writes(&self, key: &Bytes) -> bool {
        self.keys().any(|other| other == key)
    }

    /// Whether the update is known to be open now, whichever state the subscriber has.
    fn is_open(&self) -> bool;

    /// Whether the deadline is so much later than that of an earlier offer of the same update that relays must learn it.
    fn extends(&self, earlier: &Self) -> bool;
}

#[derive(Clone, Copy, Debug)]
pub struct Decided {
    pub update: RequestId,
    pub opened: LogPosition,
    /// The position of the record with the outcome.
    pub at: LogPosition,
    /// True if that record makes the offered changes.
    pub applied: bool,
}

/// The changes in one subscriber's scope.
#[derive(Debug)]
pub struct Delta<V> {
    pub through: LogPosition,
    pub objects: Vec<(Bytes, V)>,
    pub deleted: Vec<Bytes>,
}

impl<V, O> Default for Advance<V, O> {
    fn default() -> Advance<V, O> {
        Advance {
            from: LogPosition::ZERO,
            to: LogPosition::ZERO,
            epoch_starts: Vec::new(),
            changes: None,
            opened: Vec::new(),
            decided: Vec::new(),
        }
    }
}

impl<V: Clone, O: Offer> Advance<V, O> {
    /// Creates the step of a relay, which compared two of its states.
    pub fn between_states(
        from: LogPosition,
        to: LogPosition,
        differences: Option<Vec<Difference<V>>>,
    ) -> Advance<V, O> {
        let change = |(key, written): Difference<V>| {
            let (at, object) = written.unzip();
            let at = at.unwrap_or(to);
            Change {
                key,
                first: at,
                last: at,
                object,
            }
        };
        Advance {
            from,
            to,
            changes: differences.map(|all| all.into_iter().map(change).collect()),
            ..Advance::default()
        }
    }

    /// Whether the step has every change since the state at `at`.
    pub(super) fn applies_to(&self, at: LogPosition) -> bool {
        let is_inside = self.from < at && branch::contains(&self.epoch_starts, self.to, at);
        self.changes.is_some() && (self.from == at || is_inside)
    }

    fn changes(&self) -> impl Iterator<Item = &Change<V>> {
        self.changes.iter().flatten()
    }

    /// Returns the changes in `scope` after the position `after`, or `None` if there are none.
    pub(super) fn delta(&self, scope: &Scope, after: LogPosition) -> Option<Delta<V>> {
        let mut delta = Delta {
            through: self.to,
            objects: Vec::new(),
            deleted: Vec::new(),
        };
        let changes = self.changes().filter(|change| change.last > after);
        for change in changes.filter(|change| scope.holds(&change.key)) {
            match &change.object {
                Some(object) => delta.objects.push((change.key.clone(), object.clone())),
                None => delta.deleted.push(change.key.clone()),
            }
        }
        (!delta.objects.is_empty() || !delta.deleted.is_empty()).then_some(delta)
    }

    /// Whether the state at `after` plus the offered changes is the state at `outcome`, within a scope. No other request writes the
    /// offered objects while the update waits.
    pub(super) fn is_only_change(
        &self,
        scope: &Scope,
        after: LogPosition,
        offer: &O,
        outcome: LogPosition,
    ) -> bool {
        let is_missing = |change: &Change<V>| {
            let between = change.last > after && change.first < outcome;
            between && scope.holds(&change.key) && !offer.writes(&change.key)
        };
        !self.changes().any(is_missing)
    }
}
