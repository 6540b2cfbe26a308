//! The read-only queries that a driver can make on a replica between two steps.

use super::local::LogView;
use super::primary::{
    HeldLog, Lag, Load, Primary, TransactionReport, Witnesses, deletion_time, is_due,
};
use super::replica::Replica;
use super::role::Role;
use super::subscriber_call::DistributionReport;
use crate::assignment::Assignment;
use crate::control::message::SplitReport;
use crate::dedup::DedupEntry;
use crate::fence::is_fenced;
use crate::record::expiry::{ClientState, ShardState, client_state_id, shard_state_id};
use crate::shard::effect::{ClientSession, Context, ReadLevel, Report, ShardReadResponse};
use crate::store::{Meta, StoreError};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{Epoch, LogPosition, NodeId, ReplicaId, RequestId, Revision};

impl Replica {
    /// Reads the visible objects: the durable state of a `lazy` shard, or the committed state of an `in_sync` shard.
    /// For a `Primary` read, the caller must check the lease again before it responds.
    pub fn read(
        &self,
        context: &Context<'_>,
        keys: &[Bytes],
        level: ReadLevel,
    ) -> Result<ShardReadResponse, Failure> {
        match level {
            ReadLevel::Primary => self.check_primary(context)?,
            ReadLevel::Any => self.check_readable()?,
        }
        let as_primary = level == ReadLevel::Primary;
        if as_primary && self.must_defer_read(context, keys) {
            let why = "a transaction across shards has locked a key; retry";
            return Err(Failure::no(Reason::Starting, why));
        }
        let age = (!as_primary).then(|| self.age(context)).flatten();
        self.local.read_objects(context, keys, as_primary, age)
    }

    /// Whether this is a primary whose read of these keys must wait for a transaction across shards, or involves other
    /// shards. No keys stand for a scan. `read` refuses such a read, and the driver repeats it with `Freshness::Unexpired`.
    #[inline]
    pub fn must_defer_read(&self, context: &Context<'_>, keys: &[Bytes]) -> bool {
        self.as_primary()
            .is_some_and(|primary| primary.must_defer_read(&self.local, context, keys))
    }

    /// Whether the result of a `Primary` read has an object whose time to live is over. The driver then discards the
    /// result, and reads again with `Freshness::Unexpired`.
    pub fn has_due_object(&self, context: &Context<'_>, response: &ShardReadResponse) -> bool {
        let objects = response.objects.iter().flatten();
        let first = objects
            .filter_map(|it| Some((it.expires_at_ms()?, it)))
            .min_by_key(|(at_ms, _)| *at_ms);
        first.is_some_and(|(_, object)| {
            deletion_time(&self.local, context).is_some_and(|time| is_due(object, time))
        })
    }

    /// Checks that this process may respond as primary right now.
    pub fn check_primary(&self, context: &Context<'_>) -> Result<(), Failure> {
        self.role().check_primary(&self.local, context)
    }

    /// Checks that this replica has contents that may be read.
    pub fn check_readable(&self) -> Result<(), Failure> {
        self.role().check_readable(&self.local)
    }

    /// Checks that this replica exists and is not broken. Unlike `check_readable`, this does not require that it can
    /// serve reads yet.
    pub fn check_contents(&self) -> Result<(), Failure> {
        self.role().check_contents(&self.local)
    }

    /// Returns an upper bound on the replica's staleness, or `None` if unknown.
    pub fn age(&self, context: &Context<'_>) -> Option<Duration> {
        self.role().read_view(&self.local, context).age(context.now)
    }

    /// Returns the bounds of the log in use, ignoring any snapshot or delta that is being received.
    pub fn log_view(&self) -> LogView {
        self.local.log_view()
    }

    /// Returns the replica's status. `followed` is the newest epoch in which its log was known to be a prefix of the
    /// primary's.
    pub fn report(&self) -> Report {
        let local = &self.local;
        Report {
            promise: local.promised(),
            position: local.position(),
            durable: local.durable(),
            checksum: local.checksum(),
            orphans: local.orphans_to_report(),
            complete: local.has_full_contents() && !local.is_broken(),
            followed: local.followed(),
            serving: self.role().serving(),
            applied: local.visible(),
            committed: local.committed().unwrap_or(local.visible()),
        }
    }

