//! Faults that kill or pause processes.

use super::apply::{FaultInjector, RUN_OVER, StartedFault, TARGET_BUSY, Undo};
use super::{FaultOutcome, Target};
use crate::rng::SeededRng;
use tokio::time::Instant;

impl FaultInjector {
    pub(super) async fn kill_or_pause(
        &self,
        target: Target,
        rng: &mut SeededRng,
        kill: bool,
    ) -> anyhow::Result<StartedFault> {
        match self.targets(target, rng).await {
            Ok(targets) => self.kill_or_pause_all(targets, kill).await,
            Err(why) => Ok(StartedFault::skipped(why)),
        }
    }

    pub(super) async fn kill_or_pause_all(
        &self,
        targets: Vec<usize>,
        kill: bool,
    ) -> anyhow::Result<StartedFault> {
        if self.is_over() {
            return Ok(StartedFault::skipped(RUN_OVER));
        }
        let (mut affected, mut undo) = (Vec::new(), Vec::new());
        for member in targets.iter().copied() {
            let process = self.machines.process(member);
            let applied = match kill {
                true => process.kill().await?,
                false => process.pause().await?,
            };
            if applied {
                affected.push(member);
                undo.push(match kill {
                    true => Undo::Restart(member),
                    false => Undo::Resume(member),
                });
            }
        }
        if affected.is_empty() {
            let names = self.machines.names(&targets);
            return Ok(StartedFault::skipped(format!("{names}: {TARGET_BUSY}")));
        }
        let outcome = match affected.len() == targets.len() {
            true => FaultOutcome::Installed,
            false => FaultOutcome::Indeterminate(
                "another fault already affected some targets".to_string(),
            ),
        };
        Ok(StartedFault {
            description: self.machines.names(&affected),
            started_at: Instant::now(),
            isolated: (affected.len() == 1).then(|| affected[0]),
            outcome,
            undo,
        })
    }
}
