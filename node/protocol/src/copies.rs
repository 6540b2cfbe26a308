//! The shard replicas that one thread runs, and their link to `NodeControl`, which sends the node's heartbeats. This
//! file decides when a replica is opened or closed, which lease claims, assignment requests and reports the process
//! sends for it, and which replica a hand-over addresses. The *driver* is the code that does the I/O for the replicas.
//! A *claim* is a shard and epoch for which the process wants a primary's lease.
//!
//! Each data thread of a node and each simulator host owns one [`Copies`], and only carries out what it returns. Logic
//! in the real driver could have bugs that the simulator never sees. So a driver only provides the clock, the store and
//! the leases, and executes effects, which never wait for each other. It tracks no claims, requests or reports.

use crate::assignment::Assignment;
use crate::control::NodeControl;
use crate::control::message::{AssignmentRequest, CopyReport, HandOver};
use crate::shard::effect::{self, Caller, Context, Effect, Input};
use crate::shard::{Replica, Settings};
use crate::store::{Saved, StoreError};
use crate::ticks::Ticks;
use crate::time::{Duration, Instant};
use crate::writers::{WriterShares, Writers};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, NodeId, ProcessId, ShardId};

/// A driver's replicas, with the claims and assignment requests that were passed on for each.
#[derive(Debug)]
pub struct Copies {
    me: ProcessId,
    settings: Settings,
    replicas: BTreeMap<ShardId, Replica>,
    claims: BTreeMap<ShardId, Epoch>,
    requests: BTreeMap<ShardId, BTreeSet<AssignmentRequest>>,
    /// The shards that may have changed since the last reports.
    changed: BTreeSet<ShardId>,
    writers: Writers,
    /// The number of delta scans that each shard is running, if any.
    delta_scans: BTreeMap<ShardId, usize>,
    catch_ups: CatchUps,
    ticks: Ticks,
}

/// The replication streams that are sending records from the store. Streams to the same node share one budget
/// (`shard/primary/window.rs`).
#[derive(Default, Debug)]
struct CatchUps {
    nodes: BTreeMap<ShardId, Vec<NodeId>>,
    streams: BTreeMap<NodeId, usize>,
}

