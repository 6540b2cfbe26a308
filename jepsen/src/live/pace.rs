//! Postpones each fault until the workers write again, and extends the run by that time.
//!
//! A fault tests nothing if it hits a server that is still restarting, or if the clients have not reconnected yet.

use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The minimum time from the first to the last successful write before a fault.
const WRITE_FOR: Duration = Duration::from_secs(1);
/// The longest wait for that last write. If writes are so rare, the verdict says so.
const WRITE_FOR_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Pace {
    /// The longest wait for a write after a fault.
    timeout: Duration,
    state: Mutex<State>,
}

struct State {
    delay: Duration,
    phase: Phase,
}

enum Phase {
    Fault,
    HealedAt(Instant),
    Writing { first: Instant, last: Instant },
}

impl Pace {
    pub fn new(timeout: Duration) -> Pace {
        let state = Mutex::new(State {
            delay: Duration::ZERO,
            phase: Phase::HealedAt(Instant::now()),
        });
        Pace { timeout, state }
    }

    /// The time by which the remaining faults and the end of the workload are postponed.
    pub fn delay(&self) -> Duration {
        self.state().delay
    }

    /// Keeps the workload, which was planned to end at `end`, running for as long as the returned future is polled.
    pub async fn extend_workload(&self, end: Instant) -> Infallible {
        loop {
            let late = (Instant::now() + WRITE_FOR).saturating_duration_since(end);
            self.delay_at_least(late);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Extends the run by the time that `work` takes. A server stops only after its sync has ended, for example.
    pub async fn excluding<T>(&self, work: impl Future<Output = T>) -> T {
        let (began, before) = (Instant::now(), self.delay());
        let mut work = std::pin::pin!(work);
        loop {
            match timeout(POLL_INTERVAL, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.delay_at_least(before + began.elapsed()),
            }
        }
    }

    fn delay_at_least(&self, delay: Duration) {
        let mut state = self.state();
        state.delay = state.delay.max(delay);
    }

    pub fn on_write(&self) {
        let mut state = self.state();
        let last = Instant::now();
        state.phase = match state.phase {
            Phase::Fault => Phase::Fault,
            Phase::HealedAt(_) => Phase::Writing { first: last, last },
            Phase::Writing { first, .. } => Phase::Writing { first, last },
        };
    }

    /// Waits until a fault may begin, or returns the reason to skip it. If the fault `is_exclusive`, call
    /// [`Pace::end_fault`] after a success. Faults that may overlap wait only for the first writes of the run.
    pub async fn begin_fault(&self, planned: Instant, is_exclusive: bool) -> Result<(), String> {
        loop {
            while Instant::now() < planned + self.delay() {
                sleep_until(planned + self.delay()).await;
            }
            if self.try_begin_fault(planned, is_exclusive)? {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn try_begin_fault(&self, planned: Instant, is_exclusive: bool) -> Result<bool, String> {
        let mut state = self.state();
        let may_begin = match state.phase {
            Phase::Writing { first, last } => {
                last - first >= WRITE_FOR || first.elapsed() >= WRITE_FOR_MAX
            }
            Phase::HealedAt(at) if at.elapsed() >= self.timeout => {
                let timeout = self.timeout;
                return Err(format!("no write succeeded in the {timeout:?} before it"));
            }
            _ => false,
        };
        if is_exclusive || !may_begin {
            state.delay = state.delay.max(planned.elapsed());
        }
        if is_exclusive && may_begin {
            state.phase = Phase::Fault;
        }
        Ok(may_begin)
    }

    pub fn end_fault(&self) {
        self.state().phase = Phase::HealedAt(Instant::now());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_old_write_does_not_let_a_fault_begin() {
        for is_exclusive in [true, false] {
            let pace = Pace::new(Duration::MAX);
            let may_begin = || pace.try_begin_fault(Instant::now(), is_exclusive);
            assert_eq!(may_begin(), Ok(false));
            let first = Instant::now() - WRITE_FOR;
            pace.state().phase = Phase::Writing { first, last: first };
            assert!(may_begin() == Ok(false) || first.elapsed() >= WRITE_FOR_MAX);
            pace.on_write();
            assert_eq!(may_begin(), Ok(true));
        }
    }
}
