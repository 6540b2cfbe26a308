//! The primary's part in resolving a conflict, for every client and command.
//!
//! A resolution that repeats the conflict's operations *takes* the write. It may overwrite later values, but gets the expiry
//! times that the write recorded. So a taken write revives no expired object, and makes no expiring one permanent.
//!
//! A second record then stores the write's fate in its dedup entry. If a failover separates the two records, the entry still
//! says "in conflict" while the conflict is gone, and that is reported as unknown.

use super::decide::is_tied_to_position;
use super::same_effect::has_changes_of;
use crate::dedup::Fate;
use crate::features::Feature;
use crate::outcome::Outcome;
use crate::record::conflict::{Conflict, ConflictBody, conflict_key, is_conflict_key, is_reserved};
use crate::record::{Body, RequestBody};
use crate::request::{Op, Request};
use crate::shard::primary::object_expiry::deletion_time;
use crate::shard::step::Step;
use crate::store::StoreError;
use std::collections::BTreeMap;
use understudy_proto::failure::{Failure, Reason};

/// Returns the open conflict that the operations resolve.
fn resolved_by(step: &Step<'_>, ops: &[Op]) -> Result<Option<Conflict>, StoreError> {
    let Some(key) = ops.last().map(Op::key).filter(|key| is_conflict_key(key)) else {
        return Ok(None);
    };
    Ok(step
        .newest(key)?
        .and_then(|it| Conflict::of_object(&it).ok()))
}

fn writes(ops: &[Op]) -> impl Iterator<Item = &Op> {
    ops.iter()
        .filter(|op| !is_reserved(op.key()) && !matches!(op, Op::Get { .. }))
}

/// Returns the operation as a client of any version sends it.
fn as_sent(op: &Op) -> Op {
    let mut op = op.clone();
    if let Op::Expire {
        after_ms: 1..,
        at_ms,
        ..
    } = &mut op
    {
        *at_ms = 0;
    }
    if let Op::Add { no_result, .. } = &mut op {
        *no_result = false;
    }
    op
}

/// Gives a request that takes a conflict the recorded expiry times, or refuses it. Other requests stay as they are.
pub fn prepare_take(
    step: &Step<'_>,
    request: &mut Request,
) -> Result<Result<(), Failure>, StoreError> {
    let Some(conflict) = resolved_by(step, &request.ops)? else {
        return Ok(Ok(()));
    };
    let orphan = conflict.request();
    if !writes(&request.ops)
        .map(as_sent)
        .eq(writes(&orphan.ops).map(as_sent))
    {
        return Ok(Ok(()));
    }
    let refuse = |why: &str| {
        let message = format!("{why}; resolve this conflict with --keep, or with other operations");
        Ok(Err(
            Failure::no(Reason::NotAllowed, message).with("take", "refused")
        ))
    };
    if is_tied_to_position(step.context, orphan) {
        return refuse(
            "a large deletion or a compaction of the etcd API cannot run at a later revision",
        );
    }
    for change in orphan
        .changes
        .iter()
        .filter(|it| it.is_write() && it.visible_components().is_empty())
    {
        if change.expiry().0 != change.expiry().1 && step.newest(&change.key)?.is_none() {
            return refuse(
                "nothing was written, because the cut-off write changes the expiry time of an object that is gone",
            );
        }
    }
    let times = orphan
        .changes
        .iter()
        .filter(|it| it.is_write())
        .filter_map(|it| Some((&it.key, it.expiry().1?)));
    let times: BTreeMap<_, _> = times.collect();
    let now = deletion_time(step.local, step.context);
    let has_passed = |at_ms: u64| now.is_some_and(|now| now.has_reached(at_ms));
    let expired = "nothing was written, because an object of the cut-off write has expired";
    let removal = request.ops.pop();
    for (key, at_ms) in &times {
        let current = step.newest(key)?;
        // As in a merge, only an older component shows that the object was renewed, and not created again.
        let is_renewed = current
            .iter()
            .flat_map(|it| &it.components)
            .any(|it| it.pair < conflict.orphan.position);
        if has_passed(*at_ms) && !is_renewed {
            return refuse(expired);
        }
        if current.is_none() {
            request.ops.push(Op::Expire {
                key: (*key).clone(),
                after_ms: 0,
                at_ms: *at_ms,
                only_if_unset: true,
            });
        }
    }
    request.ops.extend(removal);
    for op in &mut request.ops {
        if let Op::Expire {
            key,
            after_ms,
            at_ms: at_ms @ 1..,
            ..
        } = op
            && let Some(recorded_ms) = times.get(&*key)
        {
            if has_passed(*recorded_ms) {
                return refuse(expired);
            }
            (*after_ms, *at_ms) = (0, *recorded_ms);
        }
    }
    Ok(Ok(()))
}

/// Returns the record that must follow `body`, if that resolves a conflict. Call this before `body` is logged.
pub fn fate_record(step: &Step<'_>, body: &RequestBody) -> Result<Option<Body>, StoreError> {
    let Some(conflict) = resolved_by(step, &body.ops)? else {
        return Ok(None);
    };
    let (orphan, position) = (conflict.request(), conflict.orphan.position);
    let is_resolved =
        matches!(body.outcome, Outcome::Applied(_)) && step.stored.may_use(Feature::Fates);
    // The entry may have expired, and an idempotency key may have been used again since.
    let entry = step.dedup(orphan.id)?.map(|(_, entry)| entry);
    let Some(entry) = entry.filter(|it| is_resolved && it.conflicts.contains(&position)) else {
        return Ok(None);
    };
    let mut is_last = true;
    for other in entry.conflicts.iter().filter(|it| **it != position) {
        is_last &= step.newest(&conflict_key(orphan.id, *other))?.is_none();
    }
    let is_value = |op: &&Op| !matches!(op, Op::Expire { .. });
    let is_kept = writes(&body.ops).next().is_none();
    let is_taken = writes(&body.ops)
        .filter(is_value)
        .map(as_sent)
        .eq(writes(&orphan.ops).filter(is_value).map(as_sent))
        && has_changes_of(body, orphan);
    let was_applied = matches!(entry.outcome, Outcome::Applied(_));
    let fate = match entry.fate {
        Fate::InConflict if is_kept && is_last => Fate::Discarded,
        fate if is_kept || entry.fingerprint != orphan.fingerprint => fate,
        fate if was_applied && (is_taken || fate == Fate::InEffect) => Fate::InEffect,
        _ => Fate::Unknown,
    };
    Ok((fate != entry.fate)
        .then(|| Body::Conflict(Box::new(ConflictBody::decision(conflict, entry, fate)))))
}
