//! The invariants of the model. The checks use the stores' actual contents, not their reports. An open cut lists the
//! stores that may still have orphans from a failover.
//!
//! **If every store responds, a recovery loses no acknowledged write.**
//!
//! - (a) An acknowledged write is in the primary's log, or on a store that is listed by an open cut before the write, or
//!   its shard is reported as unknown. During a failover, even a forced one, the check waits until the failover ends.
//! - (b) No replica that lacks an acknowledged write of an `in_sync` shard can be promoted without the operator.
//!
//! **Otherwise it is a forced promotion of every shard.** (b) holds without exception, and (a) with those in `limits`.
//!
//! - (e) If a store is missing, no shard keeps its epoch, and `in_sync` shards wait for the operator. If all stores
//!   respond, none was replaced and no shard waited before, no shard waits.
//!
//! **A recovery deletes nothing and runs no request twice.**
//!
//! - (c) No shard with an acknowledged write counts as deleted, unless the operator deleted it. The clock by which
//!   objects expire does not pass the real time.
//! - (h) No client is accepted whose dedup entries a store has deleted (`sessions`).
//!
//! **The protocol's own invariants survive.**
//!
//! - (d) No epoch has two primaries. No incarnation, node id, namespace id or shard id is reused.
//! - (f) The recovered tables wait for the lease of a primary that responds and still has one.
//! - (g) A recovery sends no shard to a site that the namespace excludes.

use super::loss::Loss;
use super::store::{Store, index};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// An acknowledged write in a namespace that has not been deleted since.
#[derive(Clone, Copy)]
pub struct Write {
    pub id: usize,
    pub shard: ShardId,
    /// Whether (a) applies: the operator has not given up the write by declaring a store lost.
    pub must_survive: bool,
    /// Whether (b) applies: the operator has not chosen a replica that lacks the write.
    pub must_be_on_primary: bool,
}

/// The ground truth that the invariants are checked against.
#[derive(Default)]
pub struct Truth {
    pub writes: Vec<Write>,
    /// Shards whose failover ends with a promotion that the operator forced.
    pub chosen: BTreeSet<ShardId>,
    /// The store that began each epoch.
    pub epochs: BTreeMap<(ShardId, Epoch), usize>,
    namespaces: BTreeMap<ShardId, NamespaceId>,
    pub processes: BTreeSet<ProcessId>,
    write_count: usize,
}

impl Truth {
    pub fn next_write(&mut self) -> usize {
        self.write_count += 1;
        self.write_count
    }

    /// Forgets a shard that the operator deleted. A recovery that does not know of the deletion brings back whatever
    /// remains of the shard.
    pub fn forget(&mut self, shard: ShardId) {
        self.writes.retain(|write| write.shard != shard);
        self.epochs.retain(|(id, _), _| *id != shard);
    }
}

impl Store {
    fn logs(&self, write: &Write) -> bool {
        let replica = self.copies.get(&write.shard);
        replica.is_some_and(|it| it.logs(write.id))
    }

    pub fn position_of(&self, write: &Write) -> Option<LogPosition> {
        self.copies.get(&write.shard)?.position_of(write.id)
    }
}

impl World {
    pub fn acknowledge(&mut self, id: usize, p: usize, shard: ShardId, is_in_sync: bool) {
        // A partitioned primary may not know yet that its namespace was deleted, or that its store was declared lost.
        if self.tables().shard(shard).is_none() {
            return;
        }
        let is_lost = |replica| self.tables().is_lost(replica);
        let write = Write {
            id,
            shard,
            must_survive: !self.stores[p].copy().is_some_and(is_lost),
            must_be_on_primary: is_in_sync,
        };
        self.truth.writes.push(write);
    }

    /// Exempts from (a) the writes for which the shard may need the store that the operator declared lost.
    pub fn on_store_lost(&mut self, lost: ReplicaId) {
        let mut writes = std::mem::take(&mut self.truth.writes);
        for write in &mut writes {
            let is_elsewhere = self.tables().shard(write.shard).is_some_and(|row| {
                let primary = row.primary.map(ProcessId::copy);
                let primary = primary.filter(|it| *it != lost && row.begun.is_none());
                primary.is_some_and(|it| self.store(it).logs(write)) || self.is_listed(row, write)
            });
            write.must_survive &= is_elsewhere || self.store(lost).position_of(write).is_none();
        }
        self.truth.writes = writes;
    }

    /// Returns whether an open cut before the write lists a store that has the write.
    fn is_listed(&self, row: &ShardRow, write: &Write) -> bool {
        row.open_cuts.iter().any(|cut| {
            let mut positions = cut
                .stores
                .iter()
                .map(|it| self.store(*it).position_of(write));
            positions.any(|at| at.is_some_and(|at| at > cut.cut))
        })
    }

    pub fn check_writes(&mut self) {
        for write in self.truth.writes.clone() {
            let Write { id, shard, .. } = write;
            if self.tables().shard_is_deleted(shard) {
                return self.fail("(c)", format!("shard {shard} with w{id} is deleted"));
            }
            let row = self.tables().shard(shard);
            let Some(row) = row.filter(|row| write.must_survive && row.begun.is_none()) else {
                continue;
            };
            if (row.primary).is_some_and(|it| self.store(it.copy()).logs(&write)) {
                continue;
            }
            if !self.is_listed(row, &write) {
                let holders = self
                    .stores
                    .iter()
                    .filter(|it| it.position_of(&write).is_some());
                let holders: Vec<String> = holders.map(Store::to_string).collect();
                let why =
                    format!("no open cut covers w{id} of shard {shard}, which is on {holders:?}");
                return self.fail("(a)", why);
            }
            if self.tables().version().recovery > 0 {
                (self.reached).insert("only a cut tells of a write after a recovery");
            }
        }
    }

