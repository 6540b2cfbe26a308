//! Power loss: a kill that also discards the writes that the targets have not synced.

use super::apply::{FaultInjector, RUN_OVER, StartedFault, TARGET_BUSY, Undo};
use super::{FaultOutcome, Target};
use crate::rng::{Purpose, SeededRng};
use futures::future::join_all;
use std::sync::{Arc, Barrier};

impl FaultInjector {
    pub(super) async fn cut_power(
        &self,
        target: Target,
        rng: &mut SeededRng,
    ) -> anyhow::Result<StartedFault> {
        let targets = match self.targets(target, rng).await {
            Ok(targets) => targets,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(RUN_OVER));
        }
        let mut disks = Vec::new();
        for member in &targets {
            let disk = match self.machines.disk(*member) {
                Ok(disk) => disk,
                Err(why) => return Ok(StartedFault::skipped(format!("no disk of its own: {why}"))),
            };
            let Some(disk_lock) = disk.lock() else {
                return Ok(StartedFault::skipped(TARGET_BUSY));
            };
            disks.push((disk.device(), disk_lock));
        }
        let names = self.machines.names(&targets);
        if !targets.iter().any(|member| self.stores_data(*member)) {
            let why = format!("{names} stores nothing in its data directory");
            return Ok(StartedFault::skipped(why));
        }
        let together = Arc::new(Barrier::new(targets.len()));
        let mut cuts = Vec::new();
        for (member, (device, _)) in targets.iter().zip(&disks) {
            let rng = SeededRng::new(rng.next_u64(), Purpose::Faults, 0);
            let process = self.machines.process(*member);
            cuts.push(process.cut_power(device.clone(), together.clone(), rng));
        }
        let losses: Vec<_> = join_all(cuts).await.into_iter().collect::<Result<_, _>>()?;
        let unflushed: usize = losses.iter().map(|loss| loss.cache.unflushed).sum();
        let lost: usize = losses.iter().map(|loss| loss.cache.lost).sum();
        let what = match unflushed {
            0 => names,
            _ => format!("{names}: {lost} of {unflushed} unflushed sectors lost"),
        };
        let mut started = StartedFault::installed(what, Vec::new());
        for (member, loss) in targets.iter().zip(losses) {
            if loss.was_running {
                started.undo.push(Undo::Restart(*member));
            } else {
                started.outcome = FaultOutcome::Indeterminate(TARGET_BUSY.to_string());
            }
            if !loss.lost_unsynced_write {
                let why = "a write that was not synced has survived".to_string();
                started.outcome = FaultOutcome::Indeterminate(why);
            }
        }
        started.isolated = (targets.len() == 1).then(|| targets[0]);
        Ok(started)
    }
}
