//! The orphan log: what a failover cut off here, until its outcome is durable wherever it has to be.
//!
//! Whoever follows submits it to its primary, and a primary to itself. Nothing of that is remembered across epochs: after a
//! failover the rest is submitted again.
//!
//! # Why nothing is lost on the way back
//!
//! **Every acknowledged write has a place (I7).** It is in the log of the primary that answered it.
//!
//! 1. When another copy is promoted that lacks it, the same change of the row lists the old primary's store in an open cut. From then on
//!    the record is on a listed store.
//! 2. There it leaves the log only by an undo, and the same batch puts it into the orphan log. A full copy takes the place of the contents
//!    only when nothing past the cut is left to undo. The next primary may have another cut, so a full copy ends with its epoch.
//! 3. It leaves the orphan log when the record with its outcome is in the logs of the copy, of the primary and of every secondary. If the
//!    next primary lacks that record, it is the acknowledged one that a failover cut off, and 1 begins anew.
//! 4. The cut closes for a store that followed the new primary's log and has no orphans. Both are told in one report, so a store that has
//!    yet to undo something does not count. One that has begun a full copy does: it has nothing more to give, and may lack the room.
//!    An orphan counts until it has left the disk. Else a power cut could bring it back when the cut is closed and its outcome forgotten.
//!
//! What a copy no longer has as records, because its log begins after the cut or a record cannot be read, it gives back as conflicts: its
//! dedup entries tell which requests took effect, and its objects what they left (`local/salvage.rs`). Of records of which neither tells
//! there is a conflict without a request, which names their log position. No promotion leads to that by itself: a copy becomes a secondary
//! only when all others that go on have what lies before its log. But a person may choose an old copy. So every copy gives back all that it
//! has after the cut, also one that no cut lists: its store may have been given up by mistake.

use super::copy::LocalCopy;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::Reconciliation;
use crate::store::{Orphan, StoreChange, StoreError};
use std::collections::VecDeque;
use understudy_proto::limits::{ORPHANS_JUDGED_MAX, SUBMIT_BYTES_MAX};
use understudy_proto::{LogPosition, ShardId};

impl LocalCopy {
    /// Records in the orphan log, with all batches that were emitted.
    pub fn orphans(&self) -> u64 {
        self.orphans
    }

    /// The same with those that a power cut would bring back.
    pub fn orphans_to_report(&self) -> u64 {
        self.orphans + self.orphans_leaving
    }

    /// Whether the orphan log on the disk is the one that this copy counts. Until then a page of it may hold what an
    /// earlier role dropped, and whoever begins with it would drop that twice.
    pub fn orphan_log_is_settled(&self) -> bool {
        self.persisted() >= self.orphans_batch
    }

    /// Takes orphans out of the orphan log, whose outcomes are durable wherever they have to be.
    pub fn drop_orphans(&mut self, settled: Vec<LogPosition>, out: &mut Vec<Effect>) {
        if settled.is_empty() {
            return;
        }
        assert!(
            self.orphans >= settled.len() as u64,
            "{}: {} orphans leave, {} are there",
            self.shard,
            settled.len(),
            self.orphans
        );
        self.orphans -= settled.len() as u64;
        self.orphans_leaving += settled.len() as u64;
        let drop = |pair| StoreChange::DropOrphan { pair };
        self.orphans_batch = self.persist(settled.into_iter().map(drop).collect(), out);
    }

    /// Whether the orphan log holds the record: it was cut off before, came back with another branch, and was not dropped yet.
    pub(super) fn is_orphan(
        &self,
        context: &Context<'_>,
        pair: LogPosition,
    ) -> Result<bool, StoreError> {
        Ok(self.orphan(context, pair)?.is_some())
    }

    /// The record in the orphan log.
    pub(super) fn orphan(
        &self,
        context: &Context<'_>,
        pair: LogPosition,
    ) -> Result<Option<Orphan>, StoreError> {
        if self.orphans == 0 {
            return Ok(None);
        }
        let before = LogPosition {
            epoch: pair.epoch,
            version: (pair.version.0 - 1).into(),
        };
        let page = context.stored.orphans(self.shard, Some(before), 1)?;
        let first = page.items.into_iter().next();
        Ok(first.filter(|orphan| orphan.record.pair == pair))
    }
}

/// How far the orphans of a copy came in the epoch in which it acts.
#[derive(Debug, Default)]
pub struct OrphanProgress {
    /// Reconciled up to and with this one.
    after: Option<LogPosition>,
    /// Reconciled and still in the orphan log: the orphan, and where its outcome stands. In the order of the orphans.
    standing: VecDeque<(LogPosition, LogPosition)>,
    /// All that the orphan log holds was reconciled.
    all_reconciled: bool,
}

impl OrphanProgress {
    /// Whether none was reconciled yet.
    pub fn is_new(&self) -> bool {
        self.after.is_none()
    }

    /// The next orphans to reconcile; none while many wait to leave the orphan log.
    pub fn next(
        &mut self,
        shard: ShardId,
        context: &Context<'_>,
    ) -> Result<Vec<Orphan>, StoreError> {
        if self.all_reconciled || self.standing.len() >= ORPHANS_JUDGED_MAX {
            return Ok(Vec::new());
        }
        let page = context
            .stored
            .orphans(shard, self.after, SUBMIT_BYTES_MAX)?;
        self.all_reconciled = page.items.is_empty();
        Ok(page.items)
    }

    /// Notes what was reconciled. False: nothing that was not known.
    pub fn note(&mut self, reconciled: &[Reconciliation]) -> bool {
        let known = self.after;
        let new = |reconciliation: &&Reconciliation| {
            known.is_none_or(|known| reconciliation.pair > known)
        };
        for reconciliation in reconciled.iter().filter(new) {
            self.standing
                .push_back((reconciliation.pair, reconciliation.stands));
            self.after = self.after.max(Some(reconciliation.pair));
        }
        self.after != known
    }

    /// The orphans whose outcome stands at or before this position, from the first on: they may go.
    pub fn take_settled(&mut self, upto: LogPosition) -> Vec<LogPosition> {
        let mut settled = Vec::new();
        while let Some((orphan, stands)) = self.standing.front()
            && *stands <= upto
        {
            settled.push(*orphan);
            self.standing.pop_front();
        }
        settled
    }
}
