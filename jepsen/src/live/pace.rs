//! Postpones each fault until the workers write again, and extends the run by that time.
//!
//! A fault tests nothing if it hits a server that is still restarting, or if the clients have not reconnected yet.

use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The minimum time from the first successful write to the next fault.
const WRITE_FOR: Duration = Duration::from_secs(1);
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
    WritingSince(Instant),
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
        if let Phase::HealedAt(_) = state.phase {
            state.phase = Phase::WritingSince(Instant::now());
        }
    }

    /// Waits until a fault may begin, or returns the reason to skip it. After a success, call [`Pace::end_fault`].
    pub async fn begin_fault(&self, planned: Instant) -> Result<(), String> {
        loop {
            while Instant::now() < planned + self.delay() {
                sleep_until(planned + self.delay()).await;
            }
            if self.try_begin_fault(planned)? {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn try_begin_fault(&self, planned: Instant) -> Result<bool, String> {
        let mut state = self.state();
        state.delay = state.delay.max(planned.elapsed());
        match state.phase {
            Phase::WritingSince(since) if since.elapsed() >= WRITE_FOR => {
                state.phase = Phase::Fault;
                Ok(true)
            }
            Phase::HealedAt(at) if at.elapsed() >= self.timeout => Err(format!(
                "no write succeeded in the {:?} before it",
                self.timeout
            )),
            _ => Ok(false),
        }
    }

    pub fn end_fault(&self) {
        self.state().phase = Phase::HealedAt(Instant::now());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
