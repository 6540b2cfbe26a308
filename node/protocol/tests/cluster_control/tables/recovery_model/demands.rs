//! What has to hold, by what the stores really have and not by what they tell.
//!
//! (a) An acknowledged write is in the primary's log, or on a store that an open cut lists from before it, or its shard is unknown. While a
//!     failover is under way that is put off until its end, also where a person chooses.
//! (b) No copy that lacks an acknowledged write of an in_sync shard can be promoted without a person.
//! (c) No shard with an acknowledged write counts as deleted, unless a person deleted it.
//! (d) No epoch has two primaries, no process' number and no node's id is given twice, nor the ids of a namespace that has left a copy.
//! (e) An ordinary recovery needs no person.
//! (f) A primary that answers with a lease is waited for.
//! (g) A recovery gives no copy to a site that the namespace excludes.

use super::loss::Loss;
use super::store::{Life, Store, index};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// A write that was acknowledged, in a namespace that nobody has deleted since.
#[derive(Clone, Copy)]
pub struct Write {
    pub id: usize,
    pub shard: ShardId,
    /// (a) holds for it: no person gave it up with a store.
    pub is_owed: bool,
    /// (b) holds for it: no person chose a copy that lacks it.
    pub is_firm: bool,
}

#[derive(Default)]
pub struct Truth {
    pub writes: Vec<Write>,
    /// Shards whose failover ends by a person's choice.
    pub chosen: BTreeSet<ShardId>,
    /// The store that began each epoch.
    pub epochs: BTreeMap<(ShardId, Epoch), usize>,
    /// The last tables in which a row had each minimum.
    pub minimums: BTreeMap<(ShardId, u32), TablesVersion>,
    namespaces: BTreeMap<ShardId, NamespaceId>,
    pub processes: BTreeSet<ProcessId>,
    written: usize,
}

impl Truth {
    pub fn next_write(&mut self) -> usize {
        self.written += 1;
        self.written
    }

    pub fn note_minimums(&mut self, tables: &Tables) {
        let version = tables.version();
        for (shard, row) in tables.shards() {
            if let Some(min) = row.min_in_sync {
                self.minimums.insert((*shard, min), version);
            }
        }
    }

    /// A person deleted it. If a recovery knows nothing of that, it comes back with what is left of it (docs/limits.md).
    pub fn forget(&mut self, shard: ShardId) {
        self.writes.retain(|write| write.shard != shard);
        self.epochs.retain(|(of, _), _| *of != shard);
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
        // A primary that is cut off may not know yet that its namespace was deleted, or its store given up.
        if self.tables().shard(shard).is_none() {
            return;
        }
        let is_lost = |copy| self.tables().is_lost(copy);
        let write = Write {
            id,
            shard,
            is_owed: !self.stores[p].copy().is_some_and(is_lost),
            is_firm: is_in_sync,
        };
        self.truth.writes.push(write);
    }

    /// With a store a person gives up what the shard may need it for.
    pub fn give_up(&mut self, lost: CopyId) {
        let mut writes = std::mem::take(&mut self.truth.writes);
        for write in &mut writes {
            let is_elsewhere = self.tables().shard(write.shard).is_some_and(|row| {
                let primary = row.primary.map(ProcessId::copy);
                let primary = primary.filter(|it| *it != lost && row.begun.is_none());
                primary.is_some_and(|it| self.store(it).logs(write)) || self.is_listed(row, write)
            });
            write.is_owed &= is_elsewhere || self.store(lost).position_of(write).is_none();
        }
        self.truth.writes = writes;
    }

    fn is_listed(&self, row: &ShardRow, write: &Write) -> bool {
        row.open_cuts.iter().any(|cut| {
            let mut positions = cut
                .stores
                .iter()
                .map(|it| self.store(*it).position_of(write));
            positions.any(|at| at.is_some_and(|at| at > cut.cut))
        })
    }

    pub fn demand_writes(&mut self) {
        for write in self.truth.writes.clone() {
            let Write { id, shard, .. } = write;
            if self.tables().shard_is_deleted(shard) {
                return self.fail("(c)", format!("shard {shard} with w{id} is deleted"));
            }
            let row = self.tables().shard(shard);
            let Some(row) = row.filter(|row| write.is_owed && row.begun.is_none()) else {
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
                    format!("nothing tells of w{id} of shard {shard}, which {holders:?} have");
                return self.fail("(a)", why);
            }
            if self.tables().version().recovery > 0 {
                (self.reached).insert("only a cut tells of a write after a recovery");
            }
        }
    }

    pub fn demand_of_promotion(&mut self, shard: ShardId) {
        let primary = self.tables().shards()[&shard].primary.unwrap().copy();
        if self.truth.chosen.remove(&shard) {
            self.reached.insert("a person's choice is promoted");
            for write in self.truth.writes.iter_mut().filter(|it| it.shard == shard) {
                write.is_firm &= self.stores[index(primary)].logs(write);
            }
        }
        self.demand_firm_writes(shard, primary);
        self.demand_writes();
    }

