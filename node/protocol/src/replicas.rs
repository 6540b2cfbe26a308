//! The shard replicas that one thread runs, and their link to `NodeControl`, which sends the node's heartbeats. This
//! file decides when a replica is opened or closed, which lease claims, assignment requests and reports the process
//! sends for it, and which replica a hand-over addresses. The *driver* is the code that does the I/O for the replicas.
//! A *claim* is a shard and epoch for which the process wants a primary's lease.
//!
//! Each data thread of a node and each simulator host owns one [`Replicas`], and only carries out what it returns. Logic
//! in the real driver could have bugs that the simulator never sees. So a driver only provides the clock, the store and
//! the leases, and executes effects, which never wait for each other. It tracks no claims, requests or reports.

use crate::assignment::Assignment;
use crate::control::NodeControl;
use crate::control::message::{AssignmentRequest, HandOver, ReplicaReport};
use crate::shard::effect::{self, Caller, Context, Effect, Input};
use crate::shard::{Load, Replica, Settings};
use crate::store::{Saved, StoreError};
use crate::ticks::{Deadline, Ticks};
use crate::time::{Duration, Instant};
use crate::writers::{WriterShares, Writers};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::failure::Failure;
use understudy_proto::{Epoch, NodeId, ProcessId, ShardId};

/// A driver's replicas, with the claims and assignment requests that were passed on for each.
#[derive(Debug)]
pub struct Replicas {
    me: ProcessId,
    settings: Settings,
    slots: BTreeMap<ShardId, Box<Slot>>,
    /// The shards that may have changed since the last reports.
    changed: Vec<ShardId>,
    writers: Writers,
    load: SharedLoad,
    lent_bytes: usize,
    ticks: Ticks,
}

/// One replica, with everything that a step of it reads and updates.
#[derive(Debug)]
struct Slot {
    replica: Replica,
    claim: Option<Epoch>,
    requests: BTreeSet<AssignmentRequest>,
    /// Whether the shard is in `Replicas::changed`.
    is_changed: bool,
    /// The replica's part of `Replicas::load`.
    load: Load,
    catch_up_nodes: Vec<NodeId>,
    tick: Deadline,
}

impl Slot {
    fn mark_changed(&mut self, shard: ShardId, changed: &mut Vec<ShardId>) {
        if !std::mem::replace(&mut self.is_changed, true) {
            changed.push(shard);
        }
    }

    fn schedule_tick(&mut self, shard: ShardId, ticks: &mut Ticks) {
        ticks.schedule(shard, &mut self.tick, self.replica.next_tick());
    }
}

/// The work of all replicas that counts against shared limits.
#[derive(Default, Debug)]
struct SharedLoad {
    total: Load,
    /// For each node, the number of replication streams that are sending it records from the store
    /// (`shard/primary/window.rs`).
    catch_ups: BTreeMap<NodeId, usize>,
}

impl SharedLoad {
    fn add(&mut self, slot: &mut Slot) {
        slot.load = slot.replica.load();
        self.total.delta_scans += slot.load.delta_scans;
        self.total.pending_bytes += slot.load.pending_bytes;
        slot.replica.for_each_catch_up(|node| {
            slot.catch_up_nodes.push(node);
            *self.catch_ups.entry(node).or_default() += 1;
        });
    }

    /// Returns the load of all other replicas.
    fn without(&self, slot: &Slot) -> Load {
        Load {
            delta_scans: self.total.delta_scans - slot.load.delta_scans,
            pending_bytes: self.total.pending_bytes - slot.load.pending_bytes,
        }
    }

    fn remove(&mut self, slot: &mut Slot) {
        self.total = self.without(slot);
        slot.load = Load::default();
        while let Some(node) = slot.catch_up_nodes.pop() {
            self.catch_ups
                .entry(node)
                .and_modify(|streams| *streams -= 1);
            self.catch_ups.retain(|_, streams| *streams > 0);
        }
    }
}

/// The output of one step. Apply the notices first, so that a lease is claimed before the process acts as primary.
#[derive(Default, Debug)]
pub struct StepOutput {
    pub notices: Vec<Notice>,
    /// The replica's effects. Assignment requests are not included, because they are converted to notices.
    pub effects: Vec<Effect>,
}

/// A notification for the node's control.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    Claim(ShardId, Epoch),
    Release(ShardId),
    Request(AssignmentRequest),
    Withdraw(AssignmentRequest),
    Report(ReplicaReport),
}

