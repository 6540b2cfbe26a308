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
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::message::Reconciliation;
use crate::shard::primary::Primary;
use crate::shard::primary::reconcile::log_conflict;
use crate::store::StoreError;
use crate::transaction::{AttemptId, Certainty, Commit, unevaluated, writes};
use understudy_proto::LogPosition;

impl Primary {
    /// Logs a part as a conflict, unless that has happened. `intent` is the position of the part's intent.
    pub(super) fn report_part(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        mut part: RequestBody,
        intent: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let id = part.id;
        if local.newest(context, &conflict_key(id, intent))?.is_some() {
            return Ok(());
        }
        part.keep_only_part();
        let last_writers = part.changes.iter().map(|change| change.before).collect();
        let mut record = local.build_record(context, self.epoch(), part);
        record.position = intent;
        let conflict = Conflict::new(ConflictReason::Undecidable, record, last_writers);
        let replaced = local.dedup(context, id)?.map(|(_, entry)| entry);
        let (kind, outcome_at) =
            log_conflict(local, context, &mut self.log, conflict, replaced, out)?;
        self.expiry.on_reconciled();
        out.push(Effect::Reconciled(Reconciliation {
            pair: intent,
            kind,
            outcome_at,
        }));
        Ok(())
    }

    /// Reports the part of a committed attempt that has no intent here, unless the part is known to be applied. Its
    /// operations are unknown.
    pub(super) fn report_if_lost(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        commit: Commit,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let (id, intent) = (commit.request, commit.receipt);
        let was_logged = branch::contains(local.epoch_starts(), local.position(), intent);
        // An aborted part leaves no dedup entry, so another transaction may have used the id since.
        let proves_finish = |(_, entry): (u64, DedupEntry)| {
            let is_same = commit.fingerprint.is_none_or(|it| it == entry.fingerprint);
            entry.is_of_part() && entry.position > intent && is_same
        };
        if was_logged
            && (!commit.is_doubtful || local.dedup(context, id)?.is_some_and(proves_finish))
        {
            return Ok(());
        }
        let part = unevaluated(Request {
            id,
            ..internal_request(intent, Vec::new())
        });
        self.report_part(local, context, part, intent, out)
    }

    /// Reports a part that is about to be aborted, if its transaction may have been committed.
    pub(super) fn report_if_doubtful(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        (attempt, intent): (AttemptId, LogPosition),
        certainty: Certainty,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let part = &self.transactions.parts.get(attempt).request;
        let is_doubtful = match certainty {
            Certainty::Known => false,
            // The finish record may have been lost, after the coordinator learned of it.
            Certainty::Presumed => local.predates_forced_promotion(intent.epoch),
            Certainty::Doubtful => true,
        };
        if !is_doubtful || !writes(&part.ops) {
            return Ok(());
        }
        let body = match perform(part.clone(), intent, |key| local.newest(context, key)) {
            Ok((body, _)) => body,
            Err(error) => local
                .ignore_if_damaged(error)
                .map(|()| unevaluated(part.clone()))?,
        };
        // A part that fails was voted as failed, so its transaction was not committed.
        match body.outcome {
            Outcome::Applied(_) => self.report_part(local, context, body, intent, out),
            _ => Ok(()),
        }
    }
}
