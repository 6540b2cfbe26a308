//! Operator commands, and row changes that no fault causes. Each event returns `None` if it does not apply.

use super::machines::SITES;
use super::store::{Store, index};
use super::world::World;
use crate::cluster_control::builders::{create_namespace, force_promotion};
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

const NAMESPACES_MAX: usize = 3;

impl World {
    pub fn declare_lost(&mut self) -> Option<()> {
        let is_away = |world: &World, it: &Store| it.copy().is_some_and(|it| !world.is_alive(it));
        let s = self.pick_store(is_away).or_else(|| self.pick_running())?;
        self.fail_somehow(s);
        let replica = self.stores[s].copy()?;
        self.run(Command::DeclareStoreLost { copy: replica })
            .then_some(())?;
        self.on_store_lost(replica);
        Some(())
    }

    /// Revokes the declaration that a store is lost. If no store is lost, one is declared lost first.
    pub fn take_back(&mut self) -> Option<()> {
        let is_lost =
            |world: &World, it: &Store| it.copy().is_some_and(|it| world.tables().is_lost(it));
        if self.pick_store(is_lost).is_none() {
            self.declare_lost()?;
            self.snapshot_manager_dir();
        }
        let s = self.pick_store(is_lost)?;
        let replica = self.stores[s].copy()?;
        self.run(Command::TakeStoreBack { copy: replica });
        self.newcomer = Some(replica);
        self.come_back(s);
        Some(())
    }

    pub fn drain(&mut self) -> Option<()> {
        let s = self.pick_running()?;
        let node = self.stores[s].node?;
        let drain = !self.tables().node(node)?.drain;
        self.run(Command::DrainNode { node, drain }).then_some(())
    }

    /// Removes a node. The tables refuse this while a shard names the node.
    pub fn remove(&mut self) -> Option<()> {
        let s = self.pick_store(|_, store| store.node.is_some())?;
        let node = self.stores[s].node?;
        self.run(Command::RemoveNode { node }).then_some(())
    }

    pub fn create(&mut self) -> Option<()> {
        let name = format!("ns{}", self.rng.below(NAMESPACES_MAX as u64));
        let (copies, min_in_sync) = self.draw_replicas();
        let modes = [ReplicationMode::Lazy, ReplicationMode::InSync];
        let settings = NamespaceSettings {
            copies,
            min_in_sync,
            mode: modes[usize::from(self.rng.percent(60))],
            sites: Vec::from_iter(self.rng.percent(12).then(|| SITES[0].to_string())),
            ..NamespaceSettings::default()
        };
        let command = create_namespace(&name, 1, settings);
        self.run(command).then_some(())?;
        self.check_new_ids(&name);
        if self.rng.percent(30) {
            self.snapshot_manager_dir();
        }
        Some(())
    }

    /// Returns random values for `copies` and `min_in_sync`.
    fn draw_replicas(&mut self) -> (u32, u32) {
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

    /// Changes `replicas` and `min_in_sync` of a namespace.
    pub fn alter(&mut self) -> Option<()> {
        let (name, (replicas, min)) = (self.namespace()?.name, self.draw_replicas());
        let change = NamespaceChange {
            copies: Some(replicas),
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

    /// Picks a shard that is not failing over, and one of its secondaries.
    fn secondary(&mut self) -> Option<(ShardId, ShardRow, ReplicaId)> {
        let shard = self.pick(&self.shards())?;
        let row = self.tables().shard(shard)?.clone();
        let replica = self.pick(&row.secondaries)?;
        (row.begun.is_none() && self.is_eligible(row.primary?.copy()))
            .then_some((shard, row, replica))
    }

    pub fn hand_over(&mut self) -> Option<()> {
        let (shard, row, replica) = self.secondary()?;
        let (epoch, preferred) = (row.epoch.next(), Some(replica));
        self.change(shard, RowOp::BeginFailover { epoch, preferred });
        Some(())
    }

    /// Rebuilds a secondary, as if the primary no longer had the records that it lacks.
    pub fn rebuild(&mut self) -> Option<()> {
        let (shard, row, replica) = self.secondary()?;
        row.can_spare(replica).then_some(())?;
        self.follow(index(row.primary?.copy()));
        self.change(shard, RowOp::MarkJoining { copy: replica });
        Some(())
    }

    /// Forces a promotion. If no failover is pending, the candidates are failed first.
    pub fn force(&mut self) -> Option<()> {
        let shard = self.pick(&self.shards())?;
        let row = self.tables().shard(shard)?.clone();
        if row.begun.is_none() {
            let spared = self.pick(&row.secondaries).filter(|_| self.rng.percent(50));
            for replica in row.candidates().filter(|replica| Some(*replica) != spared) {
                self.fail_somehow(index(replica));
            }
            self.lead(3);
        }
        self.choose(shard);
        Some(())
    }

    /// Lets the operator choose any replica that the tables allow. The operator declares the old primary stopped only
    /// if it is.
    pub fn choose(&mut self, shard: ShardId) -> Option<()> {
        let row = self.tables().shard(shard)?.clone();
        row.begun?;
        let allowed = |copy: &ReplicaId| self.tables().check_choice(&row, *copy).is_ok();
        let eligible = row.copies().filter(|copy| self.is_eligible(*copy));
        let copy = self.pick(&eligible.filter(allowed).collect::<Vec<_>>())?;
        let replica = self.store(copy).copies.get(&shard);
        let forced = Forced {
            copy,
            least: replica.map_or(LogPosition::ZERO, |it| it.last()),
            stopped: (row.primary).filter(|it| self.store(it.copy()).process() != Some(*it)),
        };
        let choice = force_promotion(shard, row.revision, forced);
        self.run(choice).then(|| {
            self.truth.chosen.insert(shard);
        })
    }
}
