//! Tracks how far a follower's orphans have been reconciled on one stream.
//!
//! A follower submits its orphans in position order, without gaps. Its orphan log grows only through an undo, after
//! which it resubscribes. So on one stream, every orphan up to the last reconciled one has its outcome in this log.

use crate::shard::message::{Reconciliation, ReconciliationKind};
use crate::store::Orphan;
use understudy_proto::LogPosition;

#[derive(Debug, Default)]
pub struct ReconciledOrphans {
    /// The last orphan that was reconciled.
    upto: LogPosition,
    /// An upper bound on the positions of their outcomes.
    outcome_at: LogPosition,
}

impl ReconciledOrphans {
    /// Returns the results for the leading orphans of a submission that were already reconciled.
    pub fn repeat_results(&self, orphans: &[Orphan]) -> Vec<Reconciliation> {
        let (kind, outcome_at) = (ReconciliationKind::Stands, self.outcome_at);
        let positions = orphans.iter().map(|orphan| orphan.record.position);
        positions
            .take_while(|position| *position <= self.upto)
            .map(|position| Reconciliation {
                pair: position,
                kind,
                outcome_at,
            })
            .collect()
    }

    pub fn on_reconciled(&mut self, reconciled: &[Reconciliation]) {
        for reconciliation in reconciled {
            self.upto = self.upto.max(reconciliation.pair);
            self.outcome_at = self.outcome_at.max(reconciliation.outcome_at);
        }
    }
}
