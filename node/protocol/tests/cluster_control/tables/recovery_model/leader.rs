//! Models how the control leader picks the next change of a shard's row. The conditions are those of `control/plan.rs`,
//! `grant.rs` and `promotion.rs`, without time.

use super::store::{Replica, Store, index};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// The leader's assessment of a replica's store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Availability {
    Up,
    Down,
    Gone,
    Unwanted,
}

/// The inputs of one planning step for a shard.
struct ShardView {
    shard: ShardId,
    row: ShardRow,
    settings: NamespaceSettings,
    /// Whether nodes that are down have been down for long enough to be replaced.
    replaces_down: bool,
}

impl World {
    /// Applies at most `changes` changes to each shard's row.
    pub fn lead(&mut self, changes: u64) {
        self.process_heartbeats();
        let replaces_down = self.rng.percent(60);
        for shard in self.shards() {
            for _ in 0..changes {
                let row = self.tables().shards()[&shard].clone();
                let namespace = self.tables().namespace(row.namespace);
                let settings = namespace.unwrap().settings.clone();
                let view = ShardView {
                    shard,
                    row,
                    settings,
                    replaces_down,
                };
                if self.broken.is_some() || self.step(&view).is_none() {
                    break;
                }
            }
        }
    }

    /// Applies the next change. Returns `None` if there is nothing to do.
    fn step(&mut self, view: &ShardView) -> Option<()> {
        let ShardView { shard, row, .. } = view;
        let op = match row.primary {
            None => self.place(view),
            Some(_) if row.begun.is_some() => self.fail_over(view),
            Some(primary) => self
                .begin_failover(view, primary)
                .or_else(|| self.plan(view, primary)),
        }?;
        // For these changes the primary acts first. It waits for a replica's acks before it requests the replica's
        // addition, and drops its lease before it releases the last witness.
        let is_primary_ahead = matches!(
            op,
            RowOp::AddInSync { .. } | RowOp::AddWitness { .. } | RowOp::DropLastWitness { .. }
        );
        let is_promotion = matches!(op, RowOp::Promote { .. });
        self.change(*shard, op);
        if is_primary_ahead {
            self.follow(index(row.primary?.copy()));
        }
        if is_promotion {
            self.check_promotion(*shard);
        }
        Some(())
    }

    fn place(&mut self, view: &ShardView) -> Option<RowOp> {
        let mut usable = self.usable(view);
        let mut chosen = Vec::from_iter(self.newcomer(view));
        usable.retain(|replica| !chosen.contains(replica));
        while chosen.len() < view.settings.copies as usize
            && let Some(replica) = self.pick(&usable)
        {
            usable.retain(|it| *it != replica);
            chosen.push(replica);
        }
        let (first, secondaries) = chosen.split_first()?;
        Some(RowOp::Place {
            primary: self.store(*first).process()?,
            secondaries: secondaries.to_vec(),
        })
    }

    fn begin_failover(&self, view: &ShardView, primary: ProcessId) -> Option<RowOp> {
        let ShardView { shard, row, .. } = view;
        let alive = row
            .complete_replicas()
            .filter(|replica| self.is_alive(*replica));
        let promised = alive
            .map(|replica| self.store(replica).promise(*shard))
            .max();
        let promised = promised.unwrap_or_default();
        let old = primary.copy();
        let stays = self.is_eligible(old) && self.store(old).process() == Some(primary);
        let is_wanted = |replica: &ReplicaId| self.availability(view, *replica) == Availability::Up;
        let preferred = row
            .candidates()
            .find(is_wanted)
            .filter(|_| !is_wanted(&old));
        let newcomer = self.newcomer(view).filter(|replica| *replica != old);
        let preferred = preferred.or(row.candidates().find(|replica| Some(*replica) == newcomer));
        let epoch = promised.max(row.epoch.next());
        let begins = !stays || promised > row.epoch || preferred.is_some();
        begins.then_some(RowOp::BeginFailover { epoch, preferred })
    }

