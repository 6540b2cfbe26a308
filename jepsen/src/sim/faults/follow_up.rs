//! Faults that begin just after something happened: what a rule decided a moment ago is not everywhere yet, and then somebody dies.
//!
//! A world has one reaction to each kind of moment, so that the same chain comes again and again. A reaction may hit the primary, its disk,
//! another copy and the managers at once.

use super::{Fault, FaultKind};
use crate::dice::{Dice, Purpose};
use crate::sim::event::Event;
use crate::sim::simulation::{START_US, Simulation};
use understudy_proto::{CopyId, ProcessId, ShardId};

/// What just happened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Moment {
    /// A primary moved its commit point, or a lazy one answered. It counts only while nothing is broken: it begins a chain.
    Acknowledged,
    /// The same for the first time without a copy that has left the in-sync set.
    CommitsWithFewer,
    Promoted,
    /// A primary asks the managers to let a copy be a secondary, or a member of the in-sync set.
    Asked,
    /// The copy became one.
    Entered,
    Left,
    /// A copy asks for the next part of a full copy or a delta.
    Stages,
    /// A manager leads.
    Elected,
    Started,
}

/// A moment, where it was.
#[derive(Clone, Copy, Debug)]
pub struct Happened {
    pub what: Moment,
    pub shard: Option<ShardId>,
    pub node: Option<usize>,
}

/// What follows, for the shard's primary and one of its other copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Blow {
    PrimaryDies,
    /// With what it was about to send.
    PrimaryLosesPower,
    PrimaryPauses,
    PrimaryIsCutOff,
    HandOver,
    PrimaryDiskHangs,
    PrimaryDiskIsFull,
    OtherDies,
    OtherPauses,
    /// What the primary sends to the other is lost.
    OtherIsDeaf,
    OtherIsMute,
    OtherIsSlow,
    OtherDiskHangs,
    OtherDiskIsFull,
    OtherLosesStore,
    OtherBreaks,
    OtherDiffers,
    OtherHearsLittle,
    PrimaryLosesManagers,
    ManagersPause,
    LeaderDies,
}

/// Whom a reaction may hit, and how. What stands twice is drawn twice as often.
const PARTIES: [&[Blow]; 4] = {
    use Blow::*;
    [
        &[
            PrimaryDies,
            PrimaryLosesPower,
            PrimaryLosesPower,
            PrimaryPauses,
            PrimaryIsCutOff,
            HandOver,
            HandOver,
        ],
        &[PrimaryDiskHangs, PrimaryDiskHangs, PrimaryDiskIsFull],
        &[
            OtherDies,
            OtherPauses,
            OtherIsDeaf,
            OtherIsMute,
            OtherIsSlow,
            OtherDiskHangs,
            OtherDiskIsFull,
            OtherLosesStore,
            OtherBreaks,
            OtherDiffers,
            OtherHearsLittle,
            OtherHearsLittle,
        ],
        &[
            PrimaryLosesManagers,
            ManagersPause,
            ManagersPause,
            LeaderDies,
        ],
    ]
};

/// For each moment, in thousandths: how many worlds react to it, and how many of their reactions hit each of the parties. Those are hit most
/// who alone know what happened, or who are to learn of it.
const MOMENTS: [(Moment, u32, [u32; 4]); 9] = [
    (Moment::Acknowledged, 1_000, [350, 200, 750, 350]),
    (Moment::CommitsWithFewer, 700, [900, 100, 200, 100]),
    (Moment::Promoted, 400, [300, 100, 700, 300]),
    (Moment::Asked, 400, [200, 100, 700, 700]),
    (Moment::Entered, 400, [300, 100, 700, 700]),
    (Moment::Left, 250, [600, 100, 300, 300]),
    (Moment::Stages, 500, [150, 100, 700, 500]),
    (Moment::Elected, 200, [500, 100, 300, 500]),
    (Moment::Started, 200, [500, 100, 500, 300]),
];

/// After a reaction has begun, its moment counts again so much later.
const AGAIN_US: u64 = 500_000;

#[derive(Clone, Debug)]
pub struct FollowUps {
    reactions: Vec<Reaction>,
    /// No more than so many follow in a run.
    most: u32,
}

#[derive(Clone, Debug)]
struct Reaction {
    after: Moment,
    /// How often it follows, in thousandths.
    chance: u32,
    blows: Vec<Blow>,
    /// How long, at most, each of them waits and lasts.
    waits_us: u64,
    lasts_us: u64,
}

impl FollowUps {
    pub fn draw(dice: &mut Dice) -> FollowUps {
        let mut reactions = Vec::new();
        for (after, share, hit) in MOMENTS {
            let reaction = Reaction::draw(dice, after, hit);
            reactions.extend(dice.permille(share).then_some(reaction));
        }
        let most = dice.between(5, 40) as u32;
        FollowUps { reactions, most }
    }
}

impl Reaction {
    fn draw(dice: &mut Dice, after: Moment, hit: [u32; 4]) -> Reaction {
        let mut blows = Vec::new();
        while blows.is_empty() {
            for (party, share) in PARTIES.iter().zip(hit) {
                let blow = *dice.pick(party);
                blows.extend(dice.permille(share).then_some(blow));
            }
        }
        let chances = match after {
            // Writes are many, the others few.
            Moment::Acknowledged => [30, 100],
            _ => [400, 1_000],
        };
        Reaction {
            after,
            chance: *dice.pick(&chances),
            blows,
            waits_us: *dice.pick(&[1, 1, 1, 3_000, 30_000, 300_000]),
            lasts_us: *dice.pick(&[300_000, 1_500_000, 3_000_000, 5_000_000]),
        }
    }
}

