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
use crate::shard::step::Step;
use crate::store::{Saved, StoreError};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::{Epoch, NodeId, ProcessId, Revision, ShardId};

/// One replica of one shard.
#[derive(Debug)]
pub struct Replica {
    pub(super) local: LocalReplica,
    dispatcher: Dispatcher,
}

/// Passes each input to the current role, and changes the role.
#[derive(Debug)]
struct Dispatcher {
    role: Role,
    reads: WaitingReads,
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
            dispatcher: Dispatcher {
                role: Role::Idle,
                reads: WaitingReads::default(),
                pending_seals: Vec::new(),
                next_request: now,
            },
        }
    }

    /// Reopens a broken replica from its state on disk. It is idle until it receives its assignment again. Returns
    /// false after an I/O error.
    pub fn reopen(&mut self, saved: Result<Saved, StoreError>, now: Instant) -> bool {
        let is_open = self.local.reopen(saved, now);
        if is_open {
            self.dispatcher.reads = WaitingReads::default();
            self.dispatcher.pending_seals.clear();
            self.dispatcher.next_request = now;
        }
        is_open
    }

    /// Marks a replica that was just opened as broken and damaged, because part of its data is known to be corrupt.
    /// `mark_broken` sets both states.
    pub fn mark_damaged(&mut self, error: StoreError, now: Instant) {
        assert!(
            matches!(self.role(), Role::Idle),
            "{}: the replica already has a role",
            self.local.shard()
        );
        self.local.mark_broken(error, now);
    }

    /// Tells a primary how busy the driver's other shards are, because all of them share some limits. `catch_ups` is,
    /// for each node, the number of lagging replicas there to which the shards are sending old records from disk.
    pub fn set_shared_load(&mut self, others: Load, catch_ups: &BTreeMap<NodeId, usize>) {
        if let Role::Primary(primary) = &mut self.dispatcher.role {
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
        let has_reads = self.dispatcher.reads.len() > 0;
        if has_reads || self.local.is_broken() || self.local.is_copying_to_children() {
            return Some(Instant::ZERO);
        }
        match self.role() {
            Role::Primary(primary) => Some(primary.next_tick(&self.local)),
            Role::Secondary(secondary) => secondary.next_tick(&self.local),
            Role::Idle => {
                let assigned = self
                    .local
                    .try_assignment()
                    .map(|assignment| self.local.assigned_role(assignment));
                let needs_epoch = assigned.is_some_and(AssignedRole::names_primary);
                needs_epoch.then_some(self.dispatcher.next_request)
            }
        }
    }

    /// Handles one input, and appends the resulting effects to `out`.
    pub fn step(&mut self, context: &Context<'_>, input: Input, out: &mut Vec<Effect>) {
        let local = &mut self.local;
        let step = &mut Step {
            local,
            context,
            out,
        };
        self.dispatcher.on_input(step, input);
    }

    pub(super) fn role(&self) -> &Role {
        &self.dispatcher.role
    }
}

impl Dispatcher {
    fn on_input(&mut self, step: &mut Step<'_>, mut input: Input) {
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
            && let Err(error) = secondary.append_buffered(step)
        {
            self.fail(step, error);
        }
        step.local.hold_clock(step.context);
        let result = match input {
            Input::Assignment(assignment) => self.on_assignment(step, *assignment),
            Input::Write(write) => self.on_write(step, write),
            Input::Message { from, message } => self.on_message(step, from, message),
            Input::Persisted { number } => self.on_persisted(step, number),
            Input::Seal(seal) => self.on_seal(step, seal),
            Input::Delete { revision } => {
                self.on_delete(step, revision);
                Ok(())
            }
            Input::Corrupt(_) if step.local.is_damaged() || !step.local.is_present() => Ok(()),
            Input::Corrupt(what) => Err(StepDown::Broken(StoreError::Corrupt(what))),
            Input::Tick => self.on_tick(step),
            Input::Read(read) => self.route_read(step, read).map_err(StepDown::Broken),
            Input::Scrub(request) => self.on_scrub(step, request),
            Input::Subscriber(call) => self.on_subscriber(step, call),
        };
        match result {
            Ok(()) => {}
            Err(StepDown::HandedOver(callers, epoch)) => {
                for caller in callers {
                    self.promise(step, caller, epoch);
                }
            }
            Err(StepDown::Broken(error)) => self.fail(step, error),
        }
        if step.local.has_split() {
            let has_role = !matches!(self.role, Role::Idle);
            if let Err(error) = step.local.update_split(step.context, has_role, step.out) {
                self.fail(step, error);
            }
        }
        self.serve_reads(step);
    }

