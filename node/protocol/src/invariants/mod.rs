//! Checks of the numbered invariants in docs/internals/protocol.md across all replicas, one file per invariant.
//!
//! [`Invariants`] receives every event in the cluster: a batch formed or made durable, a shard's row changed, a replica
//! sealed, a response sent. It keeps a *shadow*, a model of each replica's disk, so an event costs only as much as it
//! touched. The checks only observe. The simulator runs them after every event, and tests may run them on what they
//! wrote. The module needs the feature `invariants`.
//!
//! A batch or record is *formed* when a replica has built it, which is before it is durable. A *branch* is one of the
//! logs that diverged in failovers. A *forced* promotion is one in which the operator chose the replica, and accepted
//! that writes may be lost.

mod i10_consent;
mod i12_position;
mod i13_convergence;
mod i14_most_advanced;
mod i15_expiry;
mod i16_transactions;
mod i17_growth;
mod i1_one_primary;
mod i2_leases;
mod i3_versions;
mod i4_same_log;
mod i5_fold;
mod i6_committed;
mod i7_acknowledged;
mod i7_secondaries;
mod i8_once;
mod i8_refusals;
mod i9_session;

mod branches;
mod counters;
mod reconciled;
mod shadow;

pub use branches::{Branches, RecordCounts};
pub use i2_leases::Holder;
pub use i6_committed::Commit;
pub use i13_convergence::{ShardReports, unconverged};
pub use i16_transactions::TransactionCounts;
pub use i17_growth::Parent;
pub use shadow::ReplicaShadow;

use crate::assignment::InSyncSet;
use crate::object::{Object, Value};
use crate::policy::ConflictPolicy;
use crate::record::Body;
use crate::request::Request;
use crate::shard::ShardReadResponse;
use crate::shard::effect::WriteResponse;
use crate::store::{Batch, StoreChange, Stored};
use crate::transaction::{Certainty, Kind, Layout, TransactionMessage};
use bytes::Bytes;
use i16_transactions::Transactions;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use understudy_proto::failure::Failure;
use understudy_proto::scope::Scope;
use understudy_proto::{
    Epoch, LogPosition, ProcessId, ReplicaId, RequestId, ShardId, SubscriberId,
};

/// A violated invariant, and the observation that shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The invariant's number in docs/internals/protocol.md.
    pub invariant: &'static str,
    pub what: String,
}

impl Violation {
    pub(crate) fn new(invariant: &'static str, what: impl Into<String>) -> Violation {
        let what = what.into();
        Violation { invariant, what }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is broken: {}", self.invariant, self.what)
    }
}

impl std::error::Error for Violation {}

pub type Checked = Result<(), Violation>;

/// The parts of a shard's row in the managers' tables that the checks need.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Row {
    pub epoch: Epoch,
    pub primary: Option<ProcessId>,
    /// The stores that an open cut lists.
    pub cut_stores: BTreeSet<ReplicaId>,
    /// The complete replicas other than the primary.
    pub secondaries: BTreeSet<ReplicaId>,
    /// `None` for a lazy shard.
    pub in_sync: Option<InSyncSet>,
    /// The replicas that have left the in-sync set but can still be promoted.
    pub eligible: BTreeSet<ReplicaId>,
    pub witnesses: BTreeSet<ReplicaId>,
    /// The newest epoch that a forced promotion began.
    pub forced: Option<Epoch>,
}

impl Row {
    /// Returns whether a forced promotion may have orphaned the write that was acknowledged at `position`.
    fn precedes_forced(&self, position: LogPosition) -> bool {
        self.forced.is_some_and(|forced| position.epoch < forced)
    }
}

/// The role of a replica at the moment at which it responds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Serving {
    /// The epoch in which the replica serves as primary.
    pub epoch: Option<Epoch>,
    pub has_lease: bool,
}

/// The numbers of the events that the checks have seen, over all branches.
#[derive(Clone, Copy, Debug)]
pub struct EventCounts {
    pub records: RecordCounts,
    pub acknowledged_writes: u64,
    /// The records that are in orphan logs now.
    pub orphans: u64,
    /// The orphans that were merged into changed objects.
    pub merged_orphans: u64,
    /// The coalesced deltas that replicas have installed.
    pub deltas: u64,
    pub expired_objects: u64,
    /// The updates that took effect with the subscribers' consent.
    pub consented_updates: u64,
    pub declined_updates: u64,
}

