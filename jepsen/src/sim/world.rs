//! A *world* is the set of parameters of one run. It is drawn from the seed before anything runs, and `replay` prints
//! it first.
//!
//! Half of the worlds are *plain*: an ordinary cluster with many kinds of faults. In the others, each *situation* below
//! is enabled independently and with extreme values, because repeating a few things reaches deeper states than doing
//! each once. Half of those are *dense*: there are only two shards, and faults follow protocol events, so that several
//! faults meet in one replica.
//!
//! A new situation needs a documented field in [`World`], a line in [`World::draw`] with its own random stream, so that
//! the other situations stay unchanged, and the code that acts on it.

use super::expiry::Expiry;
use super::faults::{Fault, FaultMix, FollowUps};
use super::growth::Growth;
use super::idle_check::Rest;
use super::permanent_fault::{Brokenness, Lasting};
use super::programs::Programs;
use super::recovery::FormerManagers;
use super::setup::Cluster;
use super::simulation::START_US;
use super::stop::StopAll;
use super::transactions::Transactions;
use super::tuning::Tuning;
use super::upgrade::Upgrade;
use super::{maintenance, mode_changes};
use crate::rng::{Purpose, SeededRng};
use std::fmt;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::policy::DedupRetention;

/// The share of plain worlds.
const PLAIN_PERMILLE: u32 = 500;
/// The share of dense worlds among those that are not plain.
const DENSE_PERMILLE: u32 = 500;
/// The chance that a situation is enabled. Each world picks one value, so some have few situations and some have many.
const SITUATION_PERMILLE: [u32; 2] = [120, 400];

