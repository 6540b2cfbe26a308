//! The faults of live runs: their kinds, the user's selection, and the outcome of each injection.
//!
//! `plan` or `failover_plan` derives the schedule from a seed, and `apply` injects and heals each fault. A fault's targets are chosen when
//! it begins, because the seed cannot determine which process is primary at that time.
//!
//! Some faults need programs: `clock` needs libfaketime (Debian's `faketime`), `disk` and `power` need `mkfs.ext4`, and `upgrade` an older
//! binary (`--upgrade-from`). Without root, or with `--plain`, all processes are on loopback, and faults that need root are skipped.

mod addresses;
mod apply;
mod bandwidth;
mod failover_plan;
mod hand_over;
mod hardware;
mod links;
mod members;
mod network;
mod plan;
mod power;
mod processes;
mod upgrade;

pub use apply::Nemesis;
pub use failover_plan::{plan_for_failover, time_needed};
#[doc(hidden)]
pub use plan::CYCLE_MIN_MS as TOO_SHORT_MS;
pub use plan::{CYCLE_MIN_MS, PlannedFault, plan};

use crate::system::Role;
use std::time::Duration;

/// The processes that a kill or a pause affects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// One random process.
    One,
    /// A majority of one group.
    Majority,
    All,
    /// One process that has this role at the time.
    Holder(Role),
}

/// The shape of a network partition. Clients still reach every member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Partition {
    /// Isolates one random member.
    One,
    /// Splits the members into two halves.
    Halves,
    /// Each member reaches a majority of its group, and no two reach the same majority.
    Ring,
    /// Two halves, and one member that reaches both.
    Bridge,
    /// Drops the packets from one half to the other, but not in the reverse direction.
    OneWay,
    /// Isolates a primary.
    Primary,
    /// Separates the first group (the managers) from the others.
    Groups,
}

/// A fault of the packets between members, and between members and clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PacketFault {
    Delay,
    Loss,
    Duplicate,
    Reorder,
    Rate,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultKind {
    Partition(Partition),
    Packets(PacketFault),
    Kill(Target),
    Pause(Target),
    /// The primary role of a shard is handed to another node, repeatedly.
    Transfer,
    Drain,
    Disk(DiskFault),
    /// The wall clock of one process jumps.
    Clock,
    Replace(Replaced),
    Upgrade,
    Bandwidth,
    Swap(Swap),
}

/// Which members restart with each other's addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Swap {
    Two,
    /// The first group.
    Managers,
    All,
}

/// A fault of one process's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// The only free space is within the reserve that the system keeps.
    Full,
    /// The disk has no free space at all. The process is restarted once space is freed.
    Out,
    /// Writes block for a while.
    Hangs,
    /// The process is killed, and some blocks are corrupted before it restarts.
    Damaged,
}

/// The kind of member that is permanently replaced by one with an empty disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replaced {
    /// A member of the group that holds the data.
    Node,
    /// A member of the group that chooses the primaries.
    Manager,
}

