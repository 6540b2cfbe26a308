//! The situation in which the operator upgrades a cluster from an earlier release, while clients write and faults occur.

use super::env::wall_ms;
use super::faults::{Fault, FaultKind};
use super::simulation::Simulation;
use super::world::World;
use crate::rng::SeededRng;
use understudy_proto::{ClientId, RequestId, Revision, Sequence};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::{Command, Envelope, hold_feature_level};

const CAPPED_PERMILLE: u32 = 500;
/// The share of upgrades that ignore the documented order, which is managers first.
const NODES_FIRST_PERMILLE: u32 = 250;

#[derive(Clone, Debug)]
pub struct Upgrade {
    /// The feature level of the cluster at the start, and of the first process of every member.
    pub from: FeatureLevel,
    /// True if the operator caps the level at `from` until all members have been restarted.
    pub capped: bool,
    /// The restart of each member, and then the removal of the cap.
    pub steps: Vec<Fault>,
}

impl Upgrade {
    /// Returns whether the seed's world may have this situation. The remainders leave out the seeds that are kept for
    /// past bugs and for rare mutants.
    pub fn is_enabled(seed: u64) -> bool {
        matches!(seed % 29, 2 | 4 | 13 | 16 | 18 | 21 | 23)
    }

    /// Returns `None` if no earlier release supports the world's other situations.
    pub fn draw(rng: &mut SeededRng, world: &World) -> Option<Upgrade> {
        let mut levels = FeatureLevel::OF_RELEASES.to_vec();
        levels.retain(|level| (world.level_min()..FeatureLevel::KNOWN).contains(level));
        let from = (!levels.is_empty()).then(|| *rng.pick(&levels))?;
        let capped = rng.permille(CAPPED_PERMILLE);

        let cluster = &world.cluster;
        let managers = (0..cluster.managers).map(|manager| FaultKind::CrashManager { manager });
        let nodes = (0..cluster.nodes).map(|node| FaultKind::CrashNode { node, seen: true });
        let mut steps: Vec<FaultKind> = managers.chain(nodes).collect();
        if rng.permille(NODES_FIRST_PERMILLE) {
            steps.reverse();
        }
        steps.extend(capped.then_some(FaultKind::RemoveLevelCap));
        // The steps end early enough for some faults to occur at the new level.
        let length_us = rng.between(world.faults_us / 3, world.faults_us * 4 / 5);
        let step_us = length_us / steps.len() as u64;
        let steps = steps.into_iter().zip(1..).map(|(what, number)| Fault {
            at_us: number * step_us,
            lasts_us: rng.below(step_us / 2),
            what,
        });
        let steps = steps.collect();
        Some(Upgrade {
            from,
            capped,
            steps,
        })
    }

    /// Returns the entries that the earlier release has left in the managers' log.
    pub fn initial_log(&self) -> impl Iterator<Item = Envelope> {
        log_at_level(self.from, self.capped)
    }
}

/// Returns the entries of the managers' log that make a cluster begin at the level `to`.
pub fn log_at_level(to: FeatureLevel, capped: bool) -> impl Iterator<Item = Envelope> {
    let membership = Revision::ZERO;
    let raise = (!to.is_released()).then_some(Command::RaiseFeatureLevel { to, membership });
    let cap = capped.then(|| hold_feature_level(Some(to)));
    let commands = raise.into_iter().chain(cap);
    commands.zip(1..).map(|(command, sequence)| Envelope {
        id: RequestId {
            client: ClientId::from_parts(wall_ms(0), 0),
            sequence: Sequence(sequence),
        },
        command,
    })
}

impl Simulation {
    /// Checks that the cap has kept the level from rising, and removes the cap.
    pub(super) fn end_capped_phase(&mut self) {
        let tables = self.managers.tables();
        let (level, cap) = (tables.feature_level(), tables.feature_level_max());
        if cap != Some(level) {
            let what = format!("the feature level is {level}, but its cap is {cap:?}");
            self.env.fail("UPGRADE", what);
        }
        self.remove_level_cap();
    }

    /// Removes the cap, if there is one. A change of leader can lose the command, so it has to be repeated.
    pub(super) fn remove_level_cap(&mut self) {
        if self.managers.tables().feature_level_max().is_some() {
            self.managers
                .command(hold_feature_level(None), &mut self.env);
        }
    }

    /// Reports an upgrade after which the feature level has not risen yet.
    pub(super) fn unfinished_upgrade(&self) -> Option<String> {
        // An alternative future cancels the remaining restarts.
        let must_rise = self.env.world.upgrade.is_some() && self.first_fault == 0;
        let level = self.managers.tables().feature_level();
        (must_rise && level < FeatureLevel::KNOWN)
            .then(|| format!("the feature level is still {level}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::TraceMode;
    use crate::sim::simulation::START_US;

    /// Returns whether the managers and a store have this level, and the managers this cap, when the faults begin.
    fn starts_at(world: &World, level: FeatureLevel, cap: Option<FeatureLevel>) -> bool {
        let mut simulation = Simulation::new(world.seed, None, TraceMode::Nothing);
        simulation.start();
        simulation.run_until(START_US);
        let tables = simulation.managers.tables();
        let stores = simulation
            .hosts
            .iter()
            .map(|host| host.disk.store.feature_level);
        (
            tables.feature_level(),
            stores.max(),
            tables.feature_level_max(),
        ) == (level, Some(level), cap)
    }

    #[test]
    fn worlds_start_from_each_released_level_with_and_without_a_cap() {
        let worlds: Vec<World> = (1..=1_000).map(World::draw).collect();
        let earlier = FeatureLevel::OF_RELEASES
            .iter()
            .filter(|level| **level < FeatureLevel::KNOWN);
        let upgrades = earlier.flat_map(|level| [Some((*level, false)), Some((*level, true))]);
        for upgrade in upgrades.chain([None]) {
            let (level, capped) = upgrade.unwrap_or((FeatureLevel::KNOWN, false));
            let mut started = worlds
                .iter()
                .filter(|world| world.upgrade.as_ref().map(|it| (it.from, it.capped)) == upgrade)
                .filter(|world| starts_at(world, level, capped.then_some(level)));
            assert!(
                started.nth(4).is_some(),
                "fewer than 5 worlds start at level {level}, capped: {capped}"
            );
        }
    }
}