/// The state of all checks.
#[derive(Debug, Default)]
pub struct Invariants {
    branches: Branches,
    copies: BTreeMap<(ShardId, ReplicaId), ReplicaShadow>,
    rows: BTreeMap<ShardId, Row>,
    primaries: i1_one_primary::Primaries,
    acknowledged: i7_acknowledged::Acknowledged,
    committed: i6_committed::Committed,
    seals: i14_most_advanced::Seals,
    acknowledgements: i9_session::Acknowledgements,
    reconciled: reconciled::Reconciled,
    never_run: i8_once::NeverRun,
    attempts: i8_refusals::OpenAttempts,
    consents: i10_consent::Consents,
    expiries: i15_expiry::Expiries,
    /// Set if a namespace has transactions across shards.
    transactions: Option<Transactions>,
    deltas: usize,
    merged: usize,
    /// Shards whose namespace was deleted.
    deleted: BTreeSet<ShardId>,
    /// Shards that their children have replaced.
    replaced: BTreeSet<ShardId>,
    descents: BTreeMap<ShardId, i17_growth::Descent>,
    now_us: u64,
}

/// Returns the state of I16, if the shard is in the namespace with transactions across shards.
fn transactions_of(state: &mut Option<Transactions>, shard: ShardId) -> Option<&mut Transactions> {
    state.as_mut().filter(|it| it.has_shard(shard))
}

impl Invariants {
    /// Sets the current time, for drivers that have a clock.
    pub fn set_time(&mut self, now_us: u64) {
        self.now_us = now_us;
    }

    /// Forgets the times to live so far, and sets whether later ones are compared with the real time.
    pub fn measure_lives(&mut self, is_on: bool) {
        self.expiries.lives = is_on.then(BTreeMap::new);
        self.expiries.measured_since_us = self.now_us;
    }

    /// Whether the time to live that gave the object this expiry time has passed in real time.
    pub fn is_life_over(&self, shard: ShardId, key: &Bytes, at_ms: u64) -> bool {
        let end_us = self.expiries.end_of_life_us(shard, key, at_ms);
        end_us.is_some_and(|end_us| end_us <= self.now_us)
    }

    /// Checks a batch that a replica has emitted. Its records exist from now on, even if the batch never becomes
    /// durable.
    pub fn on_formed(&mut self, replica: ReplicaId, batch: &Batch) -> Checked {
        for change in batch.expanded().iter() {
            if let StoreChange::MoveToOrphans { .. } | StoreChange::RemoveRecord { .. } = change {
                self.committed.on_undo_formed(replica, batch.shard);
            }
            if let StoreChange::AppendRecord { record, .. } = change {
                let is_new = self.branches.get(batch.shard, record.position).is_none();
                i3_versions::position_is_used_once(
                    &mut self.branches,
                    batch.shard,
                    replica,
                    record,
                )?;
                self.never_run.check_record(
                    replica,
                    batch.shard,
                    record.position,
                    &self.branches,
                )?;
                if let Some(known) = self.branches.get(batch.shard, record.position) {
                    self.consents.on_formed(batch.shard, &known.record)?;
                    if is_new {
                        self.attempts
                            .on_formed(replica, batch.shard, &known.record)?;
                        let mut received_us = None;
                        if let Some(it) = transactions_of(&mut self.transactions, batch.shard) {
                            it.times.on_formed(&known.record, &self.branches)?;
                            received_us = it.received_us(&known.record);
                        }
                        let times = (self.now_us, received_us);
                        self.expiries
                            .on_formed(&known.record, &self.branches, times)?;
                        let body = &known.record.body;
                        let is_merged = matches!(body, Body::Request(it) if it.merged.is_some());
                        self.merged += usize::from(is_merged);
                    }
                }
            }
        }
        let row = self.rows.get(&batch.shard);
        match row.filter(|_| !self.deleted.contains(&batch.shard)) {
            Some(row) => i7_secondaries::check_trim(replica, batch, row, &self.copies),
            None => Ok(()),
        }
    }

