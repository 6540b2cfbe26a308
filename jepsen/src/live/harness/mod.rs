//! The system-independent part of a live run: command-line options, networks, directories, reports and the exit status.
//!
//! A test program flattens [`Options`] into its arguments, calls `choose`, and passes a [`Subject`] to `test`. The
//! `test` command does this for Understudy and for system files.

mod execute;

use super::faults::{
    self, CYCLE_MIN_MS, DiskFault, FaultKind, FaultSelection, Partition, Replaced,
};
use super::report::RunDescription;
use super::shell::quote;
use super::system::{Durability, Guarantees, Member, System};
use super::worker::Load;
use super::workload::{self, Interface, Workload};
use crate::{duration, note, say};
use anyhow::{Context, bail};
use execute::{PreparedRun, run_isolated};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) const CLIENTS_MAX: u16 = 1_000;
const STORE: &str = "store";
const TIME_MAX: Duration = Duration::from_secs(86_400);

/// The options that apply to every system.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// The clients' workload; --list names them
    #[arg(long, default_value = "register")]
    pub workload: String,
    /// The faults: comma-separated names from --list, `none` or `all`
    #[arg(long, default_value = "kill,pause,partition")]
    pub nemesis: String,
    /// The duration of the run: 30s, 5m
    #[arg(long, default_value = "30s", value_parser = parse_run_time)]
    pub time: Duration,
    /// The seed of the faults and the workload [default: from the clock]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Clients, each with one operation at a time
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=i64::from(CLIENTS_MAX)))]
    pub clients: u16,
    /// Operations per second, for all clients together
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Run all servers on loopback, as without root. This rules out network faults
    #[arg(long)]
    pub plain: bool,
    /// The directory that stores the runs, each in its own subdirectory
    #[arg(long, default_value = STORE)]
    pub store: PathBuf,
    /// List the workloads and the faults
    #[arg(long)]
    pub list: bool,
}

pub(super) fn parse_run_time(text: &str) -> Result<Duration, String> {
    let time = duration::parse(text)?;
    if !(Duration::from_secs(1)..=TIME_MAX).contains(&time) {
        return Err("a run takes from a second to a day".to_string());
    }
    Ok(time)
}

/// A system under test, with its descriptions for the report.
pub struct Subject {
    pub system: Arc<dyn System>,
    /// A short name, used in the name of the run's directory.
    pub name: String,
    /// A description for the report: version, number of processes, kind of reads.
    pub setting: String,
    /// The command that repeats this run. The harness appends its own options.
    pub command: String,
}

/// Validated options.
pub struct Chosen {
    options: Options,
    workload: Arc<dyn Workload>,
    selections: Vec<FaultSelection>,
    seed: u64,
    /// The start time since the Unix epoch.
    began: Duration,
    expect_violation: bool,
    time_limit: Option<Duration>,
}

impl Options {
    /// Validates the options. `interfaces` are the workloads that the system's clients support.
    pub fn choose(&self, interfaces: &[Interface]) -> anyhow::Result<Chosen> {
        let name = &self.workload;
        let workload = workload::named(name);
        let workload = workload
            .with_context(|| format!("there is no workload '{name}'; --list names them"))?;
        if !interfaces.contains(&workload.interface()) {
            bail!("the clients of this system do not understand the workload '{name}'");
        }
        let mut selections = faults::parse(&self.nemesis).map_err(anyhow::Error::msg)?;
        // In a short run, `all` means as many of the first families as fit.
        let faults_max = (self.time.as_millis() as u64).saturating_sub(2_000) / CYCLE_MIN_MS;
        if selections.iter().all(|selection| selection.optional) {
            selections.truncate(faults_max.max(1) as usize);
        }
        let time_min = Duration::from_millis(CYCLE_MIN_MS * selections.len() as u64 + 2_000);
        if self.time < time_min {
            bail!(
                "{} faults take at least --time {}s",
                selections.len(),
                time_min.as_secs_f64().ceil()
            );
        }
        Ok(self.choose_exactly(Arc::from(workload), selections))
    }

    /// Like `choose`, for a workload and faults that the caller has validated.
    pub(super) fn choose_exactly(
        &self,
        workload: Arc<dyn Workload>,
        selections: Vec<FaultSelection>,
    ) -> Chosen {
        Chosen {
            options: self.clone(),
            workload,
            selections,
            seed: self.seed.unwrap_or_else(seed_from_clock),
            began: unix_time(),
            expect_violation: false,
            time_limit: None,
        }
    }
}

pub(super) fn seed_from_clock() -> u64 {
    unix_time().as_nanos() as u64 % 1_000_000_000
}

fn unix_time() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

impl Chosen {
    /// Makes a violation in the history exit with 0, and a correct run with 1.
    pub(super) fn expect_violation(self, expect_violation: bool) -> Chosen {
        Chosen {
            expect_violation,
            ..self
        }
    }

