//! The verb `test`: runs of Understudy, as the command line asks for them.

use super::etcd;
use super::harness::{self, Options, Subject};
use super::system::{Durability, Guarantees, ReadGuarantee};
use super::understudy::{self, Mode, Understudy};
use super::workload::Interface;
use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use understudy_client::ReadLevel;

const SHARDS: u32 = 6;

/// Run a cluster of real processes, break it, and judge what its clients saw.
///
/// With root each process gets a network of its own, and packets can be lost, kept back, repeated and turned round. Without,
/// or with --plain, the processes are on loopback and can only be killed and paused.
///
/// Exit status: 0 as promised (also: what has to break was seen to break). 1 a violation in the history; or a process ended by itself,
/// the cluster did not get whole again or took no write, or copies differ. 2 wrong usage. 3 unknown: a checker ran out of memory.
/// 4 the run shows nothing: a fault that was asked for by name was never seen to hold for longer than a lease, hardly anything
/// succeeded, what has to break was not seen to break, or the harness broke.
#[derive(clap::Args, Debug)]
pub struct Test {
    #[command(flatten)]
    run: Options,
    /// Managers: 1, 3, 5 or 7
    #[arg(long, default_value_t = 3)]
    managers: usize,
    /// Data nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// What the namespace promises
    #[arg(long, value_enum, default_value = "in_sync")]
    namespace_policy: Mode,
    /// The level of reads [default: session for the workload sessions, else primary]
    #[arg(long, value_enum)]
    reads: Option<Level>,
    /// The product [default: `understudy` beside this program, or in PATH]
    #[arg(long)]
    binary: Option<PathBuf>,
    /// A mistake that the processes make on purpose; for a product built with the feature `mutants`
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// An older version of the product, with which the processes begin; the fault `upgrade` starts them with the other one
    #[arg(long, value_name = "BINARY")]
    upgrade_from: Option<PathBuf>,
    /// How long the fault `upgrade` keeps both versions running among the managers, and then among the nodes
    #[arg(long, value_name = "TIME", requires = "upgrade_from", value_parser = crate::duration::parse)]
    mixed_for: Option<Duration>,
    /// Judge a lazy namespace like an in_sync one. For faults that must cut off no write, such as `upgrade` and `transfer`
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
        // The processes would not hear of it, and the sound product would pass for the broken one.
        anyhow::ensure!(
            std::env::var_os("UNDERSTUDY_MUTANT").is_none(),
            "UNDERSTUDY_MUTANT is for the simulator; real processes make the mistake that --mutant names"
        );
        if self.run.list {
            list();
            return Ok(0);
        }
        let chosen = self.run.choose(match self.etcd {
            true => etcd::INTERFACES,
            false => Interface::ALL,
        })?;
        let subject = self.subject(chosen.interface())?;
        chosen.test(subject)
    }

    fn subject(&self, interface: Interface) -> anyhow::Result<Subject> {
        if !matches!(self.managers, 1 | 3 | 5 | 7) || !(1..=50).contains(&self.nodes) {
            bail!("take 1, 3, 5 or 7 managers, and 1 to 50 nodes");
        }
        if interface == Interface::Rollout && self.namespace_policy != Mode::InSync {
            bail!("a distribution is an in_sync namespace; leave --namespace-policy out");
        }
        if matches!(interface, Interface::Lock | Interface::Watch) && !self.etcd {
            bail!("only clients that speak etcd v3 have this workload; add --etcd");
        }
        if self.etcd && !matches!(self.level(), Level::Primary | Level::Any) {
            bail!("etcd's reads are of the level primary or any");
        }
        let upgrades = self
            .run
            .nemesis
            .split(',')
            .any(|name| name.trim() == "upgrade");
        if upgrades && self.upgrade_from.is_none() {
            bail!("the fault upgrade takes --upgrade-from, with an older version of the product");
        }
        let older = self.upgrade_from.as_deref();
        let older = older.map(|path| binary(Some(path))).transpose()?;
        let binary = binary(self.binary.as_deref())?;
        let (policy, level) = (self.namespace_policy.name(), self.level().name());
        let (managers, nodes) = (self.managers, self.nodes);
        let (mut mistaken, mut mistakes) = (String::new(), String::new());
        if let Some(mutant) = &self.mutant {
            mistaken = format!("with the mistake {mutant}, ");
            mistakes = format!(" --mutant {mutant}");
        }
        if let Some(older) = &older {
            mistakes += &format!(" --upgrade-from {}", older.display());
        }
        if let Some(time) = self.mixed_for {
            mistakes += &format!(" --mixed-for {}s", time.as_secs_f64());
        }
        if self.strict {
            mistaken += "judged strictly, ";
            mistakes += " --strict";
        }
        if self.tls {
            mistaken += "over TLS, ";
            mistakes += " --tls";
        }
        if self.grants {
            mistaken += "with grants, ";
            mistakes += " --grants";
        }
        let mut spoken = format!("--namespace-policy {policy}");
        if self.etcd {
            mistaken += "by etcd's protocol, ";
            spoken = "--etcd".to_string();
        }
        Ok(Subject {
            name: policy.to_string(),
            setting: format!(
                "{mistaken}{policy}, reads of level {level}, {managers} managers, {nodes} nodes"
            ),
            command: format!(
                "understudy-jepsen test --managers {managers} --nodes {nodes} {spoken} --reads {level} --binary {}{mistakes}",
                binary.display()
            ),
            system: Arc::new(Understudy::new(understudy::ClusterPlan {
                binary,
                managers,
                nodes,
                mode: self.namespace_policy,
                shards: match self.etcd || interface.in_one_shard() {
                    true => 1,
                    false => SHARDS,
                },
                interface,
                level: self.level().level(),
                mutant: self.mutant.clone(),
                older,
                mixed_for: self.mixed_for.unwrap_or_default(),
                strict: self.strict,
                tls: self.tls,
                grants: self.grants,
                etcd: self.etcd,
            })),
        })
    }

    fn level(&self) -> Level {
        let usual = match self.run.workload.as_str() {
            "sessions" => Level::Session,
            _ => Level::Primary,
        };
        self.reads.unwrap_or(usual)
    }
}

pub(super) fn binary(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    let name = "understudy";
    let candidates: Vec<PathBuf> = match named {
        Some(path) => vec![path.to_path_buf()],
        None => {
            let beside = std::env::current_exe()?.with_file_name(name);
            let path = std::env::var_os("PATH").unwrap_or_default();
            let in_path = std::env::split_paths(&path).map(|folder| folder.join(name));
            std::iter::once(beside).chain(in_path).collect()
        }
    };
    let found = candidates.into_iter().find(|candidate| candidate.is_file());
    let found = found.context("the product's binary is not there; name it with --binary")?;
    Ok(std::path::absolute(found)?)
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
    harness::list(Interface::ALL, &settings.map(guarantees));
}