    /// Checks a batch that has become durable. `stored` is the store with the batch applied.
    pub fn on_durable(
        &mut self,
        replica: ReplicaId,
        batch: &Batch,
        stored: &dyn Stored,
    ) -> Checked {
        let shard = batch.shard;
        let shadow = self.copies.entry((shard, replica)).or_default();
        if shadow.still_awaits_adoption(batch) {
            return Ok(());
        }
        let (before, base) = (shadow.position(), shadow.base());
        let promised = shadow
            .meta
            .as_ref()
            .map_or(Epoch::ZERO, |meta| meta.promise);
        let touched = shadow.apply_batch(replica, batch, &mut self.branches, stored)?;
        let trimmed = shadow.base() != base;
        if shadow.position() > before {
            shadow.advanced_us = self.now_us;
        }
        i12_position::check_decrease(replica, shard, before, shadow.position(), &touched)?;
        i5_fold::touched_objects(replica, shard, shadow, &touched, stored)?;
        i8_once::touched_entries(replica, shard, shadow, &touched, stored)?;
        if !touched.keys.is_empty() || touched.installed {
            self.expiries.check_index(replica, shard, shadow)?;
        }
        let is_deleted = self.deleted.contains(&shard);
        for orphan in touched.orphans_gone.iter().filter(|_| !is_deleted) {
            self.reconciled.check_dropped(
                replica,
                shard,
                promised,
                *orphan,
                &self.branches,
                &self.copies,
            )?;
        }
        for position in &touched.undone {
            let row = self.rows.get(&shard);
            self.committed.not_undone(replica, shard, *position, row)?;
        }
        self.deltas += usize::from(touched.by_delta);
        if touched.removed {
            self.check_acknowledged(shard)?;
        }
        // The replicas of a deleted shard are removed one by one, so skip the check.
        let row = self.rows.get(&shard);
        // A stalled secondary that resumes applies old trims, which say nothing about the primary's base.
        let row = row.filter(|row| row.primary.is_some_and(|primary| primary.copy() == replica));
        if let Some(row) = row.filter(|_| trimmed && !self.deleted.contains(&shard)) {
            i7_secondaries::check_base(shard, row, &self.copies, self.now_us)?;
        }
        Ok(())
    }

    /// Checks that a replica submits its orphans to the primary of `epoch` in order.
    pub fn on_submit(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        epoch: Epoch,
        positions: &[LogPosition],
    ) -> Checked {
        let orphans = self
            .copies
            .get(&(shard, replica))
            .map(|shadow| &shadow.orphans);
        self.reconciled
            .in_order(replica, shard, epoch, positions, orphans)
    }

    /// Checks that a replica that was opened after a process start is at its disk's log position.
    pub fn on_opened(&self, replica: ReplicaId, shard: ShardId, durable: LogPosition) -> Checked {
        let shadow = self.copies.get(&(shard, replica));
        let shadow = shadow.filter(|it| !it.awaits_adoption);
        let position = shadow.map_or(LogPosition::ZERO, ReplicaShadow::position);
        i12_position::opened_at_disk_position(replica, shard, position, durable)
    }

    /// Checks a process's report that it serves as primary.
    pub fn on_serving(&mut self, process: ProcessId, shard: ShardId, epoch: Epoch) -> Checked {
        self.primaries.check_primary(process, shard, epoch)
    }

    /// Checks the set of processes that currently hold a lease for the shard.
    pub fn on_holders(&self, shard: ShardId, holders: &[Holder]) -> Checked {
        i2_leases::check_one_holder(shard, holders)?;
        if let Some(holder) = holders.first() {
            self.check_not_replaced(holder.process, shard)?;
        }
        let row = self.rows.get(&shard);
        let primary = row.and_then(|row| Some((row.primary?, row.epoch)));
        i2_leases::holder_is_primary(shard, holders, primary)
    }

    /// Checks a process that currently holds the witness lease, based on responses from the replicas in `required`.
    pub fn on_witnessed(
        &self,
        shard: ShardId,
        process: ProcessId,
        required: &BTreeSet<ReplicaId>,
    ) -> Checked {
        match self.rows.get(&shard) {
            Some(row) => i2_leases::needs_every_witness(shard, process, &row.witnesses, required),
            None => Ok(()),
        }
    }

