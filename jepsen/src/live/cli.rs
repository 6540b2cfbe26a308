//! The `test` command: turns the command line into a live run of Understudy, or of a system file.

use super::etcd;
use super::external::{
    self,
    cli::{ExplicitFlags, SystemFlags},
};
use super::harness::{self, Options, Subject};
use super::shell::quote;
use super::system::{Durability, Guarantees, ReadGuarantee};
use super::understudy::{self, Mode, Understudy};
use super::workload::Interface;
use super::workload::bank::Bank;
use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use understudy_client::ReadLevel;
use understudy_proto::limits::{RESTORE_SPLIT_MAX, SHARDS_PER_NAMESPACE_MAX};

const SHARDS: u32 = 6;

/// Inject faults into real servers, and check the history of their clients
///
/// With --system, the command tests the system that the file describes; `understudy-jepsen init DIR` writes an
/// example. Without it, the command tests Understudy.
///
/// With root, each server gets its own network, and packets can be dropped, delayed, duplicated and reordered. Without
/// root, or with --plain, the servers use loopback and can only be killed and paused.
///
/// Exit status: 0 the expected result. 1 a violation in the history; or a server exited by itself, the system did not
/// recover or refuses an operation that worked before the faults, or replicas differ. 2 wrong usage or a bad system file. 3 unknown: the check ran out of
/// memory or time, or a property has no evidence for a fault. 4 an invalid run: a requested fault never took effect, almost no write succeeded, a client made
/// a mistake, a weak setting of Understudy did not show its violation, or the harness failed.
#[derive(clap::Args, Debug)]
pub struct Test {
    #[command(flatten)]
    explicit: ExplicitFlags,
    #[command(flatten)]
    run: Options,
    /// The time limit for checking the history after the run. The verdict is then unknown, unless a violation was found [default: none]
    #[arg(long, value_name = "TIME", value_parser = parse_time_limit)]
    time_limit: Option<Duration>,
    #[command(flatten)]
    external: SystemFlags,
    #[command(flatten)]
    understudy: UnderstudyFlags,
}

