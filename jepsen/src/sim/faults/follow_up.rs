//! Follow-up faults, which start right after a protocol event (a *moment*), while a new decision has not reached every
//! process.
//!
//! A world has at most one reaction to each kind of moment, so the same chain of faults repeats. A reaction can hit the
//! primary, its disk, another replica and the managers at once.

use super::{Fault, FaultKind};
use crate::rng::{Purpose, SeededRng};
use crate::sim::event::Event;
use crate::sim::simulation::{START_US, Simulation};
use understudy_proto::{ProcessId, ReplicaId, ShardId};

/// A kind of protocol event that can trigger follow-up faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Moment {
    /// A primary advanced its commit point, or a lazy primary acknowledged a write. This starts a chain, so it counts
    /// only while no fault is active.
    Acknowledged,
    /// The first commit after a replica has left the in-sync set.
    CommitsWithFewer,
    Promoted,
    /// A primary sends the managers a request to make a replica a secondary or a member of the in-sync set.
    Asked,
    /// A replica became a secondary or a member of the in-sync set.
    Entered,
    /// A replica left the secondaries or the in-sync set.
    Left,
    /// A replica requests the next part of a snapshot or a delta.
    Stages,
    /// A manager was elected leader.
    Elected,
    /// A node's process started.
    Started,
    /// The managers have accepted a growth.
    GrowthBegun,
    /// A replica of a growing namespace responds to a seal.
    ParentSealed,
    /// The managers have replaced a namespace's shards by their children.
    Switched,
    /// A node learns of that switch.
    Adopts,
}

/// A moment, with the shard and node at which it occurred.
#[derive(Clone, Copy, Debug)]
pub struct Trigger {
    pub what: Moment,
    pub shard: Option<ShardId>,
    pub node: Option<usize>,
}

/// One follow-up fault, aimed at the shard's primary, one of its other replicas, or the managers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Blow {
    PrimaryDies,
    /// The primary's packets in flight are lost too.
    PrimaryLosesPower,
    PrimaryPauses,
    PrimaryIsCutOff,
    HandOver,
    PrimaryDiskHangs,
    PrimaryDiskIsFull,
    OtherDies,
    OtherPauses,
    /// Packets from the primary to the other replica are lost.
    OtherIsDeaf,
    /// Packets from the other replica to the primary are lost.
    OtherIsMute,
    OtherIsSlow,
    OtherDiskHangs,
    OtherDiskIsFull,
    OtherLosesStore,
    /// The other replica reads corrupt data.
    OtherBreaks,
    /// The other replica turns out to have a different log.
    OtherDiffers,
    /// Many packets to the other replica are lost.
    OtherHearsLittle,
    PrimaryLosesManagers,
    ManagersPause,
    LeaderDies,
    /// All nodes and managers crash. Only the moments of a growth have this fault and the next.
    PowerCut,
    CancelGrowth,
}