    /// Checks a response that a process sent as primary.
    pub fn on_served(&self, process: ProcessId, shard: ShardId, serving: Serving) -> Checked {
        i2_leases::served_inside_its_lease(process, shard, serving.epoch, serving.has_lease)?;
        self.check_not_replaced(process, shard)?;
        let position = self.position(process.copy(), shard);
        i3_versions::responding_epoch_has_a_record(process, shard, serving.epoch, position)
    }

    /// Checks the response to a write.
    pub fn on_response(
        &mut self,
        process: ProcessId,
        shard: ShardId,
        request: &Request,
        response: &WriteResponse,
    ) -> Checked {
        let replica = process.copy();
        let shadow = self.copies.entry((shard, replica)).or_default();
        if !response.recorded {
            i8_once::unrecorded_is_the_first(replica, shard, shadow, request, response)?;
            let row = self.rows.entry(shard).or_default();
            return match row.in_sync.is_some() {
                true => self.committed.check_acked(shard, response.pair),
                false => Ok(()),
            };
        }
        i8_once::response_is_the_record(replica, shard, shadow, &self.branches, request, response)?;
        self.acknowledged.add(shard, response.pair, request.id);
        let row = self.rows.entry(shard).or_default();
        if row.in_sync.is_some() {
            self.committed.check_acked(shard, response.pair)?;
        }
        self.acknowledged
            .one_is_kept(shard, response.pair, row, &self.copies, &self.branches)
    }

    /// Records that the replica received an attempt of a write. Do not call this for updates with consent, which each
    /// new primary may complete again.
    pub fn on_attempt(&mut self, replica: ReplicaId, shard: ShardId, request: &Request) {
        self.attempts.on_received(replica, shard, request);
        if let Some(transactions) = transactions_of(&mut self.transactions, shard) {
            transactions.on_received(request, self.now_us);
        }
    }

    /// Checks an error with which the replica, or its node, responded to an attempt of a write.
    pub fn on_failure(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        request: &Request,
        failure: &Failure,
    ) -> Checked {
        self.attempts.on_refused(replica, shard, request, failure)?;
        let Some(row) = self.rows.get(&shard) else {
            return Ok(());
        };
        i8_refusals::final_no_is_true(shard, request, failure, row, &self.copies, &self.branches)
    }

    /// Checks a response's count of the replicas that have the write. `secondaries` are those that the primary knows.
    pub fn on_counted(
        &self,
        shard: ShardId,
        response: &WriteResponse,
        secondaries: &[ReplicaId],
    ) -> Checked {
        match self.rows.get(&shard) {
            Some(row) => i7_secondaries::counted_replicas_have_it(
                shard,
                response,
                secondaries,
                row,
                &self.copies,
            ),
            None => Ok(()),
        }
    }

    /// Checks that the token in a read response is durable on the responding replica.
    pub fn on_read(&self, process: ProcessId, shard: ShardId, token: LogPosition) -> Checked {
        let shadow = self.copies.get(&(shard, process.copy()));
        i5_fold::token_is_reached(process, shard, shadow, token)
    }

    /// Records that a write was acknowledged at `at_us` on the driver's clock.
    pub fn on_acknowledged(&mut self, shard: ShardId, position: LogPosition, at_us: u64) {
        // A bounded read of an old layout must not miss the write either.
        let parent = |it: &ShardId| Some(self.descents.get(it)?.parent);
        for shard in std::iter::successors(Some(shard), parent) {
            self.acknowledgements.add(shard, position, at_us);
        }
    }

    /// Checks the response to a read of `keys`. A bounded-staleness read must include all writes acknowledged up to
    /// `upto_us`, on the clock of [`Invariants::on_acknowledged`].
    pub fn on_fresh_read(
        &self,
        process: ProcessId,
        shard: ShardId,
        keys: &[Bytes],
        response: &ShardReadResponse,
        upto_us: Option<u64>,
    ) -> Checked {
        self.on_read(process, shard, response.token)?;
        let objects: &[Option<Object>] = &response.objects;
        i9_session::matches_log(&self.branches, shard, response.token, keys, objects)?;
        match upto_us {
            None => Ok(()),
            Some(upto_us) => {
                self.acknowledgements
                    .all_are_reached(process, shard, response.token, upto_us)
            }
        }
    }

