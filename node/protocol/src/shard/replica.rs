//! `Replica`: the state machine of one replica of one shard. It does no I/O. Its *driver* (a data thread, or the
//! simulator) calls `step` with each input, and carries out the resulting effects.
//!
//! This file passes each input to the current role, and handles the changes of role. The role follows the newest
//! assignment: primary, follower or idle. The type `Secondary` implements both kinds of follower, secondaries and
//! joining replicas. `read_routing` handles reads in every role.
//!
//! State that must be durable is emitted as a numbered write *batch*. Actions that depend on a batch wait for the input
//! `Persisted`. After a failed read, the replica is *broken* until it is reopened from disk, and *damaged* until a
//! snapshot replaces its contents.

mod read_routing;

use super::local::{AssignedRole, LocalReplica, Settings};
use super::message::{Message, Reject};
use super::primary::{Load, Primary, StepDown};
use super::reads::WaitingReads;
use super::role::Role;
use super::secondary::Secondary;
use crate::assignment::Assignment;
use crate::shard::effect::{
    AssignmentRequest, Caller, Context, Effect, Input, ScrubPage, Seal, SealedReplica,
    SubscriberCall, Write,
};
use crate::store::{Saved, StoreError};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::{Epoch, NodeId, ProcessId, Revision, ShardId};

/// One replica of one shard.
#[derive(Debug)]
pub struct Replica {
    pub(super) local: LocalReplica,
    pub(super) role: Role,
    pub(super) reads: WaitingReads,
    /// Seal responses that wait for their promise to be durable, each with the number of the batch to wait for.
    pending_seals: Vec<(u64, Caller, SealedReplica)>,
    /// The earliest time at which this replica may next request a new epoch from the managers.
    next_request: Instant,
}

impl Replica {
    /// Creates a replica from its state on disk. It is idle until it receives an assignment.
    pub fn open(
        shard: ShardId,
        me: ProcessId,
        saved: Saved,
        settings: Settings,
        now: Instant,
    ) -> Replica {
        Replica {
            local: LocalReplica::open(shard, me, saved, settings, now),
            role: Role::Idle,
            reads: WaitingReads::default(),
            pending_seals: Vec::new(),
            next_request: now,
        }
    }

    /// Reopens a broken replica from its state on disk. It is idle until it receives its assignment again. Returns
    /// false after an I/O error.
    pub fn reopen(&mut self, saved: Result<Saved, StoreError>, now: Instant) -> bool {
        let is_open = self.local.reopen(saved, now);
        if is_open {
            (self.reads, self.pending_seals) = (WaitingReads::default(), Vec::new());
            self.next_request = now;
        }
        is_open
    }

    /// Marks a replica that was just opened as broken and damaged, because part of its data is known to be corrupt.
    /// `mark_broken` sets both states.
    pub fn mark_damaged(&mut self, error: StoreError, now: Instant) {
        assert!(
            matches!(self.role, Role::Idle),
            "{}: the replica already has a role",
            self.local.shard()
        );
        self.local.mark_broken(error, now);
    }

    /// Tells a primary how busy the driver's other shards are, because all of them share some limits. `catch_ups` is,
    /// for each node, the number of lagging replicas there to which the shards are sending old records from disk.
    pub fn set_shared_load(&mut self, others: Load, catch_ups: &BTreeMap<NodeId, usize>) {
        if let Role::Primary(primary) = &mut self.role {
            primary.set_shared_load(others, catch_ups);
        }
    }

    /// Sets the cluster's heartbeat interval, as last announced by the managers.
    pub fn set_interval(&mut self, interval: Duration) {
        self.local.set_interval(interval);
    }

    /// Gives all later records of this primary at least the time `at_least_ms`, unless that is 0. Returns the primary's
    /// epoch and its record time. A backup uses this to end all shards at one time.
    pub fn raise_clock(
        &mut self,
        context: &Context<'_>,
        at_least_ms: u64,
    ) -> Result<(Epoch, u64), Failure> {
        self.check_primary(context)?;
        if at_least_ms > 0 {
            self.local.raise_clock(context, at_least_ms);
        }
        Ok((self.local.position().epoch, self.local.record_time(context)))
    }

