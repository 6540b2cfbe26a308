//! Routes a read according to the replica's role: to the primary's transactions, to the deletion of due objects, or to
//! the queue of waiting reads. `shard/reads.rs` decides when the replica is fresh enough to serve the read.

use super::Dispatcher;
use crate::shard::branch;
use crate::shard::effect::{Freshness, Read};
use crate::shard::primary::deletions_pending;
use crate::shard::reads;
use crate::shard::role::Role;
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::LogPosition;

impl Dispatcher {
    /// Passes a read to the primary's transactions if it depends on them, and otherwise serves or queues it.
    ///
    /// In a namespace with transactions across shards, only the primary serves session reads and bounded reads. A
    /// participant applies its part after the client has the response, so no other replica knows what the read must see.
    pub(super) fn route_read(
        &mut self,
        step: &mut Step<'_>,
        mut read: Read,
    ) -> Result<(), StoreError> {
        let has_transactions = step.clients.has_transactions(step.shard());
        match &mut self.role {
            Role::Primary(primary) => {
                let in_log = |at: &_| {
                    branch::contains(step.local.epoch_starts(), step.local.position(), *at)
                };
                let may_be_served = match &read.freshness {
                    Freshness::Session(tokens) => tokens.iter().all(in_log),
                    _ => true,
                };
                // Deleting due objects takes a commit, during which a transaction could lock a key.
                let may_delete = has_transactions && read.freshness == Freshness::Unexpired;
                let has_keys = !read.keys.is_empty();
                let must_defer = primary.must_defer_read(step.local, step.context, &read.keys);
                if may_be_served && (must_defer || (may_delete && has_keys)) {
                    return primary.defer_read(step, read);
                }
                if may_be_served && has_transactions {
                    read.freshness = Freshness::PrimaryAt(LogPosition::ZERO);
                } else if has_transactions {
                    // The read must not wait, and then be served by this replica as a follower.
                    read.deadline = step.now;
                }
            }
            _ if has_transactions => {
                reads::refuse(read, step.local.refusal(), step.out);
                return Ok(());
            }
            Role::Idle | Role::Secondary(_) => {}
        }
        let prepared = self.expire_before_read(step, &mut read);
        match prepared {
            Ok(false) => reads::refuse(read, deletions_pending(), step.out),
            _ => self.on_read(step, read),
        }
        prepared.map(drop)
    }

    /// Lets a primary delete the due objects of an `Unexpired` read, and makes the read wait for that record. Returns
    /// false if the read must be retried.
    fn expire_before_read(
        &mut self,
        step: &mut Step<'_>,
        read: &mut Read,
    ) -> Result<bool, StoreError> {
        let (Role::Primary(primary), Freshness::Unexpired) = (&mut self.role, &read.freshness)
        else {
            return Ok(true);
        };
        let prepared = primary.prepare_read(step, &read.keys);
        let position = prepared.or_else(|error| {
            step.ignore_if_damaged(error)
                .map(|()| Some(LogPosition::ZERO))
        })?;
        read.freshness = Freshness::PrimaryAt(position.unwrap_or_default());
        Ok(position.is_some())
    }

    fn on_read(&mut self, step: &mut Step<'_>, read: Read) {
        if let Err(failure) = self.role.check_readable(step.local) {
            return reads::refuse(read, failure, step.out);
        }
        let read_view = self.role.read_view(step.local, step.context);
        let is_bounded = matches!(read.freshness, Freshness::Bounded(_));
        let queued_before = self.reads.len();
        self.reads.on_read(step, &read_view, read);
        // If a bounded-staleness read had to wait, ask the primary to confirm how fresh this replica is.
        if let Role::Secondary(secondary) = &mut self.role
            && is_bounded
            && self.reads.len() > queued_before
        {
            secondary.request_freshness(step);
        }
    }

    /// Serves the waiting reads that the last step has unblocked.
    pub(super) fn serve_reads(&mut self, step: &mut Step<'_>) {
        if let Some(end) = self.role.visible_end(step.local) {
            step.local.advance_freshness(end);
        }
        if self.reads.len() == 0 {
            return;
        }
        match self.role.check_readable(step.local) {
            Ok(()) => {
                let read_view = self.role.read_view(step.local, step.context);
                self.reads.serve_ready(step, &read_view);
            }
            Err(failure) => self.reads.refuse_all(&failure, step.out),
        }
    }
}