    /// Returns the positions after which and up to which the log has orphans that are not undone yet.
    pub fn cut_off_tail(&self) -> Option<(LogPosition, LogPosition)> {
        self.local.cut_off_tail()
    }

    pub fn assignment(&self) -> Option<&Assignment> {
        self.local.try_assignment()
    }

    pub fn meta(&self) -> &Meta {
        self.local.meta()
    }

    /// Whether the replica exists: the assignment lists it or waits for its orphans, or it holds data that only the
    /// managers may release for deletion, or it is damaged. A promise alone does not count.
    pub fn is_present(&self) -> bool {
        self.local.is_present()
    }

    /// Whether the driver can drop this replica: its shard was deleted, nothing of it remains on disk, and no work is
    /// pending.
    pub fn is_gone(&self) -> bool {
        let is_deleted = self
            .assignment()
            .is_some_and(|assignment| assignment.is_deleted());
        is_deleted && !self.is_present() && self.local.is_flushed() && self.next_tick().is_none()
    }

    /// Whether the replica's contents must be replaced by a snapshot.
    pub fn is_damaged(&self) -> bool {
        self.local.is_damaged()
    }

    /// Returns a counter that shows the leader progress while the replica's log does not grow: while it receives a
    /// snapshot or a delta, or undoes records. The counter is the number of the last durable batch, and zero at other
    /// times.
    pub fn transfer_batches(&self) -> u64 {
        let undoes = matches!(self.role(), Role::Secondary(secondary) if secondary.is_undoing());
        match undoes || self.local.is_staging() {
            true => self.local.persisted(),
            false => 0,
        }
    }

    /// Returns the state of the copy into the shard's children, if this process has begun one.
    pub fn split_report(&self) -> Option<SplitReport> {
        self.local.split_report()
    }

    /// Whether a failed replica can be reopened: its backoff has elapsed, and all its batches are durable.
    pub fn may_reopen(&self, now: Instant) -> bool {
        self.local.may_reopen(now)
    }

    /// Returns the commit point as this replica knows it, or `None` for a `lazy` shard.
    pub fn committed(&self) -> Option<LogPosition> {
        self.local.committed()
    }

    // ---- requests

    /// Returns a request's dedup entry with its current fate, if the entry is durable and, in an `in_sync` shard, committed.
    pub fn durable_dedup(
        &self,
        context: &Context<'_>,
        id: RequestId,
    ) -> Result<Option<DedupEntry>, StoreError> {
        let entry = self.local.dedup(context, id)?;
        let Some((_, entry)) =
            entry.filter(|(batch, entry)| self.local.is_settled(*batch, entry.position))
        else {
            return Ok(None);
        };
        let fate = self.local.fate(context, id, &entry)?;
        Ok(Some(DedupEntry { fate, ..entry }))
    }

    /// Whether the request is an unfinished transaction across shards, or has a record that is not settled yet.
    pub fn is_in_progress(&self, context: &Context<'_>, id: RequestId) -> Result<bool, StoreError> {
        let is_unsettled = |(batch, entry): (u64, DedupEntry)| {
            !self.local.is_settled(batch, entry.position) && !is_fenced(&entry)
        };
        Ok(self
            .as_primary()
            .is_some_and(|it| it.transactions().has_request(id))
            || self.local.dedup(context, id)?.is_some_and(is_unsettled))
    }