/// Every kind of fault with its name and description.
pub const KINDS: &[(FaultKind, &str, &str)] = &[
    (
        FaultKind::Partition(Partition::One),
        "partition-one",
        "one process is cut off from all others",
    ),
    (
        FaultKind::Partition(Partition::Halves),
        "partition-halves",
        "two halves of all processes are cut off from each other",
    ),
    (
        FaultKind::Partition(Partition::Ring),
        "partition-ring",
        "each process sees a majority of its group, and no two the same",
    ),
    (
        FaultKind::Partition(Partition::Bridge),
        "partition-bridge",
        "only one process sees both halves",
    ),
    (
        FaultKind::Partition(Partition::OneWay),
        "partition-one-way",
        "one half of the processes receives no packets from the other",
    ),
    (
        FaultKind::Partition(Partition::Primary),
        "partition-primary",
        "a primary sees only clients",
    ),
    (
        FaultKind::Partition(Partition::Groups),
        "partition-managers",
        "the first group (the managers) is cut off from the others",
    ),
    (
        FaultKind::Packets(PacketFault::Delay),
        "delay",
        "packets take 20 to 250 ms longer, with jitter",
    ),
    (
        FaultKind::Packets(PacketFault::Loss),
        "loss",
        "2 to 15 % of the packets are lost",
    ),
    (
        FaultKind::Packets(PacketFault::Duplicate),
        "duplicate",
        "5 to 30 % of the packets arrive twice",
    ),
    (
        FaultKind::Packets(PacketFault::Reorder),
        "reorder",
        "5 to 30 % of the packets fall behind later ones",
    ),
    (
        FaultKind::Packets(PacketFault::Rate),
        "rate",
        "links carry 20 to 200 kB a second",
    ),
    (
        FaultKind::Kill(Target::One),
        "kill-one",
        "one process is killed",
    ),
    (
        FaultKind::Kill(Target::Majority),
        "kill-majority",
        "a majority of one group is killed",
    ),
    (
        FaultKind::Kill(Target::All),
        "kill-all",
        "all processes are killed",
    ),
    (
        FaultKind::Kill(Target::Holder(Role::Primary)),
        "kill-primary",
        "a primary is killed",
    ),
    (
        FaultKind::Kill(Target::Holder(Role::Leader)),
        "kill-leader",
        "the manager leader is killed",
    ),
    (
        FaultKind::Pause(Target::One),
        "pause-one",
        "one process is paused",
    ),
    (
        FaultKind::Pause(Target::Majority),
        "pause-majority",
        "a majority of one group is paused",
    ),
    (
        FaultKind::Pause(Target::All),
        "pause-all",
        "all processes are paused",
    ),
    (
        FaultKind::Pause(Target::Holder(Role::Primary)),
        "pause-primary",
        "a primary is paused",
    ),
    (
        FaultKind::Pause(Target::Holder(Role::Leader)),
        "pause-leader",
        "the manager leader is paused",
    ),
    (
        FaultKind::Transfer,
        "transfer",
        "a shard is handed over to another node, repeatedly",
    ),
    (
        FaultKind::Drain,
        "drain",
        "a node is drained, and then used again",
    ),
    (
        FaultKind::Disk(DiskFault::Full),
        "disk-full",
        "one process has a disk that is nearly full",
    ),
    (
        FaultKind::Disk(DiskFault::Out),
        "disk-out",
        "one process has a disk without free space, and is restarted once space is freed",
    ),
    (
        FaultKind::Disk(DiskFault::Hangs),
        "disk-hangs",
        "one process has a disk that blocks all writes",
    ),
    (
        FaultKind::Disk(DiskFault::Damaged),
        "disk-damaged",
        "a node is killed, and some blocks of its files are corrupted before it restarts",
    ),
    (
        FaultKind::Clock,
        "clock",
        "the time of day of one process jumps by up to an hour, and back",
    ),
    (
        FaultKind::Replace(Replaced::Node),
        "replace-node",
        "a node is killed and comes back with an empty disk",
    ),
    (
        FaultKind::Replace(Replaced::Manager),
        "replace-manager",
        "a manager is removed, and another one is added in its place",
    ),
    (
        FaultKind::Upgrade,
        "upgrade",
        "a rolling upgrade from an older version to this one",
    ),
    (
        FaultKind::Bandwidth,
        "bandwidth",
        "each machine sends 5 to 100 Mbit/s, and values of 1 MB have to get through",
    ),
    (
        FaultKind::Swap(Swap::Two),
        "swap-two",
        "two processes restart with each other's addresses, and names resolve correctly only later",
    ),
    (
        FaultKind::Swap(Swap::Managers),
        "swap-managers",
        "the members of the first group (the managers) restart with each other's addresses",
    ),
    (
        FaultKind::Swap(Swap::All),
        "swap-all",
        "all processes restart with each other's addresses, across roles",
    ),
];

