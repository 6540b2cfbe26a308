//! I5: a replica's objects at a version equal the fold of the log up to that version.
//!
//! The *fold* is the result of applying the records in order. It is implemented independently here, without the
//! protocol's own code. A *shadow* is the checker's model of a replica's disk. A snapshot or delta is *staged* beside
//! the live contents until it is complete.
//!
//! # Why it holds
//!
//! A record and its object changes reach the disk in one batch, in log order. An undo reverts both in one batch, and
//! staged contents replace the old ones together with their log position. A replica computes the same objects as the
//! primary, because the record contains the new values. If only operations are sent, the replica forms the record
//! itself, and accepts it only if the running checksum matches the primary's. A chunk of a snapshot or a delta is
//! accepted only if it was read after the staged log begins, so the records supply everything that it lacks.

use super::shadow::Touched;
use super::{Branches, Checked, ReplicaShadow, Violation};
use crate::object::{Component, LastWrite, Object, Value};
use crate::record::change::{Change, ObjectChange};
use crate::store::Stored;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, ProcessId, ReplicaId, RequestId, ShardId};

fn violation(replica: ReplicaId, shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I5", format!("shard {shard} at {replica}: {what}"))
}

/// Returns the object after the change.
pub(super) fn fold(
    old: Option<&Object>,
    change: &ObjectChange,
    position: LogPosition,
    request: RequestId,
) -> Option<Object> {
    let mut components: BTreeMap<Bytes, Component> = old
        .iter()
        .flat_map(|object| &object.components)
        .map(|component| (component.name.clone(), component.clone()))
        .collect();
    for part in &change.components {
        let before = components.remove(&part.name).map(|c| c.value);
        if let Some(value) = fold_value(before, &part.change) {
            let name = part.name.clone();
            components.insert(
                part.name.clone(),
                Component {
                    name,
                    value,
                    pair: position,
                },
            );
        }
    }
    let last = LastWrite {
        pair: position,
        request,
    };
    let components: Vec<Component> = components.into_values().collect();
    (!components.is_empty()).then_some(Object { last, components })
}

fn fold_value(before: Option<Value>, change: &Change) -> Option<Value> {
    match (change, before) {
        (Change::Set { new, .. }, _) => new.clone(),
        (Change::Add { delta, .. }, Some(Value::Counter(counter))) => {
            Some(Value::Counter(counter.wrapping_add(*delta)))
        }
        (Change::Add { delta, .. }, _) => Some(Value::Counter(*delta)),
        (Change::Append { data, .. }, Some(Value::Data(bytes))) => {
            Some(Value::Data([bytes, data.clone()].concat().into()))
        }
        (Change::Append { data, .. }, _) => Some(Value::Data(data.clone())),
    }
}

/// Checks the objects that one batch touched against the shadow.
pub(super) fn touched_objects(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    touched: &Touched,
    stored: &dyn Stored,
) -> Checked {
    for key in &touched.keys {
        let actual = stored
            .object(shard, shadow.generation(), key)
            .map_err(|error| violation(replica, shard, error))?;
        let expected = shadow.objects.get(key);
        if actual.as_ref() != expected {
            let position = shadow.position();
            let what = format!("at {position} {key:?} is {actual:?}, the log says {expected:?}");
            return Err(violation(replica, shard, what));
        }
    }
    Ok(())
}

/// Checks the objects on disk against the shadow.
pub(super) fn stored_objects(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    stored: &dyn Stored,
) -> Checked {
    let page = stored
        .objects_after(shard, shadow.generation(), None, usize::MAX)
        .map_err(|error| violation(replica, shard, error))?;
    let actual: BTreeMap<Bytes, Object> = page.items.into_iter().collect();
    if actual != shadow.objects {
        let (actual, expected) = (actual.len(), shadow.objects.len());
        let what = format!("{actual} objects differ from the {expected} of the log");
        return Err(violation(replica, shard, what));
    }
    Ok(())
}

/// Checks the disk against the shadow, and the shadow against a fold from the first record.
pub(super) fn all_objects(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    branches: &Branches,
    stored: &dyn Stored,
) -> Checked {
    stored_objects(replica, shard, shadow, stored)?;
    let mut replayed = ReplicaShadow {
        meta: shadow.meta.clone(),
        ..ReplicaShadow::default()
    };
    for position in &shadow.path {
        let known = branches.get(shard, *position);
        let known =
            known.ok_or_else(|| violation(replica, shard, format!("{position} is unknown")))?;
        replayed.push(&known.record);
    }
    if shadow.is_in_sync() {
        let applied = shadow.path[..shadow.applied_count()].last().copied();
        replayed.apply_upto(shard, applied.unwrap_or(LogPosition::ZERO), branches)?;
    }
    if replayed.objects != shadow.objects || replayed.dedup != shadow.dedup {
        return Err(violation(
            replica,
            shard,
            "the undo did not restore what was before",
        ));
    }
    Ok(())
}

/// Checks that a read's token is in the log of the replica that served it.
pub(super) fn token_is_reached(
    process: ProcessId,
    shard: ShardId,
    shadow: Option<&ReplicaShadow>,
    token: LogPosition,
) -> Checked {
    if token == LogPosition::ZERO || shadow.is_some_and(|shadow| shadow.holds(token)) {
        return Ok(());
    }
    let what = format!("a read is answered with {token}, which is not durable there");
    Err(violation(process.copy(), shard, what))
}
