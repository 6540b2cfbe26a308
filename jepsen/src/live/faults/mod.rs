//! Faults as data: what there is, which of it is wanted, and what came of each application.
//!
//! `plan` draws from a seed what happens when; `apply` does it and takes it back. Whom a fault hits is found out when it
//! begins: who is primary then is nothing that a seed knows.
//!
//! Some faults need programs: `clock` needs libfaketime (Debian's `faketime`), `disk` needs `mkfs.ext4`, and `upgrade` an older binary
//! (`--upgrade-from`). Without root, or with `--plain`, all processes are on loopback, and faults that need root are skipped.

mod addresses;
mod apply;
mod bandwidth;
mod hardware;
mod links;
mod members;
mod plan;
mod upgrade;

pub use apply::Nemesis;
pub use plan::{PlannedFault, TOO_SHORT_MS, plan};

use crate::live::system::Role;
use std::time::Duration;

/// Whom a kill or a pause hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// Any one.
    One,
    /// A majority of one group.
    Majority,
    All,
    Holder(Role),
}

/// Which links of a partition are cut. Clients reach everybody.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Partition {
    /// Any one from all others.
    One,
    /// Two halves of all members from each other.
    Halves,
    /// Each sees a majority of its group, and no two the same.
    Ring,
    /// Two halves that only one member sees both of.
    Bridge,
    /// One half does not hear the other, which hears it.
    OneWay,
    /// Somebody who serves, from all others.
    Primary,
    /// The groups from each other.
    Groups,
}

/// What is done to the packets between some members, and between them and the clients.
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
    Transfer,
    Drain,
    Disk(DiskFault),
    /// The time of day of one process jumps.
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

/// What is wrong with the disk of one process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// There is room for nothing but what a system reserves.
    Full,
    /// There is none at all; the process is started again when there is.
    Out,
    /// Nothing is written for a while.
    Hangs,
    /// Some blocks are other ones when the process is started again.
    Damaged,
}

/// Who goes for good, and is followed by another one with an empty disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replaced {
    /// A member of the group that holds the data.
    Node,
    /// A member of the group that decides who serves.
    Manager,
}

/// Every fault: its name, and what it does.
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
        "one half of the processes does not hear the other",
    ),
    (
        FaultKind::Partition(Partition::Primary),
        "partition-primary",
        "a primary sees only clients",
    ),
    (
        FaultKind::Partition(Partition::Groups),
        "partition-managers",
        "managers and nodes do not see each other",
    ),
    (
        FaultKind::Packets(PacketFault::Delay),
        "delay",
        "packets take 20 to 250 ms longer, more or less",
    ),
    (
        FaultKind::Packets(PacketFault::Loss),
        "loss",
        "2 to 15 % of the packets are lost",
    ),
    (
        FaultKind::Packets(PacketFault::Duplicate),
        "duplicate",
        "5 to 30 % of the packets come twice",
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
        "a majority of the managers or of the nodes is killed",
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
        "one process stands still for longer than a lease",
    ),
    (
        FaultKind::Pause(Target::Majority),
        "pause-majority",
        "a majority of the managers or of the nodes stands still",
    ),
    (
        FaultKind::Pause(Target::All),
        "pause-all",
        "all processes stand still",
    ),
    (
        FaultKind::Pause(Target::Holder(Role::Primary)),
        "pause-primary",
        "a primary stands still",
    ),
    (
        FaultKind::Pause(Target::Holder(Role::Leader)),
        "pause-leader",
        "the manager leader stands still",
    ),
    (
        FaultKind::Transfer,
        "transfer",
        "a shard is handed over to another node, again and again",
    ),
    (
        FaultKind::Drain,
        "drain",
        "a node is emptied of what it serves, and used again",
    ),
    (
        FaultKind::Disk(DiskFault::Full),
        "disk-full",
        "one process has a disk that is nearly full",
    ),
    (
        FaultKind::Disk(DiskFault::Out),
        "disk-out",
        "one process has a disk without any room, and is started again when there is some",
    ),
    (
        FaultKind::Disk(DiskFault::Hangs),
        "disk-hangs",
        "one process has a disk that takes nothing",
    ),
    (
        FaultKind::Disk(DiskFault::Damaged),
        "disk-damaged",
        "a node is killed, and some blocks of its files are other ones when it comes back",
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
        "the processes, which began with an older version, are started with this one, one after the other",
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
        "the managers restart with each other's addresses",
    ),
    (
        FaultKind::Swap(Swap::All),
        "swap-all",
        "all processes restart with each other's addresses, across roles",
    ),
];

