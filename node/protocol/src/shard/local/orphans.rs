//! The orphan log. An *orphan* is a record that this replica had, but the new primary lacked after a failover. An
//! orphan stays in this log until the primary has *reconciled* it (logged its outcome), and that outcome is durable on
//! all replicas that need it.
//!
//! A follower submits its orphans to its primary, and a primary reconciles its own. The progress is not kept across
//! epochs: after another failover, the remaining orphans are submitted again.
//!
//! # Why no acknowledged write is lost (I7)
//!
//! An acknowledged write starts in the log of the primary that acknowledged it.
//!
//! 1. If a replica that lacks the record is promoted, the same change of the assignment lists the old primary's store
//!    in an *open cut*: a failover after which some stores may still have orphans. From then on the record is on a
//!    listed store.
//! 2. On that store, only an undo removes the record from the log, and the same batch adds it to the orphan log. A
//!    snapshot replaces the contents only when no record after the divergence point is left to undo. The next primary may
//!    diverge at another point, so a snapshot is abandoned when its epoch ends.
//! 3. The orphan is dropped when the record with its outcome is in the logs of this replica, the primary and every
//!    secondary. If the next primary lacks that record, that record is now the acknowledged one, and step 1 applies to
//!    it.
//! 4. The cut closes for a store that has followed the new primary's log and has no orphans. One report states both
//!    facts, so a store that still has records to undo does not qualify. A store that has started a snapshot does
//!    qualify: it has nothing more to submit, and may lack the space to finish. An orphan counts until its removal is
//!    durable. Otherwise a power failure could bring it back after the cut has closed and its outcome has expired.
//!
//! A replica may no longer have the records, because its log begins after the divergence point or a record is
//! unreadable. It then submits conflicts instead: its dedup entries show which requests took effect, and its objects
//! show the values (`local/salvage.rs`). A record of which neither has a trace becomes a conflict without a request,
//! which names the log position.
//!
//! No automatic promotion causes this, because a replica becomes a secondary only when all other progressing
//! secondaries have the records before its log. But the operator may promote an old replica. So every replica submits
//! everything that it has after the divergence point, even if no open cut lists it: its store may have been declared
//! lost by mistake.

use super::replica::LocalReplica;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::Reconciliation;
use crate::store::{Orphan, StoreChange, StoreError};
use std::collections::VecDeque;
use understudy_proto::limits::{ORPHANS_JUDGED_MAX, SUBMIT_BYTES_MAX};
use understudy_proto::{LogPosition, ShardId};

impl LocalReplica {
    /// Returns the number of records in the orphan log after all emitted batches.
    pub fn orphans(&self) -> u64 {
        self.orphans
    }

    /// Returns the number of orphans, including dropped ones that a power failure would bring back.
    pub fn orphans_to_report(&self) -> u64 {
        self.orphans + self.orphans_dropping
    }

    /// Whether all changes to the orphan log are durable. Until then, a page read from disk may include orphans that an
    /// earlier role dropped, and the new role would drop them twice.
    pub fn is_orphan_log_flushed(&self) -> bool {
        self.persisted() >= self.orphans_batch
    }

    /// Removes orphans from the orphan log. Their outcomes must be durable on all replicas that need them.
    pub fn drop_orphans(&mut self, settled: Vec<LogPosition>, out: &mut Vec<Effect>) {
        if settled.is_empty() {
            return;
        }
        assert!(
            self.orphans >= settled.len() as u64,
            "{}: dropping {} orphans, but only {} exist",
            self.shard,
            settled.len(),
            self.orphans
        );
        self.orphans -= settled.len() as u64;
        self.orphans_dropping += settled.len() as u64;
        let drop = |position| StoreChange::DropOrphan { position };
        self.orphans_batch = self.persist(settled.into_iter().map(drop).collect(), out);
    }

    /// Drops a page of the orphans of a deleted shard, which no primary can reconcile. A namespace grows only when no cut is
    /// open, so a parent has orphans only on a store that was declared lost.
    pub fn drop_orphans_if_deleted(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) {
        let is_deleted = self.try_assignment().is_some_and(|it| it.is_deleted());
        if !is_deleted || self.orphans == 0 || !self.is_orphan_log_flushed() {
            return;
        }
        if let Ok(page) = context.stored.orphans(self.shard, None, SUBMIT_BYTES_MAX) {
            let positions = page.items.iter().map(|it| it.record.position);
            self.drop_orphans(positions.collect(), out);
        }
    }

    /// Whether the orphan log already has this record. A record can be orphaned, return with another branch, and be
    /// orphaned again.
    pub(super) fn is_orphan(
        &self,
        context: &Context<'_>,
        position: LogPosition,
    ) -> Result<bool, StoreError> {
        Ok(self.orphan(context, position)?.is_some())
    }

    /// Reads the orphan at `position` from the orphan log.
    pub(super) fn orphan(
        &self,
        context: &Context<'_>,
        position: LogPosition,
    ) -> Result<Option<Orphan>, StoreError> {
        if self.orphans == 0 {
            return Ok(None);
        }
        let before = LogPosition {
            epoch: position.epoch,
            version: (position.version.0 - 1).into(),
        };
        let page = context.stored.orphans(self.shard, Some(before), 1)?;
        let first = page.items.into_iter().next();
        Ok(first.filter(|orphan| orphan.record.position == position))
    }
}

/// The progress of reconciling a replica's orphans in the current epoch.
#[derive(Debug, Default)]
pub struct OrphanProgress {
    /// The last orphan that was reconciled.
    after: Option<LogPosition>,
    /// Reconciled orphans that are still in the orphan log, in order: the orphan's position, and the position of its
    /// outcome.
    pending: VecDeque<(LogPosition, LogPosition)>,
    /// Whether every record in the orphan log has been reconciled.
    all_reconciled: bool,
}

impl OrphanProgress {
    /// Whether no orphan has been reconciled yet.
    pub fn is_new(&self) -> bool {
        self.after.is_none()
    }

    /// Returns the next page of orphans to reconcile. The page is empty while too many reconciled orphans wait to be
    /// dropped.
    pub fn next_page(
        &mut self,
        shard: ShardId,
        context: &Context<'_>,
    ) -> Result<Vec<Orphan>, StoreError> {
        if self.all_reconciled || self.pending.len() >= ORPHANS_JUDGED_MAX {
            return Ok(Vec::new());
        }
        let page = context
            .stored
            .orphans(shard, self.after, SUBMIT_BYTES_MAX)?;
        self.all_reconciled = page.items.is_empty();
        Ok(page.items)
    }

    /// Records the results of reconciliations. Returns whether any of them was new.
    pub fn on_reconciled(&mut self, reconciled: &[Reconciliation]) -> bool {
        let previous = self.after;
        let new = |reconciliation: &&Reconciliation| {
            previous.is_none_or(|previous| reconciliation.pair > previous)
        };
        for reconciliation in reconciled.iter().filter(new) {
            self.pending
                .push_back((reconciliation.pair, reconciliation.outcome_at));
            self.after = self.after.max(Some(reconciliation.pair));
        }
        self.after != previous
    }

    /// Removes and returns the leading orphans whose outcomes are at or before `upto`. The caller can drop them.
    pub fn take_settled(&mut self, upto: LogPosition) -> Vec<LogPosition> {
        let mut settled = Vec::new();
        while let Some((orphan, outcome_at)) = self.pending.front()
            && *outcome_at <= upto
        {
            settled.push(*orphan);
            self.pending.pop_front();
        }
        settled
    }
}
