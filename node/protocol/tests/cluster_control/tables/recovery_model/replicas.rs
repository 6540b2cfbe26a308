//! Models the replicas of a shard: they lead, write, replicate, undo, and resubmit orphans (records that were undone
//! after a failover). Each replica acts on its own process's view of the shard's row, which may be stale.
//!
//! `s`, `p` and `f` are indexes into `World::stores`: any store, the primary and a follower.

use super::store::{Replica, index};
use super::world::World;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

impl World {
    /// Returns the row under which store `s` acts as primary, with or without a lease.
    pub fn leads(&self, s: usize, shard: ShardId) -> Option<&ShardRow> {
        let store = &self.stores[s];
        let row = store.row(shard)?;
        (row.primary == store.process() && store.promise(shard) <= row.epoch).then_some(row)
    }

    pub fn has_witness_lease(&self, s: usize, shard: ShardId, row: &ShardRow) -> bool {
        let answers = |replica: &ReplicaId| self.can_follow(index(*replica), s, shard, row.epoch);
        !row.witnesses.is_empty() && row.witnesses.iter().all(answers)
    }

    fn has_manager_lease(&self, shard: ShardId, row: &ShardRow) -> bool {
        let granted = self.tables().shard(shard).filter(|it| it.begun.is_none());
        granted.is_some_and(|it| (it.epoch, it.primary) == (row.epoch, row.primary))
            && row.primary.is_some_and(|it| self.is_alive(it.copy()))
    }

    fn can_follow(&self, f: usize, p: usize, shard: ShardId, epoch: Epoch) -> bool {
        let store = &self.stores[f];
        let is_named =
            |row: &ShardRow| store.copy().is_some_and(|replica| row.has_replica(replica));
        store.is_partitioned == self.stores[p].is_partitioned
            && store.promise(shard) <= epoch
            && (store.row(shard)).is_some_and(|row| row.epoch == epoch && is_named(row))
    }

    pub fn replica(&mut self, s: usize, shard: ShardId) -> &mut Replica {
        self.stores[s].copies.entry(shard).or_default()
    }

    /// Returns the row if store `p` is a primary with a lease, and appends the epoch-start record if it is missing.
    pub fn serve(&mut self, p: usize, shard: ShardId) -> Option<ShardRow> {
        let row = self.leads(p, shard)?;
        if !self.has_manager_lease(shard, row) && !self.has_witness_lease(p, shard, row) {
            return None;
        }
        let row = row.clone();
        let replica = self.replica(p, shard);
        if replica.last().epoch < row.epoch {
            (replica.promise, replica.staging) = (row.epoch, false);
            replica.append(row.epoch, None);
            let start = replica.last();
            self.trace_store(p, format_args!("begins shard {shard} at {start}"));
            self.check_new_epoch(p, shard, row.epoch);
        }
        Some(row)
    }

    pub fn write(&mut self, p: usize, shard: ShardId) {
        let Some(row) = self.serve(p, shard) else {
            return;
        };
        let write = self.truth.next_write();
        self.replica(p, shard).append(row.epoch, Some(write));
        let chances = if row.is_in_sync() { [85, 100] } else { [0, 80] };
        let percent = self.pick(&chances).unwrap();
        let is_committed = self.replicate(p, shard, &row, percent);
        let at = self.replica(p, shard).last();
        let verb = if is_committed { "acknowledges" } else { "logs" };
        self.trace_store(p, format_args!("{verb} w{write} in shard {shard} at {at}"));
        if is_committed {
            self.acknowledge(write, p, shard, row.is_in_sync());
        }
    }