    /// Whether a request without a dedup entry may have run and then expired: its sequence number is at or below the
    /// client's floor, or the client's session has ended. This includes expiry records that are not durable yet,
    /// because their entries are already gone. An idempotency key leaves no trace when it expires, and then counts as new.
    pub fn may_have_expired(
        &self,
        context: &Context<'_>,
        id: RequestId,
    ) -> Result<bool, StoreError> {
        if id.client.is_keyed() {
            return super::primary::has_lost_keys(&self.local, context);
        }
        let lost = self.local.lost_outcomes(context)?;
        if lost.is_some_and(|it| it.may_include_session(id.client)) {
            return Ok(true);
        }
        let state = self.local.dedup(context, client_state_id(id.client))?;
        let below_floor =
            state.is_some_and(|(_, entry)| id.sequence <= ClientState::from_entry(&entry).floor);
        // `expired_at` (stored as `sessions`) is the revision of the managers' session table that the shard last used
        // to expire sessions. If this node only has an older revision, it cannot tell whether the session has ended.
        let shard = self.local.dedup(context, shard_state_id())?;
        let expired_at = shard.map_or(Revision::ZERO, |(_, entry)| {
            ShardState::from_entry(&entry).sessions
        });
        let ended = || context.clients.session(id.client) == ClientSession::Ended;
        // A shard that has never expired a session still has the entries of all ended sessions.
        let by_session =
            expired_at > Revision::ZERO && (context.clients.revision() < expired_at || ended());
        Ok(below_floor || by_session)
    }

    // ---- as primary

    fn as_primary(&self) -> Option<&Primary> {
        match self.role() {
            Role::Primary(primary) => Some(primary),
            Role::Idle | Role::Secondary(_) => None,
        }
    }

    fn witnesses(&self) -> Option<&Witnesses> {
        Some(&self.as_primary()?.authority().witnesses)
    }

    /// Returns the epoch in which this process acts as primary, and for which it needs a lease.
    pub fn primary_epoch(&self) -> Option<Epoch> {
        self.as_primary().map(|primary| primary.epoch())
    }

    /// Whether this is a primary, and a secondary that is still making progress lacks records of its log.
    pub fn is_ahead_of_replicas(&self, now: Instant) -> bool {
        let tracker = self.as_primary().map(|it| it.followers().tracker());
        tracker.is_some_and(|it| it.has_lagging_candidate(&self.local, now))
    }

    /// Returns the lag of the slowest secondary, or `None` if there is no lag or this is not the primary.
    pub fn lag(&self) -> Option<Lag> {
        self.as_primary()?.lag(&self.local)
    }

    pub fn held_log(&self) -> HeldLog {
        self.as_primary()
            .map(|it| it.followers().held_log())
            .unwrap_or_default()
    }

    /// Returns the subscribers and the updates that wait for consent, or `None` if this is not the primary.
    pub fn distribution(&self, now: Instant) -> Option<DistributionReport> {
        self.as_primary().map(|primary| primary.distribution(now))
    }

    /// Returns the transactions across shards that are in progress. Only a primary has any.
    pub fn transactions(&self, context: &Context<'_>) -> TransactionReport {
        let primary = self.as_primary();
        let report = primary.map(|primary| primary.transactions().report(&self.local, context));
        report.unwrap_or_default()
    }

    /// Returns the replica's use of the limits that a driver's primaries share.
    pub fn load(&self) -> Load {
        let load = self.as_primary().map(|primary| primary.load());
        load.unwrap_or_default()
    }

    /// Visits the nodes that have catch-up records, read from the store, in flight.
    pub fn for_each_catch_up(&self, visit: impl FnMut(NodeId)) {
        if let Some(primary) = self.as_primary() {
            primary.followers().streams.catch_up_nodes().for_each(visit);
        }
    }

    /// Whether this is a primary with a valid lease from its witnesses.
    pub fn has_witness_lease(&self, now: Instant) -> bool {
        self.witnesses()
            .is_some_and(|it| it.has_lease(self.local.assignment(), now))
    }

    /// Whether the primary has requested the removal of its last witness, and waits for the resulting assignment.
    pub fn is_witness_lease_relinquished(&self) -> bool {
        self.witnesses().is_some_and(Witnesses::is_relinquished)
    }

    /// Returns the replicas whose responses the witness lease requires: the current witnesses, and those being added.
    pub fn required_witnesses(&self) -> BTreeSet<ReplicaId> {
        self.witnesses()
            .map(|it| it.required(self.local.assignment()))
            .unwrap_or_default()
    }
}
