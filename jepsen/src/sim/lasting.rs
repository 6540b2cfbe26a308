//! What stays broken: one node, for good, when everything else has healed. Whatever shard has enough sound copies besides has to take
//! writes within seconds, however the node is broken, and whatever it was to the shard.
//!
//! In one case the manual asks for a person first: the old primary and its last witness are both gone. One broken node never brings that
//! about, only a store that was destroyed besides. The person then says that the primary is stopped, and the shard has to take writes.

use super::faults::FaultKind;
use super::simulation::Simulation;
use crate::dice::Dice;
use understudy_proto::{CopyId, ProcessId, ShardId};
use understudy_protocol::tables::ShardRow;

/// Longer than the run.
const FOR_GOOD_US: u64 = 1_000_000_000;
/// Besides leases and silence: what failovers and registrations take.
const GET_OVER_IT_US: u64 = 6_000_000;
/// A copy counts as sound when its process runs for so long.
const RUNS_US: u64 = 1_000_000;

#[derive(Clone, Debug)]
pub struct Lasting {
    pub how: Brokenness,
    pub whose: Whose,
    /// Everything is well for so long before.
    pub after_us: u64,
    /// Then another node is away for so long.
    pub other_away_us: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Brokenness {
    Down,
    /// It runs and reaches nobody.
    CutOff,
    DiskHangs,
    DiskIsFull,
    /// Nothing from the other nodes reaches it, or nothing from it the other nodes, or neither. The managers and the clients do.
    Deaf,
    Mute,
    Alone,
    /// It reaches all but the managers.
    WithoutManagers,
    /// It was cut off, a person declared its store lost, and it lives.
    GivenUp,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Whose {
    Node(usize),
    /// Of whoever is the primary of the first shard then.
    Primary,
    /// That one dies for a moment, and its successor breaks.
    Successor,
}

/// The node that stays broken, as a person sees it.
#[derive(Clone, Copy, Debug)]
pub struct BrokenNode {
    pub node: usize,
    /// The managers will never get a promise from it.
    pub is_silent: bool,
}

impl Lasting {
    pub fn draw(dice: &mut Dice, nodes: usize) -> Lasting {
        let how = [
            Brokenness::Down,
            Brokenness::CutOff,
            Brokenness::DiskHangs,
            Brokenness::DiskIsFull,
            Brokenness::Deaf,
            Brokenness::Mute,
            Brokenness::Alone,
            Brokenness::WithoutManagers,
            Brokenness::GivenUp,
        ];
        let node = Whose::Node(dice.index(nodes));
        Lasting {
            how: *dice.pick(&how),
            whose: *dice.pick(&[node, Whose::Primary, Whose::Successor]),
            after_us: *dice.pick(&[0, 1_000_000, 5_000_000]),
            other_away_us: dice.permille(300).then(|| dice.between(20_000, 3_000_000)),
        }
    }
}

impl Simulation {
    /// The rest has to serve.
    pub(super) fn serve_without(&mut self, lasting: &Lasting) -> Result<(), String> {
        self.run_until(self.env.now_us() + lasting.after_us);
        let Some(node) = self.whose(lasting.whose) else {
            return Ok(());
        };
        self.env.note(format_args!(
            "n{} STAYS BROKEN: {:?}",
            node + 1,
            lasting.how
        ));
        self.break_for_good(node, lasting.how);
        if let Some(away_us) = lasting.other_away_us {
            let node = (node + 1) % self.hosts.len();
            self.strike(away_us, FaultKind::CrashNode { node, seen: false });
            self.run_until(self.env.now_us() + away_us + 2 * RUNS_US);
        }
        let before = self.able_without(node);
        self.run_until(self.env.now_us() + self.patience_us());
        if let Some(shard) = self.unplaced().filter(|_| !self.is_over()) {
            return Err(format!("shard {shard} finds no place beside n{}", node + 1));
        }
        let mut able = self.able_without(node);
        able.retain(|shard| before.contains(shard));
        let helped = self.call_a_person(&able, self.broken_node(node, lasting.how));
        for shard in able {
            if self.is_over() {
                break;
            }
            let fails = self.run_probes(&[shard]).is_err();
            if fails && (helped.contains(&shard) || self.able_without(node).contains(&shard)) {
                let what = self.role_in(shard, node);
                return Err(format!(
                    "shard {} takes no write while only n{} is broken ({:?}), {what}",
                    self.shard(shard),
                    node + 1,
                    lasting.how
                ));
            }
        }
        Ok(())
    }

    /// Those of the shards for which a person had to say that the primary is stopped.
    fn call_a_person(&mut self, shards: &[u32], broken: BrokenNode) -> Vec<u32> {
        let mut helped = shards.to_vec();
        helped.retain(|shard| self.say_that_lost_primary_stopped(self.shard(*shard), Some(broken)));
        if !helped.is_empty() {
            self.run_until(self.env.now_us() + self.patience_us());
        }
        helped
    }

    fn broken_node(&self, node: usize, how: Brokenness) -> BrokenNode {
        use Brokenness::*;
        let is_lost = |copy| self.managers.tables().is_lost(copy);
        let is_silent = match how {
            Down | CutOff | DiskHangs | WithoutManagers => true,
            DiskIsFull | Deaf | Mute | Alone => false,
            GivenUp => self.env.copy_at(node).is_some_and(is_lost),
        };
        BrokenNode { node, is_silent }
    }

    /// Two leases, the silence after which a copy is given up, and what the managers need.
    fn patience_us(&self) -> u64 {
        let settings = self.managers.tables().settings();
        settings.lease_ever.0 * 3 + settings.heartbeat_interval.0 * 20 + GET_OVER_IT_US
    }

    fn whose(&mut self, whose: Whose) -> Option<usize> {
        let first = self.primary_of(0);
        match whose {
            Whose::Node(node) => return Some(node),
            Whose::Primary => return first,
            Whose::Successor => {}
        }
        let node = first?;
        self.strike(3_000_000, FaultKind::CrashNode { node, seen: false });
        let until_us = self.env.now_us() + self.patience_us();
        while self.primary_of(0) == first && self.env.now_us() < until_us && !self.is_over() {
            self.run_until(self.env.now_us() + 5_000);
        }
        self.primary_of(0)
    }

    fn break_for_good(&mut self, node: usize, how: Brokenness) {
        let others = (0..self.hosts.len()).filter(|other| *other != node);
        let others: Vec<usize> = others.collect();
        let from_others = others.iter().map(|from| FaultKind::OneWay {
            from: *from,
            to: node,
        });
        let to_others = others.iter().map(|to| FaultKind::OneWay {
            from: node,
            to: *to,
        });
        let what: Vec<FaultKind> = match how {
            Brokenness::Down => vec![FaultKind::CrashNode { node, seen: false }],
            Brokenness::CutOff => vec![FaultKind::IsolateNode { node }],
            Brokenness::DiskHangs => vec![FaultKind::DiskHangs { node }],
            Brokenness::DiskIsFull => vec![FaultKind::DiskFull { node }],
            Brokenness::Deaf => from_others.collect(),
            Brokenness::Mute => to_others.collect(),
            Brokenness::Alone => from_others.chain(to_others).collect(),
            Brokenness::WithoutManagers => {
                vec![FaultKind::NodesFromManagers { nodes: vec![node] }]
            }
            Brokenness::GivenUp => return self.give_up(node),
        };
        what.into_iter()
            .for_each(|what| self.strike(FOR_GOOD_US, what));
    }

    /// It comes back, and a new namespace has to find its place beside it.
    fn give_up(&mut self, node: usize) {
        let copy = self.env.copy_at(node);
        let Some(copy) = copy.filter(|_| self.others_can_lead(node)) else {
            return;
        };
        let settings = self.managers.tables().settings();
        let away_us = settings.down_after().0 * 2 + GET_OVER_IT_US;
        self.strike(away_us, FaultKind::IsolateNode { node });
        self.run_until(self.env.now_us() + away_us - 1_000_000);
        self.gives_up(copy);
        self.run_until(self.env.now_us() + 1_000_000 + 2 * RUNS_US);
        let later = self.env.world.cluster.later();
        self.managers.command(later, &mut self.env);
    }

    /// A shard that was made while something is broken, and has no copies yet.
    fn unplaced(&self) -> Option<ShardId> {
        let mut rows = self.managers.tables().shards().iter();
        let unplaced = rows.find(|(_, row)| row.primary.is_none());
        unplaced.map(|(shard, _)| *shard)
    }

    /// The shards that can take writes without that node: enough copies are sound, and somebody of them may be promoted.
    fn able_without(&self, node: usize) -> Vec<u32> {
        let able = |shard: &u32| {
            let row = self.managers.tables().shard(self.shard(*shard));
            row.is_some_and(|row| self.can_do_without(row, node))
        };
        (0..self.layout.shards).filter(able).collect()
    }

    fn can_do_without(&self, row: &ShardRow, node: usize) -> bool {
        let sound = |copy: &CopyId| self.is_sound(*copy, node);
        let needed = row.min_in_sync.unwrap_or(1) as usize;
        let enough = row.full_copies().filter(sound).count() >= needed;
        row.forcing().is_none() && enough && row.candidates().any(|copy| sound(&copy))
    }

    fn is_sound(&self, copy: CopyId, broken: usize) -> bool {
        let host = self.env.hosts.get(&copy.node).filter(|h| **h != broken);
        let since_us = self.env.now_us().saturating_sub(RUNS_US);
        host.is_some_and(|host| {
            let host = &self.hosts[*host];
            let process = host.process.as_ref();
            let runs = process.and_then(|process| process.runs_since());
            host.store == copy.store && runs.is_some_and(|since| since <= since_us)
        })
    }

    fn role_in(&self, shard: u32, node: usize) -> String {
        let shard: ShardId = self.shard(shard);
        let Some(row) = self.managers.tables().shard(shard) else {
            return String::new();
        };
        let is_it = |copy: &CopyId| self.env.hosts.get(&copy.node) == Some(&node);
        let mode = if row.is_in_sync() { "in_sync" } else { "lazy" };
        let role = match row.primary.map(ProcessId::copy) {
            Some(copy) if is_it(&copy) => "primary",
            _ if row.in_sync.iter().any(is_it) => "member",
            _ if row.full_copies().any(|copy| is_it(&copy)) => "secondary",
            _ => "no copy",
        };
        format!("its {role}; the shard is {mode}")
    }
}