    /// Replaces the workload by a variant with the same name and interface.
    pub(super) fn with_workload(self, workload: Arc<dyn Workload>) -> Chosen {
        Chosen { workload, ..self }
    }

    /// Limits the time for checking the history.
    pub(super) fn time_limit(self, time_limit: Option<Duration>) -> Chosen {
        Chosen { time_limit, ..self }
    }

    pub fn interface(&self) -> Interface {
        self.workload.interface()
    }

    /// Executes one run, and reports it on the terminal and in the run's directory. Returns the exit status: 0 as
    /// promised, 1 a violation, 3 inconclusive, 4 an invalid run.
    pub fn test(self, subject: Subject) -> anyhow::Result<u8> {
        // This thread removes the directory. It is outside the run's mount namespace, so it sees only empty mount
        // points.
        let scratch = tempfile::Builder::new()
            .prefix("understudy-jepsen-")
            .tempdir()?;
        let prepared = self.prepare(subject, scratch.path())?;
        // A network namespace applies to the thread that enters it and to the threads that it starts.
        let thread = std::thread::Builder::new().name("harness".to_string());
        let result = thread.spawn(move || run_isolated(prepared))?.join();
        result
            .map_err(|_| anyhow::anyhow!("the harness panicked"))
            .and_then(|code| code)
            .or_else(|error| {
                note!("the harness failed: {error:#}");
                Ok(4)
            })
    }

    fn prepare(self, subject: Subject, scratch: &Path) -> anyhow::Result<PreparedRun> {
        let Options {
            workload,
            nemesis,
            time,
            clients,
            rate,
            plain,
            store,
            ..
        } = self.options;
        let seed = self.seed;
        let time = fit_time(time, &self.selections, subject.system.failover_time())?;
        let dir = format!(
            "{workload}-{}-{seed}-{}",
            subject.name,
            self.began.as_secs()
        );
        let nemesis = quote(nemesis);
        let mut flags = String::from(if plain { " --plain" } else { "" });
        if let Some(limit) = self.time_limit {
            flags += &format!(" --time-limit {}s", limit.as_secs_f64());
        }
        if store != Path::new(STORE) {
            flags += &format!(" --store {}", quote(std::path::absolute(&store)?.display()));
        }
        // A system with its own schedule also has its own command, without these options.
        let options = match subject.system.planned_faults() {
            Some(_) => String::new(),
            None => format!(
                " --workload {workload} --nemesis {nemesis} --time {}s --seed {seed} --clients {clients} --rate {rate}{flags}",
                time.as_secs_f64(),
            ),
        };
        Ok(PreparedRun {
            description: RunDescription {
                setting: format!("{}, {clients} clients, seed {seed}", subject.setting),
                network: String::new(),
                expect_violation: self.expect_violation,
                repeat: subject.command + &options,
                workload,
            },
            selections: applicable_faults(
                self.selections,
                &subject.system.members(),
                subject.system.guarantees(),
            )?,
            system: subject.system,
            load: Load {
                workers: usize::from(clients),
                rate: f64::from(rate).min(self.workload.rate_max()),
                time,
                seed,
            },
            workload: self.workload,
            time_limit: self.time_limit,
            plain,
            store: std::path::absolute(&store)?.join(dir),
            scratch: scratch.to_path_buf(),
        })
    }
}

/// Extends the run until each selected fault can outlast a failover.
fn fit_time(
    time: Duration,
    selections: &[FaultSelection],
    failover: Option<Duration>,
) -> anyhow::Result<Duration> {
    let needed = failover.map_or(time, |failover| faults::time_needed(selections, failover));
    if needed > TIME_MAX {
        bail!("with this failover time the faults take more than a day, the limit of a run");
    }
    if needed > time {
        note!("extending the run to {needed:?}, so that each fault outlasts a failover");
    }
    Ok(time.max(needed))
}

/// Removes the faults that cannot apply to this system. Fails if that leaves a selection empty.
fn applicable_faults(
    mut selections: Vec<FaultSelection>,
    members: &[Member],
    guarantees: Guarantees,
) -> anyhow::Result<Vec<FaultSelection>> {
    let one_group = members.windows(2).all(|two| two[0].group == two[1].group);
    let why_not = |kind: &FaultKind| match kind {
        FaultKind::Partition(Partition::Groups) if one_group => {
            Some("needs two groups of processes, and this system has one")
        }
        FaultKind::Disk(DiskFault::Damaged) | FaultKind::Replace(Replaced::Node)
            if guarantees.durability != Durability::Always =>
        {
            Some("loses what is on one disk, and this system may have acknowledged it")
        }
        _ => None,
    };
    for selection in &mut selections {
        let why = selection.kinds.first().and_then(why_not);
        selection.kinds.retain(|kind| why_not(kind).is_none());
        if selection.kinds.is_empty() {
            bail!("'{}' {}", selection.name, why.unwrap_or_default());
        }
    }
    Ok(selections)
}