impl Notice {
    pub fn apply_to(self, control: &mut NodeControl) {
        match self {
            Notice::Claim(shard, epoch) => control.claim(shard, epoch),
            Notice::Release(shard) => control.release(shard),
            Notice::Request(request) => control.request(request),
            Notice::Withdraw(request) => control.withdraw(&request),
            Notice::Report(report) => control.report(report),
        }
    }
}

impl Replicas {
    pub fn new(me: ProcessId, settings: Settings) -> Replicas {
        Replicas {
            me,
            settings,
            slots: BTreeMap::new(),
            changed: Vec::new(),
            writers: Writers::default(),
            load: SharedLoad::default(),
            lent_bytes: 0,
            ticks: Ticks::default(),
        }
    }

    /// Sets the cluster's heartbeat interval, which also paces the primaries' replication heartbeats (pulses).
    pub fn set_interval(&mut self, interval: Duration) {
        if self.settings.interval != interval {
            self.settings.interval = interval;
            for slot in self.slots.values_mut() {
                slot.replica.set_interval(interval);
            }
        }
    }

    /// Returns the memory of the pending writes of all replicas.
    pub fn pending_bytes(&self) -> usize {
        self.load.total.pending_bytes
    }

    /// Sets the part of the limit for pending writes that other drivers are using.
    pub fn set_lent_bytes(&mut self, bytes: usize) {
        self.lent_bytes = bytes;
    }

    /// Opens a replica from its saved state, which may be empty.
    pub fn open(&mut self, shard: ShardId, saved: Saved, now: Instant) {
        let replica = Replica::open(shard, self.me, saved, self.settings.clone(), now);
        let mut slot = Box::new(Slot {
            replica,
            claim: None,
            requests: BTreeSet::new(),
            is_changed: false,
            load: Load::default(),
            catch_up_nodes: Vec::new(),
            tick: Deadline::default(),
        });
        slot.schedule_tick(shard, &mut self.ticks);
        slot.mark_changed(shard, &mut self.changed);
        let previous = self.slots.insert(shard, slot);
        assert!(previous.is_none(), "{shard}: the copy is open already");
    }

    /// Marks an open replica as failed, because the startup check found damage.
    pub fn mark_damaged(&mut self, shard: ShardId, error: StoreError, now: Instant) {
        if let Some(slot) = self.slots.get_mut(&shard) {
            slot.replica.mark_damaged(error, now);
            slot.schedule_tick(shard, &mut self.ticks);
            slot.mark_changed(shard, &mut self.changed);
        }
    }

    /// Returns whether a replica must be opened: it is not open yet, and the assignment names this store or waits for
    /// its orphans. An heir is opened too, because it may have data to adopt.
    pub fn must_open(&self, shard: ShardId, assignment: &Assignment) -> bool {
        let needed = assignment.lists(self.me.copy()) || assignment.open_cut_lists_me();
        (needed || assignment.is_heir) && !self.slots.contains_key(&shard)
    }

    /// Closes a replica, so that other code may write its data in the store, and reports it as gone. Returns false and
    /// does nothing if the shard is claimed, or if its assignment names this store or waits for its orphans.
    pub fn close(&mut self, shard: ShardId, out: &mut Vec<Notice>) -> bool {
        let me = self.me.copy();
        let assignment = self.get(shard).and_then(Replica::assignment);
        let needed = assignment
            .is_some_and(|assignment| assignment.lists(me) || assignment.open_cut_lists_me());
        if needed || self.claim(shard).is_some() {
            return false;
        }
        if let Some(replica) = self.get(shard) {
            out.push(Notice::Report(ReplicaReport {
                present: false,
                ..report(shard, replica)
            }));
        }
        self.forget(shard);
        true
    }

    fn forget(&mut self, shard: ShardId) {
        if let Some(mut slot) = self.slots.remove(&shard) {
            self.load.remove(&mut slot);
            self.ticks.cancel(shard, &mut slot.tick);
            if slot.is_changed {
                self.changed.retain(|other| *other != shard);
            }
        }
    }

    /// Returns the failed replicas that are due for [`Replicas::reopen`].
    pub fn due_for_reopen(&self, now: Instant) -> Vec<ShardId> {
        let is_due = |shard: &ShardId| self.slots[shard].replica.may_reopen(now);
        let mut due: Vec<ShardId> = self.ticks.always_due().filter(is_due).collect();
        due.sort_unstable();
        due
    }

