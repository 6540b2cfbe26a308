//! A permanent fault: one node stays broken after everything else has healed. Every shard with enough healthy replicas
//! elsewhere must take writes within seconds, however the node is broken and whatever its role was.
//!
//! The manual requires the operator in one case: the old primary and its last witness are both gone. That needs a
//! destroyed store in addition to the broken node. The operator then declares the primary stopped, and the shard must
//! take writes.

use super::faults::FaultKind;
use super::simulation::Simulation;
use crate::rng::SeededRng;
use understudy_proto::{ProcessId, ReplicaId, ShardId};
use understudy_protocol::tables::ShardRow;

/// A duration longer than any run.
const FOREVER_US: u64 = 1_000_000_000;
/// The time allowed for failovers and registrations, on top of leases and failure detection.
const FAILOVER_US: u64 = 6_000_000;
/// A replica counts as healthy once its process has run for this time.
const UPTIME_MIN_US: u64 = 1_000_000;

/// The parameters of the permanent fault.
#[derive(Clone, Debug)]
pub struct Lasting {
    pub how: Brokenness,
    pub whose: Whose,
    /// The fault-free time before the node breaks.
    pub after_us: u64,
    /// If set, another node then crashes for this time.
    pub other_away_us: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Brokenness {
    Down,
    /// The node runs, but is partitioned from everything.
    CutOff,
    DiskHangs,
    DiskIsFull,
    /// The node loses the packets from other nodes (`Deaf`), to them (`Mute`), or both (`Alone`). Managers and clients
    /// still reach it.
    Deaf,
    Mute,
    Alone,
    /// The node reaches everything except the managers.
    WithoutManagers,
    /// The node was partitioned and the operator declared its store lost, but it is still running.
    GivenUp,
}

/// Selects the node that breaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Whose {
    Node(usize),
    /// The current primary of the first shard.
    Primary,
    /// That primary crashes briefly, and its successor breaks.
    Successor,
}

/// The permanently broken node, as the operator sees it.
#[derive(Clone, Copy, Debug)]
pub struct BrokenNode {
    pub node: usize,
    /// True if the node can never respond to a seal with a promise.
    pub is_silent: bool,
}

impl Lasting {
    pub fn draw(rng: &mut SeededRng, nodes: usize) -> Lasting {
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
        let node = Whose::Node(rng.index(nodes));
        Lasting {
            how: *rng.pick(&how),
            whose: *rng.pick(&[node, Whose::Primary, Whose::Successor]),
            after_us: *rng.pick(&[0, 1_000_000, 5_000_000]),
            other_away_us: rng.permille(300).then(|| rng.between(20_000, 3_000_000)),
        }
    }
}

impl Simulation {
    /// Breaks one node permanently, and checks that the other nodes keep serving.
    pub(super) fn run_with_broken_node(&mut self, lasting: &Lasting) -> Result<(), String> {
        self.run_into_growth(self.env.now_us() + lasting.after_us);
        let Some(node) = self.pick_node(lasting.whose) else {
            return Ok(());
        };
        self.env.note(format_args!(
            "n{} STAYS BROKEN: {:?}",
            node + 1,
            lasting.how
        ));
        self.break_permanently(node, lasting.how);
        if let Some(away_us) = lasting.other_away_us {
            let node = (node + 1) % self.hosts.len();
            self.inject(away_us, FaultKind::CrashNode { node, seen: false });
            self.run_for(away_us + 2 * UPTIME_MIN_US);
        }
        let was_available = self.available_without(node);
        self.run_for(self.recovery_us());
        if let Some(shard) = self.unplaced_shard().filter(|_| !self.is_over()) {
            return Err(format!("shard {shard} finds no place beside n{}", node + 1));
        }
        let mut available = self.available_without(node);
        available.retain(|shard| was_available.contains(shard));
        let helped = self.run_operator(&available, self.broken_node(node, lasting.how));
        for shard in available {
            if self.is_over() {
                break;
            }
            let fails = self.run_probes(&[shard]).is_err();
            if fails && (helped.contains(&shard) || self.available_without(node).contains(&shard)) {
                let role = self.role_in(shard, node);
                return Err(format!(
                    "shard {} takes no write while only n{} is broken ({:?}), {role}",
                    self.shard(shard),
                    node + 1,
                    lasting.how
                ));
            }
        }
        Ok(())
    }

    /// Declares lost primaries stopped, as the operator would. Returns the shards that needed this.
    fn run_operator(&mut self, shards: &[u32], broken: BrokenNode) -> Vec<u32> {
        let mut helped = shards.to_vec();
        helped.retain(|shard| self.declare_primary_stopped(self.shard(*shard), Some(broken)));
        if !helped.is_empty() {
            self.run_for(self.recovery_us());
        }
        helped
    }