    fn fail_over(&mut self, view: &ShardView) -> Option<RowOp> {
        let ShardView { shard, row, .. } = view;
        let (
            PendingFailover {
                epoch, preferred, ..
            },
            old,
        ) = (row.begun?, row.primary?);
        let forced = row.forcing();
        let is_gone =
            |replica| self.tables().process_of(replica).is_none() || self.tables().is_lost(replica);
        if forced.is_some_and(|it| is_gone(it.copy)) && !row.is_in_sync() {
            let epoch = epoch.next();
            return Some(RowOp::BeginFailover { epoch, preferred });
        }
        if !row
            .complete_replicas()
            .any(|replica| self.is_eligible(replica))
            && let Some(replica) = self
                .unassigned(view)
                .into_iter()
                .find(|it| self.is_eligible(*it))
        {
            let leaving = true;
            return Some(RowOp::AddJoining {
                copy: replica,
                leaving,
            });
        }
        let promised = match self.seal(view, epoch) {
            Ok(promised) => promised,
            Err(epoch) => return Some(RowOp::BeginFailover { epoch, preferred }),
        };
        let leases_end = promised.contains(&old.copy())
            || self.tables().has_ended(old)
            || row.primary_is_stopped()
            || row.witnesses.is_empty()
            || !row.witnesses.is_disjoint(&promised);
        let eligible = promised
            .iter()
            .filter(|replica| self.is_eligible(**replica));
        let living = eligible.map(|replica| (*replica, &self.store(*replica).copies[shard]));
        let intact = living.filter(|(_, it)| it.is_intact() && it.last().epoch < epoch);
        let intact: BTreeMap<ReplicaId, LogPosition> =
            intact.map(|(c, it)| (c, it.last())).collect();
        let mut sealed: BTreeSet<ReplicaId> = row.promotable().collect();
        sealed.retain(|replica| intact.contains_key(replica));
        let rank = |replica: &&ReplicaId| (intact[*replica], Some(**replica) == preferred);
        let best = *sealed.iter().max_by_key(rank)?;
        let last = intact[&best];
        if !leases_end || forced.is_some_and(|it| last < it.least) {
            return None;
        }
        if forced.is_some() {
            sealed.extend(
                row.complete_replicas()
                    .filter(|replica| intact.contains_key(replica)),
            );
        }
        Some(RowOp::Promote {
            epoch,
            promoted: self.store(best).process()?,
            last,
            sealed,
            caught_up: Default::default(),
        })
    }

    /// Returns the replicas that promised in time, or `Err` with a higher promise. A store needs no current tables to
    /// be sealed, but it needs an open replica.
    fn seal(&mut self, view: &ShardView, epoch: Epoch) -> Result<BTreeSet<ReplicaId>, Epoch> {
        let ShardView { shard, row, .. } = view;
        let mut targets: BTreeSet<ReplicaId> = row.candidates().chain(row.promotable()).collect();
        targets.extend(
            row.primary
                .map(ProcessId::copy)
                .iter()
                .chain(&row.witnesses),
        );
        targets.extend(row.complete_replicas().filter(|_| row.forcing().is_some()));
        let mut promised = BTreeSet::new();
        for copy in targets {
            if !self.is_alive(copy) || self.rng.percent(8) {
                continue;
            }
            if !self.store(copy).copies.contains_key(shard) {
                self.follow(index(copy));
            }
            let replica = self.replica(index(copy), *shard);
            if replica.promise > epoch {
                return Err(replica.promise);
            }
            replica.promise = epoch;
            promised.insert(copy);
        }
        Ok(promised)
    }

    /// Picks the next change for a shard whose primary sends heartbeats.
    fn plan(&mut self, view: &ShardView, primary: ProcessId) -> Option<RowOp> {
        let (shard, p) = (view.shard, index(primary.copy()));
        self.follow(p);
        let row = self.serve(p, shard)?;
        self.replicate(p, shard, &row, 85);
        if self.rng.percent(50) {
            self.resubmit_orphans(p, shard, &row);
        }
        self.delete_unassigned(view);
        let mut ops = self.primary_requests(view, p);
        ops.extend(self.clean_up(view));
        ops.extend(self.fill(view));
        ops.extend(self.shed(view));
        Some(match self.pick(&ops)? {
            RowOp::Remove { copy: replica } if row.is_last_witness(replica) => {
                RowOp::DropLastWitness {
                    epoch: row.epoch,
                    copy: replica,
                }
            }
            RowOp::Remove { copy: replica } if row.witnesses.contains(&replica) => {
                RowOp::DropWitness { copy: replica }
            }
            op => op,
        })
    }