    fn demand_firm_writes(&mut self, shard: ShardId, copy: CopyId) {
        let mut writes = self.truth.writes.iter().filter(|it| it.shard == shard);
        if let Some(write) = writes.find(|it| it.is_firm && !self.store(copy).logs(it)) {
            let why = format!(
                "{} leads shard {shard} without w{}",
                self.store(copy),
                write.id
            );
            self.fail("(b)", why);
        }
    }

    /// Those that are or may become primary without a person.
    pub fn may_lead(&self, shard: ShardId) -> Vec<CopyId> {
        let row = self
            .tables()
            .shard(shard)
            .filter(|it| !it.awaits_a_person());
        row.into_iter().flat_map(ShardRow::promotable).collect()
    }

    pub fn lacks(&self, copy: CopyId, write: &Write) -> bool {
        !self.store(copy).logs(write)
    }

    pub fn demand_of_recovery(&mut self, loss: &Loss, report: &RecoveryReport) {
        self.demand_writes();
        for found in &report.shards {
            for copy in self.may_lead(found.shard) {
                self.demand_firm_writes(found.shard, copy);
            }
            self.demand_no_person(loss, found);
            self.demand_leases(loss, found.shard);
            self.demand_sites(loss, found.shard);
        }
    }

    fn demand_no_person(&mut self, loss: &Loss, found: &ShardFound) {
        let shard = found.shard;
        let names: BTreeSet<&str> = self.stores.iter().map(|it| it.name.as_str()).collect();
        let Some(row) = loss
            .last
            .row(shard)
            .filter(|_| names.len() == self.stores.len())
        else {
            return;
        };
        let is_current = |s: &usize| {
            let follows = self.stores[*s].follows.as_ref();
            follows.is_some_and(|it| it.known.version() == loss.last.known.version())
        };
        let has_begun = |copy: CopyId| {
            let replica = self.store(copy).copies.get(&shard);
            loss.answering.contains(&index(copy)) && replica.is_some_and(|it| !it.log.is_empty())
        };
        let can_spare_one = row.min_in_sync != Some(1)
            && row.forcing().is_none()
            && row.candidates().any(has_begun);
        let ordinary = match (self.stores.len(), loss.answering.len()) {
            _ if self.stores.iter().any(|it| it.life == Life::Gone) => return,
            (all, answers) if all == answers => "all stores answer",
            (3, 2) if can_spare_one && loss.answering.iter().all(is_current) => {
                "one of three nodes is missing"
            }
            _ => return,
        };
        self.reached.insert(ordinary);
        if found.action == RecoveryAction::Person {
            self.fail(
                "(e)",
                format!("{ordinary}, and shard {shard} needs a person"),
            );
        }
    }

    fn demand_leases(&mut self, loss: &Loss, shard: ShardId) {
        for s in loss.answering.iter().copied() {
            let own = self.leads(s, shard);
            let Some(own) = own.filter(|row| self.has_lease_of_witnesses(s, shard, row)) else {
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

    fn demand_sites(&mut self, loss: &Loss, shard: ShardId) {
        let row = &self.tables().shards()[&shard];
        let settings = &self.tables().namespace(row.namespace).unwrap().settings;
        let before = loss.remembered.row(shard).or(loss.folder.row(shard));
        let is_new = |copy: &CopyId| {
            !self.store(*copy).copies.contains_key(&shard)
                && !before.is_some_and(|row| row.names(*copy))
        };
        let is_excluded = |copy: &CopyId| !settings.allows_site(self.store(*copy).site);
        let found = row.copies().filter(is_new).find(is_excluded);
        if let Some(copy) = found {
            self.fail("(g)", format!("{} gets shard {shard}", self.store(copy)));
        }
    }

    pub fn demand_new_epoch(&mut self, p: usize, shard: ShardId, epoch: Epoch) {
        if self.truth.epochs.insert((shard, epoch), p).is_some() {
            self.fail(
                "(d)",
                format!("epoch {epoch} of shard {shard} begins twice"),
            );
        }
    }

    pub fn demand_new_process(&mut self, process: ProcessId, is_new_node: bool) {
        let is_taken = is_new_node && self.stores.iter().any(|it| it.node == Some(process.node));
        if is_taken || !self.truth.processes.insert(process) {
            self.fail("(d)", format!("{process} or its node's id is given twice"));
        }
    }

    pub fn demand_new_ids(&mut self, name: &str) {
        let namespace = self.tables().namespace_by_name(name).unwrap();
        let (id, shard) = (namespace.id, namespace.first_shard);
        let held = self.stores.iter().flat_map(|it| &it.copies);
        let mut held = held
            .filter(|(_, it)| it.is_present())
            .map(|(shard, _)| shard);
        if held.any(|old| *old == shard || self.truth.namespaces[old] == id) {
            self.fail(
                "(d)",
                format!("namespace {id} or shard {shard} is given twice"),
            );
        }
        self.truth.namespaces.insert(shard, id);
    }
}