    /// Checks a read response with `token` against the log positions that its session saw earlier.
    pub fn on_session_read(
        &self,
        shard: ShardId,
        saw: &[LogPosition],
        token: LogPosition,
    ) -> Checked {
        i9_session::includes_session_history(&self.branches, shard, saw, token)
    }

    /// Checks a response that says that the request has not run and never will.
    pub fn on_never_runs(&mut self, shard: ShardId, id: RequestId) -> Checked {
        let row = self.rows.entry(shard).or_default();
        self.never_run.add(shard, id, row, &self.copies)
    }

    /// Checks that a request that a node resends under a new id has not run.
    pub fn on_resent(&self, shard: ShardId, id: RequestId) -> Checked {
        i8_once::check_not_run(shard, id, &self.copies)
    }

    /// Records that a subscriber has stored the update that was opened at `opened`, and that its application accepts
    /// it.
    pub fn on_accepted(&mut self, shard: ShardId, opened: LogPosition, subscriber: SubscriberId) {
        self.consents.on_accepted(shard, opened, subscriber);
    }

    /// Checks the objects that a subscriber exposes as the state of its scope at `at`.
    pub fn on_subscriber_state(
        &self,
        shard: ShardId,
        scope: &Scope,
        at: LogPosition,
        objects: &BTreeMap<Bytes, Vec<(Bytes, Value)>>,
    ) -> Checked {
        self.committed.check_exposed(shard, at)?;
        i10_consent::check_subscriber_state(&self.branches, shard, scope, at, objects)
    }

    /// Returns an update that still waits for consent at `at`, if any.
    pub fn left_open(&self, shard: ShardId, at: LogPosition) -> Option<RequestId> {
        self.consents.left_open(shard, at)
    }

    /// Checks a new commit point of an in_sync shard's primary.
    pub fn on_committed(&mut self, shard: ShardId, commit: &Commit) -> Checked {
        let row = self.rows.get(&shard);
        self.committed
            .add(shard, commit, row, &self.branches, &self.copies)?;
        match transactions_of(&mut self.transactions, shard) {
            Some(it) => it.on_committed(shard, self.committed.path(shard), &self.branches),
            None => Ok(()),
        }
    }

    /// Turns on the check of I16 for a namespace that has had transactions across shards since its creation.
    pub fn set_transactions(&mut self, layout: Layout) {
        self.transactions = Some(Transactions::new(layout));
    }

    /// Returns the present moment in the serial order of that namespace.
    pub fn moment(&self) -> u64 {
        self.transactions.as_ref().map_or(0, Transactions::moment)
    }

    /// Checks a read at a primary that arrived at the [moment](Invariants::moment) `since`. The keys may be in any shards.
    pub fn on_serial_read(
        &mut self,
        shard: ShardId,
        keys: &[Bytes],
        response: &ShardReadResponse,
        since: u64,
    ) -> Checked {
        match transactions_of(&mut self.transactions, shard) {
            Some(it) => it.check_read(shard, keys, &response.objects, since),
            None => Ok(()),
        }
    }

    /// Checks a message to the shard `to`.
    pub fn on_transaction_message(
        &mut self,
        process: ProcessId,
        shard: ShardId,
        serving: Serving,
        to: ShardId,
        message: &TransactionMessage,
    ) -> Checked {
        // These messages stay true whatever a later primary does.
        let needs_no_lease = matches!(
            message.kind,
            Kind::Prepare(_)
                | Kind::Refuse(_)
                | Kind::Ask
                | Kind::Commit(_)
                | Kind::Abort(Certainty::Known)
        );
        if !needs_no_lease {
            let served = self.on_served(process, shard, serving);
            served.map_err(|it| Violation::new("I16", format!("{}: {message:?}", it.what)))?;
        }
        let sender = (shard, serving.epoch.unwrap_or_default());
        match transactions_of(&mut self.transactions, shard) {
            Some(it) => it.check_message(sender, to, message, &self.branches),
            None => Ok(()),
        }
    }

