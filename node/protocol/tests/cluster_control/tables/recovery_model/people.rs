//! What people ask of the managers, and the changes of a row that no fault causes. Each event gives `None` if it does not fit.

use super::machines::SITES;
use super::store::{Store, index};
use super::world::World;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

const NAMESPACES_MAX: usize = 3;

impl World {
    pub fn declare_lost(&mut self) -> Option<()> {
        let is_away = |world: &World, it: &Store| it.copy().is_some_and(|it| !world.is_heard(it));
        let s = self.pick_store(is_away).or_else(|| self.running())?;
        self.fail_somehow(s);
        let copy = self.stores[s].copy()?;
        self.run(Command::DeclareStoreLost { copy }).then_some(())?;
        self.give_up(copy);
        Some(())
    }

    pub fn take_back(&mut self) -> Option<()> {
        let is_lost =
            |world: &World, it: &Store| it.copy().is_some_and(|it| world.tables().is_lost(it));
        if self.pick_store(is_lost).is_none() {
            self.declare_lost()?;
            self.copy_folder();
        }
        let s = self.pick_store(is_lost)?;
        let copy = self.stores[s].copy()?;
        self.run(Command::TakeStoreBack { copy });
        self.newcomer = Some(copy);
        self.come_back(s);
        Some(())
    }

    pub fn drain(&mut self) -> Option<()> {
        let s = self.running()?;
        let node = self.stores[s].node?;
        let drain = !self.tables().node(node)?.drain;
        self.run(Command::DrainNode { node, drain }).then_some(())
    }

    /// The tables refuse it while a shard names the node.
    pub fn remove(&mut self) -> Option<()> {
        let s = self.pick_store(|_, store| store.node.is_some())?;
        let node = self.stores[s].node?;
        self.run(Command::RemoveNode { node }).then_some(())
    }

    pub fn create(&mut self) -> Option<()> {
        let name = format!("ns{}", self.rng.below(NAMESPACES_MAX as u64));
        let (copies, min_in_sync) = self.draw_copies();
        let modes = [ReplicationMode::Lazy, ReplicationMode::InSync];
        let settings = NamespaceSettings {
            copies,
            min_in_sync,
            mode: modes[usize::from(self.rng.percent(60))],
            sites: Vec::from_iter(self.rng.percent(12).then(|| SITES[0].to_string())),
            ..NamespaceSettings::default()
        };
        let command = Command::CreateNamespace {
            name: name.clone(),
            shards: 1,
            settings,
        };
        self.run(command).then_some(())?;
        self.demand_new_ids(&name);
        if self.rng.percent(30) {
            self.copy_folder();
        }
        Some(())
    }

    /// And `min_in_sync`.
    fn draw_copies(&mut self) -> (u32, u32) {
        let usual = [(3, 2); 4];
        let others = [(1, 1), (2, 1), (2, 2), (2, 2), (3, 1), (3, 3)];
        self.pick(&[&usual[..], &others].concat()).unwrap()
    }

    fn namespace(&mut self) -> Option<Namespace> {
        let all: Vec<Namespace> = self.tables().namespaces().cloned().collect();
        self.pick(&all)
    }

    pub fn delete(&mut self) -> Option<()> {
        let Namespace {
            name, first_shard, ..
        } = self.namespace()?;
        self.run(Command::DeleteNamespace { name });
        self.truth.forget(first_shard);
        if self.tables().shards().is_empty() {
            self.create();
        }
        Some(())
    }

    pub fn alter(&mut self) -> Option<()> {
        let (name, (copies, min)) = (self.namespace()?.name, self.draw_copies());
        let change = NamespaceChange {
            copies: Some(copies),
            min_in_sync: Some(min),
            ..NamespaceChange::default()
        };
        self.run(Command::ChangeNamespace { name, change })
            .then_some(())
    }

    pub fn exclude_site(&mut self) -> Option<()> {
        let name = self.namespace()?.name;
        let only = self.pick(&[None, Some(SITES[0]), Some(SITES[1])])?;
        let change = NamespaceChange {
            sites: Some(Vec::from_iter(only.map(str::to_string))),
            ..NamespaceChange::default()
        };
        self.run(Command::ChangeNamespace { name, change })
            .then_some(())
    }

    /// A shard that is not failing over, and one of its secondaries.
    fn secondary(&mut self) -> Option<(ShardId, ShardRow, CopyId)> {
        let shard = self.pick(&self.shards())?;
        let row = self.tables().shard(shard)?.clone();
        let copy = self.pick(&row.secondaries)?;
        (row.begun.is_none() && self.is_here(row.primary?.copy())).then_some((shard, row, copy))
    }

    pub fn hand_over(&mut self) -> Option<()> {
        let (shard, row, copy) = self.secondary()?;
        let (epoch, preferred) = (row.epoch.next(), Some(copy));
        self.change(shard, RowOp::BeginFailover { epoch, preferred });
        Some(())
    }

    /// The primary no longer has the records that a secondary lacks.
    pub fn rebuild(&mut self) -> Option<()> {
        let (shard, row, copy) = self.secondary()?;
        row.can_spare(copy).then_some(())?;
        self.follow(index(row.primary?.copy()));
        self.change(shard, RowOp::MarkJoining { copy });
        Some(())
    }

    /// Where no failover waits, the candidates fail first.
    pub fn force(&mut self) -> Option<()> {
        let shard = self.pick(&self.shards())?;
        let row = self.tables().shard(shard)?.clone();
        if row.begun.is_none() {
            let spared = self.pick(&row.secondaries).filter(|_| self.rng.percent(50));
            for copy in row.candidates().filter(|copy| Some(*copy) != spared) {
                self.fail_somehow(index(copy));
            }
            self.lead(3);
        }
        self.choose(shard);
        Some(())
    }

    /// A person chooses any copy that the tables allow, and says of the old primary that it is stopped only if it is.
    pub fn choose(&mut self, shard: ShardId) -> Option<()> {
        let row = self.tables().shard(shard)?.clone();
        row.begun?;
        let allowed = |copy: &CopyId| self.tables().check_choice(&row, *copy).is_ok();
        let here = row.copies().filter(|copy| self.is_here(*copy));
        let copy = self.pick(&here.filter(allowed).collect::<Vec<_>>())?;
        let replica = self.store(copy).copies.get(&shard);
        let forced = Forced {
            copy,
            least: replica.map_or(LogPosition::ZERO, |it| it.last()),
            stopped: (row.primary).filter(|it| self.store(it.copy()).process() != Some(*it)),
        };
        let choice = Command::ForcePromotion {
            shard,
            revision: row.revision,
            forced,
        };
        self.run(choice).then(|| {
            self.truth.chosen.insert(shard);
        })
    }
}
