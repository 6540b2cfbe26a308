//! `test --system`: combines the flags with the system file, and starts the run. A flag overrides the file.

use super::custom::Custom;
use super::environment::Environment;
use super::file::{Defaults, SystemFile, parse_timeout};
use super::generator::GeneratorCommand;
use super::nemesis::{self, Topology};
use super::property::{Property, PropertyFlags};
use super::protocol::{CUSTOM, Protocol, WORKLOADS, excerpt};
use super::system::{ExternalSystem, Settings};
use crate::final_operations::VISIBLE_WITHIN;
use crate::harness::{self, Options, Subject};
use crate::sandbox::why_not_isolated;
use crate::say;
use crate::shell::quote;
use crate::system::ReadGuarantee;
use crate::workload::{self, Append, Register};
use anyhow::{Context, ensure};
use clap::parser::ValueSource;
use clap::{ArgMatches, ValueEnum};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const WORKLOAD: &str = "register";
const TIMEOUT: Duration = Duration::from_secs(5);
const FAILOVER: Duration = Duration::from_secs(3);
const STARTUP: Duration = Duration::from_secs(60);
/// The limit for the system's name within the name of the run's directory.
const NAME_CHARACTERS: usize = 40;

#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Any system")]
pub struct SystemFlags {
    /// The TOML file that describes the servers and the client; `init` writes an example. Its defaults replace those above
    #[arg(long, value_name = "FILE")]
    pub system: Option<PathBuf>,
    /// The time that a client has to respond. After it, the outcome is unknown and the client restarts [default: 5s]
    #[arg(long, value_name = "TIME", requires = "system", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// The time that the system needs to replace a failed server. The length of faults follows it, and --time grows to fit [default: 3s]
    #[arg(long, value_name = "TIME", requires = "system", value_parser = parse_timeout)]
    failover: Option<Duration>,
    /// Override a variable in the file's `env` table; may be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "system")]
    env: Vec<String>,
    /// Exit with 0 if the history has a violation, and with 1 if it is correct
    #[arg(long, value_enum, value_name = "RESULT", requires = "system")]
    expect: Option<Expected>,
    #[command(flatten)]
    property: PropertyFlags,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Expected {
    Violation,
}

impl SystemFlags {
    pub fn run(
        &self,
        path: &Path,
        mut options: Options,
        explicit: &ExplicitFlags,
        time_limit: Option<Duration>,
    ) -> anyhow::Result<u8> {
        let file = SystemFile::read(path).with_context(|| path.display().to_string())?;
        let path = std::path::absolute(path)?;
        ensure!(
            path.to_str().is_some(),
            "the path {} is not UTF-8",
            path.display()
        );
        let topology = Topology {
            servers: file.server_count(),
            why_not_isolated: options
                .plain
                .then(|| "--plain".to_string())
                .or_else(why_not_isolated),
        };
        let files_workload = match (&file.defaults.workload, &file.generator) {
            (Some(name), _) => name.clone(),
            (None, Some(_)) => CUSTOM.to_string(),
            (None, None) => WORKLOAD.to_string(),
        };
        explicit.apply(
            "workload",
            &mut options.workload,
            Some(files_workload.clone()),
        );
        explicit.apply_defaults(&mut options, &file.defaults, &topology);
        let protocol = Protocol::named(&options.workload).map_err(anyhow::Error::msg)?;
        let environment = Environment {
            dir: path.with_file_name(""),
            variables: self.variables(&file)?,
        };
        let is_files_workload = options.workload == files_workload;
        let property =
            self.property
                .resolve(protocol, &file, &environment.dir, is_files_workload)?;
        let selections = topology.select(&options.nemesis)?;
        let primary_fault = selections
            .iter()
            .find(|selection| selection.kinds.iter().copied().all(nemesis::needs_primary));
        let workload = property.apply(match protocol {
            Protocol::Append => Box::new(Append::at_level(property.consistency)),
            Protocol::Register => {
                let is_stale = property.reads == ReadGuarantee::Stale;
                Box::new(Register::reading_after_errors().allowing_stale_reads(is_stale))
            }
            Protocol::Custom => {
                let has_faults = !selections.is_empty();
                Box::new(custom_workload(
                    &file,
                    &environment,
                    &property,
                    has_faults,
                    &mut options,
                )?)
            }
            _ => workload::named(&options.workload).expect("each other protocol has a workload"),
        });
        let failover = self.failover.or(file.failover).unwrap_or(FAILOVER);
        let settings = Settings {
            environment,
            reads: property.reads,
            protocol,
            workload: workload.clone(),
            workers: options.clients.into(),
            timeout: self.timeout.or(file.defaults.timeout).unwrap_or(TIMEOUT),
            failover,
            lag: file.lag.unwrap_or(VISIBLE_WITHIN).max(failover),
            startup: file.startup.unwrap_or(STARTUP),
            primary_fault: primary_fault.map(|selection| selection.name.clone()),
        };
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let name = file.name.as_deref().unwrap_or(&stem);
        let subject = Subject {
            name: directory_name(name),
            setting: self.describe(name, &file),
            command: self.command(&path, &settings) + &property.flags,
            system: Arc::new(ExternalSystem::new(&file, settings)),
        };
        options
            .choose_exactly(workload, selections)
            .expect_violation(self.expect.is_some())
            .time_limit(time_limit)
            .test(subject)
    }

