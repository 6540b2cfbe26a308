//! One copy of one shard: `step`, and the changes of role.
//!
//! The role follows the newest row of the naming table; the promise decides what is taken at all. Everything that must be
//! durable goes out as a batch, and what must follow it waits for `Persisted`.

use super::local::{AssignedRole, LocalCopy, Settings};
use super::message::{Message, Reject};
use super::primary::{Primary, StepDown};
use super::reads::{self, WaitingReads};
use super::role::Role;
use super::secondary::Secondary;
use crate::assignment::Assignment;
use crate::shard::effect::{
    Ask, Caller, Context, Effect, Freshness, Input, Read, ScrubPage, Seal, SealedCopy,
    SubscriberCall, Write,
};
use crate::store::{Saved, StoreError};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::{Epoch, NodeId, ProcessId, Revision, ShardId};

/// One copy of one shard.
#[derive(Debug)]
pub struct Replica {
    pub(super) local: LocalCopy,
    pub(super) role: Role,
    pub(super) reads: WaitingReads,
    /// Seals whose promise is on its way to the disk, each with the batch that carries it.
    seals: Vec<(u64, Caller, SealedCopy)>,
    /// When the managers may be asked for a new epoch again.
    next_ask: Instant,
}

impl Replica {
    /// A replica as its disk has it; it follows nobody until it gets an assignment.
    pub fn open(
        shard: ShardId,
        me: ProcessId,
        saved: Saved,
        settings: Settings,
        now: Instant,
    ) -> Replica {
        Replica {
            local: LocalCopy::open(shard, me, saved, settings, now),
            role: Role::Idle,
            reads: WaitingReads::default(),
            seals: Vec::new(),
            next_ask: now,
        }
    }

    /// The copy as its disk has it, in place of this one, which could not go on. It follows nobody until it gets its row again.
    pub fn open_again(&mut self, saved: Result<Saved, StoreError>, now: Instant) -> bool {
        let opened = self.local.open_again(saved, now);
        if opened {
            (self.reads, self.seals) = (WaitingReads::default(), Vec::new());
            self.next_ask = now;
        }
        opened
    }

    /// It was just opened, and something of it is known to be damaged.
    pub fn found_damaged(&mut self, error: StoreError, now: Instant) {
        assert!(
            matches!(self.role, Role::Idle),
            "{}: it has a role already",
            self.local.shard()
        );
        self.local.breaks(error, now);
    }

    /// How many deltas the other shards make that are driven together with this one. And how many of all of them have records from the
    /// store under way to each node.
    pub fn set_elsewhere(&mut self, delta_scans: usize, shares: &BTreeMap<NodeId, usize>) {
        if let Role::Primary(primary) = &mut self.role {
            primary.set_elsewhere(delta_scans, shares);
        }
    }

    /// The cluster's heartbeat interval, as the managers last told it.
    pub fn set_interval(&mut self, interval: Duration) {
        self.local.set_interval(interval);
    }

    /// When a tick may change something, if nothing else comes before; [`Instant::ZERO`]: each one may. `None`: none does.
    pub fn next_tick(&self) -> Option<Instant> {
        if self.reads.len() > 0 || self.local.is_broken() {
            return Some(Instant::ZERO);
        }
        match &self.role {
            Role::Primary(primary) => Some(primary.next_tick(&self.local)),
            Role::Secondary(secondary) => secondary.next_tick(&self.local),
            Role::Idle => {
                let named = self
                    .local
                    .assignment()
                    .map(|row| self.local.assigned_role(row));
                let asks = matches!(
                    named,
                    Some(AssignedRole::Primary | AssignedRole::FormerProcess)
                );
                asks.then_some(self.next_ask)
            }
        }
    }

    /// Takes one input, and adds to `out` what is to be done.
    pub fn step(&mut self, context: &Context<'_>, mut input: Input, out: &mut Vec<Effect>) {
        if let Input::Message { message, .. } = &mut input
            && let Message::Records(records) = message
        {
            // A reader may wait for what is in them.
            records.may_wait &= self.reads.len() == 0;
        }
        let gathers = match &input {
            Input::Persisted { .. } => true,
            Input::Message { message, .. } => matches!(message, Message::Records(_)),
            _ => false,
        };
        if let Role::Secondary(secondary) = &mut self.role
            && !gathers
            && let Err(error) = secondary.append_buffered(&mut self.local, context, out)
        {
            self.breaks(context, error, out);
        }
        let done = match input {
            Input::Assignment(row) => self.on_assignment(context, row, out),
            Input::Write(write) => self.on_write(context, write, out),
            Input::Message { from, message } => self.on_message(context, from, message, out),
            Input::Persisted { number } => self.on_persisted(context, number, out),
            Input::Seal(seal) => self.on_seal(context, seal, out),
            Input::Delete { revision } => {
                self.on_delete(revision, out);
                Ok(())
            }
            Input::Tick => self.on_tick(context, out),
            Input::Read(read) => {
                self.on_read(context, read, out);
                Ok(())
            }
            Input::Scrub(wanted) => self.on_scrub(context, wanted, out),
            Input::Subscriber(call) => self.on_subscriber(context, call, out),
        };
        match done {
            Ok(()) => {}
            Err(StepDown::HandedOver(callers, epoch)) => {
                for caller in callers {
                    self.promise(context, caller, epoch, out);
                }
            }
            Err(StepDown::Broken(error)) => self.breaks(context, error, out),
        }
        self.answer_reads(context, out);
    }