    /// Ends the role and marks the replica as broken and damaged.
    fn fail(&mut self, step: &mut Step<'_>, error: StoreError) {
        self.become_idle(step);
        step.local.mark_broken(error.clone(), step.now);
        self.next_request = step.now;
        step.out.push(Effect::Broken(error));
    }

    // ---- role changes

    fn on_assignment(
        &mut self,
        step: &mut Step<'_>,
        assignment: Assignment,
    ) -> Result<(), StepDown> {
        if !assignment.is_newer_than(step.local.try_assignment()) {
            return Ok(());
        }
        let assigned = step.local.assigned_role(&assignment);
        let (epoch, primary) = (assignment.epoch, assignment.primary);
        step.local.set_assignment(assignment);
        if step.local.is_broken() {
            return Ok(());
        }
        step.local.adopt_inherited(step.context, step.out)?;
        if epoch < step.local.promised() {
            // The replica is sealed for a later epoch, so this assignment is obsolete or soon will be.
            if assigned.names_primary() {
                self.next_request = step.now;
            }
            self.become_idle(step);
            step.local.drop_unneeded_promise(step.out);
            return Ok(());
        }
        if epoch > step.local.promised() {
            step.local.promise(epoch, step.out);
        }
        // A damaged replica that was reopened is idle. If it has already written records in this epoch, it must not
        // resume as primary, and requests a new epoch instead.
        let wrote_in_epoch =
            matches!(self.role, Role::Idle) && step.local.position().epoch >= epoch;
        match (assigned, primary) {
            (AssignedRole::Primary, _) if step.local.is_damaged() && wrote_in_epoch => {
                self.next_request = step.now;
            }
            (AssignedRole::Primary, _) => self.become_primary(step, epoch)?,
            (AssignedRole::FormerProcess, _) => {
                self.become_idle(step);
                self.next_request = step.now;
            }
            (AssignedRole::Secondary | AssignedRole::Joining, Some(primary)) => {
                self.become_follower(step, primary.node, epoch)?;
            }
            _ => self.become_idle(step),
        }
        Ok(())
    }

    fn become_primary(&mut self, step: &mut Step<'_>, epoch: Epoch) -> Result<(), StepDown> {
        if let Role::Primary(primary) = &mut self.role
            && primary.epoch() == epoch
        {
            return primary.on_assignment(step);
        }
        self.become_idle(step);
        // A primary has no use for a partly received snapshot or delta.
        step.local.drop_staging(step.out);
        step.local.prepare_in_sync(step.context, step.out)?;
        if step.local.must_become_lazy() {
            step.local.become_lazy(step.context, step.out)?;
        }
        let primary = Primary::begin(step, epoch)?;
        self.role = Role::Primary(Box::new(primary));
        Ok(())
    }

    fn become_follower(
        &mut self,
        step: &mut Step<'_>,
        primary: NodeId,
        epoch: Epoch,
    ) -> Result<(), StoreError> {
        if let Role::Secondary(secondary) = &mut self.role
            && secondary.epoch() == epoch
        {
            secondary.on_assignment(step);
            return Ok(());
        }
        self.become_idle(step);
        step.local.prepare_to_follow(step.context, step.out)?;
        step.local
            .drop_stale_staging(step.context, epoch, step.out)?;
        let secondary = Secondary::new(step, primary, epoch);
        self.role = Role::Secondary(Box::new(secondary));
        Ok(())
    }

    fn become_idle(&mut self, step: &mut Step<'_>) {
        match std::mem::replace(&mut self.role, Role::Idle) {
            Role::Idle => return,
            Role::Primary(primary) => primary.step_down(step),
            Role::Secondary(_) => {}
        }
        step.local.clear_object_cache();
        step.local.reset_clock();
    }

