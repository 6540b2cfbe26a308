//! The replica's current role, and the checks for which requests that role may serve.

use super::local::{AssignedRole, LocalReplica};
use super::primary::Primary;
use super::reads::ReadView;
use super::secondary::Secondary;
use crate::shard::effect::Context;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{Epoch, LogPosition};

#[derive(Debug)]
pub enum Role {
    /// No role: the replica is sealed, has failed, or is not listed in the assignment.
    Idle,
    Primary(Box<Primary>),
    /// A follower, which is a secondary or a joining replica.
    Secondary(Box<Secondary>),
}

impl Role {
    pub fn is_primary(&self) -> bool {
        matches!(self, Role::Primary(_))
    }

    /// Returns the epoch in which the replica serves as primary, if it does.
    pub fn serving(&self) -> Option<Epoch> {
        match self {
            Role::Primary(primary) if primary.is_serving() => Some(primary.epoch()),
            _ => None,
        }
    }

    /// Checks that this process may respond as primary right now.
    pub fn check_primary(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
    ) -> Result<(), Failure> {
        match self {
            Role::Primary(primary) => primary.authority().check_serving(local, context),
            Role::Idle | Role::Secondary(_) => Err(local.refusal()),
        }
    }

    /// Checks that the replica exists and has not failed.
    pub fn check_contents(&self, local: &LocalReplica) -> Result<(), Failure> {
        match local.is_broken() || !local.is_present() {
            true => Err(local.refusal()),
            false => Ok(()),
        }
    }

    /// Checks that the replica's contents may be read.
    pub fn check_readable(&self, local: &LocalReplica) -> Result<(), Failure> {
        self.check_contents(local)?;
        if !self.is_primary()
            && local
                .cut_off_after()
                .is_some_and(|cut| cut < local.visible())
        {
            let why = "this copy still has writes that a failover cut off; try another";
            return Err(Failure::no(Reason::Starting, why));
        }
        // A damaged primary serves reads, because no healthy replica was available.
        let is_usable = local.is_complete() || self.is_primary();
        let assignment = local.try_assignment();
        let has_joined = assignment
            .is_some_and(|assignment| local.assigned_role(assignment) != AssignedRole::Joining);
        match is_usable && !local.is_switching() && has_joined {
            true => Ok(()),
            false => Err(Failure::no(
                Reason::Starting,
                "this copy is not complete yet; try another",
            )),
        }
    }

    /// Returns the state that determines whether a waiting read can be served.
    pub fn read_view(&self, local: &LocalReplica, context: &Context<'_>) -> ReadView {
        let is_leased = self.check_primary(local, context).is_ok();
        ReadView {
            visible_end: self.visible_end(local),
            fresh_as_of: local.fresh_as_of(),
            has_lease: is_leased,
            disk_lags: local.committed().is_some_and(|at| at > local.visible()),
        }
    }

    /// Returns the end of the log that is visible to reads. Returns `None` while records are being undone or the
    /// contents are being replaced, because the log on disk then does not show which records the replica will keep.
    pub fn visible_end(&self, local: &LocalReplica) -> Option<LogPosition> {
        let undoing = matches!(self, Role::Secondary(secondary) if secondary.is_undoing());
        (!undoing && !local.is_truncating()).then(|| local.visible())
    }
}