#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Understudy (without --system)")]
struct UnderstudyFlags {
    /// Managers: 1, 3, 5 or 7
    #[arg(long, default_value_t = 3)]
    managers: usize,
    /// Data nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// The durability policy of the namespace
    #[arg(long, value_enum, default_value = "in_sync")]
    namespace_policy: Mode,
    /// The policy for orphaned writes. For the workloads counter and idempotency
    #[arg(long, value_enum, value_name = "POLICY", conflicts_with_all = ["upgrade_from", "etcd"])]
    cut_off: Option<CutOff>,
    /// The level of reads [default: session for the workload sessions, else primary]
    #[arg(long, value_enum)]
    reads: Option<Level>,
    /// The program under test [default: `understudy` beside this program, or in PATH]
    #[arg(long)]
    binary: Option<PathBuf>,
    /// A deliberate bug to switch on in the processes; needs a binary built with the feature `mutants`
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// An older binary with which the processes start; the fault `upgrade` restarts them with the new one
    #[arg(long, value_name = "BINARY")]
    upgrade_from: Option<PathBuf>,
    /// How long the fault `upgrade` keeps both versions running among the managers, and then among the nodes
    #[arg(long, value_name = "TIME", requires = "upgrade_from", value_parser = crate::duration::parse)]
    mixed_for: Option<Duration>,
    /// Check a lazy namespace like an in_sync one. For faults that must lose no write, such as `upgrade` and `transfer`
    #[arg(long)]
    strict: bool,
    /// Over TLS: every process and every client has a certificate
    #[arg(long, conflicts_with = "upgrade_from")]
    tls: bool,
    /// Clients may do only what was granted to them
    #[arg(long, requires = "tls")]
    grants: bool,
    /// Clients speak etcd v3, each with one node. `--reads any` are etcd's serializable reads
    #[arg(long, conflicts_with_all = ["tls", "upgrade_from", "namespace_policy"])]
    etcd: bool,
    /// Spread the keys of each transaction over the shards, and require strict serializability. For the workloads bank and append
    #[arg(long, conflicts_with_all = ["etcd", "upgrade_from"])]
    transactions: bool,
    /// Take this many backups during the workload bank, then restore each one and check its total
    #[arg(long, value_name = "N", requires = "transactions", conflicts_with = "tls", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    backups: Option<u32>,
    /// Start the namespace with one shard, and grow it to these numbers of shards at evenly spread times, as in 4,16
    #[arg(long, value_name = "SHARDS", value_delimiter = ',', conflicts_with_all = ["etcd", "upgrade_from"])]
    grow: Vec<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum CutOff {
    Merge,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Level {
    Primary,
    Any,
    Session,
    Bounded,
}

impl Level {
    fn level(self) -> ReadLevel {
        match self {
            Level::Primary => ReadLevel::Primary,
            Level::Any => ReadLevel::Any,
            Level::Session => ReadLevel::Session,
            Level::Bounded => ReadLevel::Bounded(Duration::from_millis(500)),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Level::Primary => "primary",
            Level::Any => "any",
            Level::Session => "session",
            Level::Bounded => "bounded",
        }
    }
}

impl Test {
    pub fn run(self) -> anyhow::Result<u8> {
        if self.run.list {
            external::cli::list_workloads();
            match self.external.system {
                Some(_) => external::cli::list_faults(),
                None => list(),
            }
            return Ok(0);
        }
        if let Some(path) = &self.external.system {
            if let Some(flag) = self.explicit.first_of::<UnderstudyFlags>() {
                bail!("--{flag} is only for Understudy, and cannot be used with --system");
            }
            return self
                .external
                .run(path, self.run, &self.explicit, self.time_limit);
        }
        // The variable is not passed to the processes, so the correct program would be mistaken for the mutant.
        anyhow::ensure!(
            std::env::var_os("UNDERSTUDY_MUTANT").is_none(),
            "UNDERSTUDY_MUTANT is for the simulator; for real processes use --mutant"
        );
        let mut chosen = self.run.choose(match self.understudy.etcd {
            true => etcd::INTERFACES,
            false => Interface::ALL,
        })?;
        let subject = self
            .understudy
            .subject(&self.run.nemesis, chosen.interface())?;
        if self.understudy.transactions && chosen.interface() == Interface::Bank {
            chosen = chosen.with_workload(Arc::new(Bank { checks_order: true }));
        }
        chosen.time_limit(self.time_limit).test(subject)
    }
}

impl UnderstudyFlags {
    fn subject(&self, nemesis: &str, interface: Interface) -> anyhow::Result<Subject> {
        if !matches!(self.managers, 1 | 3 | 5 | 7) || !(1..=50).contains(&self.nodes) {
            bail!("use 1, 3, 5 or 7 managers, and 1 to 50 nodes");
        }
        if interface == Interface::Rollout && self.namespace_policy != Mode::InSync {
            bail!("a distribution is an in_sync namespace; leave --namespace-policy out");
        }
        if matches!(interface, Interface::Lock | Interface::Watch) && !self.etcd {
            bail!("only clients that speak etcd v3 have this workload; add --etcd");
        }
        if self.etcd && !matches!(self.level(interface), Level::Primary | Level::Any) {
            bail!("etcd's reads are of the level primary or any");
        }
        self.check_transactions(interface)?;
        self.check_growths(interface)?;
        let merges = self.cut_off == Some(CutOff::Merge);
        if merges && interface != Interface::Counter {
            bail!("--cut-off is for the workloads counter and idempotency");
        }
        let upgrades = nemesis.split(',').any(|name| name.trim() == "upgrade");
        if upgrades && self.upgrade_from.is_none() {
            bail!("the fault upgrade needs --upgrade-from, with an older version of the product");
        }
        let older = self.upgrade_from.as_deref();
        let older = older.map(|path| find_binary(Some(path))).transpose()?;
        let binary = find_binary(self.binary.as_deref())?;
        let (policy, level) = (self.namespace_policy.name(), self.level(interface).name());
        let (managers, nodes) = (self.managers, self.nodes);
        let (mut description, mut flags) = (String::new(), String::new());
        if let Some(mutant) = &self.mutant {
            description = format!("with the mutant {mutant}, ");
            flags = format!(" --mutant {}", quote(mutant));
        }
        if let Some(older) = &older {
            flags += &format!(" --upgrade-from {}", quote(older.display()));
        }
        if let Some(time) = self.mixed_for {
            flags += &format!(" --mixed-for {}s", time.as_secs_f64());
        }
        if merges {
            description += "with merging, ";
            flags += " --cut-off merge";
        }
        if self.strict {
            description += "judged strictly, ";
            flags += " --strict";
        }
        if self.tls {
            description += "over TLS, ";
            flags += " --tls";
        }
        if self.grants {
            description += "with grants, ";
            flags += " --grants";
        }
        if self.transactions {
            description += "across shards, ";
            flags += " --transactions";
        }
        if let Some(backups) = self.backups {
            description += &format!("with {backups} backups, ");
            flags += &format!(" --backups {backups}");
        }
        if !self.grow.is_empty() {
            let counts = Vec::from_iter(self.grow.iter().map(u32::to_string));
            description += &format!("growing from 1 to {} shards, ", counts.join(" to "));
            flags += &format!(" --grow {}", counts.join(","));
        }
        let has_one_shard =
            self.etcd || !self.grow.is_empty() || (interface.in_one_shard() && !self.transactions);
        let mut protocol_flag = format!("--namespace-policy {policy}");
        if self.etcd {
            description += "by etcd's protocol, ";
            protocol_flag = "--etcd".to_string();
        }
        Ok(Subject {
            name: policy.to_string(),
            setting: format!(
                "{description}{policy}, reads of level {level}, {managers} managers, {nodes} nodes"
            ),
            command: format!(
                "understudy-jepsen test --managers {managers} --nodes {nodes} {protocol_flag} --reads {level} --binary {}{flags}",
                quote(binary.display())
            ),
            system: Arc::new(
                Understudy::new(understudy::ClusterPlan {
                    binary,
                    managers,
                    nodes,
                    mode: self.namespace_policy,
                    shards: if has_one_shard { 1 } else { SHARDS },
                    interface,
                    level: self.level(interface).level(),
                    mutant: self.mutant.clone(),
                    older,
                    mixed_for: self.mixed_for.unwrap_or_default(),
                    strict: self.strict,
                    tls: self.tls,
                    grants: self.grants,
                    etcd: self.etcd,
                })
                .merging(merges)
                .across_shards(self.transactions)
                .growing_to(self.grow.clone())
                .with_backups(self.backups.unwrap_or(0)),
            ),
        })
    }

    fn check_transactions(&self, interface: Interface) -> anyhow::Result<()> {
        if !self.transactions {
            return Ok(());
        }
        if !matches!(interface, Interface::Bank | Interface::Append) {
            bail!("--transactions is for the workloads bank and append");
        }
        if self.namespace_policy != Mode::InSync || self.level(interface) != Level::Primary {
            bail!("--transactions needs an in_sync namespace and reads of the level primary");
        }
        if self.backups.is_some() && interface != Interface::Bank {
            bail!("--backups is for the workload bank");
        }
        Ok(())
    }

    fn check_growths(&self, interface: Interface) -> anyhow::Result<()> {
        let mut before = 1;
        for &shards in &self.grow {
            if matches!(interface, Interface::Log | Interface::Rollout) {
                bail!("this workload needs a single log, so it cannot be used with --grow");
            }
            let max = SHARDS_PER_NAMESPACE_MAX.min(before * RESTORE_SPLIT_MAX);
            if shards <= before || shards > max || !shards.is_multiple_of(before) {
                bail!("--grow: {shards} must be a larger multiple of {before}, and at most {max}");
            }
            before = shards;
        }
        Ok(())
    }

    fn level(&self, interface: Interface) -> Level {
        let default = match interface {
            Interface::Sessions => Level::Session,
            _ => Level::Primary,
        };
        self.reads.unwrap_or(default)
    }
}

fn parse_time_limit(text: &str) -> Result<Duration, String> {
    match crate::duration::parse(text)? {
        Duration::ZERO => Err("the limit must be above zero".to_string()),
        limit => Ok(limit),
    }
}

pub(super) fn find_binary(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    let name = "understudy";
    let candidates: Vec<PathBuf> = match named {
        Some(path) => vec![path.to_path_buf()],
        None => {
            let beside = std::env::current_exe()?.with_file_name(name);
            let path = std::env::var_os("PATH").unwrap_or_default();
            let in_path = std::env::split_paths(&path).map(|dir| dir.join(name));
            std::iter::once(beside).chain(in_path).collect()
        }
    };
    let binary = candidates.into_iter().find(|candidate| candidate.is_file());
    let binary =
        binary.context("cannot find the understudy binary; give its path with --binary")?;
    Ok(std::path::absolute(binary)?)
}

fn list() {
    let settings = [
        ("in_sync", Durability::Always, ReadGuarantee::Latest),
        (
            "in_sync, --reads session",
            Durability::Always,
            ReadGuarantee::Session,
        ),
        (
            "in_sync, --reads any",
            Durability::Always,
            ReadGuarantee::Stale,
        ),
        ("lazy", Durability::Reapplied, ReadGuarantee::Latest),
        (
            "lazy, --reads session",
            Durability::Reapplied,
            ReadGuarantee::Session,
        ),
    ];
    let guarantees = |(setting, durability, reads)| (setting, Guarantees { durability, reads });
    crate::say!("\nfor Understudy:");
    harness::list(Interface::ALL, &settings.map(guarantees));
}