/// The possible faults for each target: the primary, its disk, another replica, the managers. A repeated entry is drawn
/// twice as often.
const BLOWS_BY_TARGET: [&[Blow]; 4] = {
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

/// For each moment, in permille: the share of worlds that react to it, and the chance that the reaction hits each
/// target. The chance is highest for the process that alone knows of the event, or that has yet to learn of it.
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

/// The same for the worlds in which a namespace grows.
const GROWTH_MOMENTS: [(Moment, u32, [u32; 4]); 4] = [
    (Moment::GrowthBegun, 400, [400, 100, 600, 200]),
    (Moment::ParentSealed, 600, [350, 200, 500, 350]),
    (Moment::Switched, 500, [500, 200, 600, 300]),
    (Moment::Adopts, 400, [500, 200, 600, 200]),
];

/// The minimum time between two reactions to the same kind of moment.
const COOLDOWN_US: u64 = 500_000;

#[derive(Clone, Debug)]
pub struct FollowUps {
    reactions: Vec<Reaction>,
    /// The maximum number of reactions in one run.
    most: u32,
}

#[derive(Clone, Debug)]
struct Reaction {
    after: Moment,
    /// The chance, in permille, that the moment triggers the reaction.
    chance: u32,
    blows: Vec<Blow>,
    /// The maximum delay and the maximum duration of each fault.
    waits_us: u64,
    lasts_us: u64,
}

impl FollowUps {
    pub fn draw(rng: &mut SeededRng) -> FollowUps {
        let mut reactions = Vec::new();
        for (after, share, hit_chances) in MOMENTS {
            let reaction = Reaction::draw(rng, after, hit_chances);
            reactions.extend(rng.permille(share).then_some(reaction));
        }
        let most = rng.between(5, 40) as u32;
        FollowUps { reactions, most }
    }

    /// Adds reactions to the steps of a growth.
    pub fn with_growth(others: Option<FollowUps>, rng: &mut SeededRng) -> FollowUps {
        let (reactions, most) = (Vec::new(), rng.between(1, 6) as u32);
        let mut all = others.unwrap_or(FollowUps { reactions, most });
        for (after, share, hit_chances) in GROWTH_MOMENTS {
            let mut reaction = Reaction::draw(rng, after, hit_chances);
            reaction.waits_us = *rng.pick(&[1, 3_000, 30_000, 150_000, 300_000]);
            reaction.lasts_us = *rng.pick(&[30_000, 300_000, 1_500_000, 3_000_000]);
            for (blow, chance) in [(Blow::PowerCut, 150), (Blow::CancelGrowth, 70)] {
                reaction.blows.extend(rng.permille(chance).then_some(blow));
            }
            all.reactions
                .extend(rng.permille(share).then_some(reaction));
        }
        all
    }
}

impl Reaction {
    fn draw(rng: &mut SeededRng, after: Moment, hit_chances: [u32; 4]) -> Reaction {
        let mut blows = Vec::new();
        while blows.is_empty() {
            for (choices, share) in BLOWS_BY_TARGET.iter().zip(hit_chances) {
                let blow = *rng.pick(choices);
                blows.extend(rng.permille(share).then_some(blow));
            }
        }
        let chances = match after {
            // Writes are frequent, and the other moments are rare.
            Moment::Acknowledged => [30, 100],
            _ => [400, 1_000],
        };
        Reaction {
            after,
            chance: *rng.pick(&chances),
            blows,
            waits_us: *rng.pick(&[1, 1, 1, 3_000, 30_000, 300_000]),
            lasts_us: *rng.pick(&[300_000, 1_500_000, 3_000_000, 5_000_000]),
        }
    }
}

/// The state of the follow-up faults during one run.
#[derive(Debug)]
pub struct FollowUpState {
    rng: SeededRng,
    /// The moments that triggered a reaction so far, with their times.
    fired: Vec<(Moment, u64)>,
}

impl FollowUpState {
    pub fn new(seed: u64) -> FollowUpState {
        let rng = SeededRng::new(seed, Purpose::FollowUps, 0);
        let fired = Vec::new();
        FollowUpState { rng, fired }
    }
}

impl Simulation {
    pub(in crate::sim) fn follow_up(&mut self, trigger: Trigger) {
        let Some(reaction) = self.reaction_to(trigger.what).cloned() else {
            return;
        };
        if !self.follow_ups.rng.permille(reaction.chance) {
            return;
        }
        let now_us = self.env.now_us();
        self.follow_ups.fired.push((trigger.what, now_us));
        let Some(target) = self.pick_target(trigger) else {
            return;
        };
        for blow in reaction.blows {
            let rng = &mut self.follow_ups.rng;
            let delay_us = rng.below(reaction.waits_us);
            let lasts_us = rng.between(reaction.lasts_us / 3, reaction.lasts_us);
            let what = target.fault(blow, rng);
            self.plan_fault(delay_us, lasts_us, what);
        }
    }

    /// Returns the world's reaction to the moment, if it may fire now.
    fn reaction_to(&self, moment: Moment) -> Option<&Reaction> {
        let (config, fired) = (self.env.world.follow_ups.as_ref()?, &self.follow_ups.fired);
        let now_us = self.env.now_us();
        let is_recent =
            |(what, at_us): &(Moment, u64)| *what == moment && now_us < at_us + COOLDOWN_US;
        let is_allowed = moment != Moment::Acknowledged || self.undos.is_empty();
        let has_budget = !self.healed && fired.len() < config.most as usize;
        let due = now_us >= START_US && is_allowed && has_budget && !fired.iter().any(is_recent);
        let mut reactions = config.reactions.iter();
        reactions.find(|reaction| due && reaction.after == moment)
    }

    /// Picks the target in the trigger's shard, or in a random shard if the trigger has none.
    fn pick_target(&mut self, trigger: Trigger) -> Option<Target> {
        let random = self.follow_ups.rng.index(self.layout.shards as usize) as u32;
        let shard = trigger.shard.unwrap_or(self.shard(random));
        let row = self.managers.tables().shard(shard)?;
        let host = |replica: ReplicaId| self.env.host_of(replica.node);
        let primary = row.primary.map(ProcessId::copy).and_then(host)?;
        let replicas = row.copies().filter_map(host);
        let others: Vec<usize> = replicas.filter(|other| *other != primary).collect();
        let rng = &mut self.follow_ups.rng;
        // The trigger's replica is preferred over a random one.
        let affected = trigger.node.filter(|node| *node != primary);
        let other = affected.or((!others.is_empty()).then(|| *rng.pick(&others)));
        Some(Target {
            shard: shard.0.saturating_sub(self.layout.first_shard.0) as u32,
            primary,
            other: other.unwrap_or((primary + 1) % self.hosts.len()),
        })
    }

    /// Adds a fault to the plan, to start after `delay_us`.
    pub(in crate::sim) fn plan_fault(&mut self, delay_us: u64, lasts_us: u64, what: FaultKind) {
        let fault = self.plan.faults.len();
        let at_us = self.env.now_us() + delay_us;
        self.plan.faults.push(Fault {
            at_us,
            lasts_us,
            what,
        });
        self.env.after(delay_us, Event::FaultBegins { fault });
    }
}

/// A shard, with the nodes of its primary and of one other replica.
struct Target {
    shard: u32,
    primary: usize,
    other: usize,
}

impl Target {
    fn fault(&self, blow: Blow, rng: &mut SeededRng) -> FaultKind {
        let (shard, primary, other) = (self.shard, self.primary, self.other);
        let seen = rng.permille(300);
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
                delay_us: rng.between(20_000, 1_500_000),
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
                loss_permille: rng.between(600, 900) as u32,
            },
            Blow::PrimaryLosesManagers => FaultKind::NodesFromManagers {
                nodes: vec![primary],
            },
            Blow::ManagersPause => FaultKind::NoManagers { paused: true },
            Blow::LeaderDies => FaultKind::CrashLeader,
            Blow::PowerCut => FaultKind::PowerCut,
            Blow::CancelGrowth => FaultKind::CancelGrowth,
        }
    }
}