    /// Refuses an undeclared variable, because a misspelled name would silently test another configuration.
    fn variables(&self, file: &SystemFile) -> anyhow::Result<BTreeMap<String, String>> {
        let declared = file
            .env
            .iter()
            .map(|(name, value)| (name.get_ref().clone(), value.clone()));
        let mut variables: BTreeMap<String, String> = declared.collect();
        for assignment in &self.env {
            let (name, value) = assignment
                .split_once('=')
                .with_context(|| format!("--env {assignment}: write NAME=VALUE"))?;
            let variable = variables.get_mut(name);
            *variable.with_context(|| {
                format!("--env: the system file does not declare '{name}' under [env]")
            })? = value.to_string();
        }
        Ok(variables)
    }

    fn describe(&self, name: &str, file: &SystemFile) -> String {
        let mut parts = vec![name.to_string()];
        parts.extend(
            file.groups()
                .map(|(name, group)| format!("{name} × {}", group.count.0)),
        );
        parts.extend(self.env.iter().cloned());
        excerpt(&parts.join(", "))
    }

    /// Returns the start of the command that repeats the run from any directory.
    fn command(&self, path: &Path, settings: &Settings) -> String {
        let mut command = format!(
            "understudy-jepsen test --system {} --timeout {}s --failover {}s",
            quote(path.display()),
            settings.timeout.as_secs_f64(),
            settings.failover.as_secs_f64()
        );
        for assignment in &self.env {
            command += &format!(" --env {}", quote(assignment));
        }
        if self.expect.is_some() {
            command += " --expect violation";
        }
        command
    }
}

fn custom_workload(
    file: &SystemFile,
    environment: &Environment,
    property: &Property,
    has_faults: bool,
    options: &mut Options,
) -> anyhow::Result<Custom> {
    let command = file.generator.clone();
    let command = GeneratorCommand {
        command: command.context("the workload custom needs a `generator` in the system file")?,
        environment: environment.clone(),
        clients: options.clients.into(),
        seed: *options.seed.get_or_insert_with(harness::seed_from_clock),
    };
    Custom::new(
        &command,
        property.model.as_ref().expect("`resolve` requires a model"),
        file.final_reads.iter().map(|read| read.0.clone()).collect(),
        has_faults,
    )
}

fn directory_name(name: &str) -> String {
    let characters = name.chars().take(NAME_CHARACTERS);
    characters
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .collect()
}

pub fn list_workloads() {
    say!("workloads for any system (--system FILE):");
    for (_, name, about) in WORKLOADS {
        say!("  {name:10} {about}");
    }
}

pub fn list_faults() {
    harness::list_faults(nemesis::is_supported);
}

/// The ids of the flags on the command line. [`Options`] cannot distinguish a flag from its default.
///
/// Flatten this before the other arguments, because clap removes each argument that it has converted.
#[derive(Debug)]
pub struct ExplicitFlags(Vec<String>);

impl ExplicitFlags {
    /// Returns the name of a flag of `A` that is on the command line.
    pub fn first_of<A: clap::Args>(&self) -> Option<String> {
        let command = A::augment_args(clap::Command::new(""));
        let flag = command
            .get_arguments()
            .find(|flag| self.0.contains(&flag.get_id().to_string()));
        flag?.get_long().map(String::from)
    }

    fn apply_defaults(&self, options: &mut Options, defaults: &Defaults, topology: &Topology) {
        let nemesis = defaults
            .nemesis
            .as_deref()
            .unwrap_or(topology.default_nemesis());
        self.apply("nemesis", &mut options.nemesis, Some(nemesis.to_string()));
        self.apply("time", &mut options.time, defaults.time);
        self.apply(
            "clients",
            &mut options.clients,
            defaults.clients.map(|count| count.0),
        );
        self.apply("rate", &mut options.rate, defaults.rate.map(u32::from));
    }

    fn apply<T>(&self, id: &str, option: &mut T, default: Option<T>) {
        if let Some(default) = default.filter(|_| self.0.iter().all(|explicit| explicit != id)) {
            *option = default;
        }
    }
}

impl clap::FromArgMatches for ExplicitFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let ids = matches.ids().map(ToString::to_string);
        let explicit = ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
        Ok(ExplicitFlags(explicit.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl clap::Args for ExplicitFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}