/// Prints the workloads with their expected results in each of `settings`, and the faults.
pub fn list(interfaces: &[Interface], settings: &[(&str, Guarantees)]) {
    say!(
        "workloads and their expected results (a violation is expected only if a primary was cut off):"
    );
    let known = workload::all().into_iter();
    for workload in known.filter(|workload| interfaces.contains(&workload.interface())) {
        say!("  {:10} {}", workload.name(), workload.about());
        for (setting, guarantees) in settings {
            say!(
                "  {:10}   {setting}: {}",
                "",
                workload.expectation(*guarantees).name()
            );
        }
    }
    list_faults(|_| true);
}

pub(super) fn list_faults(is_listed: fn(FaultKind) -> bool) {
    say!("faults for --nemesis; the part before the first '-' stands for all of its family:");
    for (kind, name, about) in faults::named().filter(|(kind, ..)| is_listed(*kind)) {
        let network = if kind.needs_root() || faults::cuts_power(name) {
            " (needs root)"
        } else {
            ""
        };
        let scope = if super::external::is_supported(*kind) {
            ""
        } else {
            " (not with --system)"
        };
        say!("  {name:18} {about}{network}{scope}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::ReadGuarantee;

    fn chosen(workload: &str, nemesis: &str, seconds: u64) -> Result<Chosen, String> {
        let options = Options {
            workload: workload.to_string(),
            nemesis: nemesis.to_string(),
            time: Duration::from_secs(seconds),
            seed: Some(1),
            clients: 1,
            rate: 1,
            plain: true,
            store: PathBuf::from("store"),
            list: false,
        };
        let chosen = options.choose(&[Interface::Register]);
        chosen.map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_options_are_rejected_before_the_run() {
        let refused = |workload, nemesis, seconds| chosen(workload, nemesis, seconds).err();
        assert_eq!(refused("register", "kill,pause", 7), None);
        let why = |workload, nemesis, seconds| refused(workload, nemesis, seconds).unwrap();
        assert!(why("regist", "kill", 30).contains("no workload 'regist'"));
        assert!(why("bank", "kill", 30).contains("do not understand"));
        assert!(why("register", "kil", 30).contains("no nemesis 'kil'"));
        assert!(why("register", "kill,pause", 6).contains("--time 7s"));
        assert_eq!(refused("register", "all", 10), None);
        assert!(
            parse_run_time("0s").is_err()
                && parse_run_time("5 apples").is_err()
                && parse_run_time("s").is_err()
        );
        assert_eq!(parse_run_time("1.5m"), Ok(Duration::from_secs(90)));
    }

    #[test]
    fn the_time_grows_with_the_failover_time() {
        let (kill, seconds) = (faults::parse("kill").unwrap(), Duration::from_secs);
        let fitted = |failover| fit_time(seconds(30), &kill, failover).ok();
        assert_eq!(fitted(None), Some(seconds(30)));
        assert_eq!(fitted(Some(seconds(3))), Some(seconds(30)));
        assert_eq!(fitted(Some(seconds(30))), Some(seconds(77)));
        assert_eq!(fitted(Some(Duration::MAX)), None);
    }

    #[test]
    fn inapplicable_faults_are_removed() {
        let member = |group| Member {
            name: String::new(),
            group,
        };
        let (one, two) = ([member("a"), member("a")], [member("a"), member("b")]);
        let partitions = faults::parse("partition,kill").unwrap();
        let guarantees = |durability| Guarantees {
            durability,
            reads: ReadGuarantee::Latest,
        };
        let always = guarantees(Durability::Always);
        let same = applicable_faults(partitions.clone(), &two, always).unwrap();
        assert_eq!(same, partitions);
        let fewer = applicable_faults(partitions, &one, always).unwrap();
        assert_eq!(fewer[0].kinds.len(), same[0].kinds.len() - 1);
        assert_eq!(fewer[1], same[1]);
        let only = faults::parse("partition-managers").unwrap();
        assert!(applicable_faults(only.clone(), &two, always).is_ok());
        assert!(applicable_faults(only, &one, always).is_err());
        // Faults that lose data do not apply if only one disk may have an acknowledged write.
        let lazy = guarantees(Durability::Reapplied);
        let disks = faults::parse("disk").unwrap();
        assert_eq!(
            applicable_faults(disks, &two, lazy).unwrap()[0].kinds.len(),
            3
        );
        assert!(applicable_faults(faults::parse("replace-node").unwrap(), &two, lazy).is_err());
    }
}
