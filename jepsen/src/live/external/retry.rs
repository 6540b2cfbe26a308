//! Paces the requests that the harness repeats before the faults, and reports long waits.

use super::client::ProgramClient;
use crate::note;
use anyhow::ensure;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A broken client looks like a server that is still starting, so the user sees the last response early.
const REPORT_AFTER: Duration = Duration::from_secs(4);

pub struct Retry {
    /// The awaited event, as a noun phrase.
    goal: String,
    began: Instant,
    limit: Duration,
    is_reported: bool,
}

impl Retry {
    pub fn new(goal: impl Into<String>, limit: Duration) -> Retry {
        Retry {
            goal: goal.into(),
            began: Instant::now(),
            limit,
            is_reported: false,
        }
    }

    /// Waits before the next attempt. Fails after the time limit.
    pub async fn pause(&mut self, client: &ProgramClient) -> anyhow::Result<()> {
        let (goal, limit, name, lines) =
            (&self.goal, self.limit, &client.name, client.transcript());
        ensure!(
            self.began.elapsed() < limit,
            "{name} timed out waiting for {goal} before any fault (`startup` is {limit:?}){lines}"
        );
        if !self.is_reported && self.began.elapsed() >= REPORT_AFTER {
            self.is_reported = true;
            note!("{name} waits up to {limit:?} for {goal}{lines}");
        }
        sleep(RETRY_INTERVAL).await;
        Ok(())
    }
}