    /// Returns the earliest time at which a tick may have an effect, unless another input arrives first.
    /// [`Instant::ZERO`] means that every tick may, and `None` that no tick will.
    pub fn next_tick(&self) -> Option<Instant> {
        if self.reads.len() > 0 || self.local.is_broken() || self.local.is_copying_to_children() {
            return Some(Instant::ZERO);
        }
        match &self.role {
            Role::Primary(primary) => Some(primary.next_tick(&self.local)),
            Role::Secondary(secondary) => secondary.next_tick(&self.local),
            Role::Idle => {
                let assigned = self
                    .local
                    .try_assignment()
                    .map(|assignment| self.local.assigned_role(assignment));
                let needs_epoch = matches!(
                    assigned,
                    Some(AssignedRole::Primary | AssignedRole::FormerProcess)
                );
                needs_epoch.then_some(self.next_request)
            }
        }
    }

    /// Handles one input, and appends the resulting effects to `out`.
    pub fn step(&mut self, context: &Context<'_>, mut input: Input, out: &mut Vec<Effect>) {
        if let Input::Message { message, .. } = &mut input
            && let Message::Records(records) = message
        {
            // A follower may buffer records that are marked `may_wait`, to write several messages in one batch. Clear
            // the mark if a read is waiting, because the read may need these records.
            records.may_wait &= self.reads.len() == 0;
        }
        // Any input other than these two first makes a follower append its buffered records.
        let may_buffer = match &input {
            Input::Persisted { .. } => true,
            Input::Message { message, .. } => matches!(message, Message::Records(_)),
            _ => false,
        };
        if let Role::Secondary(secondary) = &mut self.role
            && !may_buffer
            && let Err(error) = secondary.append_buffered(&mut self.local, context, out)
        {
            self.fail(context, error, out);
        }
        self.local.hold_clock(context);
        let result = match input {
            Input::Assignment(assignment) => self.on_assignment(context, *assignment, out),
            Input::Write(write) => self.on_write(context, write, out),
            Input::Message { from, message } => self.on_message(context, from, message, out),
            Input::Persisted { number } => self.on_persisted(context, number, out),
            Input::Seal(seal) => self.on_seal(context, seal, out),
            Input::Delete { revision } => {
                self.on_delete(context, revision, out);
                Ok(())
            }
            Input::Corrupt(_) if self.local.is_damaged() || !self.local.is_present() => Ok(()),
            Input::Corrupt(what) => Err(StepDown::Broken(StoreError::Corrupt(what))),
            Input::Tick => self.on_tick(context, out),
            Input::Read(read) => self
                .route_read(context, read, out)
                .map_err(StepDown::Broken),
            Input::Scrub(request) => self.on_scrub(context, request, out),
            Input::Subscriber(call) => self.on_subscriber(context, call, out),
        };
        match result {
            Ok(()) => {}
            Err(StepDown::HandedOver(callers, epoch)) => {
                for caller in callers {
                    self.promise(context, caller, epoch, out);
                }
            }
            Err(StepDown::Broken(error)) => self.fail(context, error, out),
        }
        if self.local.has_split() {
            let has_role = !matches!(self.role, Role::Idle);
            if let Err(error) = self.local.update_split(context, has_role, out) {
                self.fail(context, error, out);
            }
        }
        self.serve_reads(context, out);
    }

    /// Ends the role and marks the replica as broken and damaged.
    fn fail(&mut self, context: &Context<'_>, error: StoreError, out: &mut Vec<Effect>) {
        self.become_idle(out);
        self.local.mark_broken(error.clone(), context.now);
        self.next_request = context.now;
        out.push(Effect::Broken(error));
    }

