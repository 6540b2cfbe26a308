//! A new version comes: each process ends, and starts again with it, while the others go on.

use super::FaultOutcome;
use super::apply::{FaultInjector, OVER, StartedFault};
use crate::live::system::{Change, ChangeError};
use std::time::Duration;
use tokio::time::Instant;

/// How long the next process waits until all is whole again. Other faults may see to it that nothing is.
const WHOLE_LIMIT: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(200);

impl FaultInjector {
    pub(super) async fn upgrade(&mut self) -> anyhow::Result<StartedFault> {
        let _alone = match self.lock_data_loss() {
            Ok(alone) => alone,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        let (begun, mut done) = (Instant::now(), Vec::new());
        let mut outcome = FaultOutcome::Installed;
        for member in 0..self.machines.members().len() {
            self.wait_until_whole().await;
            if self.is_over() {
                outcome = FaultOutcome::Indeterminate(OVER.to_string());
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
            done.push(member);
            self.keep_versions_mixed(member).await;
        }
        if done.is_empty() && outcome == FaultOutcome::Installed {
            return Ok(StartedFault::skipped("all run the version under test"));
        }
        Ok(StartedFault {
            what: self.machines.names(&done),
            begun,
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

    async fn wait_until_whole(&mut self) {
        let until = Instant::now() + WHOLE_LIMIT;
        while Instant::now() < until && !self.is_over() && self.system.healthy().await.is_err() {
            self.sleep_until(Instant::now() + LOOK_EVERY).await;
        }
    }
}
