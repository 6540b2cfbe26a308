//! Reports the parts whose fate a forced promotion has made uncertain. Each becomes a conflict, which the operator takes or
//! discards like any other orphan. The keys are unlocked meanwhile.
//!
//! | the promotion lost | the sign | the conflict |
//! |---|---|---|
//! | a decision, perhaps | the coordinator has none for an attempt from before its promotion | has the part |
//! | a finish record, perhaps | the coordinator has no decision for an intent from before the participant's promotion | has the part |
//! | an abort, perhaps | `Commit` is of an attempt from before the coordinator's promotion, and finds neither an intent nor the dedup entry of an applied part of the same request | has no operations |
//! | an intent | `Commit` names a position that is not in the log | has no operations |
//!
//! If the lost records return as orphans, `reconcile/decide.rs` turns them into conflicts too. So does a
//! returning intent, which may be the only copy of an acknowledged part. It replaces a conflict without operations.

use crate::dedup::DedupEntry;
use crate::evaluate::perform;
use crate::outcome::Outcome;
use crate::record::RequestBody;
use crate::record::conflict::{Conflict, ConflictReason, conflict_key};
use crate::request::{Request, internal_request};
use crate::shard::branch;
use crate::shard::effect::Effect;
use crate::shard::message::Reconciliation;
use crate::shard::primary::reconcile::log_conflict;
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::transaction::{Certainty, Commit, unevaluated, writes};
use understudy_proto::LogPosition;

/// Logs a part as a conflict, unless that has happened. `intent` is the position of the part's intent.
pub fn report_part(
    step: &mut Step<'_>,
    writer: &mut Writer,
    mut part: RequestBody,
    intent: LogPosition,
) -> Result<(), StoreError> {
    let id = part.id;
    if step.newest(&conflict_key(id, intent))?.is_some() {
        return Ok(());
    }
    part.keep_only_part();
    let last_writers = part.changes.iter().map(|change| change.before).collect();
    let mut record = step.build_record(writer.log.epoch(), part);
    record.position = intent;
    let conflict = Conflict::new(ConflictReason::Undecidable, record, last_writers);
    let replaced = step.dedup(id)?.map(|(_, entry)| entry);
    let (kind, outcome_at) = log_conflict(step, &mut writer.log, conflict, replaced)?;
    writer.expiry.on_reconciled();
    step.out.push(Effect::Reconciled(Reconciliation {
        pair: intent,
        kind,
        outcome_at,
    }));
    Ok(())
}

/// Reports the part of a committed attempt that has no intent here, unless the part is known to be applied. Its
/// operations are unknown.
pub fn report_if_lost(
    step: &mut Step<'_>,
    writer: &mut Writer,
    commit: Commit,
) -> Result<(), StoreError> {
    let (id, intent) = (commit.request, commit.receipt);
    let was_logged = branch::contains(step.local.epoch_starts(), step.local.position(), intent);
    // An aborted part leaves no dedup entry, so another transaction may have used the id since.
    let proves_finish = |(_, entry): (u64, DedupEntry)| {
        let is_same = commit.fingerprint.is_none_or(|it| it == entry.fingerprint);
        entry.is_of_part() && entry.position > intent && is_same
    };
    if was_logged && (!commit.is_doubtful || step.dedup(id)?.is_some_and(proves_finish)) {
        return Ok(());
    }
    let part = unevaluated(Request {
        id,
        ..internal_request(intent, Vec::new())
    });
    report_part(step, writer, part, intent)
}

/// Reports a part that is about to be aborted, if its transaction may have been committed.
pub fn report_if_doubtful(
    step: &mut Step<'_>,
    writer: &mut Writer,
    part: &Request,
    intent: LogPosition,
    certainty: Certainty,
) -> Result<(), StoreError> {
    let is_doubtful = match certainty {
        Certainty::Known => false,
        // The finish record may have been lost, after the coordinator learned of it.
        Certainty::Presumed => step.local.predates_forced_promotion(intent.epoch),
        Certainty::Doubtful => true,
    };
    if !is_doubtful || !writes(&part.ops) {
        return Ok(());
    }
    let body = match perform(part.clone(), intent, |key| step.newest(key)) {
        Ok((body, _)) => body,
        Err(error) => step
            .ignore_if_damaged(error)
            .map(|()| unevaluated(part.clone()))?,
    };
    // A part that fails was voted as failed, so its transaction was not committed.
    match body.outcome {
        Outcome::Applied(_) => report_part(step, writer, body, intent),
        _ => Ok(()),
    }
}