    // ---- role changes

    fn on_assignment(
        &mut self,
        context: &Context<'_>,
        assignment: Assignment,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        if !assignment.is_newer_than(self.local.try_assignment()) {
            return Ok(());
        }
        let assigned = self.local.assigned_role(&assignment);
        let (epoch, primary) = (assignment.epoch, assignment.primary);
        self.local.set_assignment(assignment);
        if self.local.is_broken() {
            return Ok(());
        }
        self.local.adopt_inherited(context, out)?;
        if epoch < self.local.promised() {
            // The replica is sealed for a later epoch, so this assignment is obsolete or soon will be.
            if matches!(
                assigned,
                AssignedRole::Primary | AssignedRole::FormerProcess
            ) {
                self.next_request = context.now;
            }
            self.become_idle(out);
            self.local.drop_unneeded_promise(out);
            return Ok(());
        }
        if epoch > self.local.promised() {
            self.local.promise(epoch, out);
        }
        // A damaged replica that was reopened is idle. If it has already written records in this epoch, it must not
        // resume as primary, and requests a new epoch instead.
        let wrote_in_epoch =
            matches!(self.role, Role::Idle) && self.local.position().epoch >= epoch;
        match (assigned, primary) {
            (AssignedRole::Primary, _) if self.local.is_damaged() && wrote_in_epoch => {
                self.next_request = context.now;
            }
            (AssignedRole::Primary, _) => self.become_primary(context, epoch, out)?,
            (AssignedRole::FormerProcess, _) => {
                self.become_idle(out);
                self.next_request = context.now;
            }
            (AssignedRole::Secondary | AssignedRole::Joining, Some(primary)) => {
                self.become_follower(context, primary.node, epoch, out)?;
            }
            _ => self.become_idle(out),
        }
        Ok(())
    }

    fn become_primary(
        &mut self,
        context: &Context<'_>,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        if let Role::Primary(primary) = &mut self.role
            && primary.epoch() == epoch
        {
            return primary.on_assignment(&mut self.local, context, out);
        }
        self.become_idle(out);
        // A primary has no use for a partly received snapshot or delta.
        self.local.drop_staging(out);
        self.local.prepare_in_sync(context, out)?;
        if self.local.must_become_lazy() {
            self.local.become_lazy(context, out)?;
        }
        let primary = Primary::begin(&mut self.local, context, epoch, out)?;
        self.role = Role::Primary(Box::new(primary));
        Ok(())
    }

    fn become_follower(
        &mut self,
        context: &Context<'_>,
        primary: NodeId,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if let Role::Secondary(secondary) = &mut self.role
            && secondary.epoch() == epoch
        {
            secondary.on_assignment(&mut self.local, context, out);
            return Ok(());
        }
        self.become_idle(out);
        self.local.prepare_to_follow(context, out)?;
        self.local.drop_stale_staging(context, epoch, out)?;
        let secondary = Secondary::new(&mut self.local, context, primary, epoch, out);
        self.role = Role::Secondary(Box::new(secondary));
        Ok(())
    }

    fn become_idle(&mut self, out: &mut Vec<Effect>) {
        match std::mem::replace(&mut self.role, Role::Idle) {
            Role::Idle => return,
            Role::Primary(primary) => primary.step_down(&self.local, out),
            Role::Secondary(_) => {}
        }
        self.local.clear_object_cache();
        self.local.reset_clock();
    }