    /// Sends each reachable follower the entire log with a chance of `percent`, and otherwise a part or nothing.
    /// Returns whether the entire log is then committed.
    pub fn replicate(&mut self, p: usize, shard: ShardId, row: &ShardRow, percent: u64) -> bool {
        let mut caught_up = vec![p];
        for f in row.copies().skip(1).map(index) {
            if !self.can_follow(f, p, shard, row.epoch) {
                self.follow(f);
            }
            let gets_all = self.rng.percent(percent);
            let takes = gets_all || self.rng.percent(50);
            if takes && self.can_follow(f, p, shard, row.epoch) {
                self.undo(f, p, shard, row);
                self.catch_up(f, p, shard, gets_all);
                caught_up.extend(gets_all.then_some(f));
            }
        }
        let mut members = row.in_sync.iter();
        let is_committed = row.can_commit() && members.all(|it| caught_up.contains(&index(*it)));
        if is_committed {
            let replica = self.replica(p, shard);
            (replica.committed, replica.followed) = (replica.log.len(), row.epoch);
        }
        is_committed
    }

    /// Truncates the follower's log at the divergence point, and keeps the undone writes as orphans. An `in_sync`
    /// replica drops those that it does not know to be committed, unless a promotion was forced since.
    fn undo(&mut self, f: usize, p: usize, shard: ShardId, row: &ShardRow) {
        let forced = self.stores[f].row(shard).and_then(|row| row.forced);
        let mut replica = std::mem::take(self.replica(f, shard));
        let both = replica.log.iter().zip(&self.stores[p].copies[&shard].log);
        let common_len = both.take_while(|(own, primary)| own == primary).count();
        for (at, record) in (common_len..).zip(replica.log.split_off(common_len)) {
            let is_kept = !row.is_in_sync()
                || at < replica.committed
                || forced.is_some_and(|forced| record.position.epoch < forced);
            if let Some(write) = record.write {
                let verb = if is_kept { "keeps" } else { "drops" };
                self.trace_store(f, format_args!("undoes and {verb} w{write}"));
                replica.orphans.extend(is_kept.then_some(record));
            }
        }
        (replica.base, replica.committed) = (
            replica.base.min(common_len),
            replica.committed.min(common_len),
        );
        (replica.promise, replica.followed) = (row.epoch, row.epoch);
        *self.replica(f, shard) = replica;
    }

    /// Copies the missing records. Without `gets_all`, the follower gets only some of them, or starts a snapshot.
    fn catch_up(&mut self, f: usize, p: usize, shard: ShardId, gets_all: bool) {
        let mut replica = std::mem::take(self.replica(f, shard));
        let primary = &self.stores[p].copies[&shard];
        let (own_len, missing) = (replica.log.len(), primary.log.len() - replica.log.len());
        replica.staging |= missing > 1 && self.rng.percent(15);
        let count = match (gets_all, replica.staging) {
            (true, _) => missing,
            (false, true) => 0,
            (false, false) => self.rng.below(missing.max(1) as u64) as usize,
        };
        replica.log.extend(&primary.log[own_len..own_len + count]);
        if gets_all && std::mem::take(&mut replica.staging) {
            replica.base = primary.committed;
        }
        let committed = primary.committed.min(replica.log.len());
        replica.committed = replica.committed.max(committed);
        *self.replica(f, shard) = replica;
    }

    /// Resubmits orphans to the primary. A replica forgets an orphan once the decision on it has reached that replica,
    /// the primary and every secondary.
    pub fn resubmit_orphans(&mut self, p: usize, shard: ShardId, row: &ShardRow) {
        for f in row.copies().map(index) {
            let follows = self.can_follow(f, p, shard, row.epoch);
            let replica = self.stores[f].copies.get(&shard);
            let resubmits =
                |it: &&Replica| follows && it.followed == row.epoch && !it.orphans.is_empty();
            let Some(orphans) = replica.filter(resubmits).map(|it| it.orphans.clone()) else {
                continue;
            };
            let primary = self.replica(p, shard);
            for write in orphans.iter().filter_map(|it| it.write) {
                if !primary.logs(write) {
                    primary.append(row.epoch, Some(write));
                }
            }
            let is_committed = self.replicate(p, shard, row, 100);
            let is_reached = |copy: &ReplicaId| self.can_follow(index(*copy), p, shard, row.epoch);
            if is_committed && row.secondaries.iter().all(is_reached) {
                self.replica(f, shard).orphans.clear();
                self.trace_store(
                    f,
                    format_args!("has given back its orphans of shard {shard}"),
                );
                self.reached.insert("an orphan is given back");
            }
        }
    }
}
