//! How far a copy's orphans were reconciled on one stream.
//!
//! A copy submits them in the order of their log positions and leaves none out. Its orphan log grows only by an undo, after which it
//! subscribes again. So on one stream each orphan up to the last one that was reconciled has its outcome in this log.

use crate::shard::message::{Reconciliation, ReconciliationKind};
use crate::store::Orphan;
use understudy_proto::LogPosition;

#[derive(Debug, Default)]
pub struct GivenBack {
    /// The last orphan that was reconciled.
    upto: LogPosition,
    /// No outcome of these stands after this.
    stands: LogPosition,
}

impl GivenBack {
    /// The answers to the first orphans of a submission, as far as they were reconciled before.
    pub fn repeated(&self, orphans: &[Orphan]) -> Vec<Reconciliation> {
        let (kind, stands) = (ReconciliationKind::Stands, self.stands);
        let pairs = orphans.iter().map(|orphan| orphan.record.pair);
        pairs
            .take_while(|pair| *pair <= self.upto)
            .map(|pair| Reconciliation { pair, kind, stands })
            .collect()
    }

    pub fn note(&mut self, reconciled: &[Reconciliation]) {
        for reconciliation in reconciled {
            self.upto = self.upto.max(reconciliation.pair);
            self.stands = self.stands.max(reconciliation.stands);
        }
    }
}
