//! The process-wide list of namespaces whose next writes lose their responses.

use crate::error::{AttemptError, Error};
use crate::object::DetailedWritten;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Has one entry for each response to lose.
static ARMED: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// Lets writes skip the mutex in a process that has never armed a namespace.
static WAS_USED: AtomicBool = AtomicBool::new(false);

pub(super) fn arm(namespace: &str) {
    armed().push(namespace.to_string());
    WAS_USED.store(true, SeqCst);
}

/// Removes all entries of the namespace. Returns whether it had any.
pub(super) fn disarm(namespace: &str) -> bool {
    armed().extract_if(.., |name| name == namespace).count() > 0
}

/// Removes one entry of the namespace. Returns whether it had any.
fn take_one(namespace: &str) -> bool {
    WAS_USED.load(SeqCst)
        && armed()
            .extract_if(.., |name| name == namespace)
            .next()
            .is_some()
}

/// Replaces a write's response by an unknown outcome, if its namespace is armed.
pub(crate) fn intercept(
    namespace: &str,
    response: Result<DetailedWritten, Error>,
) -> Result<DetailedWritten, Error> {
    match response {
        Ok(DetailedWritten { written, .. }) if take_one(namespace) => Err(Error::OutcomeUnknown {
            request_id: Some(written.request_id),
            last: AttemptError::Lost("the test has dropped the response".to_string()),
        }),
        response => response,
    }
}

fn armed() -> MutexGuard<'static, Vec<String>> {
    ARMED.lock().unwrap_or_else(PoisonError::into_inner)
}