/// The family whose kills also discard unsynced writes. The name of a selection distinguishes them from other kills.
const POWER: &str = "power";
const POWER_LOSSES: &[(FaultKind, &str, &str)] = &[
    (
        FaultKind::Kill(Target::One),
        "power-one",
        "one process is killed, and its disk loses the writes that were not synced",
    ),
    (
        FaultKind::Kill(Target::Holder(Role::Primary)),
        "power-primary",
        "a primary loses power",
    ),
    (
        FaultKind::Kill(Target::All),
        "power-all",
        "all processes lose power at the same time",
    ),
];

/// The name of a selection whose kills hit all members of one group. Only the soak test has zones as its groups.
pub(crate) const KILL_ZONE: &str = "kill-zone";

/// Returns every fault that `--nemesis` can name.
pub(super) fn named() -> impl Iterator<Item = &'static (FaultKind, &'static str, &'static str)> {
    KINDS.iter().chain(POWER_LOSSES)
}

/// Whether a name from `--nemesis` stands for power losses.
pub(super) fn cuts_power(selection: &str) -> bool {
    selection.split('-').next() == Some(POWER)
}

/// Returns the name of a fault of this selection.
fn name_in(selection: &str, kind: FaultKind) -> &'static str {
    if selection == KILL_ZONE {
        return KILL_ZONE;
    }
    let mut losses = POWER_LOSSES.iter().filter(|_| cuts_power(selection));
    let loss = losses.find(|(known, ..)| *known == kind);
    loss.map_or(kind.name(), |(_, name, _)| name)
}

impl FaultKind {
    pub fn name(self) -> &'static str {
        let known = KINDS.iter().find(|(kind, ..)| *kind == self);
        known.map_or("fault", |(_, name, _)| name)
    }

    /// Whether the fault needs a separate network or disk for each process.
    pub fn needs_root(self) -> bool {
        matches!(
            self,
            FaultKind::Partition(_)
                | FaultKind::Packets(_)
                | FaultKind::Bandwidth
                | FaultKind::Swap(_)
        ) || self.needs_disk()
    }

    /// Whether the fault makes members unreachable for the others, which can cause a failover.
    pub fn is_outage(self) -> bool {
        matches!(
            self,
            FaultKind::Partition(_) | FaultKind::Kill(_) | FaultKind::Pause(_)
        )
    }

    /// Whether the fault is an outage of one primary.
    pub fn targets_primary(self) -> bool {
        match self {
            FaultKind::Partition(partition) => partition == Partition::Primary,
            FaultKind::Kill(target) | FaultKind::Pause(target) => {
                target == Target::Holder(Role::Primary)
            }
            _ => false,
        }
    }

    pub fn needs_disk(self) -> bool {
        matches!(self, FaultKind::Disk(fault) if fault != DiskFault::Damaged)
    }

    /// The upper limit for the planned duration of the fault, unless the system states a failover time.
    pub fn max_duration(self) -> Duration {
        match self {
            // While all processes are down, the run tests nothing.
            FaultKind::Kill(Target::All) | FaultKind::Pause(Target::All) => Duration::from_secs(3),
            // A process that is blocked on a frozen disk cannot be killed or healed until the freeze ends.
            FaultKind::Disk(DiskFault::Hangs) => Duration::from_secs(5),
            _ => Duration::from_secs(12),
        }
    }
}

/// One name from `--nemesis`: a fault, or a family of faults that take turns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultSelection {
    pub name: String,
    pub kinds: Vec<FaultKind>,
    /// The run is valid even if this fault is never installed.
    pub optional: bool,
}

