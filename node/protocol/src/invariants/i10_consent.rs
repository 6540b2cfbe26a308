//! I10: an update with consent takes effect only if every affected subscriber has stored and accepted it, or at least
//! one if one acceptance is enough. Nothing that concerns those subscribers changes while the update is open (waits for
//! consent). A subscriber always exposes the state of the committed log at some record, so never an open or declined
//! update.
//!
//! The check derives the subscribers and open updates from the records alone, along each branch, and runs when a record
//! is formed.
//!
//! # Why it holds
//!
//! An update takes effect through a later record of the same log, which the primary writes once all affected
//! subscribers have accepted. The set of subscribers is in the log too. Until then the primary rejects requests that
//! would change the offered objects, the affected subscribers, or their scopes. Subscribers expose only committed
//! records, in log order.

use super::i5_fold::fold;
use super::{Branches, Checked, Violation};
use crate::consent::{ConsentEvent, SUBSCRIBER_PREFIX, Subscriber};
use crate::object::{LastWrite, Object, Value};
use crate::record::change::Change;
use crate::record::conflict::is_reserved;
use crate::record::{Body, Record};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId, ShardId, SubscriberId};

#[derive(Debug, Default)]
pub(super) struct Consents {
    /// The index in `states` of the state after each record. Most records do not change the state.
    state_after: BTreeMap<(ShardId, LogPosition), usize>,
    states: Vec<State>,
    /// The acceptances, by shard, position of the opening record, and subscriber.
    accepted: BTreeSet<(ShardId, LogPosition, SubscriberId)>,
    pub(super) applied: u64,
    pub(super) declined: u64,
}

/// The subscribers and open updates at one record.
#[derive(Clone, Debug, Default)]
struct State {
    subscribers: BTreeMap<SubscriberId, Scope>,
    open: BTreeMap<RequestId, Open>,
}

#[derive(Clone, Debug)]
struct Open {
    opened: LogPosition,
    one_is_enough: bool,
    writes: BTreeSet<Bytes>,
    affected: BTreeMap<SubscriberId, Scope>,
}

fn violation(shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I10", format!("shard {shard}: {what}"))
}

impl Consents {
    /// Records that the subscriber has stored the update that was opened at `opened`, and that its application accepts
    /// it.
    pub(super) fn on_accepted(
        &mut self,
        shard: ShardId,
        opened: LogPosition,
        subscriber: SubscriberId,
    ) {
        self.accepted.insert((shard, opened, subscriber));
    }

    /// Checks a record that a primary has formed.
    pub(super) fn on_formed(&mut self, shard: ShardId, record: &Record) -> Checked {
        if self.state_after.contains_key(&(shard, record.position)) {
            return Ok(());
        }
        let before = self.state_after.get(&(shard, record.previous)).copied();
        let Body::Request(body) = &record.body else {
            self.state_after
                .extend(before.map(|at| ((shard, record.position), at)));
            return Ok(());
        };
        let writes = body.changes.iter().filter(|change| change.is_write());
        let reserved = writes.clone().any(|change| is_reserved(&change.key));
        if before.is_none() && !reserved {
            return Ok(());
        }
        let event = ConsentEvent::of(record).map_err(|error| violation(shard, error))?;
        let mut state = before.map_or_else(State::default, |at| self.states[at].clone());
        if let Some(ConsentEvent::Decided {
            update,
            opened,
            applied,
        }) = &event
        {
            // A record that was resubmitted after a forced promotion was decided on another branch.
            let reapplied = !body.earlier.is_empty();
            match state.open.remove(update) {
                Some(open) if *applied && !reapplied => {
                    self.check_consent(shard, *opened, *update, &open)?
                }
                Some(_) => {}
                None if reapplied => {}
                None => {
                    return Err(violation(
                        shard,
                        format!("{update} is decided, and is not open"),
                    ));
                }
            }
            self.applied += u64::from(*applied);
            self.declined += u64::from(!applied);
        }
        for change in writes.clone().filter(|change| !is_reserved(&change.key)) {
            let key = &change.key;
            let collides = |open: &Open| {
                open.writes.contains(key) || open.affected.values().any(|scope| scope.holds(key))
            };
            if let Some((update, _)) = state.open.iter().find(|(_, open)| collides(open)) {
                let (id, position) = (body.id, record.position);
                let what =
                    format!("{id} writes {key:?} at {position} while {update} waits for consent");
                return Err(violation(shard, what));
            }
        }
        for change in writes.filter(|change| change.key.starts_with(SUBSCRIBER_PREFIX)) {
            let put = change
                .components
                .iter()
                .find_map(|part| match &part.change {
                    Change::Set { new, .. } => new.clone(),
                    _ => None,
                });
            let last = LastWrite {
                pair: record.position,
                request: body.id,
            };
            let id = SubscriberId::from_slice(&change.key[SUBSCRIBER_PREFIX.len()..]);
            let id = id.ok_or_else(|| violation(shard, "a subscriber without an id"))?;
            if let Some((update, _)) = state
                .open
                .iter()
                .find(|(_, o)| o.affected.contains_key(&id))
            {
                let what = format!("{id} changes while it is asked about {update}");
                return Err(violation(shard, what));
            }
            match put {
                Some(Value::Data(value)) => {
                    let object = Object::plain(value, last);
                    let known = Subscriber::of_object(&change.key, &object);
                    let (_, known) = known.map_err(|error| violation(shard, error))?;
                    state.subscribers.insert(id, known.scope);
                }
                _ => drop(state.subscribers.remove(&id)),
            }
        }
        if let Some(ConsentEvent::Opened(update, opened)) = event {
            let keys: BTreeSet<Bytes> = opened.objects.into_iter().map(|(key, _)| key).collect();
            let is_affected =
                |scope: &Scope| keys.iter().any(|key| !is_reserved(key) && scope.holds(key));
            let affected = state
                .subscribers
                .iter()
                .filter(|(_, scope)| is_affected(scope));
            let open = Open {
                opened: record.position,
                one_is_enough: opened.consent.willing,
                affected: affected.map(|(id, scope)| (*id, scope.clone())).collect(),
                writes: keys,
            };
            state.open.insert(update, open);
        }
        self.state_after
            .insert((shard, record.position), self.states.len());
        self.states.push(state);
        Ok(())
    }