    /// Handles the leader's request to promise a new epoch. If the request is a planned hand-over, a primary first lets
    /// its successor catch up. A witness refuses while a lease that it granted to the old primary may still be valid.
    fn on_seal(
        &mut self,
        context: &Context<'_>,
        seal: Seal,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let (caller, epoch) = (seal.caller, seal.epoch);
        let promised = self.local.promised();
        if epoch < promised {
            let response = SealedReplica::Higher { epoch: promised };
            out.push(Effect::Sealed { caller, response });
            return Ok(());
        }
        let may_seal = match (&mut self.role, seal.hand_over, seal.grace) {
            (Role::Primary(primary), Some(plan), _) if epoch > promised => {
                return primary.on_hand_over(&mut self.local, context, caller, epoch, plan, out);
            }
            // Two cases need no wait. Any lease that a primary once renewed as a witness had ended before its own epoch
            // began. And `grace` (below `lease_max`), the longest possible duration of a lease, is `None` if the leader
            // knows that the old primary's leases have ended.
            (Role::Primary(_), ..) | (_, _, None) => true,
            (_, _, Some(lease_max)) => self.local.prepare_seal(epoch, context.now, lease_max),
        };
        if may_seal {
            self.promise(context, caller, epoch, out);
        } else {
            let response = SealedReplica::GraceNotOver;
            out.push(Effect::Sealed { caller, response });
        }
        Ok(())
    }

    /// Promises the epoch, ends any role of an older epoch, and responds once the promise is durable.
    fn promise(
        &mut self,
        context: &Context<'_>,
        caller: Caller,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) {
        if epoch > self.local.promised() {
            self.become_idle(out);
            self.local.promise(epoch, out);
        }
        assert_eq!(
            epoch,
            self.local.promised(),
            "{}: the promised epoch must not decrease",
            self.local.shard()
        );
        // In the response, `complete` means "may be promoted", which requires more than having all contents.
        let complete =
            self.local.may_be_promoted(context.now) && self.verify_can_lead(context, out);
        let response = SealedReplica::Promised {
            epoch,
            position: self.local.position(),
            complete,
        };
        if self.local.is_flushed() {
            out.push(Effect::Sealed { caller, response });
        } else {
            self.pending_seals
                .push((self.local.emitted(), caller, response));
        }
        if matches!(self.role, Role::Idle)
            && let Err(error) = self.local.seal_children(context, out)
        {
            self.fail(context, error, out);
        }
    }

    /// Returns whether the replica can read the data that a new primary needs. If not, marks it as damaged.
    fn verify_can_lead(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) -> bool {
        // A replica with a role already has this epoch's assignment. So the seal is stale, and no promotion depends on
        // the response.
        if !matches!(self.role, Role::Idle) {
            return true;
        }
        let Err(error) = self.local.check_can_lead(context) else {
            return true;
        };
        if let Err(error) = self.local.ignore_if_damaged(error) {
            self.fail(context, error, out);
        }
        false
    }

    /// Deletes the replica, as the managers allowed at `revision`. Does nothing if a newer assignment lists the
    /// replica, if it still has orphans to submit, if it is primary, or if a child has yet to adopt its data.
    fn on_delete(&mut self, context: &Context<'_>, revision: Revision, out: &mut Vec<Effect>) {
        self.local.drop_orphans_if_deleted(context, out);
        let me = self.local.id();
        let assignment = self.local.try_assignment();
        let listed_since = assignment
            .is_some_and(|assignment| assignment.revision > revision && assignment.lists(me));
        if listed_since
            || self.local.orphans() > 0
            || self.role.is_primary()
            || !self.local.is_present()
            || !self.local.release_children(context, out)
        {
            return;
        }
        self.become_idle(out);
        self.local.delete(out);
    }

    // ---- dispatch to the role

