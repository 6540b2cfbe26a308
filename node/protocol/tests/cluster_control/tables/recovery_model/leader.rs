//! The leader's next change of a row, by the conditions of `control/plan.rs`, `grant.rs` and `promotion.rs`, but without time.

use super::store::{Replica, Store, index};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Here,
    Away,
    Gone,
    Unwanted,
}

/// One look at a shard.
struct Look {
    shard: ShardId,
    row: ShardRow,
    settings: NamespaceSettings,
    /// Nodes that are down have been so for long.
    gives_up: bool,
}

impl World {
    /// At most so many changes of each row.
    pub fn lead(&mut self, changes: u64) {
        self.hear();
        let gives_up = self.rng.percent(60);
        for shard in self.shards() {
            for _ in 0..changes {
                let row = self.tables().shards()[&shard].clone();
                let namespace = self.tables().namespace(row.namespace);
                let settings = namespace.unwrap().settings.clone();
                let look = Look {
                    shard,
                    row,
                    settings,
                    gives_up,
                };
                if self.broken.is_some() || self.step(&look).is_none() {
                    break;
                }
            }
        }
    }

    /// `None`: there is nothing to do.
    fn step(&mut self, look: &Look) -> Option<()> {
        let Look { shard, row, .. } = look;
        let op = match row.primary {
            None => self.place(look),
            Some(_) if row.begun.is_some() => self.fail_over(look),
            Some(primary) => self
                .begin(look, primary)
                .or_else(|| self.plan(look, primary)),
        }?;
        // A primary demands the answers of a copy before it asks for its entry, and gives up a lease before it lets the last witness go.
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
            self.demand_of_promotion(*shard);
        }
        Some(())
    }

    fn place(&mut self, look: &Look) -> Option<RowOp> {
        let mut usable = self.usable(look);
        let mut chosen = Vec::from_iter(self.newcomer(look));
        usable.retain(|copy| !chosen.contains(copy));
        while chosen.len() < look.settings.copies as usize
            && let Some(copy) = self.pick(&usable)
        {
            usable.retain(|it| *it != copy);
            chosen.push(copy);
        }
        let (first, secondaries) = chosen.split_first()?;
        Some(RowOp::Place {
            primary: self.store(*first).process()?,
            secondaries: secondaries.to_vec(),
        })
    }

    fn begin(&self, look: &Look, primary: ProcessId) -> Option<RowOp> {
        let Look { shard, row, .. } = look;
        let heard = row.full_copies().filter(|copy| self.is_heard(*copy));
        let promised = heard.map(|copy| self.store(copy).promise(*shard)).max();
        let promised = promised.unwrap_or_default();
        let old = primary.copy();
        let stays = self.is_here(old) && self.store(old).process() == Some(primary);
        let is_wanted = |copy: &CopyId| self.standing(look, *copy) == Standing::Here;
        let preferred = row
            .candidates()
            .find(is_wanted)
            .filter(|_| !is_wanted(&old));
        let newcomer = self.newcomer(look).filter(|copy| *copy != old);
        let preferred = preferred.or(row.candidates().find(|copy| Some(*copy) == newcomer));
        let epoch = promised.max(row.epoch.next());
        let begins = !stays || promised > row.epoch || preferred.is_some();
        begins.then_some(RowOp::BeginFailover { epoch, preferred })
    }

    fn fail_over(&mut self, look: &Look) -> Option<RowOp> {
        let Look { shard, row, .. } = look;
        let (
            Begun {
                epoch, preferred, ..
            },
            old,
        ) = (row.begun?, row.primary?);
        let forced = row.forcing();
        let is_gone =
            |copy| self.tables().process_of(copy).is_none() || self.tables().is_lost(copy);
        if forced.is_some_and(|it| is_gone(it.copy)) && !row.is_in_sync() {
            let epoch = epoch.next();
            return Some(RowOp::BeginFailover { epoch, preferred });
        }
        if !row.full_copies().any(|copy| self.is_here(copy))
            && let Some(copy) = self.strays(look).into_iter().find(|it| self.is_here(*it))
        {
            let leaving = true;
            return Some(RowOp::AddJoining { copy, leaving });
        }
        let promised = match self.seal(look, epoch) {
            Ok(promised) => promised,
            Err(epoch) => return Some(RowOp::BeginFailover { epoch, preferred }),
        };
        let leases_end = promised.contains(&old.copy())
            || self.tables().has_ended(old)
            || row.primary_is_stopped()
            || row.witnesses.is_empty()
            || !row.witnesses.is_disjoint(&promised);
        let living = promised.iter().filter(|copy| self.is_here(**copy));
        let living = living.map(|copy| (*copy, &self.store(*copy).copies[shard]));
        let whole = living.filter(|(_, it)| it.is_whole() && it.last().epoch < epoch);
        let whole: BTreeMap<CopyId, LogPosition> = whole.map(|(c, it)| (c, it.last())).collect();
        let mut sealed: BTreeSet<CopyId> = row.promotable().collect();
        sealed.retain(|copy| whole.contains_key(copy));
        let rank = |copy: &&CopyId| (whole[*copy], Some(**copy) == preferred);
        let best = *sealed.iter().max_by_key(rank)?;
        let last = whole[&best];
        if !leases_end || forced.is_some_and(|it| last < it.least) {
            return None;
        }
        if forced.is_some() {
            sealed.extend(row.full_copies().filter(|copy| whole.contains_key(copy)));
        }
        Some(RowOp::Promote {
            epoch,
            promoted: self.store(best).process()?,
            last,
            sealed,
        })
    }

    /// Gives who has promised in time, or a higher promise. A seal needs no tables, but it needs a copy.
    fn seal(&mut self, look: &Look, epoch: Epoch) -> Result<BTreeSet<CopyId>, Epoch> {
        let Look { shard, row, .. } = look;
        let mut asked: BTreeSet<CopyId> = row.candidates().chain(row.promotable()).collect();
        asked.extend(
            row.primary
                .map(ProcessId::copy)
                .iter()
                .chain(&row.witnesses),
        );
        asked.extend(row.full_copies().filter(|_| row.forcing().is_some()));
        let mut promised = BTreeSet::new();
        for copy in asked {
            if !self.is_heard(copy) || self.rng.percent(8) {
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

    /// Beside a primary that is heard.
    fn plan(&mut self, look: &Look, primary: ProcessId) -> Option<RowOp> {
        let (shard, p) = (look.shard, index(primary.copy()));
        self.follow(p);
        let row = self.serve(p, shard)?;
        self.replicate(p, shard, &row, 85);
        if self.rng.percent(50) {
            self.give_back(p, shard, &row);
        }
        self.let_strays_go(look);
        let mut ops = self.asked_by_primary(look, p);
        ops.extend(self.tidy(look));
        ops.extend(self.fill(look));
        ops.extend(self.shed(look));
        Some(match self.pick(&ops)? {
            RowOp::Remove { copy } if row.is_bound(copy) => RowOp::DropLastWitness {
                epoch: row.epoch,
                copy,
            },
            RowOp::Remove { copy } if row.witnesses.contains(&copy) => RowOp::DropWitness { copy },
            op => op,
        })
    }

    fn asked_by_primary(&self, look: &Look, p: usize) -> Vec<RowOp> {
        let (Look { shard, row, .. }, epoch) = (look, look.row.epoch);
        let end = self.stores[p].copies[shard].last();
        let mut ops = Vec::new();
        for copy in row.copies().skip(1) {
            let store = self.store(copy);
            let is_silent = store.process().is_none() || store.is_cut_off;
            let replica = store.copies.get(shard).filter(|_| self.is_here(copy));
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
                _ if is_silent && row.is_bound(copy) => {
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

    /// Old copies follow and leave, cuts close, and lost stores go.
    fn tidy(&self, look: &Look) -> Vec<RowOp> {
        let (row, leaving) = (&look.row, true);
        let mut ops = Vec::new();
        for copy in self.strays(look) {
            if self.is_here(copy) && !self.has_given_all(look, copy) {
                ops.push(RowOp::AddJoining { copy, leaving });
            }
        }
        for cut in &row.open_cuts {
            for copy in cut.stores.iter().copied() {
                let report = self.report(look, copy).filter(|it| it.orphans.is_empty());
                if let Some(report) = report.filter(|it| it.followed >= cut.new_epoch) {
                    let followed = report.followed.min(row.epoch);
                    ops.push(RowOp::CloseCuts { copy, followed });
                }
            }
        }
        for copy in row.copies().skip(1) {
            let has_left = row.leaving.contains(&copy) && self.has_given_all(look, copy);
            let is_gone =
                row.joining.contains(&copy) && self.standing(look, copy) == Standing::Gone;
            if has_left || is_gone || self.tables().is_lost(copy) {
                ops.push(RowOp::Remove { copy });
            }
        }
        ops
    }

    fn fill(&mut self, look: &Look) -> Option<RowOp> {
        let row = &look.row;
        if let Some(copy) = self.newcomer(look).filter(|copy| !row.names(*copy)) {
            let leaving = false;
            return Some(RowOp::AddJoining { copy, leaving });
        }
        let counts = |copy: &CopyId| {
            let standing = self.standing(look, *copy);
            !row.leaving.contains(copy) && matches!(standing, Standing::Here | Standing::Away)
        };
        if row.copies().filter(counts).count() >= look.settings.copies as usize {
            return None;
        }
        let mut free = self.usable(look);
        free.retain(|copy| !row.names(*copy) || row.leaving.contains(copy));
        let (copy, leaving) = (self.pick(&free)?, false);
        Some(RowOp::AddJoining { copy, leaving })
    }

    fn shed(&mut self, look: &Look) -> Option<RowOp> {
        let (row, wanted) = (&look.row, look.settings.copies as usize);
        let is = |standing, copy: &CopyId| self.standing(look, *copy) == standing;
        let counts = |copy: &CopyId| !row.is_in_sync() || row.in_sync.contains(copy);
        let here = row.full_copies().filter(counts);
        let here = here.filter(|copy| is(Standing::Here, copy)).count();
        if here < wanted {
            return None;
        }
        let those = |standing| -> Vec<CopyId> {
            let secondaries = row.secondaries.iter().copied();
            secondaries.filter(|copy| is(standing, copy)).collect()
        };
        if let Some(&copy) = those(Standing::Gone).first() {
            return Some(RowOp::Remove { copy });
        }
        let mut spare = those(Standing::Unwanted);
        spare.extend(row.joining.difference(&row.leaving));
        if spare.is_empty() && here > wanted {
            spare = those(Standing::Here);
        }
        spare.retain(|copy| Some(*copy) != self.newcomer(look));
        let copy = self.pick(&spare)?;
        Some(RowOp::MarkLeaving { copy })
    }

    /// A node deletes a copy only by tables that it follows. Its promise stays.
    fn let_strays_go(&mut self, look: &Look) {
        let full = look.row.full_copies();
        let full = full.filter(|copy| self.standing(look, *copy) != Standing::Gone);
        if full.count() < look.settings.copies as usize {
            return;
        }
        for copy in self.strays(look) {
            if self.has_given_all(look, copy) && self.rng.percent(60) {
                let (s, shard) = (index(copy), look.shard);
                self.follow(s);
                let replica = self.replica(s, shard);
                *replica = Replica {
                    promise: replica.promise,
                    ..Replica::default()
                };
                self.say_of(s, format_args!("deletes its copy of shard {shard}"));
            }
        }
    }

    fn report(&self, look: &Look, copy: CopyId) -> Option<&Replica> {
        let replica = self.store(copy).copies.get(&look.shard);
        replica.filter(|_| self.is_heard(copy))
    }

    fn has_given_all(&self, look: &Look, copy: CopyId) -> bool {
        let has_followed = |it: &Replica| it.orphans.is_empty() && it.followed == look.row.epoch;
        self.report(look, copy).is_some_and(has_followed) && !look.row.cut_lists(copy)
    }

    /// Copies that are heard, and that the row does not name. A store that a cut lists opens one.
    fn strays(&self, look: &Look) -> Vec<CopyId> {
        let stores = self.stores.iter().filter_map(Store::copy);
        let is_open = |copy: &CopyId| {
            let is_listed = look.row.cut_lists(*copy) && self.is_heard(*copy);
            is_listed || self.report(look, *copy).is_some_and(Replica::is_present)
        };
        let others = stores.filter(|copy| !look.row.names(*copy));
        others.filter(is_open).collect()
    }

    fn newcomer(&self, look: &Look) -> Option<CopyId> {
        self.newcomer
            .filter(|copy| self.standing(look, *copy) == Standing::Here)
    }

    fn usable(&self, look: &Look) -> Vec<CopyId> {
        let stores = self.tables().nodes().map(NodeRow::copy);
        let is_usable = |copy: &CopyId| self.standing(look, *copy) == Standing::Here;
        stores.filter(is_usable).collect()
    }

    fn standing(&self, look: &Look, copy: CopyId) -> Standing {
        let node = self.tables().node(copy.node).unwrap();
        let is_away = !self.is_heard(copy);
        let is_gone = node.store != copy.store || node.state == NodeState::Removed;
        if is_gone || self.tables().is_lost(copy) || (is_away && look.gives_up) {
            Standing::Gone
        } else if node.drain || !look.settings.allows_site(&node.site) {
            Standing::Unwanted
        } else if is_away {
            Standing::Away
        } else {
            Standing::Here
        }
    }
}