impl FaultKind {
    pub fn name(self) -> &'static str {
        let known = KINDS.iter().find(|(kind, ..)| *kind == self);
        known.map_or("fault", |(_, name, _)| name)
    }

    /// It takes a network of its own, or a disk of its own, for each process.
    pub fn needs_root(self) -> bool {
        matches!(
            self,
            FaultKind::Partition(_)
                | FaultKind::Packets(_)
                | FaultKind::Bandwidth
                | FaultKind::Swap(_)
        ) || self.needs_disk()
    }

    pub fn needs_disk(self) -> bool {
        matches!(self, FaultKind::Disk(fault) if fault != DiskFault::Damaged)
    }

    /// It may last shorter than it was planned, never longer.
    pub fn at_most(self) -> Duration {
        match self {
            // While all are away nothing is learned.
            FaultKind::Kill(Target::All) | FaultKind::Pause(Target::All) => Duration::from_secs(3),
            // What hangs can be neither killed nor healed before.
            FaultKind::Disk(DiskFault::Hangs) => Duration::from_secs(5),
            _ => Duration::from_secs(12),
        }
    }
}

/// A name that somebody asked for: a fault, or a family of faults of which each time another one comes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultSelection {
    pub name: String,
    pub kinds: Vec<FaultKind>,
    /// The run shows something without it, too.
    pub optional: bool,
}

/// `kill,partition-primary`, `none`; `all`: whatever can come.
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
    ];
    let names: Vec<&str> = match list {
        "none" | "" => Vec::new(),
        "all" => families.to_vec(),
        list => list.split(',').map(str::trim).collect(),
    };
    let mut wanted: Vec<FaultSelection> = Vec::new();
    for name in names {
        let of_family = |known: &str| {
            known == name
                || known
                    .strip_prefix(name)
                    .is_some_and(|rest| rest.starts_with('-') && families.contains(&name))
        };
        let kinds: Vec<FaultKind> = KINDS
            .iter()
            .filter(|(_, known, _)| of_family(known))
            .map(|(kind, ..)| *kind)
            .collect();
        if kinds.is_empty() {
            return Err(format!("there is no nemesis '{name}'; --list names them"));
        }
        if wanted.iter().all(|other| other.name != name) {
            wanted.push(FaultSelection {
                name: name.to_string(),
                kinds,
                optional: list == "all",
            });
        }
    }
    Ok(wanted)
}

/// What came of the application of a fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultOutcome {
    Installed,
    /// It certainly was not.
    Skipped(String),
    /// Perhaps, or in part, or nobody met it.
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

/// A fault that was applied, or was to be. Times are of the history.
#[derive(Clone, Debug)]
pub struct AppliedFault {
    /// The name that was asked for.
    pub wanted: String,
    pub kind: FaultKind,
    pub began_ns: i64,
    pub ended_ns: i64,
    /// Without finding out whom it hits and taking it back.
    pub held: Duration,
    /// Whom it hit and how, for people.
    pub what: String,
    pub outcome: FaultOutcome,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_faults_or_families() {
        assert_eq!(parse("none"), Ok(Vec::new()));
        let wanted = parse("kill, partition-primary,kill").unwrap();
        let counts: Vec<(&str, usize)> = wanted
            .iter()
            .map(|wanted| (wanted.name.as_str(), wanted.kinds.len()))
            .collect();
        assert_eq!(counts, [("kill", 5), ("partition-primary", 1)]);
        assert!(parse("partition-").is_err() && parse("kil").is_err() && parse("kill,,").is_err());
        let all: usize = parse("all")
            .unwrap()
            .iter()
            .map(|wanted| wanted.kinds.len())
            .sum();
        assert_eq!(all, KINDS.len());
    }
}
