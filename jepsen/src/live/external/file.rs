//! Reads and validates a system file. Values are checked while they are parsed, so that errors have a line number.

use super::environment::is_reserved;
use super::protocol::{Protocol, parse_request};
use crate::checker::cli::{ModelName, parse_value};
use crate::checker::elle::Consistency;
use crate::checker::history::Value;
use crate::duration;
use crate::faults;
use crate::harness::{CLIENTS_MAX, parse_run_time};
use crate::system::Op;
use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::io::Read;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;
use toml::Spanned;

/// Keeps every command and variable below the kernel's limit for one argument, 128 KiB.
const FILE_BYTES_MAX: usize = 64 << 10;
/// All servers share one /24 subnet.
const SERVERS_MAX: u16 = 200;
const GROUP_NAME_BYTES_MAX: usize = 32;
/// Variables that shells and common programs interpret. A group's address list must not replace them.
const SHELL_VARIABLES: &[&str] = &[
    "CDPATH", "ENV", "EUID", "GROUPS", "HOME", "HOSTNAME", "IFS", "LANG", "LOGNAME", "OLDPWD",
    "OPTIND", "PATH", "PPID", "PWD", "RANDOM", "SECONDS", "SHELL", "TERM", "TMPDIR", "TZ", "UID",
    "USER",
];

#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct SystemFile {
    pub name: Option<String>,
    #[serde(deserialize_with = "command")]
    pub client: String,
    #[serde(default, deserialize_with = "optional_command")]
    pub setup: Option<String>,
    pub reads: Option<Reads>,
    #[serde(default, deserialize_with = "model")]
    pub model: Option<ModelName>,
    #[serde(default, deserialize_with = "optional_command")]
    pub model_command: Option<String>,
    #[serde(default, deserialize_with = "initial")]
    pub initial: Option<Value>,
    #[serde(default, deserialize_with = "optional_command")]
    pub generator: Option<String>,
    #[serde(default)]
    pub final_reads: Vec<Request>,
    #[serde(default, deserialize_with = "timeout")]
    pub failover: Option<Duration>,
    #[serde(default, deserialize_with = "timeout")]
    pub startup: Option<Duration>,
    #[serde(default, deserialize_with = "timeout")]
    pub lag: Option<Duration>,
    #[serde(default)]
    pub env: BTreeMap<Spanned<String>, String>,
    #[serde(default)]
    pub defaults: Defaults,
    groups: BTreeMap<Spanned<String>, Group>,
}

/// The freshness that the system promises for its reads.
#[derive(Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Reads {
    Latest,
    Stale,
}

/// Whether a server may end by itself during a run.
#[derive(Deserialize, Clone, Copy, Default, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Restarts {
    Allowed,
    #[default]
    Forbidden,
}

/// A request to the client, as a line of JSON.
#[derive(Deserialize, Debug)]
#[serde(try_from = "String")]
pub struct Request(pub Op);

impl TryFrom<String> for Request {
    type Error = String;

    fn try_from(line: String) -> Result<Request, String> {
        parse_request(line.as_bytes()).map(Request)
    }
}

/// Values for the flags that the command line omits.
#[derive(Deserialize, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct Defaults {
    #[serde(deserialize_with = "workload")]
    pub workload: Option<String>,
    #[serde(deserialize_with = "nemesis")]
    pub nemesis: Option<String>,
    #[serde(deserialize_with = "run_time")]
    pub time: Option<Duration>,
    pub clients: Option<Count<CLIENTS_MAX>>,
    pub rate: Option<NonZeroU32>,
    #[serde(deserialize_with = "timeout")]
    pub timeout: Option<Duration>,
    #[serde(deserialize_with = "consistency")]
    pub consistency: Option<Consistency>,
}

#[derive(Deserialize, Debug)]
#[serde(
    deny_unknown_fields,
    expecting = "a table [groups.NAME] with `count` and `start`"
)]
pub struct Group {
    pub count: Count<SERVERS_MAX>,
    #[serde(deserialize_with = "command")]
    pub start: String,
    #[serde(default, deserialize_with = "optional_command")]
    pub init: Option<String>,
    #[serde(default)]
    pub restarts: Restarts,
}

/// A number from 1 to `MAX`.
#[derive(Deserialize, Clone, Copy, Debug)]
#[serde(try_from = "i64")]
pub struct Count<const MAX: u16>(pub u16);

impl<const MAX: u16> TryFrom<i64> for Count<MAX> {
    type Error = String;

    fn try_from(number: i64) -> Result<Self, String> {
        match (1..=i64::from(MAX)).contains(&number) {
            true => Ok(Count(number as u16)),
            false => Err(format!("the number must be from 1 to {MAX}")),
        }
    }
}

