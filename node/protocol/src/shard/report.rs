//! What a replica reports to its driver between two steps.

use super::local::LogView;
use super::primary::Primary;
use super::replica::Replica;
use super::role::Role;
use super::subscriber_call::DistributionReport;
use crate::assignment::Assignment;
use crate::dedup::DedupEntry;
use crate::record::expiry::{ClientState, ShardState, client_state_id, shard_state_id};
use crate::shard::effect::{ClientSession, Context, ReadAnswer, ReadLevel, Report};
use crate::store::{Meta, StoreError};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::failure::Failure;
use understudy_proto::{CopyId, Epoch, LogPosition, NodeId, RequestId, Revision};

impl Replica {
    /// Reads what is visible here: lazy what is durable, in_sync what is committed. The caller checks the lease again before it
    /// answers a `Primary` read.
    pub fn read(
        &self,
        context: &Context<'_>,
        keys: &[Bytes],
        level: ReadLevel,
    ) -> Result<ReadAnswer, Failure> {
        match level {
            ReadLevel::Primary => self.check_primary(context)?,
            ReadLevel::Any => self.check_readable()?,
        }
        let as_primary = level == ReadLevel::Primary;
        self.local
            .read_objects(context, keys, as_primary, self.age(context))
    }

    /// Whether this process may answer as primary right now.
    pub fn check_primary(&self, context: &Context<'_>) -> Result<(), Failure> {
        self.role.check_primary(&self.local, context)
    }

    /// Whether this copy has contents to read at all.
    pub fn check_readable(&self) -> Result<(), Failure> {
        self.role.check_readable(&self.local)
    }

    /// Whether this copy has contents, though perhaps none that anybody may read.
    pub fn check_contents(&self) -> Result<(), Failure> {
        self.role.check_contents(&self.local)
    }

    /// How old the copy is at most; `None`: that is not known.
    pub fn age(&self, context: &Context<'_>) -> Option<Duration> {
        self.role.read_view(&self.local, context).age(context.now)
    }

    /// Reads that wait at this copy.
    pub fn reads_waiting(&self) -> usize {
        self.reads.len()
    }

    /// Where the live log is.
    pub fn log_view(&self) -> LogView {
        self.local.log_view()
    }

    pub fn report(&self) -> Report {
        let local = &self.local;
        Report {
            promise: local.promised(),
            position: local.position(),
            durable: local.durable(),
            checksum: local.checksum(),
            orphans: local.orphans_to_report(),
            complete: local.is_whole() && !local.is_broken(),
            followed: local.followed(),
            serving: self.role.serving(),
            applied: local.visible(),
            committed: local.committed().unwrap_or(local.visible()),
        }
    }

    pub fn assignment(&self) -> Option<&Assignment> {
        self.local.assignment()
    }

    pub fn meta(&self) -> &Meta {
        self.local.meta()
    }

    /// Whether there is a copy at all: a row names it or waits for it, or it holds what the managers may let it delete. The
    /// promise alone is none.
    pub fn is_present(&self) -> bool {
        self.local.is_present()
    }

    /// Whether its shard was deleted, the disk has nothing of it any more, and nobody waits for it.
    pub fn is_gone(&self) -> bool {
        let is_deleted = self.assignment().is_some_and(|row| row.is_of_nobody());
        is_deleted && !self.is_present() && self.local.is_at_rest() && self.next_tick().is_none()
    }

    /// Whether a full copy has to take the place of its contents.
    pub fn is_damaged(&self) -> bool {
        self.local.is_damaged()
    }

    /// The number of the last durable batch while the copy stages a full copy or a delta, or undoes records. Otherwise zero.
    pub fn transfer_batches(&self) -> u64 {
        let undoes = matches!(&self.role, Role::Secondary(secondary) if secondary.is_undoing());
        match undoes || self.local.is_staging() {
            true => self.local.persisted(),
            false => 0,
        }
    }