    /// Handles the leader's request to promise a new epoch. If the request is a planned hand-over, a primary first lets
    /// its successor catch up. A witness refuses while a lease that it granted to the old primary may still be valid.
    fn on_seal(&mut self, step: &mut Step<'_>, seal: Seal) -> Result<(), StepDown> {
        let (caller, epoch) = (seal.caller, seal.epoch);
        let promised = step.local.promised();
        if epoch < promised {
            let response = SealedReplica::Higher { epoch: promised };
            step.out.push(Effect::Sealed { caller, response });
            return Ok(());
        }
        let may_seal = match (&mut self.role, seal.hand_over, seal.grace) {
            (Role::Primary(primary), Some(plan), _) if epoch > promised => {
                return primary.on_hand_over(step, caller, epoch, plan);
            }
            // Two cases need no wait. Any lease that a primary once renewed as a witness had ended before its own epoch
            // began. And `grace` (below `lease_max`), the longest possible duration of a lease, is `None` if the leader
            // knows that the old primary's leases have ended.
            (Role::Primary(_), ..) | (_, _, None) => true,
            (_, _, Some(lease_max)) => step.local.prepare_seal(epoch, step.now, lease_max),
        };
        if may_seal {
            self.promise(step, caller, epoch);
        } else {
            let response = SealedReplica::GraceNotOver;
            step.out.push(Effect::Sealed { caller, response });
        }
        Ok(())
    }

    /// Promises the epoch, ends any role of an older epoch, and responds once the promise is durable.
    fn promise(&mut self, step: &mut Step<'_>, caller: Caller, epoch: Epoch) {
        if epoch > step.local.promised() {
            self.become_idle(step);
            step.local.promise(epoch, step.out);
        }
        assert_eq!(
            epoch,
            step.local.promised(),
            "{}: the promised epoch must not decrease",
            step.shard()
        );
        // In the response, `complete` means "may be promoted", which requires more than having all contents.
        let complete = step.local.may_be_promoted(step.now) && self.verify_can_lead(step);
        let response = SealedReplica::Promised {
            epoch,
            position: step.local.position(),
            complete,
        };
        if step.local.is_flushed() {
            step.out.push(Effect::Sealed { caller, response });
        } else {
            self.pending_seals
                .push((step.local.emitted(), caller, response));
        }
        if matches!(self.role, Role::Idle)
            && let Err(error) = step.local.seal_children(step.context, step.out)
        {
            self.fail(step, error);
        }
    }

    /// Returns whether the replica can read the data that a new primary needs. If not, marks it as damaged.
    fn verify_can_lead(&mut self, step: &mut Step<'_>) -> bool {
        // A replica with a role already has this epoch's assignment. So the seal is stale, and no promotion depends on
        // the response.
        if !matches!(self.role, Role::Idle) {
            return true;
        }
        let Err(error) = step.local.check_can_lead(step.context) else {
            return true;
        };
        if let Err(error) = step.ignore_if_damaged(error) {
            self.fail(step, error);
        }
        false
    }

    /// Deletes the replica, as the managers allowed at `revision`. Does nothing if a newer assignment lists the
    /// replica, if it still has orphans to submit, if it is primary, or if a child has yet to adopt its data.
    fn on_delete(&mut self, step: &mut Step<'_>, revision: Revision) {
        step.local.drop_orphans_if_deleted(step.context, step.out);
        let me = step.local.id();
        let assignment = step.local.try_assignment();
        let listed_since = assignment
            .is_some_and(|assignment| assignment.revision > revision && assignment.lists(me));
        if listed_since
            || step.local.orphans() > 0
            || self.role.is_primary()
            || !step.local.is_present()
            || !step.local.release_children(step.context, step.out)
        {
            return;
        }
        self.become_idle(step);
        step.local.delete(step.out);
    }

    // ---- dispatch to the role

