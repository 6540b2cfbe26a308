//! Limits the retries that only add to the load of a slow server.
//!
//! A retry is *wasted* if it returns to the server at which the request has timed out, because no other replica could serve
//! the request. Once the budget is spent, attempts at that server wait longer, until enough responses have refilled it.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The responses that pay for one wasted retry.
const RESPONSES_PER_RETRY: u32 = 100;
/// The wasted retries that a full budget covers.
const RETRIES_MAX: u32 = 2;
/// The factor of the attempt timeout while the budget is spent.
pub(crate) const TIMEOUT_FACTOR: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// The responses that would refill the budget.
    debt: AtomicU32,
}

impl RetryBudget {
    pub fn on_wasted_retry(&self) {
        let add = |debt| (!is_spent(debt)).then_some(debt + RESPONSES_PER_RETRY);
        let _ = self.debt.try_update(Relaxed, Relaxed, add);
    }

    #[inline]
    pub fn on_response(&self) {
        let _ = (self.debt).try_update(Relaxed, Relaxed, |debt| debt.checked_sub(1));
    }

    #[inline]
    pub fn is_spent(&self) -> bool {
        is_spent(self.debt.load(Relaxed))
    }
}

fn is_spent(debt: u32) -> bool {
    debt > RETRIES_MAX * RESPONSES_PER_RETRY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_always_slow_gets_one_retry_for_a_hundred_responses() {
        let (budget, mut retries) = (RetryBudget::default(), 0);
        for _ in 0..10_000 {
            while !budget.is_spent() {
                budget.on_wasted_retry();
                retries += 1;
            }
            // Requests that were in flight add no debt.
            budget.on_wasted_retry();
            budget.on_response();
        }
        assert_eq!(retries, 102);
    }
}