    /// The copy cannot go on.
    fn breaks(&mut self, context: &Context<'_>, error: StoreError, out: &mut Vec<Effect>) {
        self.become_idle(out);
        self.local.breaks(error.clone(), context.now);
        self.next_ask = context.now;
        out.push(Effect::Broken(error));
    }

    // ---- changes of role

    fn on_assignment(
        &mut self,
        context: &Context<'_>,
        row: Assignment,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        if !row.is_newer_than(self.local.assignment()) {
            return Ok(());
        }
        let named = self.local.assigned_role(&row);
        let (epoch, primary) = (row.epoch, row.primary);
        self.local.assign(row);
        if self.local.is_broken() {
            return Ok(());
        }
        if epoch < self.local.promised() {
            // Sealed for a later epoch: what this row says is over, or soon will be.
            if matches!(named, AssignedRole::Primary | AssignedRole::FormerProcess) {
                self.next_ask = context.now;
            }
            self.become_idle(out);
            self.local.forget_promise(out);
            return Ok(());
        }
        if epoch > self.local.promised() {
            self.local.promise(epoch, out);
        }
        // A copy that was opened again has no role: it must not number on in an epoch in which it did.
        let numbered = matches!(self.role, Role::Idle) && self.local.position().epoch >= epoch;
        match (named, primary) {
            (AssignedRole::Primary, _) if self.local.is_damaged() && numbered => {
                self.next_ask = context.now;
            }
            (AssignedRole::Primary, _) => self.lead(context, epoch, out)?,
            (AssignedRole::FormerProcess, _) => {
                self.become_idle(out);
                self.next_ask = context.now;
            }
            (AssignedRole::Secondary | AssignedRole::Joining, Some(primary)) => {
                self.follow(context, primary.node, epoch, out)?;
            }
            _ => self.become_idle(out),
        }
        Ok(())
    }

    fn lead(
        &mut self,
        context: &Context<'_>,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        if let Role::Primary(primary) = &mut self.role
            && primary.epoch() == epoch
        {
            return primary.on_row(&mut self.local, context, out);
        }
        self.become_idle(out);
        self.local.drop_staging(out);
        self.local.prepare_in_sync(context)?;
        let primary = Primary::begin(&mut self.local, context, epoch, out)?;
        self.role = Role::Primary(Box::new(primary));
        Ok(())
    }

    fn follow(
        &mut self,
        context: &Context<'_>,
        primary: NodeId,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if let Role::Secondary(secondary) = &mut self.role
            && secondary.epoch() == epoch
        {
            secondary.on_row(&mut self.local, context, out);
            return Ok(());
        }
        self.become_idle(out);
        self.local.prepare_to_follow(context)?;
        self.local.drop_stale_staging(context, epoch, out)?;
        let secondary = Secondary::new(&mut self.local, context, primary, epoch, out);
        self.role = Role::Secondary(Box::new(secondary));
        Ok(())
    }

    fn become_idle(&mut self, out: &mut Vec<Effect>) {
        match std::mem::replace(&mut self.role, Role::Idle) {
            Role::Idle => return,
            Role::Primary(primary) => primary.dismiss(&self.local, out),
            Role::Secondary(_) => {}
        }
        self.local.forget_states();
    }

    fn on_seal(
        &mut self,
        context: &Context<'_>,
        seal: Seal,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let (caller, epoch) = (seal.caller, seal.epoch);
        let promised = self.local.promised();
        if epoch < promised {
            let answer = SealedCopy::Higher { epoch: promised };
            out.push(Effect::Sealed { caller, answer });
            return Ok(());
        }
        let may = match (&mut self.role, seal.hand_over, seal.grace) {
            (Role::Primary(primary), Some(plan), _) if epoch > promised => {
                return primary.on_hand_over(&mut self.local, context, caller, epoch, plan, out);
            }
            // It was no witness of a lease that may still hold: its own epoch began when all earlier ones were over.
            (Role::Primary(_), ..) | (_, _, None) => true,
            (_, _, Some(longest)) => self.local.may_be_sealed(epoch, context.now, longest),
        };
        if may {
            self.promise(context, caller, epoch, out);
        } else {
            let answer = SealedCopy::GraceNotOver;
            out.push(Effect::Sealed { caller, answer });
        }
        Ok(())
    }