    pub fn check_promotion(&mut self, shard: ShardId) {
        let primary = self.tables().shards()[&shard].primary.unwrap().copy();
        if self.truth.chosen.remove(&shard) {
            self.reached.insert("a person's choice is promoted");
            for write in self.truth.writes.iter_mut().filter(|it| it.shard == shard) {
                write.must_be_on_primary &= self.stores[index(primary)].logs(write);
            }
        }
        self.check_has_in_sync_writes(shard, primary);
        self.check_writes();
    }

    fn check_has_in_sync_writes(&mut self, shard: ShardId, replica: ReplicaId) {
        let mut writes = self.truth.writes.iter().filter(|it| it.shard == shard);
        if let Some(write) =
            writes.find(|it| it.must_be_on_primary && !self.store(replica).logs(it))
        {
            let why = format!(
                "{} leads shard {shard} without w{}",
                self.store(replica),
                write.id
            );
            self.fail("(b)", why);
        }
    }

    /// Returns the replicas that are primary, or may become primary without the operator.
    fn possible_primaries(&self, shard: ShardId) -> Vec<ReplicaId> {
        let row = self
            .tables()
            .shard(shard)
            .filter(|it| !it.awaits_operator());
        row.into_iter().flat_map(ShardRow::promotable).collect()
    }

    pub fn check_recovery(&mut self, loss: &Loss, report: &RecoveryReport) {
        self.check_writes();
        self.check_sessions();
        for found in &report.shards {
            for replica in self.possible_primaries(found.shard) {
                self.check_has_in_sync_writes(found.shard, replica);
            }
            self.check_action(loss, found);
            self.check_leases(loss, found.shard);
            self.check_sites(loss, found.shard);
        }
    }

    fn check_action(&mut self, loss: &Loss, found: &ShardFound) {
        let (shard, action) = (found.shard, found.action);
        let row = &self.tables().shards()[&shard];
        let names: BTreeSet<&str> = self.stores.iter().map(|it| it.name.as_str()).collect();
        let mut stores = self.stores.iter().filter_map(Store::copy);
        let is_missing = |replica| !loss.answers(replica) && loss.last.names(replica);
        let mut old_rows = loss.remembered.known.shards.iter();
        let is_undecided = old_rows.any(|(_, row)| row.awaits_operator());
        let (situation, is_right) = if is_undecided || stores.any(is_missing) {
            let is_forced = row.begun.is_some() && row.awaits_operator() == row.is_in_sync();
            ("a store is missing", is_forced || row.primary.is_none())
        } else if [names.len(), loss.answering.len()] == [self.stores.len(); 2] {
            (
                "all stores answer",
                action != RecoveryAction::OperatorChoice,
            )
        } else {
            return;
        };
        self.reached.insert(situation);
        if !is_right {
            self.fail(
                "(e)",
                format!("{situation}, and shard {shard} gets {action:?}"),
            );
        }
    }

    fn check_leases(&mut self, loss: &Loss, shard: ShardId) {
        for s in loss.answering.iter().copied() {
            let own = self.leads(s, shard);
            let Some(own) = own.filter(|row| self.has_witness_lease(s, shard, row)) else {
                continue;
            };
            let row = &self.tables().shards()[&shard];
            let is_awaited = row.primary == own.primary
                && !row.primary.is_some_and(|it| self.tables().has_ended(it))
                && !row.witnesses.is_empty()
                && row.witnesses.is_subset(&own.witnesses);
            if !is_awaited {
                let why = format!("{} still has a lease for shard {shard}", self.stores[s]);
                self.fail("(f)", why);
            }
        }
    }

    fn check_sites(&mut self, loss: &Loss, shard: ShardId) {
        let row = &self.tables().shards()[&shard];
        let settings = &self.tables().namespace(row.namespace).unwrap().settings;
        let old_row = loss.remembered.row(shard);
        let is_new = |replica: &ReplicaId| {
            !self.store(*replica).copies.contains_key(&shard)
                && !old_row
                    .is_some_and(|row| row.has_replica(*replica) || row.is_in_open_cut(*replica))
        };
        let is_excluded = |replica: &ReplicaId| !settings.allows_site(self.store(*replica).site);
        let listed = row.open_cuts.iter().flat_map(|cut| &cut.stores).copied();
        let misplaced = row.copies().chain(listed).filter(is_new).find(is_excluded);
        if let Some(replica) = misplaced {
            self.fail("(g)", format!("{} gets shard {shard}", self.store(replica)));
        }
    }

    pub fn check_new_epoch(&mut self, p: usize, shard: ShardId, epoch: Epoch) {
        if self.truth.epochs.insert((shard, epoch), p).is_some() {
            self.fail(
                "(d)",
                format!("epoch {epoch} of shard {shard} begins twice"),
            );
        }
    }

    pub fn check_new_process(&mut self, process: ProcessId, is_new_node: bool) {
        let is_taken = is_new_node && self.stores.iter().any(|it| it.node == Some(process.node));
        if is_taken || !self.truth.processes.insert(process) {
            self.fail("(d)", format!("{process} or its node's id is given twice"));
        }
    }

    pub fn check_new_ids(&mut self, name: &str) {
        let namespace = self.tables().namespace_by_name(name).unwrap();
        let (id, shard) = (namespace.id, namespace.first_shard);
        if (self.truth.namespaces.iter()).any(|old| *old.0 == shard || *old.1 == id) {
            self.fail(
                "(d)",
                format!("namespace {id} or shard {shard} is given twice"),
            );
        }
        self.truth.namespaces.insert(shard, id);
    }
}