/// How it goes on in one run.
#[derive(Debug)]
pub struct FollowUpDice {
    dice: Dice,
    /// What was reacted to, and when.
    done: Vec<(Moment, u64)>,
}

impl FollowUpDice {
    pub fn new(seed: u64) -> FollowUpDice {
        let dice = Dice::new(seed, Purpose::FollowUps, 0);
        let done = Vec::new();
        FollowUpDice { dice, done }
    }
}

impl Simulation {
    pub(in crate::sim) fn follow_up(&mut self, happened: Happened) {
        let Some(reaction) = self.reaction_to(happened.what).cloned() else {
            return;
        };
        if !self.follow_ups.dice.permille(reaction.chance) {
            return;
        }
        let now_us = self.env.now_us();
        self.follow_ups.done.push((happened.what, now_us));
        let Some(target) = self.aim(happened) else {
            return;
        };
        for blow in reaction.blows {
            let dice = &mut self.follow_ups.dice;
            let waits_us = dice.below(reaction.waits_us);
            let lasts_us = dice.between(reaction.lasts_us / 3, reaction.lasts_us);
            let what = target.fault(blow, dice);
            self.plan_fault(waits_us, lasts_us, what);
        }
    }

    /// If it is its time.
    fn reaction_to(&self, moment: Moment) -> Option<&Reaction> {
        let (ups, done) = (self.env.world.follow_ups.as_ref()?, &self.follow_ups.done);
        let now_us = self.env.now_us();
        let just_now = |(what, at_us): &(Moment, u64)| *what == moment && now_us < at_us + AGAIN_US;
        let calm = moment != Moment::Acknowledged || self.undos.is_empty();
        let more = !self.healed && done.len() < ups.most as usize;
        let due = now_us >= START_US && calm && more && !done.iter().any(just_now);
        let mut reactions = ups.reactions.iter();
        reactions.find(|reaction| due && reaction.after == moment)
    }

    /// At the shard where it happened, or at any.
    fn aim(&mut self, happened: Happened) -> Option<Target> {
        let any = self.follow_ups.dice.index(self.layout.shards as usize) as u32;
        let shard = happened.shard.unwrap_or(self.shard(any));
        let row = self.managers.tables().shard(shard)?;
        let host = |copy: CopyId| self.env.hosts.get(&copy.node).copied();
        let primary = row.primary.map(ProcessId::copy).and_then(host)?;
        let copies = row.copies().filter_map(host);
        let others: Vec<usize> = copies.filter(|other| *other != primary).collect();
        let dice = &mut self.follow_ups.dice;
        // The copy that it is about, or any other.
        let there = happened.node.filter(|node| *node != primary);
        let other = there.or((!others.is_empty()).then(|| *dice.pick(&others)));
        Some(Target {
            shard: (shard.0 - self.layout.first_shard.0) as u32,
            primary,
            other: other.unwrap_or((primary + 1) % self.hosts.len()),
        })
    }

    /// A fault that was not in the plan before.
    pub(in crate::sim) fn plan_fault(&mut self, waits_us: u64, lasts_us: u64, what: FaultKind) {
        let fault = self.plan.faults.len();
        let at_us = self.env.now_us() + waits_us;
        self.plan.faults.push(Fault {
            at_us,
            lasts_us,
            what,
        });
        self.env.after(waits_us, Event::FaultBegins { fault });
    }
}

/// A shard, and the nodes of two of its copies.
struct Target {
    shard: u32,
    primary: usize,
    other: usize,
}

impl Target {
    fn fault(&self, blow: Blow, dice: &mut Dice) -> FaultKind {
        let (shard, primary, other) = (self.shard, self.primary, self.other);
        let seen = dice.permille(300);
        let one_way = |from, to| FaultKind::OneWay { from, to };
        let dies = |node| FaultKind::CrashNode { node, seen };
        match blow {
            Blow::PrimaryDies => dies(primary),
            Blow::PrimaryLosesPower => FaultKind::NodeLosesPower { node: primary },
            Blow::PrimaryPauses => FaultKind::PauseNode { node: primary },
            Blow::PrimaryIsCutOff => FaultKind::IsolateNode { node: primary },
            Blow::HandOver => FaultKind::Transfer { shard },
            Blow::PrimaryDiskHangs => FaultKind::DiskHangs { node: primary },
            Blow::PrimaryDiskIsFull => FaultKind::DiskFull { node: primary },
            Blow::OtherDies => dies(other),
            Blow::OtherPauses => FaultKind::PauseNode { node: other },
            Blow::OtherIsDeaf => one_way(primary, other),
            Blow::OtherIsMute => one_way(other, primary),
            Blow::OtherIsSlow => FaultKind::SlowLink {
                from: primary,
                to: other,
                delay_us: dice.between(20_000, 1_500_000),
            },
            Blow::OtherDiskHangs => FaultKind::DiskHangs { node: other },
            Blow::OtherDiskIsFull => FaultKind::DiskFull { node: other },
            Blow::OtherLosesStore => FaultKind::LoseStore { node: other },
            Blow::OtherBreaks => FaultKind::CopyBreaks {
                shard,
                primary: false,
                times: 1,
            },
            Blow::OtherDiffers => FaultKind::LogDiffers { shard, node: other },
            Blow::OtherHearsLittle => FaultKind::LossyNode {
                node: other,
                loss_permille: dice.between(600, 900) as u32,
            },
            Blow::PrimaryLosesManagers => FaultKind::NodesFromManagers {
                nodes: vec![primary],
            },
            Blow::ManagersPause => FaultKind::NoManagers { paused: true },
            Blow::LeaderDies => FaultKind::CrashLeader,
        }
    }
}
