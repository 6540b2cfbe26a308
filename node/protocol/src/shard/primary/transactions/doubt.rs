//! Reports the parts whose fate a forced promotion has made uncertain. Each becomes a conflict, which the operator takes or
//! discards like any other orphan. The keys are unlocked meanwhile.
//!
//! | the promotion lost | the sign | the conflict |
//! |---|---|---|
//! | a decision, perhaps | the coordinator has none for an attempt from before its promotion | has the part |
//! | a finish record, perhaps | the coordinator has no decision for an intent from before the participant's promotion | has the part |
//! | an abort, perhaps | `Commit` is of an attempt from before the coordinator's promotion, and finds no intent | has no operations |
//! | an intent | `Commit` names a position that is not in the log | has no operations |
//!
//! If the lost records return as orphans, `reconcile/decide.rs` turns them into conflicts too. So does a
//! returning intent, which may be the only copy of an acknowledged part. It replaces a conflict without operations.

use crate::record::RequestBody;
use crate::record::conflict::{Conflict, ConflictReason, conflict_key};
use crate::request::{Request, internal_request};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::message::Reconciliation;
use crate::shard::primary::Primary;
use crate::shard::primary::reconcile::log_conflict;
use crate::store::StoreError;
use crate::transaction::unevaluated;
use understudy_proto::{LogPosition, RequestId};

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

    /// Reports a part of a committed transaction whose intent is lost, so that its operations are unknown.
    pub(super) fn report_lost_part(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        id: RequestId,
        intent: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let part = unevaluated(Request {
            id,
            ..internal_request(intent, Vec::new())
        });
        self.report_part(local, context, part, intent, out)
    }
}
