//! The command `mutants` shows that some seed catches each mutant (a bug that is built in on purpose). A process can
//! enable only one mutant, so each runs in its own process.

use crate::say;
use clap::Args;
use understudy_protocol::mutant::Mutant;

#[derive(Args)]
pub struct Mutants {
    /// How long to search for a seed that catches each mutant
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Only list the mutants that scenario tests and other tests catch, but no seed does
    #[arg(long, alias = "by-story")]
    by_scenario: bool,
    /// Run only these mutants
    names: Vec<String>,
}

impl Mutants {
    pub fn run(&self) -> anyhow::Result<u8> {
        if self.by_scenario {
            Mutant::BY_SCENARIO
                .iter()
                .for_each(|mutant| say!("{}", mutant.name()));
            return Ok(0);
        }
        if !cfg!(feature = "mutants") {
            anyhow::bail!("this build has no mutants: build it with --features mutants");
        }
        let seconds = (self.minutes * 60.0).max(1.0);
        let mut survived = 0;
        let is_selected = |m: &&Mutant| match self.names.is_empty() {
            true => !Mutant::BY_SCENARIO.contains(m),
            false => self.names.iter().any(|n| n == m.name()),
        };
        for mutant in Mutant::ALL.iter().filter(is_selected) {
            let name = mutant.name();
            let known = CAUGHT_BY.iter().find(|(known, _)| known == mutant);
            let first = known
                .map(|(_, seed)| run_seeds(name, &["--start", &seed.to_string(), "--seeds", "1"]));
            let time = format!("{seconds}s");
            let mut search = vec!["--for", &time];
            if Mutant::OF_TRANSACTIONS.contains(mutant) {
                search.push("--transactions");
            } else if Mutant::OF_GROWTH.contains(mutant) {
                search.push("--growth");
            }
            let run = match first.transpose()? {
                Some(caught @ (_, Some(_))) => caught,
                _ => run_seeds(name, &search)?,
            };
            match run {
                (Some(1 | 3 | 4), Some(failure)) => say!("caught   {name}: {failure}"),
                (code, _) => {
                    survived += 1;
                    say!("SURVIVED {name} (exit {code:?})");
                    let search = search.join(" ");
                    say!("  repeat: understudy-jepsen fuzz --mutant {name} {search}");
                }
            }
        }
        say!(
            "{survived} of {} mutants survived",
            Mutant::ALL.iter().filter(is_selected).count()
        );
        Ok(u8::from(survived > 0))
    }
}

/// Seeds known to catch mutants for which a search from the first seed takes long. They are tried first. If one no
/// longer catches its mutant, the normal search runs.
const CAUGHT_BY: &[(Mutant, u64)] = &[
    (Mutant::LeaselessBeaconResets, 186),
    (Mutant::JudgeMembersByOwnCommit, 98),
    (Mutant::TrimWhatJoiningCopyLacks, 37),
    (Mutant::ForgetWhatWasAsked, 677),
    (Mutant::PlaceOnLostStores, 68),
    (Mutant::AnswerIsProgress, 69),
    (Mutant::BelieveOldTables, 87),
    (Mutant::RelayDeltaFromAnyPosition, 118),
    (Mutant::OutcomeProvesEffect, 859),
    (Mutant::SkipCompareAndSet, 171),
    (Mutant::AbortLaterEpoch, 1_000_000_378),
];

/// Runs seeds with a mutant in a child process. Returns its exit status and the failure that it printed.
fn run_seeds(name: &str, seeds: &[&str]) -> anyhow::Result<(Option<i32>, Option<String>)> {
    let output = std::process::Command::new(std::env::current_exe()?)
        .args(["fuzz", "--mutant", name])
        .args(seeds)
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let failure = text.lines().find(|line| line.starts_with("seed "));
    Ok((output.status.code(), failure.map(str::to_string)))
}