    fn on_write(&mut self, step: &mut Step<'_>, write: Write) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => Ok(primary.on_write(step, write)?),
            Role::Idle | Role::Secondary(_) => {
                step.out.push(Effect::Reply {
                    caller: write.caller,
                    response: Err(step.local.refusal()),
                });
                Ok(())
            }
        }
    }

    /// Handles one page of a *scrub*, which compares the primary's objects with those of its followers.
    fn on_scrub(&mut self, step: &mut Step<'_>, request: ScrubPage) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => Ok(primary.on_scrub(step, request)?),
            Role::Idle | Role::Secondary(_) => {
                step.out.push(Effect::Scrubbed {
                    caller: request.caller,
                    response: Err(step.local.refusal()),
                });
                Ok(())
            }
        }
    }

    fn on_subscriber(&mut self, step: &mut Step<'_>, call: SubscriberCall) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => Ok(primary.on_subscriber(step, call)?),
            Role::Idle | Role::Secondary(_) => {
                step.out.push(Effect::SubscriberResponse {
                    caller: call.caller,
                    response: Err(step.local.refusal()),
                });
                Ok(())
            }
        }
    }

    fn on_message(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: Message,
    ) -> Result<(), StepDown> {
        let promised = step.local.promised();
        if let Message::Transaction(message) = message {
            // The sender repeats the message until it reaches the primary.
            if let Role::Primary(primary) = &mut self.role {
                primary.on_transaction_message(step, *message)?;
            }
            return Ok(());
        }
        if message.epoch() < promised {
            if !matches!(message, Message::Reject(_)) {
                let reject = Message::Reject(Reject { epoch: promised });
                step.send(from, reject);
            }
            return Ok(());
        }
        match (&mut self.role, message) {
            (Role::Primary(primary), message) => primary.on_message(step, from, message),
            (Role::Secondary(secondary), message) if secondary.accepts(&message) => {
                Ok(secondary.on_message(step, message)?)
            }
            // The replica has promised this epoch, but does not follow its primary yet, because the assignment has not
            // arrived. It can already renew that primary's lease.
            (_, Message::Pulse(pulse)) if pulse.epoch == promised => {
                step.local
                    .respond_to_beacon_only(step.context, from, &pulse, step.out);
                Ok(())
            }
            // The message is stale, or is meant for a role that this replica does not have. The sender retries if it
            // needs a response.
            _ => Ok(()),
        }
    }

    fn on_persisted(&mut self, step: &mut Step<'_>, number: u64) -> Result<(), StepDown> {
        if !step.local.on_persisted(number) {
            return Ok(());
        }
        let may_be_promoted = step.local.may_be_promoted(step.now);
        for (_, caller, mut response) in self
            .pending_seals
            .extract_if(.., |(batch, ..)| *batch <= number)
        {
            // The replica may have become broken since the seal request.
            if let SealedReplica::Promised { complete, .. } = &mut response {
                *complete &= may_be_promoted;
            }
            step.out.push(Effect::Sealed { caller, response });
        }
        match &mut self.role {
            Role::Primary(primary) => primary.on_persisted(step),
            Role::Secondary(secondary) => Ok(secondary.on_persisted(step)?),
            Role::Idle => Ok(()),
        }
    }

    fn on_tick(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        if step.local.is_copying_to_children() && !matches!(self.role, Role::Idle) {
            step.local.copy_to_children(step.context, step.out)?;
        }
        match &mut self.role {
            Role::Primary(primary) => primary.on_tick(step),
            Role::Secondary(secondary) => Ok(secondary.on_tick(step)?),
            Role::Idle => {
                self.request_new_epoch(step);
                Ok(())
            }
        }
    }

    /// Requests a new epoch if the assignment names this node as primary but the replica is idle: the assignment is for
    /// an earlier process, its epoch is below the promise, or the replica is broken.
    fn request_new_epoch(&mut self, step: &mut Step<'_>) {
        let Some(assignment) = step.local.try_assignment() else {
            return;
        };
        let assigned = step.local.assigned_role(assignment);
        if assigned.names_primary() && step.now >= self.next_request {
            step.out.push(Effect::Request(AssignmentRequest::NewEpoch {
                epoch: assignment.epoch,
            }));
            self.next_request = step.now + step.interval();
        }
    }
}