    fn primary_requests(&self, view: &ShardView, p: usize) -> Vec<RowOp> {
        let (ShardView { shard, row, .. }, epoch) = (view, view.row.epoch);
        let end = self.stores[p].copies[shard].last();
        let mut ops = Vec::new();
        for copy in row.copies().skip(1) {
            let store = self.store(copy);
            let is_silent = store.process().is_none() || store.is_partitioned;
            let replica = store.copies.get(shard).filter(|_| self.is_eligible(copy));
            let has_all = replica.is_some_and(|it| it.followed == epoch && it.last() == end);
            let is_member = row.in_sync.contains(&copy);
            ops.extend(match (has_all, row.is_secondary(copy)) {
                (true, false) if !row.leaving.contains(&copy) => {
                    Some(RowOp::Complete { epoch, copy })
                }
                (true, true) if row.is_in_sync() && !is_member => {
                    Some(RowOp::AddInSync { epoch, copy })
                }
                (true, true) if !row.witnesses.contains(&copy) => {
                    Some(RowOp::AddWitness { epoch, copy })
                }
                _ if is_silent && is_member => Some(RowOp::DropInSync { epoch, copy }),
                _ if is_silent && row.is_last_witness(copy) => {
                    Some(RowOp::DropLastWitness { epoch, copy })
                }
                _ if is_silent && row.witnesses.contains(&copy) => {
                    Some(RowOp::DropWitness { copy })
                }
                _ => None,
            });
        }
        ops
    }

    /// Returns the cleanup changes: old replicas rejoin in order to leave, open cuts close, and lost stores are
    /// removed.
    fn clean_up(&self, view: &ShardView) -> Vec<RowOp> {
        let (row, leaving) = (&view.row, true);
        let mut ops = Vec::new();
        for replica in self.unassigned(view) {
            if self.is_eligible(replica) && !self.has_resubmitted_all(view, replica) {
                ops.push(RowOp::AddJoining {
                    copy: replica,
                    leaving,
                });
            }
        }
        for cut in &row.open_cuts {
            for replica in cut.stores.iter().copied() {
                let report = self
                    .report(view, replica)
                    .filter(|it| it.orphans.is_empty());
                if let Some(report) = report.filter(|it| it.followed >= cut.new_epoch) {
                    let followed = report.followed.min(row.epoch);
                    ops.push(RowOp::CloseCuts {
                        copy: replica,
                        followed,
                    });
                }
            }
        }
        for replica in row.copies().skip(1) {
            let has_left =
                row.leaving.contains(&replica) && self.has_resubmitted_all(view, replica);
            let is_gone = row.joining.contains(&replica)
                && self.availability(view, replica) == Availability::Gone;
            if has_left || is_gone || self.tables().is_lost(replica) {
                ops.push(RowOp::Remove { copy: replica });
            }
        }
        ops
    }

    /// Adds a joining replica on the newly joined store, or elsewhere if the shard has too few replicas.
    fn fill(&mut self, view: &ShardView) -> Option<RowOp> {
        let row = &view.row;
        if let Some(replica) = self
            .newcomer(view)
            .filter(|replica| !row.has_replica(*replica))
        {
            let leaving = false;
            return Some(RowOp::AddJoining {
                copy: replica,
                leaving,
            });
        }
        let counts = |replica: &ReplicaId| {
            let availability = self.availability(view, *replica);
            !row.leaving.contains(replica)
                && matches!(availability, Availability::Up | Availability::Down)
        };
        if row.copies().filter(counts).count() >= view.settings.copies as usize {
            return None;
        }
        let mut free = self.usable(view);
        free.retain(|replica| !row.has_replica(*replica) || row.leaving.contains(replica));
        let (replica, leaving) = (self.pick(&free)?, false);
        Some(RowOp::AddJoining {
            copy: replica,
            leaving,
        })
    }