    /// Reopens a failed replica from its saved state. Returns its assignment, which the caller must deliver to it
    /// again. Returns `None` if the replica cannot be opened, in which case it is retried after a delay.
    pub fn reopen(
        &mut self,
        shard: ShardId,
        saved: Result<Saved, StoreError>,
        now: Instant,
    ) -> Option<Assignment> {
        let slot = self.slots.get_mut(&shard)?;
        let assignment = slot.replica.assignment().cloned();
        slot.mark_changed(shard, &mut self.changed);
        let opened = slot.replica.reopen(saved, now);
        slot.schedule_tick(shard, &mut self.ticks);
        opened.then_some(assignment).flatten()
    }

    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.slots.get(&shard).map(|slot| &slot.replica)
    }

    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &Replica)> {
        self.slots
            .iter()
            .map(|(shard, slot)| (*shard, &slot.replica))
    }

    /// See [`Replica::raise_clock`]. Returns `None` if there is no such replica.
    pub fn raise_clock(
        &mut self,
        context: &Context<'_>,
        shard: ShardId,
        at_least_ms: u64,
    ) -> Option<Result<(Epoch, u64), Failure>> {
        let slot = self.slots.get_mut(&shard)?;
        Some(slot.replica.raise_clock(context, at_least_ms))
    }

    /// Returns the replicas that are due for an [`Input::Tick`]. A tick would change nothing for the others, so
    /// thousands of idle shards cost a thread almost nothing.
    pub fn take_due(&mut self, now: Instant) -> Vec<ShardId> {
        let due = self.ticks.take_due(now);
        for shard in &due {
            self.slots
                .get_mut(shard)
                .expect("a closed replica has no tick")
                .tick = Deadline::default();
        }
        due
    }

    /// Returns the next time at which [`Replicas::take_due`] or [`Replicas::take_reports`] has work, or `None` if there is
    /// none before the next input.
    pub fn next_tick(&self) -> Option<Instant> {
        match self.changed.is_empty() {
            true => self.ticks.next(),
            false => Some(Instant::ZERO),
        }
    }

    /// Returns the epoch in which the process acts as the shard's primary.
    pub fn claim(&self, shard: ShardId) -> Option<Epoch> {
        self.slots.get(&shard)?.claim
    }

    /// Passes one input to the shard's replica. Returns false if there is no such replica.
    pub fn step(
        &mut self,
        context: &Context<'_>,
        shard: ShardId,
        input: Input,
        out: &mut StepOutput,
    ) -> bool {
        let Some(slot) = self.slots.get_mut(&shard) else {
            return false;
        };
        if let Input::Assignment(assignment) = &input
            && assignment.is_newer_than(slot.replica.assignment())
        {
            let obsolete = std::mem::take(&mut slot.requests);
            out.notices
                .extend(obsolete.into_iter().map(Notice::Withdraw));
        }
        // Routine inputs usually leave the replica's report unchanged.
        let is_routine = || match &input {
            Input::Tick => true,
            Input::Message { message, .. } => message.is_periodic(),
            _ => false,
        };
        let old_report = (!slot.is_changed && is_routine()).then(|| report(shard, &slot.replica));
        let mut others = self.load.without(slot);
        others.pending_bytes += self.lent_bytes;
        slot.replica.set_shared_load(others, &self.load.catch_ups);

        slot.replica.step(context, input, &mut out.effects);

        self.load.remove(slot);
        self.load.add(slot);
        slot.schedule_tick(shard, &mut self.ticks);
        if old_report.is_none_or(|old| old != report(shard, &slot.replica)) {
            slot.mark_changed(shard, &mut self.changed);
        }
        if slot.claim != slot.replica.primary_epoch() {
            self.writers.forget(shard);
            update_claim(shard, slot, &mut out.notices);
        }
        if out.effects.iter().any(is_for_managers) {
            pass_on_requests(shard, slot, out);
        }
        true
    }

    /// Reports every replica that may have changed since the last call. A replica of a deleted shard is reported one
    /// last time.
    pub fn take_reports(&mut self, out: &mut Vec<Notice>) {
        let mut changed = std::mem::take(&mut self.changed);
        changed.sort_unstable();
        for shard in changed.drain(..) {
            let slot = self
                .slots
                .get_mut(&shard)
                .expect("a closed replica is not listed");
            slot.is_changed = false;
            out.push(Notice::Report(report(shard, &slot.replica)));
            if slot.replica.is_gone() {
                self.forget(shard);
            }
        }
        self.changed = changed;
    }

    /// Counts an acknowledged update from `site` that is not a duplicate. Only call this for shards whose primary
    /// follows its writers.
    pub fn count_write(&mut self, shard: ShardId, site: &str, now: Instant) {
        if self.claim(shard).is_some() {
            self.writers.count(shard, site, now);
        }
    }

    /// Returns the writer statistics that are due to be reported.
    pub fn take_writer_stats(&mut self, now: Instant) -> Vec<WriterShares> {
        let due = self.writers.take_due(now).into_iter();
        let shares = due.filter_map(|(shard, sites)| {
            let epoch = self.claim(shard)?;
            Some(WriterShares {
                shard,
                epoch,
                sites,
            })
        });
        shares.collect()
    }

    /// Converts the managers' hand-over request to an input for the replica. Returns `None` if the request does not
    /// apply to this process, or no longer does.
    pub fn hand_over(
        &self,
        request: &HandOver,
        caller: Caller,
        give_up_at: Instant,
    ) -> Option<Input> {
        let replica = self.get(request.shard)?;
        let is_primary = self.claim(request.shard) == Some(request.epoch);
        // If the request is retried after the promise, the replica repeats its response.
        let promised = replica.meta().promise == request.new_epoch;
        (is_primary || promised).then_some(Input::Seal(effect::Seal {
            caller,
            epoch: request.new_epoch,
            hand_over: is_primary.then_some(effect::HandOver {
                to: request.target,
                deadline: give_up_at,
            }),
            // The old primary is not a witness, so it has no grace period.
            grace: None,
        }))
    }
}

