//! What can happen in one run: drawn from its seed before anything runs, and printed first by `replay`.
//!
//! Half of the worlds are *plain*: a cluster of usual size and many kinds of faults. In the others each situation below is switched on
//! by itself, and then with extreme values: few things that happen again and again lead further than all of them once. Half of these
//! are *dense*: everything happens to two shards, and faults follow what just happened, so that several meet in one copy.
//!
//! A new situation is a field of [`World`] that says what it means, a line in [`World::draw`] with dice of its own, so that all others
//! stay as they are, and the place where the run looks at it.

use super::faults::{FaultMix, FollowUps};
use super::lasting::{Brokenness, Lasting};
use super::programs::Programs;
use super::recovery::FormerManagers;
use super::rest::Rest;
use super::setup::Cluster;
use super::stop::StopAll;
use crate::dice::{Dice, Purpose};
use std::fmt;

/// So many worlds of a thousand are plain.
const PLAIN_PERMILLE: u32 = 500;
/// So many of the others are dense.
const DENSE_PERMILLE: u32 = 500;
/// How often a situation is switched on in the others: in some worlds there are few, in some many.
const SITUATION_PERMILLE: [u32; 2] = [120, 400];

#[derive(Clone, Debug)]
pub struct World {
    pub seed: u64,
    /// Its members, shards and settings.
    pub cluster: Cluster,
    /// For so long faults begin.
    pub faults_us: u64,
    /// Which faults are planned.
    pub faults: FaultMix,
    /// Between these nodes, from the first to the second, everything takes longer while there are faults.
    pub slow_links: Vec<SlowLink>,
    /// Between these nodes, from the first to the second, bandwidth is limited while there are faults.
    pub narrow_links: Vec<NarrowLink>,
    /// The longest sync of some disks, by the number of the node.
    pub slow_disks: Vec<(usize, u64)>,
    /// Faults that begin just after something happened.
    pub follow_ups: Option<FollowUps>,
    /// When all else has healed one node stays broken, and the others have to serve.
    pub lasting: Option<Lasting>,
    /// Others than the nodes use the managers, some with wrong clocks.
    pub programs: Option<Programs>,
    /// A namespace that nobody uses is deleted and made again, so often while there are faults.
    pub made_again: u32,
    /// When all has healed everything is stopped, and started again.
    pub stop: Option<StopAll>,
    /// When all has healed there are two groups of managers.
    pub former: Option<FormerManagers>,
    /// A node numbers the writes of all clients but the first as those of one.
    pub gateway: bool,
    /// Some clients only read, and allow for hardly any staleness.
    pub fresh_readers: bool,
    /// Everything happens to two shards.
    pub dense: bool,
    /// At the end nobody does anything for long, and everything has to stay as it is.
    pub rest: Option<Rest>,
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

/// The dice of each situation.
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
}

