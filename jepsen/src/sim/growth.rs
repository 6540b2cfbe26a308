//! The situation in which the clients use one namespace, and the operator multiplies its shards. All seeds from
//! [`FIRST_SEED`] on have it, together with any other situation except an upgrade, a distribution and an idle phase.

use super::faults::{Fault, FaultKind, FaultMix, FollowUps, Moment};
use super::setup::NAMESPACES;
use super::simulation::Simulation;
use super::world::World;
use crate::rng::SeededRng;
use std::ops::AddAssign;
use understudy_proto::{ReplicaId, ShardId};
use understudy_protocol::control::message::SplitStage;
use understudy_protocol::invariants::Parent;
use understudy_protocol::store::{INHERITED, Stored};
use understudy_protocol::tables::{Command, GrowthStep, Namespace};
use understudy_protocol::transaction::{Layout, is_transaction_key};

pub const FIRST_SEED: u64 = 2_000_000_000;

/// The sequences of shard counts. An `in_sync` namespace without transactions cannot grow from one shard.
const PLANS: [&[u32]; 7] = [
    &[2, 4],
    &[2, 4, 8],
    &[3, 6],
    &[1, 2, 4],
    &[1, 2, 4],
    &[1, 3, 6],
    &[1, 4],
];
const PLANS_FROM_SEVERAL_SHARDS: usize = 3;

/// The share of the worlds whose faults only follow protocol events. A growth waits for healthy replicas, so it would otherwise
/// rarely end while clients write.
const CALM_PERMILLE: u32 = 500;
/// The share of the worlds in which faults follow the steps of a growth.
const AIMED_PERMILLE: u32 = 800;
const CANCEL_PERMILLE: u32 = 120;
const FAULTS_US_MAX: u64 = 10_000_000;

#[derive(Clone, Debug)]
pub struct Growth {
    /// The numbers of shards, beginning with the initial one.
    pub shards: &'static [u32],
    /// The operator's commands.
    pub steps: Vec<Fault>,
    /// If set, a growth also begins this long before a node breaks for good, all nodes stop, or the managers are lost.
    lead_us: Option<u64>,
}

/// The numbers of the events that growths have reached.
#[derive(Clone, Copy, Default, Debug)]
pub struct GrowthCounts {
    pub switches: u64,
    /// The switches in the fault phase.
    pub under_faults: u64,
    /// The children that began with an intent or a decision.
    pub with_transactions: u64,
    pub cancellations: u64,
}

impl AddAssign for GrowthCounts {
    fn add_assign(&mut self, other: GrowthCounts) {
        self.switches += other.switches;
        self.under_faults += other.under_faults;
        self.with_transactions += other.with_transactions;
        self.cancellations += other.cancellations;
    }
}

impl GrowthCounts {
    /// Reports seeds that grew too rarely to prove anything. The actual numbers are several times higher.
    pub fn coverage_gap(self, seeds: u64) -> Option<String> {
        let rarest = self.with_transactions.min(self.cancellations);
        (self.under_faults < seeds / 4 || rarest < seeds / 50)
            .then(|| format!("only {self:?} in {seeds} seeds"))
    }
}

impl Growth {
    pub fn is_enabled(seed: u64) -> bool {
        seed >= FIRST_SEED
    }

    /// Returns whether the growing namespace has transactions across shards. About a third do.
    pub fn has_transactions(seed: u64) -> bool {
        seed % 17 < 6
    }

    /// Adds the situation to a world that is otherwise complete.
    pub fn add_to(world: &mut World, rng: &mut SeededRng) {
        let cluster = &mut world.cluster;
        let shards = match cluster.in_sync[0] && world.transactions.is_none() {
            true => *rng.pick(&PLANS[..PLANS_FROM_SEVERAL_SHARDS]),
            false => *rng.pick(&PLANS),
        };
        cluster.shards = shards[0];
        cluster.conflicts[1] = cluster.conflicts[0];
        cluster.formats[1] = cluster.formats[0];
        // With small chunks, a copy takes many steps.
        let chunk_bytes = &mut cluster.steps.chunk_bytes;
        *chunk_bytes = (*chunk_bytes).min(*rng.pick(&[2_000, 8_000, usize::MAX]));
        if let Some(transactions) = &mut world.transactions {
            transactions.layout.shards = shards[0];
        }
        (world.upgrade, world.rest) = (None, None);
        world.faults_us = world.faults_us.min(FAULTS_US_MAX);
        if rng.permille(CALM_PERMILLE) {
            world.faults = FaultMix::NONE;
        }
        if rng.permille(AIMED_PERMILLE) {
            let follow_ups = world.follow_ups.take();
            world.follow_ups = Some(FollowUps::with_growth(follow_ups, rng));
        }
        let mut steps = Vec::new();
        for _ in 0..rng.between(3, 6) {
            let at_us = rng.below(world.faults_us);
            let step = |at_us, what| Fault {
                at_us,
                lasts_us: 0,
                what,
            };
            steps.push(step(at_us, FaultKind::Grow));
            if rng.permille(CANCEL_PERMILLE) {
                steps.push(step(at_us + rng.below(800_000), FaultKind::CancelGrowth));
            }
        }
        let lead_us = rng.permille(800).then(|| rng.below(500_000));
        world.growth = Some(Growth {
            shards,
            steps,
            lead_us,
        });
    }
}

impl Simulation {
    pub(super) fn growing_namespace(&self) -> Option<&Namespace> {
        self.env.world.growth.as_ref()?;
        let namespace = self.managers.tables().namespace_by_name(NAMESPACES[0]);
        namespace.filter(|it| it.growth.is_some())
    }

