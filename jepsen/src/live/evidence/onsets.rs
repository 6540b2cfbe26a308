//! Records the moments at which the faults took effect, and reports each to the workload.

use crate::faults::{AppliedFault, FaultOutcome};
use crate::recorder::Recorder;
use crate::workload::Workload;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::time::Instant;

/// The period in which a fault took effect, on the history's clock. It is a moment, except for a fault with several
/// steps, such as an upgrade.
pub type Onset = Range<i64>;

pub struct Onsets {
    workload: Arc<dyn Workload>,
    /// The key is [`AppliedFault::began_ns`], which is earlier: the choice of targets comes in between.
    by_fault: Mutex<BTreeMap<i64, Onset>>,
}

impl Onsets {
    pub fn new(workload: Arc<dyn Workload>) -> Onsets {
        let by_fault = Mutex::default();
        Onsets { workload, by_fault }
    }

    /// Records that a fault has taken effect between `started_at` and now.
    pub fn record(&self, began_ns: i64, started_at: Instant, recorder: &Recorder) {
        let started_ns = started_at
            .duration_since(recorder.began().into())
            .as_nanos() as i64;
        let onset = started_ns..recorder.now_ns();
        self.workload.on_fault();
        let mut by_fault = self.by_fault.lock().unwrap_or_else(PoisonError::into_inner);
        by_fault.insert(began_ns, onset);
    }

    /// Returns the onset of each fault, or `None` if the fault was not installed.
    pub fn of(&self, faults: &[AppliedFault]) -> Vec<Option<Onset>> {
        let by_fault = self.by_fault.lock().unwrap_or_else(PoisonError::into_inner);
        let onset = |fault: &AppliedFault| {
            let onset = by_fault.get(&fault.began_ns).cloned();
            onset.filter(|_| fault.outcome == FaultOutcome::Installed)
        };
        faults.iter().map(onset).collect()
    }
}