impl World {
    pub fn draw(seed: u64) -> World {
        let dice = |part: Part| Dice::new(seed, Purpose::Worlds, part as u64);
        let mut first = dice(Part::Plain);
        let plain = first.permille(PLAIN_PERMILLE);
        let share = *first.pick(&SITUATION_PERMILLE);
        let dense = first.permille(DENSE_PERMILLE) && !plain;
        let on = |part: Part| {
            let share = match part {
                _ if !dense => share,
                Part::Cluster | Part::FollowUps => 1_000,
                Part::Faults | Part::FreshReaders | Part::Lasting => 300,
                Part::SlowLinks | Part::NarrowLinks | Part::SlowDisks | Part::Gateway => 200,
                // The others would only take time.
                _ => 0,
            };
            let mut dice = dice(part);
            let on = dice.permille(share) && !plain;
            on.then_some(dice)
        };
        let (mut cluster, mut faults_us) = Cluster::draw(seed);
        if let Some(mut dice) = on(Part::Cluster) {
            cluster.go_to_extremes(&mut dice);
            faults_us = *dice.pick(&[3_000_000, 8_000_000, 8_000_000, 20_000_000]);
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
        let spare = cluster.min_in_sync > 1;
        let nodes = cluster.nodes;
        World {
            seed,
            faults_us,
            faults: on(Part::Faults).map_or(planned, |mut dice| FaultMix::draw(&mut dice)),
            slow_links: on(Part::SlowLinks)
                .map_or_else(Vec::new, |mut dice| slow_links(&mut dice, nodes)),
            narrow_links: on(Part::NarrowLinks)
                .map_or_else(Vec::new, |mut dice| narrow_links(&mut dice, nodes)),
            slow_disks: on(Part::SlowDisks)
                .map_or_else(Vec::new, |mut dice| slow_disks(&mut dice, nodes)),
            follow_ups: on(Part::FollowUps).map(|mut dice| FollowUps::draw(&mut dice)),
            lasting: on(Part::Lasting).map(|mut dice| Lasting::draw(&mut dice, nodes)),
            programs: on(Part::Programs).map(|mut dice| Programs::draw(&mut dice)),
            made_again: on(Part::MadeAgain).map_or(0, |mut dice| dice.between(1, 4) as u32),
            stop: on(Part::Stop).map(|mut dice| StopAll::draw(&mut dice)),
            former: on(Part::Former).map(|mut dice| FormerManagers::draw(&mut dice, nodes, spare)),
            gateway: on(Part::Gateway).is_some(),
            fresh_readers: on(Part::FreshReaders).is_some(),
            dense,
            rest: on(Part::Rest).map(|mut dice| Rest::draw(&mut dice)),
            cluster,
        }
    }

    /// Whether its description has all of these words.
    pub fn mentions(&self, words: &[String]) -> bool {
        words.iter().all(|word| self.to_string().contains(word))
    }

    /// Whether a situation is about rules that members of the first release do not have.
    pub fn needs_newest(&self) -> bool {
        let given_up = |lasting: &Lasting| lasting.how == Brokenness::GivenUp;
        let given_up = self.lasting.as_ref().is_some_and(given_up);
        let people = given_up || self.faults.gives_up() || self.former.is_some();
        people || self.dense || self.programs.is_some() || self.made_again > 0
    }
}

fn slow_links(dice: &mut Dice, nodes: usize) -> Vec<SlowLink> {
    let share = *dice.pick(&[200, 500]);
    let longest_us = *dice.pick(&[50_000, 300_000, 900_000]);
    let mut slow = Vec::new();
    for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
        let delay_us = dice.between(10_000, longest_us);
        if from != to && dice.permille(share) {
            slow.push(SlowLink { from, to, delay_us });
        }
    }
    slow
}

fn narrow_links(dice: &mut Dice, nodes: usize) -> Vec<NarrowLink> {
    let share = *dice.pick(&[300, 1_000]);
    let mut narrow = Vec::new();
    for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
        let bytes_per_second = *dice.pick(&[30_000, 125_000, 1_000_000]);
        if from != to && dice.permille(share) {
            narrow.push(NarrowLink {
                from,
                to,
                bytes_per_second,
            });
        }
    }
    narrow
}

fn slow_disks(dice: &mut Dice, nodes: usize) -> Vec<(usize, u64)> {
    let longest_us = *dice.pick(&[30_000, 150_000, 600_000]);
    let some = (0..nodes).filter(|_| dice.permille(500));
    some.map(|node| (node, longest_us)).collect()
}

/// One line for each part that is not as usual.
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
        if self.made_again > 0 {
            write!(f, "\na namespace is made again {} times", self.made_again)?;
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
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_situation_comes_often_and_alone() {
        let worlds: Vec<World> = (0..4_000).map(World::draw).collect();
        let on = |world: &World| {
            [
                world.faults != FaultMix::Usual,
                !world.slow_links.is_empty(),
                !world.slow_disks.is_empty(),
                world.follow_ups.is_some(),
                world.lasting.is_some(),
                world.programs.is_some(),
                world.made_again > 0,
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
