//! What the copy does at the moment, and whom it may answer.

use super::local::{AssignedRole, LocalCopy};
use super::primary::Primary;
use super::reads::ReadView;
use super::secondary::Secondary;
use crate::shard::effect::Context;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{Epoch, LogPosition};

#[derive(Debug)]
pub enum Role {
    /// Nothing: it was sealed, or no row names it.
    Idle,
    Primary(Box<Primary>),
    Secondary(Box<Secondary>),
}

impl Role {
    pub fn is_primary(&self) -> bool {
        matches!(self, Role::Primary(_))
    }

    /// The epoch in which it serves as primary.
    pub fn serving(&self) -> Option<Epoch> {
        match self {
            Role::Primary(primary) if primary.is_serving() => Some(primary.epoch()),
            _ => None,
        }
    }

    /// Whether this process may answer as primary right now.
    pub fn check_primary(&self, local: &LocalCopy, context: &Context<'_>) -> Result<(), Failure> {
        match self {
            Role::Primary(primary) => primary.check(local, context),
            Role::Idle | Role::Secondary(_) => Err(local.refusal()),
        }
    }

    /// Whether this copy has contents.
    pub fn check_contents(&self, local: &LocalCopy) -> Result<(), Failure> {
        match local.is_broken() || !local.is_present() {
            true => Err(local.refusal()),
            false => Ok(()),
        }
    }

    /// Whether these can be read.
    pub fn check_readable(&self, local: &LocalCopy) -> Result<(), Failure> {
        self.check_contents(local)?;
        // A damaged primary is the only one that could be had.
        let whole = local.is_complete() || self.is_primary();
        let row = local.assignment();
        let joined = row.is_some_and(|row| local.assigned_role(row) != AssignedRole::Joining);
        match whole && !local.is_switching() && joined {
            true => Ok(()),
            false => Err(Failure::no(
                Reason::Starting,
                "this copy is not complete yet; ask another",
            )),
        }
    }

    /// What reads are judged by now.
    pub fn read_view(&self, local: &LocalCopy, context: &Context<'_>) -> ReadView {
        let is_leased = self.check_primary(local, context).is_ok();
        ReadView {
            settled: self.settled(local),
            fresh: local.fresh(),
            serves: is_leased,
            disk_lags: local.committed().is_some_and(|at| at > local.visible()),
        }
    }

    /// The end of the log that reads are judged by; `None` while a tail is being undone or other contents move in, for then it is
    /// not known, or known to be wrong, which records the copy will have.
    pub fn settled(&self, local: &LocalCopy) -> Option<LogPosition> {
        let undoing = matches!(self, Role::Secondary(secondary) if secondary.is_undoing());
        (!undoing && !local.is_leaving()).then(|| local.visible())
    }
}