    fn check_consent(
        &self,
        shard: ShardId,
        opened: LogPosition,
        update: RequestId,
        open: &Open,
    ) -> Checked {
        if opened != open.opened {
            let what = format!(
                "{update} is decided as of {opened}, and was opened by {}",
                open.opened
            );
            return Err(violation(shard, what));
        }
        let accepted = |id: &&SubscriberId| self.accepted.contains(&(shard, opened, **id));
        let count = open.affected.keys().filter(accepted).count();
        let enough = match open.one_is_enough {
            true => count > 0,
            false => count == open.affected.len(),
        };
        if enough {
            return Ok(());
        }
        let affected = open.affected.len();
        let what = format!("{update} takes effect with the consent of {count} of {affected}");
        Err(violation(shard, what))
    }

    /// Returns an update that is still open after the record at `at`, if any.
    pub(super) fn left_open(&self, shard: ShardId, at: LogPosition) -> Option<RequestId> {
        let state = self.state_after.get(&(shard, at))?;
        self.states[*state].open.keys().next().copied()
    }
}

/// Checks that the objects that a subscriber exposes equal the log's state at `at`, within its scope.
pub(super) fn check_subscriber_state(
    branches: &Branches,
    shard: ShardId,
    scope: &Scope,
    at: LogPosition,
    actual: &BTreeMap<Bytes, Vec<(Bytes, Value)>>,
) -> Checked {
    let path = branches.path(shard, at);
    let path = path.map_err(|at| violation(shard, format!("{at} was never formed")))?;
    let mut objects: BTreeMap<Bytes, Object> = BTreeMap::new();
    for position in path {
        let record = &branches.get(shard, position).expect("on the path").record;
        let Some(request) = record.request_id() else {
            continue;
        };
        let in_scope = |key: &Bytes| !is_reserved(key) && scope.holds(key);
        let writes = record.changes().iter().filter(|change| change.is_write());
        for change in writes.filter(|change| in_scope(&change.key)) {
            let old = objects.remove(&change.key);
            if let Some(new) = fold(old.as_ref(), change, position, request) {
                objects.insert(change.key.clone(), new);
            }
        }
    }
    let values = objects.into_iter().map(|(key, object)| {
        let components = object.visible_components().iter().cloned();
        (key, components.map(|c| (c.name, c.value)).collect())
    });
    let expected: BTreeMap<Bytes, Vec<(Bytes, Value)>> = values.collect();
    match expected == *actual {
        true => Ok(()),
        false => Err(violation(
            shard,
            format!("at {at} a subscriber shows {actual:?}, the log says {expected:?}"),
        )),
    }
}
