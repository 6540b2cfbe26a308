//! The operator's changes that faults request: transferring a shard, draining a node, upgrading a member, and replacing a
//! manager.

use super::{Understudy, internal_address_of};
use crate::system::ChangeError;
use std::collections::BTreeSet;
use std::sync::{MutexGuard, PoisonError};
use understudy_client::proto::failure::Applied;

impl Understudy {
    pub(super) async fn transfer(&self, pick: u64) -> Result<String, ChangeError> {
        let to_refusal = |error: anyhow::Error| ChangeError::Refused(format!("{error:#}"));
        let shard = (pick % u64::from(self.shards())) as u32;
        let cluster = self.admin_client().map_err(to_refusal)?.cluster();
        match cluster.transfer(self.namespace(), shard, None).await {
            Ok(moved) => Ok(format!(
                "shard {shard} is with node {} in epoch {}",
                moved.primary, moved.epoch
            )),
            Err(error) => Err(change_error(error)),
        }
    }

    pub(super) async fn drain(&self, member: usize, undo: bool) -> Result<String, ChangeError> {
        let to_refusal = |error: anyhow::Error| ChangeError::Refused(format!("{error:#}"));
        let ids = self.node_ids().await.map_err(to_refusal)?;
        let id = ids.iter().find(|(_, known)| *known == member);
        let Some((id, _)) = id else {
            return Err(ChangeError::Refused(
                "the managers do not know the node".to_string(),
            ));
        };
        let cluster = self.admin_client().map_err(to_refusal)?.cluster();
        match cluster.drain_node(*id, undo).await {
            Ok(_) if undo => Ok(format!("node {id} is used again")),
            Ok(_) => Ok(format!("node {id} is draining")),
            Err(error) => Err(change_error(error)),
        }
    }

    pub(super) fn not_upgraded(&self) -> MutexGuard<'_, BTreeSet<usize>> {
        self.not_upgraded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn upgrade(&self, member: usize) -> Result<String, ChangeError> {
        match self.not_upgraded().remove(&member) {
            true => Ok("it starts with the version under test".to_string()),
            false => Err(ChangeError::Refused(
                "it runs the version under test".to_string(),
            )),
        }
    }

    pub(super) fn manager_id(&self, member: usize) -> Option<u64> {
        let managers = self.managers.lock().unwrap_or_else(PoisonError::into_inner);
        managers.ids.get(member).copied()
    }

    pub(super) async fn leave(&self, member: usize) -> Result<String, ChangeError> {
        let to_refusal = |error: anyhow::Error| ChangeError::Refused(format!("{error:#}"));
        let id = self.manager_id(member);
        let id =
            id.ok_or_else(|| ChangeError::Refused("the member is not a manager".to_string()))?;
        if self.plan.managers < 3 {
            return Err(ChangeError::Refused(
                "replacing a manager needs three managers".to_string(),
            ));
        }
        let removed = self
            .admin_client()
            .map_err(to_refusal)?
            .cluster()
            .remove_manager(id)
            .await;
        removed.map_err(change_error)?;
        let mut managers = self.managers.lock().unwrap_or_else(PoisonError::into_inner);
        managers.newest += 1;
        managers.ids[member] = managers.newest;
        Ok(format!("manager {id} is removed"))
    }

    pub(super) async fn join(&self, member: usize) -> Result<String, ChangeError> {
        let to_refusal = |error: anyhow::Error| ChangeError::Refused(format!("{error:#}"));
        let hosts = self.hosts.get().map_or(&[][..], Vec::as_slice);
        let (Some(id), Some(host)) = (self.manager_id(member), hosts.get(member)) else {
            return Err(ChangeError::Refused(
                "the member is not a manager".to_string(),
            ));
        };
        let public = format!("{}:{}", host.address, host.port);
        let cluster = self.admin_client().map_err(to_refusal)?.cluster();
        let added = cluster
            .add_manager(id, &internal_address_of(host), &public)
            .await;
        added.map_err(change_error)?;
        Ok(format!("manager {id} is added"))
    }
}

fn change_error(error: understudy_client::Error) -> ChangeError {
    match error.applied() {
        Applied::Unknown => ChangeError::Unknown(error.to_string()),
        _ => ChangeError::Refused(error.to_string()),
    }
}