#[derive(Clone, Debug)]
pub struct World {
    pub seed: u64,
    /// The cluster's members, shards and settings.
    pub cluster: Cluster,
    pub tuning: Tuning,
    /// The length of the phase in which faults begin.
    pub faults_us: u64,
    /// The kinds of planned faults.
    pub faults: FaultMix,
    /// One-way links between nodes that have extra latency during the fault phase.
    pub slow_links: Vec<SlowLink>,
    /// One-way links between nodes that have limited bandwidth during the fault phase.
    pub narrow_links: Vec<NarrowLink>,
    /// The nodes with slow disks, each with its longest sync time.
    pub slow_disks: Vec<(usize, u64)>,
    /// Faults that are triggered by protocol events.
    pub follow_ups: Option<FollowUps>,
    /// After healing, one node stays broken and the others must serve.
    pub lasting: Option<Lasting>,
    /// Other programs use the managers, some with wrong clocks.
    pub programs: Option<Programs>,
    /// The number of times that an unused namespace is deleted and recreated during the fault phase.
    pub recreations: u32,
    /// After healing, the whole cluster is stopped and restarted.
    pub stop: Option<StopAll>,
    /// After healing, there are two groups of managers.
    pub former: Option<FormerManagers>,
    /// All clients but the first share one client id, as behind a gateway node.
    pub gateway: bool,
    /// Some clients mostly read, and allow very little staleness.
    pub fresh_readers: bool,
    /// The load and the faults are concentrated on two shards.
    pub dense: bool,
    /// The run ends with a long idle phase, in which nothing may change.
    pub rest: Option<Rest>,
    /// Objects expire, counters are merged, and wall clocks may be wrong. Plain worlds can have this situation too.
    pub expiry: Option<Expiry>,
    /// Changes of mode, with the outages around them. Plain worlds can have this situation too.
    pub mode_changes: Vec<Fault>,
    /// The operator's work during the faults. Plain worlds can have this situation too.
    pub maintenance: Vec<Fault>,
    /// A rolling upgrade from an earlier release. Plain worlds can have this situation too.
    pub upgrade: Option<Upgrade>,
    /// The clients use one namespace, with transactions across shards. A separate range of seeds has this situation.
    pub transactions: Option<Transactions>,
    /// The clients use one namespace, which grows. A separate range of seeds has this situation.
    pub growth: Option<Growth>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlowLink {
    pub from: usize,
    pub to: usize,
    pub delay_us: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NarrowLink {
    pub from: usize,
    pub to: usize,
    pub bytes_per_second: u64,
}

/// The random stream of each situation.
#[repr(u64)]
#[derive(Clone, Copy)]
enum Part {
    Plain,
    Cluster,
    Faults,
    SlowLinks,
    SlowDisks,
    FollowUps,
    Lasting,
    Programs,
    MadeAgain,
    Stop,
    Rest,
    Former,
    Gateway,
    FreshReaders,
    NarrowLinks,
    Expiry,
    ModeChanges,
    Upgrade,
    Transactions,
    Growth,
    Maintenance,
}

impl World {
    /// Whether clients use idempotency keys. The keys must outlast the run, because a late duplicate of an expired key
    /// runs again.
    pub fn uses_keys(&self) -> bool {
        let has_keys = |upgrade: &Upgrade| upgrade.from.has(Feature::IdempotencyKeys);
        self.seed % 2 == 1
            && self.upgrade.as_ref().is_none_or(has_keys)
            && !self.gateway
            && self.cluster.keep == DedupRetention::default()
    }

    pub fn draw(seed: u64) -> World {
        let rng = |part: Part| SeededRng::new(seed, Purpose::Worlds, part as u64);
        let mut first = rng(Part::Plain);
        let plain = first.permille(PLAIN_PERMILLE);
        let share = *first.pick(&SITUATION_PERMILLE);
        let dense = first.permille(DENSE_PERMILLE) && !plain;
        let enabled = |part: Part| {
            let share = match part {
                _ if !dense => share,
                Part::Cluster | Part::FollowUps => 1_000,
                Part::Faults | Part::FreshReaders | Part::Lasting => 300,
                Part::SlowLinks | Part::NarrowLinks | Part::SlowDisks | Part::Gateway => 200,
                // In a dense world, the other situations would only cost time.
                _ => 0,
            };
            let mut rng = rng(part);
            let is_on = rng.permille(share) && !plain;
            is_on.then_some(rng)
        };
        let (mut cluster, mut faults_us) = Cluster::draw(seed);
        if let Some(mut rng) = enabled(Part::Cluster) {
            cluster.make_extreme(&mut rng);
            faults_us = *rng.pick(&[3_000_000, 8_000_000, 8_000_000, 20_000_000]);
        }
        if dense {
            cluster.make_dense();
            faults_us = 15_000_000;
        }
        let planned = if dense {
            FaultMix::NONE
        } else {
            FaultMix::Usual
        };
        let nodes = cluster.nodes;
        let transactions = Transactions::is_enabled(seed)
            .then(|| Transactions::draw(&mut rng(Part::Transactions), &mut cluster));
        // Only worlds with expiry have wrong wall clocks, which the record times of transactions must survive.
        let needs_expiry = transactions.is_some() && seed.is_multiple_of(3);
        let expiry = (Expiry::is_enabled(seed) || needs_expiry).then(|| {
            let mut rng = rng(Part::Expiry);
            Expiry::draw_policies(&mut rng, &mut cluster.conflicts);
            let mut expiry = Expiry::draw(&mut rng, nodes, cluster.managers, START_US + faults_us);
            expiry.has_logins &= transactions.is_none();
            expiry
        });
        let mut mode_changes = Vec::new();
        if mode_changes::is_enabled(seed) && transactions.is_none() {
            cluster.shards = cluster.shards.max(mode_changes::SHARDS_MIN);
            mode_changes = mode_changes::draw(&mut rng(Part::ModeChanges), &cluster, faults_us);
        }
        let mut world = World {
            seed,
            tuning: Tuning::of(seed),
            upgrade: None,
            growth: None,
            transactions,
            mode_changes,
            maintenance: Vec::new(),
            expiry,
            faults_us,
            faults: enabled(Part::Faults).map_or(planned, |mut rng| FaultMix::draw(&mut rng)),
            slow_links: enabled(Part::SlowLinks)
                .map_or_else(Vec::new, |mut rng| slow_links(&mut rng, nodes)),
            narrow_links: enabled(Part::NarrowLinks)
                .map_or_else(Vec::new, |mut rng| narrow_links(&mut rng, nodes)),
            slow_disks: enabled(Part::SlowDisks)
                .map_or_else(Vec::new, |mut rng| slow_disks(&mut rng, nodes)),
            follow_ups: enabled(Part::FollowUps).map(|mut rng| FollowUps::draw(&mut rng)),
            lasting: enabled(Part::Lasting).map(|mut rng| Lasting::draw(&mut rng, nodes)),
            programs: enabled(Part::Programs).map(|mut rng| Programs::draw(&mut rng)),
            recreations: enabled(Part::MadeAgain).map_or(0, |mut rng| rng.between(1, 4) as u32),
            stop: enabled(Part::Stop).map(|mut rng| StopAll::draw(&mut rng)),
            former: enabled(Part::Former).map(|mut rng| FormerManagers::draw(&mut rng, nodes)),
            gateway: enabled(Part::Gateway).is_some(),
            fresh_readers: enabled(Part::FreshReaders).is_some(),
            dense,
            rest: enabled(Part::Rest).map(|mut rng| Rest::draw(&mut rng)),
            cluster,
        };
        if Upgrade::is_enabled(seed) && transactions.is_none() {
            world.upgrade = Upgrade::draw(&mut rng(Part::Upgrade), &world);
        }
        if Growth::is_enabled(seed) {
            Growth::add_to(&mut world, &mut rng(Part::Growth));
        }
        // The nodes remember each other's shutdowns, which would disturb a later stop of all nodes.
        if maintenance::is_enabled(seed) && !world.has_one_namespace() && world.stop.is_none() {
            world.maintenance =
                maintenance::draw(&mut rng(Part::Maintenance), &world.cluster, faults_us);
        }
        if dense || world.has_one_namespace() {
            world.tuning.distribution = None;
        }
        if world.transactions.is_none() || world.rest.is_some() {
            world.tuning.trial = None;
        }
        world
    }

    /// Returns whether one namespace has all the clients' shards.
    pub fn has_one_namespace(&self) -> bool {
        self.transactions.is_some() || self.growth.is_some()
    }

    /// Returns the largest number of shards that the clients use.
    pub fn shards_max(&self) -> u32 {
        let last = self.growth.as_ref().and_then(|it| it.shards.last());
        last.copied().unwrap_or(self.cluster.shards)
    }

    /// Returns whether the world's description contains all of these strings.
    pub fn mentions(&self, words: &[String]) -> bool {
        let description = || format!("{:?}\n{self}", self.tuning);
        words.iter().all(|word| description().contains(word))
    }

    /// Returns whether a situation depends on rules that release 558b942 lacks.
    pub fn needs_new_release(&self) -> bool {
        let changes_namespaces = !(self.mode_changes.is_empty() && self.maintenance.is_empty());
        !self.level_min().is_released() || self.uses_keys() || changes_namespaces
    }

    /// Returns the lowest feature level at which the world can start. Changes of namespaces do not count, because they are
    /// skipped until the level allows them.
    pub fn level_min(&self) -> FeatureLevel {
        let given_up = |lasting: &Lasting| lasting.how == Brokenness::GivenUp;
        let given_up = self.lasting.as_ref().is_some_and(given_up);
        let needs_operator =
            given_up || self.faults.declares_stores_lost() || self.former.is_some();
        if self.growth.is_some() {
            Feature::Growth.level()
        } else if self.transactions.is_some() {
            Feature::Transactions.level()
        } else if self.expiry.is_some() {
            Feature::Expiry.level()
        } else if needs_operator || self.dense || self.programs.is_some() || self.recreations > 0 {
            Feature::StrictTables.level()
        } else {
            FeatureLevel::RELEASED
        }
    }
}

fn slow_links(rng: &mut SeededRng, nodes: usize) -> Vec<SlowLink> {
    let share = *rng.pick(&[200, 500]);
    let longest_us = *rng.pick(&[50_000, 300_000, 900_000]);
    let mut slow = Vec::new();
    for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
        let delay_us = rng.between(10_000, longest_us);
        if from != to && rng.permille(share) {
            slow.push(SlowLink { from, to, delay_us });
        }
    }
    slow
}

fn narrow_links(rng: &mut SeededRng, nodes: usize) -> Vec<NarrowLink> {
    let share = *rng.pick(&[300, 1_000]);
    let mut narrow = Vec::new();
    for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
        let bytes_per_second = *rng.pick(&[30_000, 125_000, 1_000_000]);
        if from != to && rng.permille(share) {
            narrow.push(NarrowLink {
                from,
                to,
                bytes_per_second,
            });
        }
    }
    narrow
}