/// Parses `--nemesis`: a list such as `kill,partition-primary`, or `none`, or `all` for every possible fault.
pub fn parse(list: &str) -> Result<Vec<FaultSelection>, String> {
    let families = [
        "partition",
        "delay",
        "loss",
        "duplicate",
        "reorder",
        "rate",
        "kill",
        "pause",
        "transfer",
        "drain",
        "disk",
        "clock",
        "replace",
        "upgrade",
        "bandwidth",
        "swap",
        POWER,
    ];
    let names: Vec<&str> = match list {
        "none" | "" => Vec::new(),
        "all" => families.to_vec(),
        list => list.split(',').map(str::trim).collect(),
    };
    let mut selections: Vec<FaultSelection> = Vec::new();
    for name in names {
        let is_selected = |known: &str| {
            known == name
                || known
                    .strip_prefix(name)
                    .is_some_and(|rest| rest.starts_with('-') && families.contains(&name))
        };
        let kinds: Vec<FaultKind> = named()
            .filter(|(_, known, _)| is_selected(known))
            .map(|(kind, ..)| *kind)
            .collect();
        if kinds.is_empty() {
            return Err(format!("there is no nemesis '{name}'; --list names them"));
        }
        if selections.iter().all(|other| other.name != name) {
            selections.push(FaultSelection {
                name: name.to_string(),
                kinds,
                optional: list == "all",
            });
        }
    }
    Ok(selections)
}

/// The outcome of injecting a fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultOutcome {
    Installed,
    /// The fault was certainly not injected.
    Skipped(String),
    /// The fault may have been injected, was injected in part, or affected nothing.
    Indeterminate(String),
}

impl FaultOutcome {
    pub fn name(&self) -> &'static str {
        match self {
            FaultOutcome::Installed => "installed",
            FaultOutcome::Skipped(_) => "skipped",
            FaultOutcome::Indeterminate(_) => "indeterminate",
        }
    }

    pub fn why(&self) -> &str {
        match self {
            FaultOutcome::Installed => "",
            FaultOutcome::Skipped(why) | FaultOutcome::Indeterminate(why) => why,
        }
    }
}

/// The record of one planned fault. Times are on the history's clock.
#[derive(Clone, Debug)]
pub struct AppliedFault {
    /// The name from `--nemesis` that selected the fault.
    pub wanted: String,
    pub kind: FaultKind,
    pub began_ns: i64,
    pub ended_ns: i64,
    /// How long the fault was in effect, excluding target selection and healing.
    pub held: Duration,
    /// The fault's targets and parameters, for the report.
    pub what: String,
    /// The member that was killed, paused or partitioned from all others, if there was exactly one.
    pub isolated: Option<usize>,
    pub outcome: FaultOutcome,
}

impl AppliedFault {
    /// The fault's name, as in `--list`.
    pub fn name(&self) -> &'static str {
        name_in(&self.wanted, self.kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_faults_or_families() {
        assert_eq!(parse("none"), Ok(Vec::new()));
        let selections = parse("kill, partition-primary,kill").unwrap();
        let counts: Vec<(&str, usize)> = selections
            .iter()
            .map(|selection| (selection.name.as_str(), selection.kinds.len()))
            .collect();
        assert_eq!(counts, [("kill", 5), ("partition-primary", 1)]);
        assert!(parse("partition-").is_err() && parse("kil").is_err() && parse("kill,,").is_err());
        let all: usize = parse("all")
            .unwrap()
            .iter()
            .map(|selection| selection.kinds.len())
            .sum();
        assert_eq!(all, named().count());
    }

    #[test]
    fn only_the_family_power_turns_kills_into_power_losses() {
        let names = |list: &str| -> Vec<&str> {
            let selection = parse(list).unwrap().remove(0);
            let kinds = selection.kinds.iter();
            kinds.map(|kind| name_in(&selection.name, *kind)).collect()
        };
        assert_eq!(names("power"), ["power-one", "power-primary", "power-all"]);
        assert_eq!(names("power-all"), ["power-all"]);
        assert_eq!(names("kill-all"), ["kill-all"]);
    }
}
