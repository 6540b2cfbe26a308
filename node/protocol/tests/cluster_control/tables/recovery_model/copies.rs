//! What the copies of a shard do: lead, write, follow, undo, and give their orphans back. Each goes by the row that its process follows.

use super::store::{Replica, index};
use super::world::World;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

impl World {
    /// The row by which that store is primary, with or without a lease.
    pub fn leads(&self, s: usize, shard: ShardId) -> Option<&ShardRow> {
        let store = &self.stores[s];
        let row = store.row(shard)?;
        (row.primary == store.process() && store.promise(shard) <= row.epoch).then_some(row)
    }

    pub fn has_lease_of_witnesses(&self, s: usize, shard: ShardId, row: &ShardRow) -> bool {
        let answers = |copy: &CopyId| self.can_follow(index(*copy), s, shard, row.epoch);
        !row.witnesses.is_empty() && row.witnesses.iter().all(answers)
    }

    fn has_lease_of_managers(&self, shard: ShardId, row: &ShardRow) -> bool {
        let granted = self.tables().shard(shard).filter(|it| it.begun.is_none());
        granted.is_some_and(|it| (it.epoch, it.primary) == (row.epoch, row.primary))
            && row.primary.is_some_and(|it| self.is_heard(it.copy()))
    }

    fn can_follow(&self, f: usize, p: usize, shard: ShardId, epoch: Epoch) -> bool {
        let store = &self.stores[f];
        let is_named = |row: &ShardRow| store.copy().is_some_and(|copy| row.names(copy));
        store.is_cut_off == self.stores[p].is_cut_off
            && store.promise(shard) <= epoch
            && (store.row(shard)).is_some_and(|row| row.epoch == epoch && is_named(row))
    }

    pub fn replica(&mut self, s: usize, shard: ShardId) -> &mut Replica {
        self.stores[s].copies.entry(shard).or_default()
    }

    /// A primary with a lease, which has written the start of its epoch.
    pub fn serve(&mut self, p: usize, shard: ShardId) -> Option<ShardRow> {
        let row = self.leads(p, shard)?;
        if !self.has_lease_of_managers(shard, row) && !self.has_lease_of_witnesses(p, shard, row) {
            return None;
        }
        let row = row.clone();
        let replica = self.replica(p, shard);
        if replica.last().epoch < row.epoch {
            (replica.promise, replica.staging) = (row.epoch, false);
            replica.append(row.epoch, None);
            let start = replica.last();
            self.say_of(p, format_args!("begins shard {shard} at {start}"));
            self.demand_new_epoch(p, shard, row.epoch);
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
        let told = if is_committed { "acknowledges" } else { "logs" };
        self.say_of(p, format_args!("{told} w{write} in shard {shard} at {at}"));
        if is_committed {
            self.acknowledge(write, p, shard, row.is_in_sync());
        }
    }

    /// Each copy that can follow gets the whole log with that chance. Gives whether all of it is committed then.
    pub fn replicate(&mut self, p: usize, shard: ShardId, row: &ShardRow, percent: u64) -> bool {
        let mut equal = vec![p];
        for f in row.copies().skip(1).map(index) {
            if !self.can_follow(f, p, shard, row.epoch) {
                self.follow(f);
            }
            let is_all = self.rng.percent(percent);
            let takes = is_all || self.rng.percent(50);
            if takes && self.can_follow(f, p, shard, row.epoch) {
                self.undo(f, p, shard, row);
                self.catch_up(f, p, shard, is_all);
                equal.extend(is_all.then_some(f));
            }
        }
        let mut members = row.in_sync.iter();
        let is_committed = row.commits() && members.all(|it| equal.contains(&index(*it)));
        if is_committed {
            let replica = self.replica(p, shard);
            (replica.committed, replica.followed) = (replica.log.len(), row.epoch);
        }
        is_committed
    }

    /// An in_sync copy drops what it does not know to be committed, unless a promotion was forced since.
    fn undo(&mut self, f: usize, p: usize, shard: ShardId, row: &ShardRow) {
        let forced = self.stores[f].row(shard).and_then(|row| row.forced);
        let mut replica = std::mem::take(self.replica(f, shard));
        let both = replica.log.iter().zip(&self.stores[p].copies[&shard].log);
        let cut = both.take_while(|(own, primary)| own == primary).count();
        for (at, record) in (cut..).zip(replica.log.split_off(cut)) {
            let is_kept = !row.is_in_sync()
                || at < replica.committed
                || forced.is_some_and(|forced| record.position.epoch < forced);
            if let Some(write) = record.write {
                let does = if is_kept { "keeps" } else { "drops" };
                self.say_of(f, format_args!("undoes and {does} w{write}"));
                replica.orphans.extend(is_kept.then_some(record));
            }
        }
        (replica.base, replica.committed) = (replica.base.min(cut), replica.committed.min(cut));
        (replica.promise, replica.followed) = (row.epoch, row.epoch);
        *self.replica(f, shard) = replica;
    }

    /// Who does not get all gets some records, or begins a full copy.
    fn catch_up(&mut self, f: usize, p: usize, shard: ShardId, is_all: bool) {
        let mut replica = std::mem::take(self.replica(f, shard));
        let primary = &self.stores[p].copies[&shard];
        let (has, lacks) = (replica.log.len(), primary.log.len() - replica.log.len());
        replica.staging |= lacks > 1 && self.rng.percent(15);
        let gets = match (is_all, replica.staging) {
            (true, _) => lacks,
            (false, true) => 0,
            (false, false) => self.rng.below(lacks.max(1) as u64) as usize,
        };
        replica.log.extend(&primary.log[has..has + gets]);
        if is_all && std::mem::take(&mut replica.staging) {
            replica.base = primary.committed;
        }
        let committed = primary.committed.min(replica.log.len());
        replica.committed = replica.committed.max(committed);
        *self.replica(f, shard) = replica;
    }

    /// An orphan is forgotten when the decision on it is with the copy, the primary and every secondary.
    pub fn give_back(&mut self, p: usize, shard: ShardId, row: &ShardRow) {
        for f in row.copies().map(index) {
            let follows = self.can_follow(f, p, shard, row.epoch);
            let replica = self.stores[f].copies.get(&shard);
            let gives =
                |it: &&Replica| follows && it.followed == row.epoch && !it.orphans.is_empty();
            let Some(orphans) = replica.filter(gives).map(|it| it.orphans.clone()) else {
                continue;
            };
            let primary = self.replica(p, shard);
            for write in orphans.iter().filter_map(|it| it.write) {
                if !primary.logs(write) {
                    primary.append(row.epoch, Some(write));
                }
            }
            let is_committed = self.replicate(p, shard, row, 100);
            let has_it = |copy: &CopyId| self.can_follow(index(*copy), p, shard, row.epoch);
            if is_committed && row.secondaries.iter().all(has_it) {
                self.replica(f, shard).orphans.clear();
                self.say_of(
                    f,
                    format_args!("has given back its orphans of shard {shard}"),
                );
                self.reached.insert("an orphan is given back");
            }
        }
    }
}
