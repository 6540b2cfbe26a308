//! I10: an update with consent takes effect only if everybody who was asked had it durably and accepted it; with one acceptance
//! enough, only if somebody did. Nothing that concerns those who are asked changes meanwhile. What a subscriber shows is the committed
//! log at some record, so nothing that is open or was declined.
//!
//! Who subscribes and what is open is told from the records alone, along each branch, and judged when a record is formed.
//!
//! # Why it holds
//!
//! An update with consent takes effect by a later record of the same log, which the primary writes when all who were asked had accepted.
//! Who was asked stands in the log, too. Until then nothing is admitted that would change what they were shown, who they are, or what they
//! are asked about. Subscribers show only what is committed, in the log's order.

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
    /// Which of the states holds after a record. Most records leave it as it was.
    after: BTreeMap<(ShardId, LogPosition), usize>,
    states: Vec<State>,
    /// Who accepted what was opened where.
    accepted: BTreeSet<(ShardId, LogPosition, SubscriberId)>,
    applied: usize,
    declined: usize,
}

/// Who subscribes and what waits for consent at some record.
#[derive(Clone, Debug, Default)]
struct State {
    subscribers: BTreeMap<SubscriberId, Scope>,
    open: BTreeMap<RequestId, Open>,
}

#[derive(Clone, Debug)]
struct Open {
    opened: LogPosition,
    willing: bool,
    writes: BTreeSet<Bytes>,
    asked: BTreeMap<SubscriberId, Scope>,
}

fn broken(shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I10", format!("shard {shard}: {what}"))
}

impl Consents {
    /// The subscriber has what was opened there on its disk, and its application accepts it.
    pub(super) fn accepts(
        &mut self,
        shard: ShardId,
        opened: LogPosition,
        subscriber: SubscriberId,
    ) {
        self.accepted.insert((shard, opened, subscriber));
    }

    /// Updates that took effect with consent, and that were declined, on any branch.
    pub(super) fn decided(&self) -> (usize, usize) {
        (self.applied, self.declined)
    }

    /// A primary formed the record.
    pub(super) fn formed(&mut self, shard: ShardId, record: &Record) -> Checked {
        if self.after.contains_key(&(shard, record.pair)) {
            return Ok(());
        }
        let before = self.after.get(&(shard, record.previous)).copied();
        let Body::Request(body) = &record.body else {
            self.after
                .extend(before.map(|at| ((shard, record.pair), at)));
            return Ok(());
        };
        let writes = body.changes.iter().filter(|change| change.is_write());
        let reserved = writes.clone().any(|change| is_reserved(&change.key));
        if before.is_none() && !reserved {
            return Ok(());
        }
        let event = ConsentEvent::of(record).map_err(|error| broken(shard, error))?;
        let mut state = before.map_or_else(State::default, |at| self.states[at].clone());
        if let Some(ConsentEvent::Decided {
            update,
            opened,
            applied,
        }) = &event
        {
            // Given back after a forced promotion, it was decided on another branch.
            let again = !body.earlier.is_empty();
            match state.open.remove(update) {
                Some(open) if *applied && !again => {
                    self.all_accepted(shard, *opened, *update, &open)?
                }
                Some(_) => {}
                None if again => {}
                None => {
                    return Err(broken(
                        shard,
                        format!("{update} is decided, and is not open"),
                    ));
                }
            }
            self.applied += usize::from(*applied);
            self.declined += usize::from(!applied);
        }
        for change in writes.clone().filter(|change| !is_reserved(&change.key)) {
            let key = &change.key;
            let meets = |open: &Open| {
                open.writes.contains(key) || open.asked.values().any(|scope| scope.holds(key))
            };
            if let Some((update, _)) = state.open.iter().find(|(_, open)| meets(open)) {
                let (id, pair) = (body.id, record.pair);
                let what =
                    format!("{id} writes {key:?} at {pair} while {update} waits for consent");
                return Err(broken(shard, what));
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
                pair: record.pair,
                request: body.id,
            };
            let id = SubscriberId::from_slice(&change.key[SUBSCRIBER_PREFIX.len()..]);
            let id = id.ok_or_else(|| broken(shard, "a subscriber without an id"))?;
            if let Some((update, _)) = state.open.iter().find(|(_, o)| o.asked.contains_key(&id)) {
                let what = format!("{id} changes while it is asked about {update}");
                return Err(broken(shard, what));
            }
            match put {
                Some(Value::Data(value)) => {
                    let object = Object::plain(value, last);
                    let known = Subscriber::of_object(&change.key, &object);
                    let (_, known) = known.map_err(|error| broken(shard, error))?;
                    state.subscribers.insert(id, known.scope);
                }
                _ => drop(state.subscribers.remove(&id)),
            }
        }
        if let Some(ConsentEvent::Opened(update, opened)) = event {
            let keys: BTreeSet<Bytes> = opened.objects.into_iter().map(|(key, _)| key).collect();
            let concerned =
                |scope: &Scope| keys.iter().any(|key| !is_reserved(key) && scope.holds(key));
            let asked = state
                .subscribers
                .iter()
                .filter(|(_, scope)| concerned(scope));
            let open = Open {
                opened: record.pair,
                willing: opened.consent.willing,
                asked: asked.map(|(id, scope)| (*id, scope.clone())).collect(),
                writes: keys,
            };
            state.open.insert(update, open);
        }
        self.after.insert((shard, record.pair), self.states.len());
        self.states.push(state);
        Ok(())
    }

