//! The state behind `/safez`: the role's check, and its latest verdict.
//!
//! The check calls the managers, and the probe needs no authentication. So one check runs at a time, in its own task,
//! and requests share its verdict for a moment. A process that is never probed makes no calls.

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The time that a check may take. The timeout of a probe should be longer.
pub const SAFETY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time from the start of a check for which its verdict is reused. This allows four checks per second.
const VERDICT_TTL: Duration = Duration::from_millis(250);

/// The result of a check. The error is the reason for which the next process must not be taken down.
pub type Verdict = Result<(), String>;

type Pending = BoxFuture<'static, Verdict>;

pub(super) struct SafetyProbe {
    check: Box<dyn Fn() -> Pending + Send + Sync>,
    latest: Mutex<Option<(Instant, Shared<Pending>)>>,
}

impl SafetyProbe {
    pub(super) fn new(check: impl Fn() -> Pending + Send + Sync + 'static) -> SafetyProbe {
        SafetyProbe {
            check: Box::new(check),
            latest: Mutex::default(),
        }
    }

    pub(super) fn verdict(&self) -> Shared<Pending> {
        let mut latest = self.latest.lock();
        if let Some((began, verdict)) = &*latest
            && (verdict.peek().is_none() || began.elapsed() < VERDICT_TTL)
        {
            return verdict.clone();
        }
        let timed_out = |_| Err("the managers did not respond in time".to_string());
        let check = tokio::time::timeout(SAFETY_TIMEOUT, (self.check)());
        let verdict = check
            .map(move |result| result.unwrap_or_else(timed_out))
            .boxed()
            .shared();
        // The check must finish even if its caller disconnects, or a later caller would get its stale result.
        tokio::spawn(verdict.clone());
        *latest = Some((Instant::now(), verdict.clone()));
        verdict
    }
}