    /// Records that a replica is about to form the record at `position`, and cannot read the previous one from its store.
    pub fn on_previous_unreadable(&mut self, shard: ShardId, position: LogPosition) {
        if let Some(it) = transactions_of(&mut self.transactions, shard) {
            it.times.on_previous_unreadable(shard, position);
        }
    }

    /// Records that the primary of `epoch` has promised a backup to give its later records at least this time.
    pub fn on_clock_raised(&mut self, shard: ShardId, epoch: Epoch, at_least_ms: u64) {
        if let Some(it) = transactions_of(&mut self.transactions, shard) {
            it.times.on_raised(shard, epoch, at_least_ms);
        }
    }

    pub fn transaction_counts(&self) -> TransactionCounts {
        let counts = self.transactions.as_ref().map(|it| it.counts);
        counts.unwrap_or_default()
    }

    /// Checks the response to a read of an in_sync shard. `newest` means that the read level requires the primary's
    /// latest state.
    pub fn on_committed_read(
        &mut self,
        process: ProcessId,
        shard: ShardId,
        newest: bool,
        token: LogPosition,
        objects: &[(Bytes, Option<Object>)],
    ) -> Checked {
        // A follower may still show the records of a lazy epoch that a failover cut off.
        let is_lazy = token > LogPosition::ZERO && !self.acknowledged.was_in_sync(shard, token);
        if is_lazy && !newest {
            return Ok(());
        }
        self.committed
            .check_read(process, shard, newest, token, objects)?;
        match self.rows.get(&shard).filter(|_| newest) {
            Some(row) => self.expiries.check_no_return(shard, row, token, objects),
            None => Ok(()),
        }
    }

    /// Checks a change of the shard's row in the managers' tables.
    pub fn on_row(&mut self, shard: ShardId, row: Row) -> Checked {
        let old = self.rows.get(&shard);
        self.primaries.row_changed(shard, old, &row)?;
        self.reconciled.row_changed(shard, &row);
        i6_committed::promoted_is_in_sync(shard, old, &row)?;
        i7_secondaries::check_new_secondaries(shard, old, &row, &self.copies)?;
        let old_epoch = old.map_or(Epoch::ZERO, |old| old.epoch);
        let promoted = row.primary.map(ProcessId::copy);
        let last = promoted.map_or(LogPosition::ZERO, |replica| self.position(replica, shard));
        if row.forced > Some(old_epoch) {
            self.committed
                .on_forced_promotion(shard, row.epoch, last, &self.branches)?;
            if let Some(it) = transactions_of(&mut self.transactions, shard) {
                it.on_forced_promotion(shard, self.committed.path(shard), &self.branches)?;
            }
        }
        if old.is_some_and(|old| old.in_sync.is_some() != row.in_sync.is_some()) {
            self.committed.extend_to(shard, last, &self.branches)?;
        }
        self.acknowledged.on_row(shard, &row);
        self.check_descent(shard, &row)?;
        self.committed
            .candidates_have_all(shard, &row, &self.copies)?;
        i7_secondaries::check_base(shard, &row, &self.copies, self.now_us)?;
        self.rows.insert(shard, row);
        self.check_acknowledged(shard)
    }

    /// Returns the shard's newest row.
    pub fn row(&self, shard: ShardId) -> Option<&Row> {
        self.rows.get(&shard)
    }

    /// Returns whether the primary lacks an acknowledged write, or does not know that it is committed, and so depends
    /// on another replica for it.
    pub fn primary_lacks_acked(&self, shard: ShardId) -> bool {
        let row = self.rows.get(&shard);
        let Some(primary) = row.and_then(|row| row.primary) else {
            return false;
        };
        let shadow = self.copies.get(&(shard, primary.copy()));
        let newest = self.acknowledged.newest(shard);
        shadow.is_some_and(|shadow| shadow.applied_upto() < newest)
    }

    pub fn on_deleted(&mut self, shard: ShardId) {
        self.deleted.insert(shard);
    }