    fn broken_node(&self, node: usize, how: Brokenness) -> BrokenNode {
        use Brokenness::*;
        let is_lost = |replica| self.managers.tables().is_lost(replica);
        let is_silent = match how {
            Down | CutOff | DiskHangs | WithoutManagers => true,
            DiskIsFull | Deaf | Mute | Alone => false,
            GivenUp => self.env.replica_at(node).is_some_and(is_lost),
        };
        BrokenNode { node, is_silent }
    }

    /// Returns the time allowed for recovery: lease expiry, the silence after which a replica is evicted, and the
    /// managers' work.
    fn recovery_us(&self) -> u64 {
        let settings = self.managers.tables().settings();
        settings.lease_ever.0 * 3 + settings.heartbeat_interval.0 * 20 + FAILOVER_US
    }

    fn pick_node(&mut self, whose: Whose) -> Option<usize> {
        let first = self.primary_of(0);
        match whose {
            Whose::Node(node) => return Some(node),
            Whose::Primary => return first,
            Whose::Successor => {}
        }
        let node = first?;
        self.inject(3_000_000, FaultKind::CrashNode { node, seen: false });
        let until_us = self.env.now_us() + self.recovery_us();
        while self.primary_of(0) == first && self.env.now_us() < until_us && !self.is_over() {
            self.run_for(5_000);
        }
        self.primary_of(0)
    }

    fn break_permanently(&mut self, node: usize, how: Brokenness) {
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
            Brokenness::GivenUp => return self.declare_lost(node),
        };
        what.into_iter()
            .for_each(|what| self.inject(FOREVER_US, what));
    }

    /// Declares the store of a partitioned node lost. The node comes back, and a new namespace must be placed without
    /// it.
    fn declare_lost(&mut self, node: usize) {
        let replica = self.env.replica_at(node);
        let Some(replica) = replica.filter(|_| self.others_can_lead(node)) else {
            return;
        };
        let settings = self.managers.tables().settings();
        let away_us = settings.down_after().0 * 2 + FAILOVER_US;
        self.inject(away_us, FaultKind::IsolateNode { node });
        self.run_for(away_us - 1_000_000);
        self.declare_store_lost(replica);
        self.run_for(1_000_000 + 2 * UPTIME_MIN_US);
        let create = self.env.world.cluster.late_namespace();
        self.managers.command(create, &mut self.env);
    }

    /// Returns a shard that was created during the fault and has no replicas yet.
    fn unplaced_shard(&self) -> Option<ShardId> {
        let mut rows = self.managers.tables().shards().iter();
        let unplaced = rows.find(|(_, row)| row.primary.is_none());
        unplaced.map(|(shard, _)| *shard)
    }

    /// Returns the shards that can take writes without the node: enough replicas are healthy, and one of them may be
    /// promoted.
    fn available_without(&self, node: usize) -> Vec<u32> {
        let is_available = |shard: &u32| {
            let row = self.managers.tables().shard(self.shard(*shard));
            row.is_some_and(|row| self.can_do_without(row, node))
        };
        (0..self.layout.shards).filter(is_available).collect()
    }

    fn can_do_without(&self, row: &ShardRow, node: usize) -> bool {
        let healthy = |replica: &ReplicaId| self.is_healthy(*replica, node);
        let needed = row.min_in_sync.unwrap_or(1) as usize;
        let enough = row.complete_replicas().filter(healthy).count() >= needed;
        row.forcing().is_none() && enough && row.candidates().any(|replica| healthy(&replica))
    }

    /// A store that was declared lost is not healthy even if its process runs, because the managers never promote it.
    fn is_healthy(&self, replica: ReplicaId, broken: usize) -> bool {
        if self.managers.tables().is_lost(replica) {
            return false;
        }
        let host = self.env.hosts.get(&replica.node).filter(|h| **h != broken);
        let since_us = self.env.now_us().saturating_sub(UPTIME_MIN_US);
        host.is_some_and(|host| {
            let host = &self.hosts[*host];
            let process = host.process.as_ref();
            let started = process.and_then(|process| process.registered_at());
            host.store == replica.store && started.is_some_and(|since| since <= since_us)
        })
    }

    fn role_in(&self, shard: u32, node: usize) -> String {
        let shard: ShardId = self.shard(shard);
        let Some(row) = self.managers.tables().shard(shard) else {
            return String::new();
        };
        let is_on_node = |replica: &ReplicaId| self.env.hosts.get(&replica.node) == Some(&node);
        let mode = if row.is_in_sync() { "in_sync" } else { "lazy" };
        let role = match row.primary.map(ProcessId::copy) {
            Some(replica) if is_on_node(&replica) => "primary",
            _ if row.in_sync.iter().any(is_on_node) => "member",
            _ if row.complete_replicas().any(|replica| is_on_node(&replica)) => "secondary",
            _ => "no copy",
        };
        format!("its {role}; the shard is {mode}")
    }
}
