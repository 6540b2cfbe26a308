//! The operator's requests to compact the whole store. The reclaimer thread (`reclaim.rs`) serves them in *runs*, which
//! are numbered from 1. All requests that arrive before a run starts share that run.

use super::report::WriteFailure;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub struct CompactionRequests(Mutex<Runs>);

#[derive(Debug, Default)]
struct Runs {
    is_requested: bool,
    started: u64,
    /// The number and result of the last run that has ended.
    ended: Option<(u64, Result<(), WriteFailure>)>,
}

impl CompactionRequests {
    /// Requests a run that covers everything deleted so far, and returns its number.
    pub fn request(&self) -> u64 {
        let mut runs = self.0.lock();
        runs.is_requested = true;
        runs.started + 1
    }

    /// Whether [`CompactionRequests::request`] has returned this number.
    pub fn is_known(&self, run: u64) -> bool {
        let runs = self.0.lock();
        (1..=runs.started + u64::from(runs.is_requested)).contains(&run)
    }

    /// Returns the result of this run or of a later one, or `None` until the run has ended.
    pub fn result(&self, run: u64) -> Option<Result<(), WriteFailure>> {
        let ended = self.0.lock().ended.clone();
        ended.and_then(|(last, result)| (last >= run).then_some(result))
    }

    /// Starts a run if one was requested. Returns whether it did.
    pub(super) fn start(&self) -> bool {
        let mut runs = self.0.lock();
        let is_requested = std::mem::take(&mut runs.is_requested);
        runs.started += u64::from(is_requested);
        is_requested
    }

    pub(super) fn end(&self, result: Result<(), WriteFailure>) {
        let mut runs = self.0.lock();
        runs.ended = Some((runs.started, result));
    }
}