    /// Checks the state after all nodes shut down cleanly, without faults. `knows_epoch` returns whether a replica has
    /// learned of an epoch.
    pub fn on_all_stopped(
        &self,
        shard: ShardId,
        knows_epoch: impl Fn(ReplicaId, Epoch) -> bool,
    ) -> Checked {
        let newest = self.acknowledged.newest(shard);
        match self.rows.get(&shard).filter(|row| row.in_sync.is_none()) {
            Some(row) => {
                i7_secondaries::all_replicas_have(shard, newest, row, &self.copies, knows_epoch)
            }
            None => Ok(()),
        }
    }

    /// Records that the operator declared the store lost. Writes that exist only there may be lost with it.
    pub fn on_declared_lost(&mut self, replica: ReplicaId) {
        self.acknowledged.mark_lost(replica);
    }

    /// Checks a replica's promise of `epoch`, in which it reported `last` as its log end. `follows` means that the
    /// replica already has an assignment of that epoch or a later one.
    pub fn on_sealed(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        epoch: Epoch,
        last: LogPosition,
        follows: bool,
    ) -> Checked {
        // A replica of a deleted shard is removed even after it has promised.
        if follows || self.deleted.contains(&shard) {
            return Ok(());
        }
        self.seals.add(replica, shard, epoch, last);
        let position = self.position(replica, shard);
        i14_most_advanced::seal_reports_log_end(replica, shard, epoch, position, last)
    }

    /// Checks a promotion. `candidates` are those of the previous row.
    pub fn on_promoted(
        &self,
        shard: ShardId,
        epoch: Epoch,
        promoted: ReplicaId,
        sealed: &BTreeSet<ReplicaId>,
        candidates: &BTreeSet<ReplicaId>,
    ) -> Checked {
        self.seals
            .check_promoted(shard, epoch, promoted, sealed, candidates)
    }

    /// Checks a replica's whole disk against its shadow.
    pub fn check_replica(
        &self,
        replica: ReplicaId,
        shard: ShardId,
        stored: &dyn Stored,
    ) -> Checked {
        let shadow = self.copies.get(&(shard, replica));
        let Some(shadow) = shadow.filter(|it| !it.awaits_adoption) else {
            return Ok(());
        };
        i3_versions::check_log(replica, shard, shadow, stored)?;
        i5_fold::all_objects(replica, shard, shadow, &self.branches, stored)?;
        i8_once::all_entries(replica, shard, shadow, stored)
    }

    /// Checks the bounds of all requests in the replica's log, and the sums of the counters whose keys have
    /// `sum_prefix`. Requests must only ever add to those objects.
    pub fn check_counters(&self, replica: ReplicaId, shard: ShardId, sum_prefix: &[u8]) -> Checked {
        let end = self.position(replica, shard);
        counters::check_counters(&self.branches, shard, end, sum_prefix)
    }

    /// Checks that no acknowledged write of the shard is lost.
    pub fn check_acknowledged(&mut self, shard: ShardId) -> Checked {
        if self.replaced.contains(&shard) {
            // I17 follows the writes into the children.
            return Ok(());
        }
        let row = self.rows.entry(shard).or_default();
        self.acknowledged
            .all_are_kept(shard, row, &self.copies, &self.branches)
    }

    /// Returns the last durable log position of the replica.
    pub fn position(&self, replica: ReplicaId, shard: ShardId) -> LogPosition {
        let shadow = self.copies.get(&(shard, replica));
        shadow.map_or(LogPosition::ZERO, ReplicaShadow::position)
    }

    /// Sets the conflict policy of the shard's namespace, which never changes.
    pub fn set_policy(&mut self, shard: ShardId, policy: ConflictPolicy) {
        self.branches.set_policy(shard, policy);
    }

    pub fn counts(&self) -> EventCounts {
        EventCounts {
            records: self.branches.counts,
            acknowledged_writes: self.acknowledged.count() as u64,
            orphans: self.copies.values().map(|it| it.orphans.len() as u64).sum(),
            merged_orphans: self.merged as u64,
            deltas: self.deltas as u64,
            expired_objects: self.expiries.expired as u64,
            consented_updates: self.consents.applied,
            declined_updates: self.consents.declined,
        }
    }
}