impl SystemFile {
    pub fn read(path: &Path) -> anyhow::Result<SystemFile> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?
            .take(FILE_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)?;
        ensure!(
            bytes.len() <= FILE_BYTES_MAX,
            "the file is larger than {} KiB",
            FILE_BYTES_MAX >> 10
        );
        SystemFile::parse(str::from_utf8(&bytes).context("the file is not UTF-8")?)
    }

    pub fn parse(text: &str) -> anyhow::Result<SystemFile> {
        // In a command of several lines, the shell would treat a carriage return as part of a word.
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let file: SystemFile = toml::from_str(&text)?;
        let line = |name: &Spanned<String>| {
            format!(
                "line {}",
                text[..name.span().start].matches('\n').count() + 1
            )
        };
        for (name, value) in &file.env {
            check_variable(name.get_ref(), value).with_context(|| line(name))?;
        }
        for name in file.groups.keys() {
            file.check_group_name(name.get_ref())
                .with_context(|| line(name))?;
        }
        ensure!(
            file.model.is_none() || file.model_command.is_none(),
            "the file has both `model` and `model_command`; remove one"
        );
        ensure!(
            file.generator.is_some() || file.final_reads.is_empty(),
            "`final_reads` belongs to a `generator`; the built-in workloads have their own"
        );
        let servers = file.server_count();
        ensure!(
            (1..=usize::from(SERVERS_MAX)).contains(&servers),
            "the groups have {servers} servers; a system has 1 to {SERVERS_MAX}"
        );
        Ok(file)
    }

    /// Returns the groups in the order of the file.
    pub fn groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|(name, _)| name.span().start);
        groups
            .into_iter()
            .map(|(name, group)| (name.get_ref().as_str(), group))
    }

    pub fn server_count(&self) -> usize {
        self.groups
            .values()
            .map(|group| usize::from(group.count.0))
            .sum()
    }

    fn check_group_name(&self, name: &str) -> anyhow::Result<()> {
        ensure!(
            name.starts_with(|c: char| c.is_ascii_lowercase())
                && is_identifier(name)
                && name == name.to_lowercase()
                && name.len() <= GROUP_NAME_BYTES_MAX,
            "the group name {name:?} must start with a letter, and have at most {GROUP_NAME_BYTES_MAX} lowercase letters, digits and underscores"
        );
        ensure!(
            name != "client",
            "the logs of the group `client` would replace those of the clients; rename the group"
        );
        let variable = name.to_uppercase();
        let is_taken = is_reserved(&variable)
            || super::environment::PROXY_VARIABLES.contains(&name)
            || SHELL_VARIABLES.contains(&variable.as_str())
            || self.env.contains_key(variable.as_str());
        ensure!(
            !is_taken,
            "the addresses of the group `{name}` would replace the variable {variable}; rename the group"
        );
        Ok(())
    }
}

fn check_variable(name: &str, value: &str) -> anyhow::Result<()> {
    ensure!(is_identifier(name), "{name:?} is not a valid variable name");
    ensure!(
        !is_reserved(name),
        "the harness sets {name}; rename the variable"
    );
    ensure!(!value.contains('\0'), "{name} contains a NUL character");
    Ok(())
}

fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let time = duration::parse(text)?;
    match (Duration::from_millis(100)..=Duration::from_secs(3_600)).contains(&time) {
        true => Ok(time),
        false => Err("the duration must be from 100ms to 1h".to_string()),
    }
}

fn command<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let command = String::deserialize(input)?;
    match command.trim().is_empty() || command.contains('\0') {
        true => Err(Error::custom(
            "the command is empty or contains a NUL character",
        )),
        false => Ok(command),
    }
}

fn optional_command<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    command(input).map(Some)
}

fn model<'de, D: Deserializer<'de>>(input: D) -> Result<Option<ModelName>, D::Error> {
    parsed(input, |name| {
        ModelName::from_str(name, false)
            .map_err(|_| format!("there is no model '{name}'; --help names them"))
    })
}

fn initial<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Value>, D::Error> {
    parsed(input, parse_value)
}

fn timeout<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    parsed(input, parse_timeout)
}

fn run_time<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    parsed(input, parse_run_time)
}

fn workload<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    parsed(input, |name| {
        Protocol::named(name).map(|_| name.to_string())
    })
}

fn nemesis<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    parsed(input, |list| faults::parse(list).map(|_| list.to_string()))
}

fn consistency<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Consistency>, D::Error> {
    parsed(input, |name| {
        Consistency::from_str(name, false)
            .map_err(|_| format!("there is no level '{name}'; --help names them"))
    })
}

fn parsed<'de, D: Deserializer<'de>, T>(
    input: D,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, D::Error> {
    parse(&String::deserialize(input)?)
        .map(Some)
        .map_err(Error::custom)
}