    /// Promises the epoch, stops acting in every older one, and answers once the promise is durable.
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
            "{}: a promise never falls",
            self.local.shard()
        );
        let complete = self.local.may_be_promoted(context.now) && self.could_lead(context, out);
        let answer = SealedCopy::Promised {
            epoch,
            position: self.local.position(),
            complete,
        };
        if self.local.is_at_rest() {
            out.push(Effect::Sealed { caller, answer });
        } else {
            self.seals.push((self.local.emitted(), caller, answer));
        }
    }

    /// Whether it can read what a primary begins with. One that cannot is damaged.
    fn could_lead(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) -> bool {
        // With a role it has the row of that epoch: the seal is late, and nobody is chosen by it.
        if !matches!(self.role, Role::Idle) {
            return true;
        }
        let Err(error) = self.local.try_to_lead(context) else {
            return true;
        };
        if let Err(error) = self.local.endures(error) {
            self.breaks(context, error, out);
        }
        false
    }

    /// Forgets the copy, as in [`LocalCopy::delete`].
    fn on_delete(&mut self, revision: Revision, out: &mut Vec<Effect>) {
        let me = self.local.id();
        let row = self.local.assignment();
        let named_since = row.is_some_and(|row| row.revision > revision && row.names(me));
        if named_since
            || self.local.orphans() > 0
            || self.role.is_primary()
            || !self.local.is_present()
        {
            return;
        }
        self.become_idle(out);
        self.local.delete(out);
    }

    // ---- inputs for the role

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
                    answer: Err(self.local.refusal()),
                });
                Ok(())
            }
        }
    }

    fn on_scrub(
        &mut self,
        context: &Context<'_>,
        wanted: ScrubPage,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => Ok(primary.on_scrub(&self.local, context, wanted, out)?),
            Role::Idle | Role::Secondary(_) => {
                out.push(Effect::Scrubbed {
                    caller: wanted.caller,
                    answer: Err(self.local.refusal()),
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
                out.push(Effect::SubscriberAnswered {
                    caller: call.caller,
                    answer: Err(self.local.refusal()),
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
            (Role::Secondary(secondary), message) if secondary.listens_to(&message) => {
                Ok(secondary.on_message(local, context, message, out)?)
            }
            // Sealed for that epoch, and its row is not here yet.
            (_, Message::Pulse(pulse)) if pulse.epoch == promised => {
                local.answer_unfollowed(context, from, &pulse, out);
                Ok(())
            }
            // Stale, or for a role that this copy no longer (or not yet) has: whoever waits asks again.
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
        for (_, caller, mut answer) in self.seals.extract_if(.., |(batch, ..)| *batch <= number) {
            // It may have broken since it was asked.
            if let SealedCopy::Promised { complete, .. } = &mut answer {
                *complete &= may_be_promoted;
            }
            out.push(Effect::Sealed { caller, answer });
        }
        match &mut self.role {
            Role::Primary(primary) => primary.on_persisted(local, context, out),
            Role::Secondary(secondary) => Ok(secondary.on_persisted(local, context, out)?),
            Role::Idle => Ok(()),
        }
    }

    fn on_tick(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) -> Result<(), StepDown> {
        match &mut self.role {
            Role::Primary(primary) => primary.on_tick(&mut self.local, context, out),
            Role::Secondary(secondary) => Ok(secondary.on_tick(&mut self.local, context, out)?),
            Role::Idle => {
                self.ask_for_new_epoch(context, out);
                Ok(())
            }
        }
    }

    /// The row names this node as primary, but another start of its process, or an epoch below its promise, or its copy
    /// is broken, so that only another one can go on.
    fn ask_for_new_epoch(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) {
        let Some(row) = self.local.assignment() else {
            return;
        };
        let named = self.local.assigned_role(row);
        if matches!(named, AssignedRole::Primary | AssignedRole::FormerProcess)
            && context.now >= self.next_ask
        {
            out.push(Effect::Ask(Ask::NewEpoch { epoch: row.epoch }));
            self.next_ask = context.now + self.local.interval();
        }
    }

    // ---- reads, whatever the role

    fn on_read(&mut self, context: &Context<'_>, read: Read, out: &mut Vec<Effect>) {
        if let Err(failure) = self.role.check_readable(&self.local) {
            return reads::refuse(read, failure, out);
        }
        let read_view = self.role.read_view(&self.local, context);
        let is_bounded = matches!(read.freshness, Freshness::Bounded(_));
        let waiting = self.reads.len();
        self.reads
            .on_read(&self.local, context, &read_view, read, out);
        if let Role::Secondary(secondary) = &mut self.role
            && is_bounded
            && self.reads.len() > waiting
        {
            secondary.ask_age(&self.local, context, out);
        }
    }

    /// After every step: whoever waits may be answered now.
    fn answer_reads(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) {
        if let Some(end) = self.role.settled(&self.local) {
            self.local.reach(end);
        }
        if self.reads.len() == 0 {
            return;
        }
        match self.role.check_readable(&self.local) {
            Ok(()) => {
                let read_view = self.role.read_view(&self.local, context);
                self.reads.answer(&self.local, context, &read_view, out);
            }
            Err(failure) => self.reads.refuse(&failure, out),
        }
    }
}
