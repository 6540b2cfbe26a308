//! I7 and I8 during the resubmission of orphans, the records that a failover left on one store only.
//!
//! Orphans are submitted in log position order. Each leaves the orphan log only when the record with its outcome is
//! durable in the replica's own log, on the primary, and on every secondary that is not joining.

use super::i7_acknowledged::{AcknowledgedOutcome, ReplicaShadows};
use super::{Branches, Checked, ReplicaShadow, Row, Violation};
use crate::record::{Body, Record};
use crate::transaction::writing_intent;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, LogPosition, ProcessId, ReplicaId, ShardId};

#[derive(Debug, Default)]
pub(super) struct Reconciled {
    /// The primary and secondaries of every row of each epoch. A replica may have acted on an earlier row than the
    /// newest.
    rows: BTreeMap<(ShardId, Epoch), BTreeSet<BTreeSet<ReplicaId>>>,
    submitted: BTreeMap<(ShardId, ReplicaId), (Epoch, BTreeSet<LogPosition>)>,
}

impl Reconciled {
    pub(super) fn row_changed(&mut self, shard: ShardId, row: &Row) {
        let Some(primary) = row.primary.map(ProcessId::copy) else {
            return;
        };
        let mut replicas = row.secondaries.clone();
        replicas.insert(primary);
        self.rows
            .entry((shard, row.epoch))
            .or_default()
            .insert(replicas);
    }

    /// Checks that the submission is sorted, and that every orphan before its last one is in it or was submitted
    /// earlier.
    pub(super) fn in_order(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        epoch: Epoch,
        positions: &[LogPosition],
        orphans: Option<&BTreeSet<LogPosition>>,
    ) -> Checked {
        let (last_epoch, submitted) = self.submitted.entry((shard, replica)).or_default();
        if *last_epoch != epoch {
            *last_epoch = epoch;
            submitted.clear();
        }
        let Some(last) = positions.last() else {
            return Ok(());
        };
        submitted.extend(positions);
        let skipped = orphans
            .into_iter()
            .flatten()
            .find(|orphan| *orphan < last && !submitted.contains(orphan));
        if let Some(skipped) = skipped {
            let what = format!("shard {shard} at {replica}: {last} is submitted before {skipped}");
            return Err(Violation::new("I8", what));
        }
        if !positions.is_sorted() {
            let what =
                format!("shard {shard} at {replica}: {positions:?} are submitted out of order");
            return Err(Violation::new("I8", what));
        }
        Ok(())
    }

    /// Checks that an orphan left the orphan log only after its outcome was durable everywhere. `epoch` is the one in
    /// which the replica follows or leads.
    pub(super) fn check_dropped(
        &self,
        replica: ReplicaId,
        shard: ShardId,
        epoch: Epoch,
        orphan: LogPosition,
        branches: &Branches,
        replicas: &ReplicaShadows,
    ) -> Checked {
        let record = branches.get(shard, orphan).map(|known| &known.record);
        let own = replicas.get(&(shard, replica));
        let record = record.filter(|record| needs_outcome(record, own));
        let Some((acked, record)) = record.and_then(|record| {
            Some((
                AcknowledgedOutcome::of_record(record, shard, branches)?,
                record,
            ))
        }) else {
            return Ok(());
        };
        // A replica has the outcome if it is applied or a conflict in its log, or was orphaned again.
        let in_log = |shadow: &ReplicaShadow| acked.is_in_log(orphan, shadow, shard, branches);
        let has_outcome = |replica: &ReplicaId| {
            replicas
                .get(&(shard, *replica))
                .is_some_and(|shadow| in_log(shadow) || acked.is_orphan_of(shadow, shard, branches))
        };
        let own = own.is_some_and(in_log);
        let mut rows = self.rows.get(&(shard, epoch)).into_iter().flatten();
        if own && rows.any(|row| row.iter().all(has_outcome)) {
            return Ok(());
        }
        let position = record.position;
        let what = format!(
            "shard {shard} at {replica}: {position} left the orphan log in epoch {epoch} before its outcome was durable everywhere"
        );
        Err(Violation::new("I7", what))
    }
}

/// Whether an orphan must get an outcome of its own. An intent has none. A finish record needs none if its intent is in the
/// log that the replica now follows, because the intent is decided there again (I16).
fn needs_outcome(orphan: &Record, own: Option<&ReplicaShadow>) -> bool {
    let intent = match &orphan.body {
        Body::Request(body) => body.finished_intent(),
        _ => None,
    };
    let is_decided_again = intent.zip(own).is_some_and(|(at, own)| own.holds(at));
    !is_decided_again && writing_intent(orphan).is_none()
}