    /// Removes a surplus replica or marks it as leaving, once enough other replicas are up.
    fn shed(&mut self, view: &ShardView) -> Option<RowOp> {
        let (row, target) = (&view.row, view.settings.copies as usize);
        let has_state =
            |availability, replica: &ReplicaId| self.availability(view, *replica) == availability;
        let counts = |replica: &ReplicaId| !row.is_in_sync() || row.in_sync.contains(replica);
        let up_count = row.complete_replicas().filter(counts);
        let up_count = up_count
            .filter(|replica| has_state(Availability::Up, replica))
            .count();
        if up_count < target {
            return None;
        }
        let secondaries_with = |availability| -> Vec<ReplicaId> {
            let secondaries = row.secondaries.iter().copied();
            secondaries
                .filter(|replica| has_state(availability, replica))
                .collect()
        };
        if let Some(&replica) = secondaries_with(Availability::Gone).first() {
            return Some(RowOp::Remove { copy: replica });
        }
        let mut spare = secondaries_with(Availability::Unwanted);
        spare.extend(row.joining.difference(&row.leaving));
        if spare.is_empty() && up_count > target {
            spare = secondaries_with(Availability::Up);
        }
        spare.retain(|replica| Some(*replica) != self.newcomer(view));
        let replica = self.pick(&spare)?;
        Some(RowOp::MarkLeaving { copy: replica })
    }

    /// Deletes unassigned replicas. A node deletes a replica only on the basis of tables that it follows, and keeps its
    /// promise.
    fn delete_unassigned(&mut self, view: &ShardView) {
        let full = view.row.complete_replicas();
        let full = full.filter(|copy| self.availability(view, *copy) != Availability::Gone);
        if full.count() < view.settings.copies as usize {
            return;
        }
        for copy in self.unassigned(view) {
            if self.has_resubmitted_all(view, copy) && self.rng.percent(60) {
                let (s, shard) = (index(copy), view.shard);
                self.follow(s);
                let replica = self.replica(s, shard);
                *replica = Replica {
                    promise: replica.promise,
                    ..Replica::default()
                };
                self.trace_store(s, format_args!("deletes its copy of shard {shard}"));
            }
        }
    }

    fn report(&self, view: &ShardView, copy: ReplicaId) -> Option<&Replica> {
        let replica = self.store(copy).copies.get(&view.shard);
        replica.filter(|_| self.is_alive(copy))
    }

    fn has_resubmitted_all(&self, view: &ShardView, replica: ReplicaId) -> bool {
        let has_followed = |it: &Replica| it.orphans.is_empty() && it.followed == view.row.epoch;
        self.report(view, replica).is_some_and(has_followed) && !view.row.is_in_open_cut(replica)
    }

    /// Returns the replicas on live stores that the row does not name. A store that an open cut lists always opens a
    /// replica.
    fn unassigned(&self, view: &ShardView) -> Vec<ReplicaId> {
        let stores = self.stores.iter().filter_map(Store::copy);
        let is_open = |replica: &ReplicaId| {
            let is_listed = view.row.is_in_open_cut(*replica) && self.is_alive(*replica);
            is_listed || self.report(view, *replica).is_some_and(Replica::is_present)
        };
        let others = stores.filter(|replica| !view.row.has_replica(*replica));
        others.filter(is_open).collect()
    }

    fn newcomer(&self, view: &ShardView) -> Option<ReplicaId> {
        self.newcomer
            .filter(|replica| self.availability(view, *replica) == Availability::Up)
    }

    /// Returns the stores on which a new replica may be placed.
    fn usable(&self, view: &ShardView) -> Vec<ReplicaId> {
        let stores = self.tables().nodes().map(NodeRow::copy);
        let is_usable = |replica: &ReplicaId| self.availability(view, *replica) == Availability::Up;
        stores.filter(is_usable).collect()
    }

    fn availability(&self, view: &ShardView, replica: ReplicaId) -> Availability {
        let node = self.tables().node(replica.node).unwrap();
        let is_away = !self.is_alive(replica);
        let is_gone = node.store != replica.store || node.state == NodeState::Removed;
        if is_gone || self.tables().is_lost(replica) || (is_away && view.replaces_down) {
            Availability::Gone
        } else if node.drain || !view.settings.allows_site(&node.site) {
            Availability::Unwanted
        } else if is_away {
            Availability::Down
        } else {
            Availability::Up
        }
    }
}
