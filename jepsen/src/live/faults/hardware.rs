//! Disk and clock faults. Each affects one process.

use super::apply::{FaultInjector, RUN_OVER, StartedFault, TARGET_BUSY, Undo};
use super::{DiskFault, Target};
use crate::disk::damage;
use crate::rng::SeededRng;
use crate::system::Role;
use std::time::Duration;

/// A nearly full disk has 1/16 free. That is half of Understudy's reserve on a small disk, which is 1/8.
const FREE_DIVISOR: u64 = 16;
const JUMP_SECONDS_MAX: u64 = 3_600;

impl FaultInjector {
    pub(super) async fn disk(
        &self,
        fault: DiskFault,
        rng: &mut SeededRng,
        length: Duration,
    ) -> anyhow::Result<StartedFault> {
        if fault == DiskFault::Damaged {
            return self.corrupt_disk(rng).await;
        }
        // Half of the disk faults target a primary, where they matter most.
        let target = match rng.permille(500) {
            true => Target::Holder(Role::Primary),
            false => Target::One,
        };
        let member = match self.targets(target, rng).await {
            Ok(members) => members[0],
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        let disk = match self.machines.disk(member) {
            Ok(disk) => disk,
            Err(why) => return Ok(StartedFault::skipped(format!("no disk of its own: {why}"))),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(RUN_OVER));
        }
        let Some(disk_lock) = disk.lock() else {
            return Ok(StartedFault::skipped(TARGET_BUSY));
        };
        let name = self.machines.names(&[member]);
        if !self.stores_data(member) {
            return Ok(StartedFault::skipped(format!(
                "{name} stores nothing in its data directory"
            )));
        }
        let process = self.machines.process(member);
        Ok(match fault {
            DiskFault::Full => {
                let free = disk.fill(Some(FREE_DIVISOR))?;
                let undo = vec![Undo::FreeSpace(member, false), Undo::UnlockDisk(disk_lock)];
                StartedFault::installed(format!("{name}, {free}"), undo)
            }
            DiskFault::Out => {
                process.allow_exit();
                let free = disk.fill(None)?;
                let undo = vec![Undo::FreeSpace(member, true), Undo::UnlockDisk(disk_lock)];
                StartedFault::installed(format!("{name}, {free}"), undo)
            }
            DiskFault::Hangs | DiskFault::Damaged => {
                let frozen = disk.hang(length)?;
                StartedFault::installed(
                    name,
                    vec![Undo::Unfreeze(frozen), Undo::UnlockDisk(disk_lock)],
                )
            }
        })
    }

    pub(super) fn stores_data(&self, member: usize) -> bool {
        let files = std::fs::read_dir(&self.machines.hosts()[member].folder);
        files.is_ok_and(|mut files| files.next().is_some())
    }

    pub(super) async fn free_space(&self, member: usize, restart: bool) -> anyhow::Result<()> {
        let disk = self.machines.disk(member).map_err(anyhow::Error::msg)?;
        disk.clear()?;
        if restart {
            // Restart, as an operator would: after a failed write, a process cannot know what is on its disk.
            let process = self.machines.process(member);
            process.restart_with(|| Ok(())).await?;
            process.forbid_exit();
        }
        Ok(())
    }

    async fn corrupt_disk(&self, rng: &mut SeededRng) -> anyhow::Result<StartedFault> {
        let (member, mut data_loss) = match self.data_loss_target(rng, true).await {
            Ok(data_loss_target) => data_loss_target,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        // A frozen disk would block the corrupting writes, so take the disk's lock.
        let disk_lock = self.machines.disk(member).map(|disk| disk.lock());
        if matches!(disk_lock, Ok(None)) || !self.machines.process(member).kill().await? {
            return Ok(StartedFault::skipped(TARGET_BUSY));
        }
        let dir = &self.machines.hosts()[member].folder;
        self.system.clear_away(dir)?;
        let what = damage(dir, rng)?;
        data_loss.damaged = Some(member);
        let name = self.machines.names(&[member]);
        let mut undo = vec![Undo::Restart(member), Undo::AllowLoss(data_loss)];
        undo.extend(disk_lock.ok().flatten().map(Undo::UnlockDisk));
        Ok(StartedFault::installed(format!("{name}: {what}"), undo))
    }

    pub(super) fn clock(&self, rng: &mut SeededRng) -> anyhow::Result<StartedFault> {
        let member = rng.index(self.machines.members().len());
        let clock = match self.machines.clock(member) {
            Ok(clock) => clock,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        // Include small jumps, which affect timers of a few seconds.
        let jump_max = [5, 90, JUMP_SECONDS_MAX][rng.index(3)];
        let seconds = rng.between(1, jump_max) as i64;
        let seconds = if rng.permille(500) { seconds } else { -seconds };
        let name = self.machines.names(&[member]);
        let port = self.machines.hosts()[member].port;
        if self
            .machines
            .process(member)
            .server_lacks_library(port, "libfaketime")
        {
            return Ok(StartedFault::skipped(format!(
                "{name} has not loaded libfaketime"
            )));
        }
        clock.shift(seconds)?;
        // Without a failover time, faults are short and overlap, so that a server may have no occasion to read its clock.
        let watch = self
            .system
            .failover_time()
            .map(|_| clock.watch())
            .transpose()?;
        Ok(StartedFault::installed(
            format!("{name}, {seconds:+} s"),
            vec![Undo::ResetClock(member, watch)],
        ))
    }

    pub(super) fn reset_clock(&self, member: usize) -> anyhow::Result<()> {
        let clock = self.machines.clock(member).map_err(anyhow::Error::msg)?;
        clock.shift(0)
    }
}
