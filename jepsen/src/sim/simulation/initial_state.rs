//! Builds a simulation from its seed: the world, the fault plan, the managers' initial log, the hosts and the clients.

use super::{START_US, Simulation};
use crate::rng::{Purpose, SeededRng};
use crate::sim::checks::Disturbances;
use crate::sim::client::{Client, ClusterLayout};
use crate::sim::distribution::{self, Distribution};
use crate::sim::env::Env;
use crate::sim::faults::{ClusterSize, Fault, FaultKind, FaultPlan, FollowUpState};
use crate::sim::future::Future;
use crate::sim::history::History;
use crate::sim::managers::Managers;
use crate::sim::node::Host;
use crate::sim::programs::Programs;
use crate::sim::releases::Releases;
use crate::sim::trace::{Trace, TraceMode};
use crate::sim::upgrade::log_at_level;
use crate::sim::world::World;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{ClusterId, ShardId};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::Command;

impl Simulation {
    pub fn new(seed: u64, future: Option<Future>, mode: TraceMode) -> Simulation {
        let world = World::draw(seed);
        let (cluster, faults_us) = (world.cluster.clone(), world.faults_us);
        let (nodes, managers, shards) = (cluster.nodes, cluster.managers, cluster.shards);
        let mut plan = FaultPlan::draw(
            seed,
            &world.faults,
            ClusterSize {
                nodes,
                managers,
                shards: world.shards_max(),
                phase_us: faults_us,
            },
        );
        let has_transactions = world.transactions.is_some();
        let is_single = world.has_one_namespace();
        let layout = ClusterLayout {
            is_single,
            has_transactions,
            first_shard: ShardId(1),
            shards,
            managers,
            nodes,
        };
        let mut setup = cluster.commands(is_single, has_transactions);
        let mut env = Env::new(world, Trace::new(mode));
        for number in 0..shards {
            let shard = ShardId(layout.first_shard.0 + u64::from(number));
            let half = usize::from(number >= shards / 2);
            let policy = cluster.conflicts[half];
            env.policies.insert(shard, policy);
            env.replication_formats.insert(shard, cluster.formats[half]);
            env.invariants.set_policy(shard, policy);
        }
        if env.world.former.is_some() {
            let cluster = ClusterId(1);
            // `Found` founds the cluster, which gives the cluster its id.
            setup.insert(0, Command::Found { cluster });
        }
        let distribution = env.world.tuning.distribution.map(|topology| {
            // The distribution's shard comes after all others.
            let shard = ShardId(layout.first_shard.0 + u64::from(shards));
            env.distribution = Some(shard);
            env.releases.get_or_insert(Releases::newest());
            let replicas = cluster.copies;
            setup.push(distribution::command(replicas, replicas.min(2) as u32));
            if plan.faults.len() > 1 {
                // A plan with a single fault gets no more, so that its effect can be checked in isolation.
                let faults = distribution::faults(seed, shards, faults_us);
                plan.faults.extend(faults);
                plan.faults.sort_by_key(|fault| fault.at_us);
            }
            Distribution::new(seed, shard, nodes, topology)
        });
        if let Some(expiry) = env.world.expiry.as_ref().filter(|_| plan.faults.len() > 1) {
            plan.faults.extend(expiry.faults(shards));
            plan.faults.sort_by_key(|fault| fault.at_us);
        }
        if env.world.recreations > 0 {
            setup.push(cluster.recreated_namespace());
            for number in 0..env.world.recreations {
                let part_us = faults_us / u64::from(env.world.recreations);
                plan.faults.push(Fault {
                    at_us: part_us * u64::from(number) + part_us / 2,
                    lasts_us: 0,
                    what: FaultKind::MadeAgain,
                });
            }
            plan.faults.sort_by_key(|fault| fault.at_us);
        }
        plan.faults.extend(env.world.mode_changes.iter().cloned());
        plan.faults.extend(env.world.maintenance.iter().cloned());
        let initial_log = env.world.programs.as_ref().map(Programs::initial_log);
        let mut initial_log = initial_log.unwrap_or_default();
        if let Some(upgrade) = &env.world.upgrade {
            initial_log.extend(upgrade.initial_log());
            plan.faults.extend(upgrade.steps.iter().cloned());
        }
        if let Some(growth) = &env.world.growth {
            plan.faults.extend(growth.steps.iter().cloned());
        }
        if is_single {
            // The namespace is created before the leader could raise the level.
            initial_log.extend(log_at_level(FeatureLevel::KNOWN, false));
        }
        let clients = (0..cluster.clients).map(|number| Client::new(&env.world, number, layout));
        Simulation {
            clients: clients.collect(),
            managers: Managers::new(&env.world, initial_log, setup),
            env,
            hosts: (0..nodes).map(|number| Host::new(seed, number)).collect(),
            history: History::default(),
            plan,
            undos: BTreeMap::new(),
            layout,
            events: 0,
            disturbances: Disturbances::default(),
            expected: BTreeMap::new(),
            forced_promotions: BTreeMap::new(),
            trial: Default::default(),
            agent_rng: SeededRng::new(seed, Purpose::Agents, 1),
            follow_ups: FollowUpState::new(seed),
            declared_lost: BTreeSet::new(),
            healed: false,
            first_fault: 0,
            future,
            faults_until_us: START_US + faults_us,
            distribution,
        }
    }
}