    fn all_accepted(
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
            return Err(broken(shard, what));
        }
        let accepted = |id: &&SubscriberId| self.accepted.contains(&(shard, opened, **id));
        let count = open.asked.keys().filter(accepted).count();
        let enough = match open.willing {
            true => count > 0,
            false => count == open.asked.len(),
        };
        if enough {
            return Ok(());
        }
        let asked = open.asked.len();
        let what = format!("{update} takes effect with the consent of {count} of {asked}");
        Err(broken(shard, what))
    }

    /// Nothing is open after that record.
    pub(super) fn left_open(&self, shard: ShardId, at: LogPosition) -> Option<RequestId> {
        let state = self.after.get(&(shard, at))?;
        self.states[*state].open.keys().next().copied()
    }
}

/// A subscriber shows these objects as the state at that record, of all that is in its scope.
pub(super) fn shows_the_log(
    branches: &Branches,
    shard: ShardId,
    scope: &Scope,
    at: LogPosition,
    shown: &BTreeMap<Bytes, Vec<(Bytes, Value)>>,
) -> Checked {
    let path = branches.path(shard, at);
    let path = path.map_err(|at| broken(shard, format!("{at} was never formed")))?;
    let mut objects: BTreeMap<Bytes, Object> = BTreeMap::new();
    for pair in path {
        let record = &branches.get(shard, pair).expect("on the path").record;
        let Some(request) = record.request_id() else {
            continue;
        };
        let in_scope = |key: &Bytes| !is_reserved(key) && scope.holds(key);
        let writes = record.changes().iter().filter(|change| change.is_write());
        for change in writes.filter(|change| in_scope(&change.key)) {
            let old = objects.remove(&change.key);
            if let Some(new) = fold(old.as_ref(), change, pair, request) {
                objects.insert(change.key.clone(), new);
            }
        }
    }
    let values = objects.into_iter().map(|(key, object)| {
        let components = object.components.into_iter();
        (key, components.map(|c| (c.name, c.value)).collect())
    });
    let wanted: BTreeMap<Bytes, Vec<(Bytes, Value)>> = values.collect();
    match wanted == *shown {
        true => Ok(()),
        false => Err(broken(
            shard,
            format!("at {at} a subscriber shows {shown:?}, the log says {wanted:?}"),
        )),
    }
}
