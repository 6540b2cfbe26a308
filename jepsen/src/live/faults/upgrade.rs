//! A rolling upgrade: each process in turn stops and restarts with the new version.

use super::FaultOutcome;
use super::apply::{FaultInjector, RUN_OVER, StartedFault};
use crate::system::{Change, ChangeError};
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait for a healthy cluster before the next restart. Other faults may keep the cluster unhealthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl FaultInjector {
    pub(super) async fn upgrade(&mut self) -> anyhow::Result<StartedFault> {
        let _guard = match self.lock_data_loss() {
            Ok(guard) => guard,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        let (started_at, mut upgraded) = (Instant::now(), Vec::new());
        let mut outcome = FaultOutcome::Installed;
        for member in 0..self.machines.members().len() {
            self.wait_until_healthy().await;
            if self.is_over() {
                outcome = FaultOutcome::Indeterminate(RUN_OVER.to_string());
                break;
            }
            match self.system.change(Change::Upgrade { member }).await {
                Ok(_) => {}
                Err(ChangeError::Refused(_) | ChangeError::Unknown(_)) => continue,
            }
            let process = self.machines.process(member);
            process.set_start(self.machines.start_of(&*self.system, member));
            process.stop().await?;
            // Another fault may have started it meanwhile.
            process.restart_with(|| Ok(())).await?;
            upgraded.push(member);
            self.keep_versions_mixed(member).await;
        }
        if upgraded.is_empty() && outcome == FaultOutcome::Installed {
            return Ok(StartedFault::skipped("all run the version under test"));
        }
        Ok(StartedFault {
            description: self.machines.names(&upgraded),
            started_at,
            isolated: None,
            outcome,
            undo: Vec::new(),
        })
    }

    /// Spreads the time with mixed versions evenly over the steps of the member's group.
    async fn keep_versions_mixed(&mut self, upgraded: usize) {
        let group = self.machines.members()[upgraded].group;
        let group = self.machines.in_group(group);
        if upgraded + 1 < self.machines.members().len() {
            let steps = group.len().saturating_sub(1).max(1) as u32;
            let pause = self.system.mixed_versions_time() / steps;
            self.sleep_until(Instant::now() + pause).await;
        }
    }

    async fn wait_until_healthy(&mut self) {
        let until = Instant::now() + HEALTHY_TIMEOUT;
        while Instant::now() < until && !self.is_over() && self.system.healthy().await.is_err() {
            self.sleep_until(Instant::now() + POLL_INTERVAL).await;
        }
    }
}
