//! Faults that permanently remove a member and replace it with an empty one.

use super::apply::{DataLoss, FaultInjector, RUN_OVER, StartedFault, TARGET_BUSY, Undo};
use super::{Replaced, Target};
use crate::rng::SeededRng;
use crate::system::{Change, ChangeError, Role};
use anyhow::Context;
use std::path::Path;
use tokio::sync::OwnedMutexGuard;

impl FaultInjector {
    pub(super) async fn replace(
        &self,
        replaced: Replaced,
        rng: &mut SeededRng,
    ) -> anyhow::Result<StartedFault> {
        match replaced {
            Replaced::Node => self.replace_node(rng).await,
            Replaced::Manager => self.replace_manager(rng).await,
        }
    }

    async fn replace_node(&self, rng: &mut SeededRng) -> anyhow::Result<StartedFault> {
        let (member, mut data_loss) = match self.data_loss_target(rng, false).await {
            Ok(data_loss_target) => data_loss_target,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        // The files cannot be deleted while the disk is frozen or without power.
        let disk_lock = self.machines.disk(member).map(|disk| disk.lock());
        if matches!(disk_lock, Ok(None)) || !self.machines.process(member).kill().await? {
            return Ok(StartedFault::skipped(TARGET_BUSY));
        }
        let dir = self.machines.hosts()[member].folder.clone();
        tokio::task::spawn_blocking(move || empty_dir(&dir)).await??;
        if data_loss.damaged == Some(member) {
            data_loss.damaged = None;
        }
        let undo = vec![Undo::Restart(member), Undo::AllowLoss(data_loss)];
        Ok(StartedFault::installed(
            self.machines.names(&[member]),
            undo,
        ))
    }

    /// Chooses a data node that may lose all or part of its data, and takes the data-loss lock. The system must confirm
    /// that the loss is safe, which it does only when it has recovered from the previous one. Corrupt blocks may stay
    /// unread for hours, so partial losses keep targeting the same node until its disk is emptied. Otherwise all
    /// replicas of an object could be lost.
    pub(super) async fn data_loss_target(
        &self,
        rng: &mut SeededRng,
        partial: bool,
    ) -> Result<(usize, OwnedMutexGuard<DataLoss>), String> {
        let data_loss = self.lock_data_loss()?;
        let member = match data_loss.damaged.filter(|_| partial) {
            Some(damaged) => damaged,
            None => self.targets(Target::Holder(Role::Primary), rng).await?[0],
        };
        self.system.may_lose(member).await?;
        match self.is_over() {
            true => Err(RUN_OVER.to_string()),
            false => Ok((member, data_loss)),
        }
    }

    pub(super) fn lock_data_loss(&self) -> Result<OwnedMutexGuard<DataLoss>, String> {
        let data_loss = self.data_loss.clone().try_lock_owned();
        data_loss.map_err(|_| "another member is being replaced".to_string())
    }

    /// Removes a random manager. If that is the leader, it hands over first.
    async fn replace_manager(&self, rng: &mut SeededRng) -> anyhow::Result<StartedFault> {
        let leader = match self.targets(Target::Holder(Role::Leader), rng).await {
            Ok(members) => members[0],
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        let group = self.machines.members()[leader].group;
        let member = *rng.pick(&self.machines.in_group(group));
        let data_loss = match self.lock_data_loss() {
            Ok(data_loss) => data_loss,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(RUN_OVER));
        }
        let process = self.machines.process(member);
        // A removed manager may exit by itself.
        process.allow_exit();
        match self.system.change(Change::Leave { member }).await {
            Ok(_) => {}
            Err(ChangeError::Refused(why)) => {
                process.forbid_exit();
                return Ok(StartedFault::skipped(why));
            }
            // The removal may be in progress. Complete it, or the manager could be removed without being replaced.
            Err(ChangeError::Unknown(_)) => self.retry_change(Change::Leave { member }).await?,
        }
        process.kill().await?;
        let undo = vec![Undo::Join(member), Undo::AllowLoss(data_loss)];
        Ok(StartedFault::installed(
            self.machines.names(&[member]),
            undo,
        ))
    }

    pub(super) async fn join(&self, member: usize) -> anyhow::Result<()> {
        let process = self.machines.process(member);
        process.set_start(self.machines.start_of(&*self.system, member));
        let dir = self.machines.hosts()[member].folder.clone();
        // Another fault may have restarted the removed manager.
        process.restart_with(move || empty_dir(&dir)).await?;
        process.forbid_exit();
        self.retry_change(Change::Join { member }).await
    }
}

fn empty_dir(dir: &Path) -> anyhow::Result<()> {
    std::fs::remove_dir_all(dir)
        .and_then(|()| std::fs::create_dir(dir))
        // A power loss must not bring the files back.
        .and_then(|()| std::fs::File::open(dir.join(".."))?.sync_all())
        .with_context(|| format!("emptying {}", dir.display()))
}