    /// Whether it is to be opened again: it was left alone for long enough, and nothing of it is on its way to the disk.
    pub fn may_open_again(&self, now: Instant) -> bool {
        self.local.may_open_again(now)
    }

    /// in_sync: up to where everything is committed, as this copy knows.
    pub fn committed(&self) -> Option<LogPosition> {
        self.local.committed()
    }

    // ---- requests

    /// The durable dedup entry of a request in this copy; in_sync only of what is committed.
    pub fn durable_dedup(
        &self,
        context: &Context<'_>,
        id: RequestId,
    ) -> Result<Option<DedupEntry>, StoreError> {
        let found = self.local.dedup(context, id)?;
        Ok(found
            .filter(|(batch, entry)| self.local.is_settled(*batch, entry.pair))
            .map(|(_, entry)| entry))
    }

    /// Whether a request without an entry may have run and been forgotten: its number is at or below the floor, or its
    /// client's session ended. By the newest records, durable or not: the entries that these remove are gone already.
    pub fn is_forgotten(&self, context: &Context<'_>, id: RequestId) -> Result<bool, StoreError> {
        let state = self.local.dedup(context, client_state_id(id.client))?;
        let below = state.is_some_and(|(_, entry)| id.sequence <= ClientState::of(&entry).floor);
        // With an older table of sessions than the shard forgot by it cannot be told.
        let shard = self.local.dedup(context, shard_state_id())?;
        let needed = shard.map_or(Revision::ZERO, |(_, entry)| ShardState::of(&entry).sessions);
        let ended = || context.clients.session(id.client) == ClientSession::Ended;
        // A shard that forgot by no session has the entries of all that ended.
        let by_session =
            needed > Revision::ZERO && (context.clients.revision() < needed || ended());
        Ok(below || by_session)
    }

    // ---- as primary

    fn as_primary(&self) -> Option<&Primary> {
        match &self.role {
            Role::Primary(primary) => Some(primary),
            Role::Idle | Role::Secondary(_) => None,
        }
    }

    /// The epoch in which this process is named as primary and acts as such: what it wants a lease for.
    pub fn claim(&self) -> Option<Epoch> {
        self.as_primary().map(|primary| primary.epoch())
    }

    /// Whether a secondary that may still get it lacks something that is logged at this primary.
    pub fn is_ahead_of_copies(&self, now: Instant) -> bool {
        self.as_primary()
            .is_some_and(|primary| primary.is_ahead_of_copies(&self.local, now))
    }

    /// Who subscribes and what waits for consent, as this primary knows it; `None`: it is none.
    pub fn distribution(&self, now: Instant) -> Option<DistributionReport> {
        self.as_primary().map(|primary| primary.distribution(now))
    }

    /// How many deltas are being made here.
    pub fn delta_scans(&self) -> usize {
        self.as_primary().map_or(0, |primary| primary.delta_scans())
    }

    /// The nodes to which records from the store are under way, in the order of their ids.
    pub fn fed_from_store(&self) -> impl Iterator<Item = NodeId> {
        let primary = self.as_primary().into_iter();
        primary.flat_map(|primary| primary.fed_from_store())
    }

    /// Whether the lease from the witnesses holds, for the epoch in which this process is primary.
    pub fn has_witnesses(&self, now: Instant) -> bool {
        self.as_primary()
            .is_some_and(|primary| primary.has_witnesses(&self.local, now))
    }

    /// The primary asked to let its last witness go and waits for the row that says so.
    pub fn gave_up_witnesses(&self) -> bool {
        self.as_primary()
            .is_some_and(|primary| primary.gave_up_witnesses())
    }

    /// Whose answers the lease from the witnesses needs: those of the newest row, and those that this primary asked to add.
    pub fn demanded_witnesses(&self) -> BTreeSet<CopyId> {
        self.as_primary()
            .map(|primary| primary.demanded_witnesses(&self.local))
            .unwrap_or_default()
    }
}
