//! Tests etcd with the fault harness. `jepsen/examples/etcd/run.sh` downloads etcd and runs this example twice: with
//! reads that must be linearizable, and with reads in which the checker must find a violation.
//!
//!     cargo run --profile ci -p understudy-jepsen --example etcd -- --nemesis kill,partition --time 60s --seed 1
//!
//! `system` describes an etcd cluster to the harness. The clients (`live::etcd`) are the same that test Understudy's
//! etcd API. The harness does everything else.

mod system;

use anyhow::{Context, ensure};
use clap::Parser;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::{Arc, OnceLock};
use system::Etcd;
use understudy_jepsen::live::etcd::INTERFACES;
use understudy_jepsen::live::harness::{self, Options, Subject};
use understudy_jepsen::live::system::{Durability, Guarantees, ReadGuarantee};

/// Inject faults into an etcd cluster, and check the history of its clients
///
/// Exit status: 0 as promised (including expected violations that were found), 1 a violation, 2 wrong usage, 3
/// inconclusive, 4 an invalid run.
#[derive(Parser)]
#[command(name = "etcd")]
struct Arguments {
    #[command(flatten)]
    run: Options,
    /// Whether a read consults the majority, or only the member that the client is connected to
    #[arg(long, value_enum, default_value = "linearizable")]
    reads: Level,
    /// The number of members
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    members: u8,
    /// The etcd program, version 3.4 or later
    #[arg(long, default_value = "etcd")]
    binary: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Level {
    Linearizable,
    Serializable,
}

fn main() -> ExitCode {
    match Arguments::parse().run() {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("etcd: {error:#}");
            ExitCode::from(2)
        }
    }
}

impl Arguments {
    fn run(&self) -> anyhow::Result<u8> {
        if self.run.list {
            let guarantees = |reads| Guarantees {
                durability: Durability::Always,
                reads,
            };
            let settings = [
                ("--reads linearizable", guarantees(ReadGuarantee::Latest)),
                ("--reads serializable", guarantees(ReadGuarantee::Stale)),
            ];
            harness::list(INTERFACES, &settings);
            return Ok(0);
        }
        let chosen = self.run.choose(INTERFACES)?;
        let version = version_of(&self.binary)?;
        let serializable = self.reads == Level::Serializable;
        let reads = if serializable {
            "serializable"
        } else {
            "linearizable"
        };
        let (members, binary) = (self.members, self.binary.display());
        let subject = Subject {
            name: format!("etcd-{reads}"),
            setting: format!("{version}, {reads} reads, {members} members"),
            command: format!(
                "cargo run --profile ci -p understudy-jepsen --example etcd -- --reads {reads} --members {members} --binary {binary}"
            ),
            system: Arc::new(Etcd {
                binary: self.binary.clone(),
                members: usize::from(members),
                interface: chosen.interface(),
                serializable,
                connections: OnceLock::new(),
            }),
        };
        chosen.test(subject)
    }
}

/// Returns the version of the binary, such as `etcd 3.4.23`.
fn version_of(binary: &Path) -> anyhow::Result<String> {
    let output = Command::new(binary).arg("--version").output();
    let output = output.with_context(|| {
        format!(
            "{} cannot be run; jepsen/examples/etcd/run.sh gets it, or install etcd-server (Debian, Ubuntu), or name it with --binary",
            binary.display()
        )
    })?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    ensure!(
        output.status.success(),
        "{} --version fails",
        binary.display()
    );
    let version = version.with_context(|| format!("{} is not etcd", binary.display()))?;
    Ok(format!("etcd {}", version.trim()))
}