fn slow_disks(rng: &mut SeededRng, nodes: usize) -> Vec<(usize, u64)> {
    let longest_us = *rng.pick(&[30_000, 150_000, 600_000]);
    let slow = (0..nodes).filter(|_| rng.permille(500));
    slow.map(|node| (node, longest_us)).collect()
}

/// Prints one line for each part that differs from the default.
impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dense = if self.dense { "dense " } else { "" };
        writeln!(f, "{dense}{:?}", self.cluster)?;
        write!(
            f,
            "faults for {} ms: {:?}",
            self.faults_us / 1_000,
            self.faults
        )?;
        for link in &self.slow_links {
            let (from, to, ms) = (link.from + 1, link.to + 1, link.delay_us / 1_000);
            write!(f, "\nn{from} -> n{to} takes {ms} ms more")?;
        }
        for link in &self.narrow_links {
            let (from, to, kbit) = (link.from + 1, link.to + 1, link.bytes_per_second / 125);
            write!(f, "\nn{from} -> n{to} has a bandwidth of {kbit} kbit/s")?;
        }
        for (node, longest_us) in &self.slow_disks {
            let ms = longest_us / 1_000;
            write!(f, "\na sync of n{} takes up to {ms} ms", node + 1)?;
        }
        if let Some(follow_ups) = &self.follow_ups {
            write!(f, "\n{follow_ups:?}")?;
        }
        if let Some(lasting) = &self.lasting {
            write!(f, "\n{lasting:?}")?;
        }
        if let Some(programs) = &self.programs {
            write!(f, "\n{programs:?}")?;
        }
        if self.recreations > 0 {
            write!(f, "\na namespace is made again {} times", self.recreations)?;
        }
        if let Some(stop) = &self.stop {
            write!(f, "\n{stop:?}")?;
        }
        if let Some(former) = &self.former {
            write!(f, "\n{former:?}")?;
        }
        if self.gateway {
            write!(f, "\nclients write under one id")?;
        }
        if self.fresh_readers {
            write!(f, "\nreaders allow for hardly any staleness")?;
        }
        if let Some(rest) = &self.rest {
            write!(f, "\n{rest:?}")?;
        }
        if let Some(expiry) = &self.expiry {
            write!(f, "\n{expiry:?}")?;
        }
        if let Some(transactions) = &self.transactions {
            write!(f, "\n{transactions:?}")?;
        }
        if let Some(growth) = &self.growth {
            write!(f, "\n{growth:?}")?;
        }
        for fault in &self.mode_changes {
            write!(f, "\n{fault:?}")?;
        }
        for step in &self.maintenance {
            write!(f, "\nMaintenance {step:?}")?;
        }
        if let Some(Upgrade { from, capped, .. }) = &self.upgrade {
            let cap = if *capped { "with" } else { "without" };
            write!(f, "\nUpgrade from level {from}, {cap} a cap")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_situation_occurs_often_and_also_alone() {
        let worlds: Vec<World> = (0..4_000).map(World::draw).collect();
        let on = |world: &World| {
            [
                world.faults != FaultMix::Usual,
                !world.slow_links.is_empty(),
                !world.slow_disks.is_empty(),
                world.follow_ups.is_some(),
                world.lasting.is_some(),
                world.programs.is_some(),
                world.recreations > 0,
                world.stop.is_some(),
                world.rest.is_some(),
                world.former.is_some(),
                world.gateway,
                world.fresh_readers,
                !world.narrow_links.is_empty(),
            ]
        };
        for situation in 0..13 {
            let with = worlds.iter().filter(|world| on(world)[situation]);
            let alone = with.clone().filter(|world| {
                let others = on(world).into_iter().filter(|on| *on);
                others.count() == 1
            });
            assert!(with.count() > 200 && alone.count() > 5, "{situation}");
        }
    }
}