    /// Begins the next growth of the world's plan, if there is one.
    pub(super) fn grow(&mut self) {
        let plan = self.env.world.growth.iter().flat_map(|it| it.shards);
        if let Some(shards) = plan.copied().find(|it| *it > self.layout.shards) {
            let step = GrowthStep::Begin {
                name: NAMESPACES[0].to_string(),
                shards,
                may_separate_keys: true,
            };
            self.managers.command(Command::Grow(step), &mut self.env);
        }
    }

    /// Runs until `until_us`. A growth may begin shortly before that time, so that the next phase interrupts it.
    pub(super) fn run_into_growth(&mut self, until_us: u64) {
        let growth = self.env.world.growth.as_ref();
        if let Some(lead_us) = growth.and_then(|it| it.lead_us) {
            self.run_until(until_us.saturating_sub(lead_us));
            self.grow();
        }
        self.run_until(until_us);
    }

    pub(super) fn cancel_growth(&mut self) {
        let (name, only) = (NAMESPACES[0].to_string(), None);
        let command = Command::Grow(GrowthStep::Cancel { name, only });
        self.managers.command(command, &mut self.env);
    }

    /// Cancels a growth that only the operator could continue: a parent has no intact replica, or waits for the orphans of a
    /// destroyed store.
    pub(super) fn cancel_blocked_growth(&mut self) {
        let is_destroyed = |it: &ReplicaId| self.host_with(*it).is_none();
        let is_blocked = |shard| {
            self.managers.tables().shard(shard).is_some_and(|row| {
                let mut awaited = row.open_cuts.iter().flat_map(|cut| &cut.stores);
                awaited.any(is_destroyed) || self.are_all_damaged(row, shard)
            })
        };
        if self.growing_namespace().is_some() && self.all_shards().any(is_blocked) {
            self.cancel_growth();
        }
    }

    /// Checks the stores of the heirs, and continues with the new layout.
    pub(super) fn on_switch(&mut self, parents: &[Parent], new: Layout) {
        (self.layout.first_shard, self.layout.shards) = (new.first, new.shards);
        self.env.growths.switches += 1;
        self.env.growths.under_faults += u64::from(!self.healed);
        for (parent, child) in parents
            .iter()
            .flat_map(|it| it.children.ids().map(move |child| (it, child)))
        {
            let mut has_transactions = false;
            for heir in &parent.heirs {
                let Some(host) = self.hosts.iter().find(|it| it.store == heir.store) else {
                    continue;
                };
                let store = &host.disk.store;
                let objects = store.objects_after(child, INHERITED, None, usize::MAX);
                let mut objects = objects.into_iter().flat_map(|it| it.items);
                has_transactions |= objects.any(|(key, _)| is_transaction_key(&key));
                let checked = self.env.invariants.check_heir(*heir, child, store);
                self.env.check(checked);
            }
            self.env.growths.with_transactions += u64::from(has_transactions);
        }
        self.env.trigger(Moment::Switched, None, None);
    }

    /// Whether a replica still copies its contents. With tiny chunks and a slow disk, that outlasts the time limit for
    /// convergence. A copy that never ends fails at the event limit.
    pub(super) fn is_copying_to_children(&self) -> bool {
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        processes.any(|process| {
            let report = |shard| process.replica(shard)?.split_report();
            let mut reports = self.all_shards().filter_map(report);
            reports.any(|it| it.stage == SplitStage::Copying)
        })
    }

    /// Reports a growth that has not ended, or data that it has left behind (I13).
    pub(super) fn unfinished_growth(&self) -> Option<String> {
        self.env.world.growth.as_ref()?;
        if self.growing_namespace().is_some() {
            return Some("the namespace is still growing".to_string());
        }
        let is_left = |shard: &ShardId| {
            self.env.splits.contains_key(shard) || self.env.invariants.row(*shard).is_none()
        };
        self.hosts.iter().find_map(|host| {
            let store = &host.disk.store;
            let shards = store.shards().unwrap_or_default().into_iter();
            let shard = shards
                .filter(is_left)
                .chain(store.marked_children())
                .next()?;
            Some(format!(
                "a growth has left data of s{shard} on {}",
                host.endpoint()
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{SeedResult, TraceMode, seeds};

    #[test]
    fn seeds_with_a_growing_namespace_are_clean_and_switch_under_faults() {
        const SEEDS: u64 = 24;
        let mut sum = GrowthCounts::default();
        for seed in FIRST_SEED..FIRST_SEED + SEEDS {
            let (report, counts) = Simulation::new(seed, None, TraceMode::Nothing).run_and_count();
            assert_eq!(report.result, SeedResult::Clean, "seed {seed}");
            sum += counts.growths;
        }
        assert_eq!(sum.coverage_gap(SEEDS), None);
    }

    #[test]
    fn a_copy_that_never_ends_is_detected() {
        crate::sim::node::STALLS_SPLITS.set(true);
        let result = seeds::run(FIRST_SEED, TraceMode::Nothing).result;
        assert!(
            format!("{result:?}").contains("still growing"),
            "{result:?}"
        );
    }

    #[test]
    fn a_seed_with_a_growing_namespace_replays() {
        let hash = || seeds::run(FIRST_SEED + 1, TraceMode::Hash).hash;
        let first = hash();
        assert_ne!(first, 0, "the run panicked");
        assert_eq!(first, hash());
    }
}