    fn on_write(
        &mut self,
        context: &Context<'_>,
        write: Write,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => Ok(primary.on_write(&mut self.local, context, write, out)?),
            Role::Idle | Role::Secondary(_) => {
                out.push(Effect::Reply {
                    caller: write.caller,
                    response: Err(self.local.refusal()),
                });
                Ok(())
            }
        }
    }

    /// Handles one page of a *scrub*, which compares the primary's objects with those of its followers.
    fn on_scrub(
        &mut self,
        context: &Context<'_>,
        request: ScrubPage,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => Ok(primary.on_scrub(&self.local, context, request, out)?),
            Role::Idle | Role::Secondary(_) => {
                out.push(Effect::Scrubbed {
                    caller: request.caller,
                    response: Err(self.local.refusal()),
                });
                Ok(())
            }
        }
    }

    fn on_subscriber(
        &mut self,
        context: &Context<'_>,
        call: SubscriberCall,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => {
                Ok(primary.on_subscriber(&mut self.local, context, call, out)?)
            }
            Role::Idle | Role::Secondary(_) => {
                out.push(Effect::SubscriberResponse {
                    caller: call.caller,
                    response: Err(self.local.refusal()),
                });
                Ok(())
            }
        }
    }

    fn on_message(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        message: Message,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let promised = self.local.promised();
        let local = &mut self.local;
        if let Message::Transaction(message) = message {
            // The sender repeats the message until it reaches the primary.
            if let Role::Primary(primary) = &mut self.role {
                primary.on_transaction_message(local, context, *message, out)?;
            }
            return Ok(());
        }
        if message.epoch() < promised {
            if !matches!(message, Message::Reject(_)) {
                let reject = Message::Reject(Reject { epoch: promised });
                out.push(Effect::Send {
                    to: from,
                    message: reject,
                });
            }
            return Ok(());
        }
        match (&mut self.role, message) {
            (Role::Primary(primary), message) => {
                primary.on_message(local, context, from, message, out)
            }
            (Role::Secondary(secondary), message) if secondary.accepts(&message) => {
                Ok(secondary.on_message(local, context, message, out)?)
            }
            // The replica has promised this epoch, but does not follow its primary yet, because the assignment has not
            // arrived. It can already renew that primary's lease.
            (_, Message::Pulse(pulse)) if pulse.epoch == promised => {
                local.respond_to_beacon_only(context, from, &pulse, out);
                Ok(())
            }
            // The message is stale, or is meant for a role that this replica does not have. The sender retries if it
            // needs a response.
            _ => Ok(()),
        }
    }

    fn on_persisted(
        &mut self,
        context: &Context<'_>,
        number: u64,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let local = &mut self.local;
        if !local.on_persisted(number) {
            return Ok(());
        }
        let may_be_promoted = local.may_be_promoted(context.now);
        for (_, caller, mut response) in self
            .pending_seals
            .extract_if(.., |(batch, ..)| *batch <= number)
        {
            // The replica may have become broken since the seal request.
            if let SealedReplica::Promised { complete, .. } = &mut response {
                *complete &= may_be_promoted;
            }
            out.push(Effect::Sealed { caller, response });
        }
        match &mut self.role {
            Role::Primary(primary) => primary.on_persisted(local, context, out),
            Role::Secondary(secondary) => Ok(secondary.on_persisted(local, context, out)?),
            Role::Idle => Ok(()),
        }
    }

    fn on_tick(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) -> Result<(), StepDown> {
        if self.local.is_copying_to_children() && !matches!(self.role, Role::Idle) {
            self.local.copy_to_children(context, out)?;
        }
        match &mut self.role {
            Role::Primary(primary) => primary.on_tick(&mut self.local, context, out),
            Role::Secondary(secondary) => Ok(secondary.on_tick(&mut self.local, context, out)?),
            Role::Idle => {
                self.request_new_epoch(context, out);
                Ok(())
            }
        }
    }

    /// Requests a new epoch if the assignment names this node as primary but the replica is idle: the assignment is for
    /// an earlier process, its epoch is below the promise, or the replica is broken.
    fn request_new_epoch(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) {
        let Some(assignment) = self.local.try_assignment() else {
            return;
        };
        let assigned = self.local.assigned_role(assignment);
        if matches!(
            assigned,
            AssignedRole::Primary | AssignedRole::FormerProcess
        ) && context.now >= self.next_request
        {
            out.push(Effect::Request(AssignmentRequest::NewEpoch {
                epoch: assignment.epoch,
            }));
            self.next_request = context.now + self.local.interval();
        }
    }
}
