//! Appends the record for the decision on an orphan. All reads happen before the record is logged.

use super::decide::Decision;
use super::resolve::fate_record;
use crate::dedup::{DedupEntry, Fate};
use crate::evaluate::Written;
use crate::features::Feature;
use crate::object::LastWrite;
use crate::record::change::ObjectChange;
use crate::record::conflict::{Conflict, ConflictBody, ConflictReason};
use crate::record::{Body, Record, RequestBody};
use crate::shard::effect::Context;
use crate::shard::message::ReconciliationKind;
use crate::shard::primary::log::Log;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::ttl;
use understudy_proto::LogPosition;
use understudy_proto::limits::RECORD_BYTES_MAX;

/// Returns the kind of the outcome, and the position of the record that has it.
pub fn log_decision(
    step: &mut Step<'_>,
    log: &mut Log,
    orphan: Record,
    decision: Decision,
) -> Result<(ReconciliationKind, LogPosition), StoreError> {
    let (kind, body, written) = match decision {
        Decision::Present(outcome_at) => return Ok((ReconciliationKind::Stands, outcome_at)),
        Decision::Conflict(conflict, replaced) => {
            return log_conflict(step, log, *conflict, replaced);
        }
        Decision::Apply(changes) => {
            let mut body = to_log_again(orphan);
            let last = LastWrite {
                pair: log.next_position(step.local),
                request: body.id,
            };
            body.changes = changes;
            let written = apply_with_index(step, &mut body.changes, last)?;
            (ReconciliationKind::Applied, Body::Request(body), written)
        }
        Decision::Merge(merged) => {
            let mut body = to_log_again(orphan);
            (body.changes, body.merged) = (merged.changes, Some(merged.outcome));
            (
                ReconciliationKind::Applied,
                Body::Request(body),
                merged.written,
            )
        }
        Decision::OutcomeOnly => {
            let mut body = to_log_again(orphan);
            // A declined update deleted its open-update object, which does not exist on this branch.
            let changes = body.changes.iter_mut();
            changes.for_each(|change| change.components.clear());
            (
                ReconciliationKind::OutcomeOnly,
                Body::Request(body),
                Written::default(),
            )
        }
        Decision::Discard(conflict, replaced) => {
            let body = ConflictBody::discarded(*conflict, replaced);
            let body = Body::Conflict(Box::new(with_fate(step.context, body)));
            (ReconciliationKind::Discarded, body, Written::default())
        }
    };
    let fate = match &body {
        Body::Request(body) => fate_record(step, body)?,
        _ => None,
    };
    let position = log.append_own(step, body, written);
    if let Some(fate) = fate {
        log.append_own(step, fate, Written::default());
    }
    Ok((kind, position))
}

fn with_fate(context: &Context<'_>, mut body: ConflictBody) -> ConflictBody {
    let may_have_run = body.conflict.reason == ConflictReason::MayHaveRun;
    let fate = match body.replaced.as_ref().map(|entry| entry.fate) {
        None if may_have_run => Fate::Unknown,
        None | Some(Fate::Discarded) if body.change.is_some() => Fate::InConflict,
        None => Fate::Discarded,
        Some(of_other_attempt) => of_other_attempt,
    };
    body.fate = context.stored.may_use(Feature::Fates).then_some(fate);
    body
}

/// Returns the orphan's request, with the orphan as its newest earlier position.
fn to_log_again(orphan: Record) -> Box<RequestBody> {
    let Body::Request(mut body) = orphan.body else {
        unreachable!("only requests are recorded again")
    };
    body.earlier.push(orphan.position);
    body
}

/// Applies the changes as the record `last`, and adds the changes to the index of expiry times.
fn apply_with_index(
    step: &Step<'_>,
    changes: &mut Vec<ObjectChange>,
    last: LastWrite,
) -> Result<Written, StoreError> {
    let mut written = Written::default();
    for change in changes.iter().filter(|change| change.is_write()) {
        let current = step.newest(&change.key)?;
        let after = change
            .apply(current.clone(), last.pair, last.request)
            .expect("the change was checked against this object");
        written.push(change.key.clone(), current, after);
    }
    for update in ttl::index_updates(changes, last, |key| step.newest(key))? {
        written.push(update.change.key.clone(), update.before, update.after);
        changes.push(update.change);
    }
    Ok(written)
}

pub fn log_conflict(
    step: &mut Step<'_>,
    log: &mut Log,
    conflict: Conflict,
    replaced: Option<DedupEntry>,
) -> Result<(ReconciliationKind, LogPosition), StoreError> {
    let (key, kind) = (
        conflict.key(),
        ReconciliationKind::Conflict(conflict.reason),
    );
    let before = step.newest(&key)?;
    let body = with_fate(
        step.context,
        ConflictBody::new(conflict, replaced, before.as_ref()),
    );
    let change = body.change.as_ref().expect("a conflict writes its object");
    let after = change
        .apply(before.clone(), log.next_position(step.local), body.id)
        .expect("the change was built for this object");
    let record = step.build_record(log.epoch(), Body::Conflict(Box::new(body)));
    if let Some(existing) = &before
        && record.encode().bytes.len() > RECORD_BYTES_MAX
    {
        return Ok((ReconciliationKind::Stands, existing.last.pair));
    }
    let position = record.position;
    let mut written = Written::default();
    written.push(key, before, after);
    log.append(step, record, written);
    Ok((kind, position))
}