/// Updates the shard's lease claim to match the replica's new role.
fn update_claim(shard: ShardId, slot: &mut Slot, out: &mut Vec<Notice>) {
    slot.claim = slot.replica.primary_epoch();
    match slot.claim {
        Some(epoch) => out.push(Notice::Claim(shard, epoch)),
        None => {
            // Releasing the claim also withdraws all its requests.
            slot.requests.clear();
            out.push(Notice::Release(shard));
        }
    }
}

fn is_for_managers(effect: &Effect) -> bool {
    matches!(effect, Effect::Request(_) | Effect::Withdraw(_))
}

/// Turns the assignment requests among the effects into notices, unless they repeat an earlier one.
fn pass_on_requests(shard: ShardId, slot: &mut Slot, out: &mut StepOutput) {
    let promise = slot.replica.meta().promise;
    for effect in out.effects.extract_if(.., |effect| is_for_managers(effect)) {
        match effect {
            Effect::Request(request) => {
                let request = to_managers(request, shard, promise);
                if slot.requests.insert(request) {
                    out.notices.push(Notice::Request(request));
                }
            }
            Effect::Withdraw(request) => {
                let request = to_managers(request, shard, promise);
                if slot.requests.remove(&request) {
                    out.notices.push(Notice::Withdraw(request));
                }
            }
            _ => unreachable!("only assignment requests were extracted"),
        }
    }
}

/// Builds the replica's report for the managers.
fn report(shard: ShardId, replica: &Replica) -> ReplicaReport {
    let report = replica.report();
    ReplicaReport {
        shard,
        present: replica.is_present(),
        last: report.durable,
        promised: report.promise,
        followed: report.followed,
        orphans: report.orphans,
        damaged: replica.is_damaged(),
        transfer_batches: replica.transfer_batches(),
        split: replica.split_report(),
    }
}

fn to_managers(
    request: effect::AssignmentRequest,
    shard: ShardId,
    promise: Epoch,
) -> AssignmentRequest {
    match request {
        effect::AssignmentRequest::NewEpoch { epoch } => AssignmentRequest::NewEpoch {
            shard,
            epoch,
            at_least: promise.max(epoch.next()),
        },
        effect::AssignmentRequest::Complete {
            epoch,
            revision,
            copy: replica,
        } => AssignmentRequest::Complete {
            shard,
            epoch,
            revision,
            copy: replica,
        },
        effect::AssignmentRequest::TooFarBehind {
            epoch,
            revision,
            copy: replica,
        } => AssignmentRequest::MarkJoining {
            shard,
            epoch,
            revision,
            copy: replica,
        },
        effect::AssignmentRequest::HandOver { epoch, to } => {
            AssignmentRequest::HandOver { shard, epoch, to }
        }
        effect::AssignmentRequest::AddInSync {
            epoch,
            revision,
            copy: replica,
        } => AssignmentRequest::AddInSync {
            shard,
            epoch,
            revision,
            copy: replica,
        },
        effect::AssignmentRequest::DropInSync {
            epoch,
            revision,
            copy: replica,
        } => AssignmentRequest::DropInSync {
            shard,
            epoch,
            revision,
            copy: replica,
        },
        effect::AssignmentRequest::AddWitness {
            epoch,
            revision,
            copy: replica,
        } => AssignmentRequest::AddWitness {
            shard,
            epoch,
            revision,
            copy: replica,
        },
        effect::AssignmentRequest::DropWitness {
            epoch,
            revision,
            copy: replica,
        } => AssignmentRequest::DropWitness {
            shard,
            epoch,
            revision,
            copy: replica,
        },
    }
}