impl CatchUps {
    fn update(&mut self, shard: ShardId, nodes: Vec<NodeId>) {
        if nodes == self.nodes.get(&shard).map_or(&[][..], Vec::as_slice) {
            return;
        }
        for node in self.nodes.remove(&shard).unwrap_or_default() {
            self.streams.entry(node).and_modify(|streams| *streams -= 1);
        }
        for node in &nodes {
            *self.streams.entry(*node).or_default() += 1;
        }
        self.streams.retain(|_, streams| *streams > 0);
        if !nodes.is_empty() {
            self.nodes.insert(shard, nodes);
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
    Report(CopyReport),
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

impl Copies {
    pub fn new(me: ProcessId, settings: Settings) -> Copies {
        Copies {
            me,
            settings,
            replicas: BTreeMap::new(),
            claims: BTreeMap::new(),
            requests: BTreeMap::new(),
            changed: BTreeSet::new(),
            writers: Writers::default(),
            delta_scans: BTreeMap::new(),
            catch_ups: CatchUps::default(),
            ticks: Ticks::default(),
        }
    }

    /// Sets the cluster's heartbeat interval, which also paces the primaries' replication heartbeats (pulses).
    pub fn set_interval(&mut self, interval: Duration) {
        if self.settings.interval != interval {
            self.settings.interval = interval;
            for replica in self.replicas.values_mut() {
                replica.set_interval(interval);
            }
        }
    }

    /// Opens a replica from its saved state, which may be empty.
    pub fn open(&mut self, shard: ShardId, saved: Saved, now: Instant) {
        let replica = Replica::open(shard, self.me, saved, self.settings.clone(), now);
        self.ticks.schedule(shard, replica.next_tick());
        let previous = self.replicas.insert(shard, replica);
        assert!(previous.is_none(), "{shard}: the copy is open already");
        self.changed.insert(shard);
    }

    /// Marks an open replica as failed, because the startup check found damage.
    pub fn mark_damaged(&mut self, shard: ShardId, error: StoreError, now: Instant) {
        if let Some(copy) = self.replicas.get_mut(&shard) {
            copy.mark_damaged(error, now);
            self.ticks.schedule(shard, copy.next_tick());
            self.changed.insert(shard);
        }
    }

    /// Returns whether a replica must be opened: it is not open yet, and the assignment names this store or waits for
    /// its orphans.
    pub fn must_open(&self, shard: ShardId, assignment: &Assignment) -> bool {
        let needed = assignment.lists(self.me.copy()) || assignment.open_cut_lists_me;
        needed && !self.replicas.contains_key(&shard)
    }

    /// Closes a replica, so that other code may write its data in the store, and reports it as gone. Returns false and
    /// does nothing if the shard is claimed, or if its assignment names this store or waits for its orphans.
    pub fn close(&mut self, shard: ShardId, out: &mut Vec<Notice>) -> bool {
        let me = self.me.copy();
        let assignment = self.replicas.get(&shard).and_then(Replica::assignment);
        let needed = assignment
            .is_some_and(|assignment| assignment.lists(me) || assignment.open_cut_lists_me);
        if needed || self.claims.contains_key(&shard) {
            return false;
        }
        if let Some(replica) = self.replicas.get(&shard) {
            out.push(Notice::Report(CopyReport {
                present: false,
                ..report(shard, replica)
            }));
        }
        self.forget(shard);
        true
    }

    fn forget(&mut self, shard: ShardId) {
        self.replicas.remove(&shard);
        self.requests.remove(&shard);
        self.changed.remove(&shard);
        self.delta_scans.remove(&shard);
        self.catch_ups.update(shard, Vec::new());
        self.ticks.cancel(shard);
    }

    /// Returns the failed replicas that are due for [`Copies::reopen`].
    pub fn due_for_reopen(&self, now: Instant) -> Vec<ShardId> {
        let is_due = |shard: &ShardId| self.replicas[shard].may_reopen(now);
        self.ticks.always_due().filter(is_due).collect()
    }

    /// Reopens a failed replica from its saved state. Returns its assignment, which the caller must deliver to it
    /// again. Returns `None` if the replica cannot be opened, in which case it is retried after a delay.
    pub fn reopen(
        &mut self,
        shard: ShardId,
        saved: Result<Saved, StoreError>,
        now: Instant,
    ) -> Option<Assignment> {
        let copy = self.replicas.get_mut(&shard)?;
        let assignment = copy.assignment().cloned();
        self.changed.insert(shard);
        let opened = copy.reopen(saved, now);
        self.ticks.schedule(shard, copy.next_tick());
        opened.then_some(assignment).flatten()
    }

    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.replicas.get(&shard)
    }

    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &Replica)> {
        self.replicas
            .iter()
            .map(|(shard, replica)| (*shard, replica))
    }

    /// Returns the replicas that are due for an [`Input::Tick`]. A tick would change nothing for the others, so
    /// thousands of idle shards cost a thread almost nothing.
    pub fn take_due(&mut self, now: Instant) -> Vec<ShardId> {
        self.ticks.take_due(now)
    }

    /// Returns the next time at which [`Copies::take_due`] or [`Copies::take_reports`] has work, or `None` if there is
    /// none before the next input.
    pub fn next_tick(&self) -> Option<Instant> {
        match self.changed.is_empty() {
            true => self.ticks.next(),
            false => Some(Instant::ZERO),
        }
    }

    /// Returns the epoch in which the process acts as the shard's primary.
    pub fn claim(&self, shard: ShardId) -> Option<Epoch> {
        self.claims.get(&shard).copied()
    }

    /// Passes one input to the shard's replica. Returns false if there is no such replica.
    pub fn step(
        &mut self,
        context: &Context<'_>,
        shard: ShardId,
        input: Input,
        out: &mut StepOutput,
    ) -> bool {
        let Some(replica) = self.replicas.get_mut(&shard) else {
            return false;
        };
        if let Input::Assignment(assignment) = &input
            && assignment.is_newer_than(replica.assignment())
        {
            let obsolete = self.requests.remove(&shard).unwrap_or_default();
            out.notices
                .extend(obsolete.into_iter().map(Notice::Withdraw));
        }
        // Routine inputs usually leave the replica's report unchanged.
        let is_routine = match &input {
            Input::Tick => true,
            Input::Message { message, .. } => message.is_periodic(),
            _ => false,
        };
        let old_report =
            (is_routine && !self.changed.contains(&shard)).then(|| report(shard, replica));
        let delta_scans: usize = self.delta_scans.values().sum();
        let delta_scans = delta_scans - self.delta_scans.get(&shard).unwrap_or(&0);
        replica.set_shared_load(delta_scans, &self.catch_ups.streams);
        replica.step(context, input, &mut out.effects);
        self.catch_ups
            .update(shard, replica.catch_up_nodes().collect());
        match replica.delta_scans() {
            0 => self.delta_scans.remove(&shard),
            delta_scans => self.delta_scans.insert(shard, delta_scans),
        };
        self.ticks.schedule(shard, replica.next_tick());
        if old_report.is_none_or(|old| old != report(shard, replica)) {
            self.changed.insert(shard);
        }
        let (claim, promise) = (replica.primary_epoch(), replica.meta().promise);
        self.update_claim(shard, claim, out);
        let is_for_managers =
            |e: &mut Effect| matches!(e, Effect::Request(_) | Effect::Withdraw(_));
        for effect in out.effects.extract_if(.., is_for_managers) {
            let requests = self.requests.entry(shard).or_default();
            match effect {
                Effect::Request(request) => {
                    let request = to_managers(request, shard, promise);
                    if requests.insert(request) {
                        out.notices.push(Notice::Request(request));
                    }
                }
                Effect::Withdraw(request) => {
                    let request = to_managers(request, shard, promise);
                    if requests.remove(&request) {
                        out.notices.push(Notice::Withdraw(request));
                    }
                }
                _ => unreachable!("only assignment requests were extracted"),
            }
        }
        true
    }

    /// Updates the shard's lease claim to match the replica's role.
    fn update_claim(&mut self, shard: ShardId, claim: Option<Epoch>, out: &mut StepOutput) {
        if self.claim(shard) == claim {
            return;
        }
        self.writers.forget(shard);
        match claim {
            Some(epoch) => {
                self.claims.insert(shard, epoch);
                out.notices.push(Notice::Claim(shard, epoch));
            }
            None => {
                self.claims.remove(&shard);
                // Releasing the claim also withdraws all its requests.
                self.requests.remove(&shard);
                out.notices.push(Notice::Release(shard));
            }
        }
    }

    /// Reports every replica that may have changed since the last call. A replica of a deleted shard is reported one
    /// last time.
    pub fn take_reports(&mut self, out: &mut Vec<Notice>) {
        for shard in std::mem::take(&mut self.changed) {
            let replica = &self.replicas[&shard];
            out.push(Notice::Report(report(shard, replica)));
            if replica.is_gone() {
                self.forget(shard);
            }
        }
    }

    /// Counts an acknowledged update from `site` that is not a duplicate. Only call this for shards whose primary
    /// follows its writers.
    pub fn count_write(&mut self, shard: ShardId, site: &str, now: Instant) {
        if self.claims.contains_key(&shard) {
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

/// Builds the replica's report for the managers.
fn report(shard: ShardId, replica: &Replica) -> CopyReport {
    let report = replica.report();
    CopyReport {
        shard,
        present: replica.is_present(),
        last: report.durable,
        promised: report.promise,
        followed: report.followed,
        orphans: report.orphans,
        damaged: replica.is_damaged(),
        transfer_batches: replica.transfer_batches(),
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
            copy,
        } => AssignmentRequest::Complete {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::AssignmentRequest::TooFarBehind {
            epoch,
            revision,
            copy,
        } => AssignmentRequest::MarkJoining {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::AssignmentRequest::HandOver { epoch, to } => {
            AssignmentRequest::HandOver { shard, epoch, to }
        }
        effect::AssignmentRequest::AddInSync {
            epoch,
            revision,
            copy,
        } => AssignmentRequest::AddInSync {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::AssignmentRequest::DropInSync {
            epoch,
            revision,
            copy,
        } => AssignmentRequest::DropInSync {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::AssignmentRequest::AddWitness {
            epoch,
            revision,
            copy,
        } => AssignmentRequest::AddWitness {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::AssignmentRequest::DropWitness {
            epoch,
            revision,
            copy,
        } => AssignmentRequest::DropWitness {
            shard,
            epoch,
            revision,
            copy,
        },
    }
}
