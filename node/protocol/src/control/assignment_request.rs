//! Handles a primary's requests to change the row of its shard. A request that the row has overtaken is dropped.

use super::message::AssignmentRequest;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::{RowOp, ShardRow};
use understudy_proto::ids::{ProcessId, Revision};

impl Shards {
    pub(super) fn on_assignment_request(
        &mut self,
        ctx: &mut StepContext,
        process: ProcessId,
        request: AssignmentRequest,
    ) {
        let shard = request.shard();
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        // Skip a request that the tables would reject, because its proposal would block all other changes of the row.
        let is_gone = request
            .added_replica()
            .is_some_and(|replica| !ctx.tables.is_present(replica));
        if row.primary != Some(process) || is_gone {
            return;
        }
        match request {
            AssignmentRequest::NewEpoch {
                epoch, at_least, ..
            } if epoch == row.epoch => self.begin_failover(ctx, shard, at_least, None),
            AssignmentRequest::HandOver { epoch, to, .. }
                if epoch == row.epoch && self.of(shard).no_hand_over_before.is_none() =>
            {
                self.start_hand_over(ctx, shard, to);
            }
            _ => {
                if let Some(op) = self.requested_change(request, row) {
                    self.propose_change(ctx, shard, row, op);
                }
            }
        }
    }

    /// Returns the change of a replica's role that the request is for, if the row still allows it.
    fn requested_change(&self, request: AssignmentRequest, row: &ShardRow) -> Option<RowOp> {
        let is_latched = self.is_latched(request.shard());
        let is_exact = |epoch, revision| epoch == row.epoch && revision == row.revision;
        // Some older versions send no revision.
        let is_current = |epoch, revision| {
            epoch == row.epoch && (revision == Revision::ZERO || revision == row.revision)
        };
        match request {
            AssignmentRequest::Complete {
                epoch,
                revision,
                copy,
                ..
            } if is_current(epoch, revision) => {
                let is_joining = row.joining.contains(&copy) && !row.leaving.contains(&copy);
                is_joining.then_some(RowOp::Complete { epoch, copy })
            }
            // Not during a failover: a replica that has promised the new epoch is silent for that reason, and may be
            // the one to promote.
            AssignmentRequest::MarkJoining {
                epoch,
                revision,
                copy,
                ..
            } if is_current(epoch, revision) && !is_latched => {
                let is_spare = row.is_secondary(copy) && row.can_spare(copy);
                is_spare.then_some(RowOp::MarkJoining { copy })
            }
            // The revision must match exactly, so that the primary can treat the request as settled once it sees a
            // newer revision.
            AssignmentRequest::AddInSync {
                epoch,
                revision,
                copy,
                ..
            } if is_exact(epoch, revision) => {
                let is_outside = row.is_secondary(copy) && !row.in_sync.contains(&copy);
                is_outside.then_some(RowOp::AddInSync { epoch, copy })
            }
            AssignmentRequest::DropInSync {
                epoch,
                revision,
                copy,
                ..
            } if is_exact(epoch, revision) && !is_latched && row.in_sync.contains(&copy) => {
                Some(RowOp::DropInSync { epoch, copy })
            }
            AssignmentRequest::AddWitness {
                epoch,
                revision,
                copy,
                ..
            } if is_exact(epoch, revision) && !is_latched => {
                let is_outside = row.is_secondary(copy) && !row.witnesses.contains(&copy);
                is_outside.then_some(RowOp::AddWitness { epoch, copy })
            }
            // At this revision the primary knew whether the witness is the last one, and if so has released the witness
            // lease.
            AssignmentRequest::DropWitness {
                epoch,
                revision,
                copy,
                ..
            } if is_exact(epoch, revision) && !is_latched && row.witnesses.contains(&copy) => {
                Some(match row.is_last_witness(copy) {
                    true => RowOp::DropLastWitness { epoch, copy },
                    false => RowOp::DropWitness { copy },
                })
            }
            _ => None,
        }
    }
}
