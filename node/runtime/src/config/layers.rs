//! Merges the layers of settings: defaults, file, environment, flags. A later layer wins, and each value records its
//! source.
//!
//! An unknown key is an error that suggests the most similar known key. The problems of all layers are reported
//! together.

use super::Problem;
use super::home::expand_home;
use super::section::{Described, Section, described};
use super::variables::find_ignored;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The prefix of all environment variables of Understudy.
pub(super) const PREFIX: &str = "UNDERSTUDY_";

/// The layer that a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Default,
    File(PathBuf),
    Environment(String),
    Flag(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Default => f.write_str("default"),
            Source::File(path) => write!(f, "file {}", path.display()),
            Source::Environment(name) => write!(f, "environment {name}"),
            Source::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// The unparsed value of a flag.
#[derive(Clone, Debug)]
pub struct FlagValue {
    pub key: String,
    pub text: String,
    /// The flag as it was written, `--data-dir`.
    pub flag: String,
}

/// The layers that override the defaults, in rising precedence.
#[derive(Clone, Debug, Default)]
pub struct Layers {
    pub file: Option<PathBuf>,
    pub environment: Vec<(String, String)>,
    pub flags: Vec<FlagValue>,
}

impl Layers {
    /// Builds the layers with this process's environment.
    pub fn from_process(file: Option<PathBuf>, flags: Vec<FlagValue>) -> Layers {
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Layers {
            file,
            environment: environment.collect(),
            flags,
        }
    }
}

/// The merged settings, with the source of each.
#[derive(Clone, Debug)]
pub struct Loaded<C> {
    pub config: C,
    /// In the order of the file: key, value, source.
    pub values: Vec<(String, Value, Source)>,
    /// Environment variables that have no effect, but were probably meant to. These are errors when a configuration is
    /// checked, and warnings otherwise.
    pub ignored_variables: Vec<Problem>,
}

/// Merges the layers over the defaults. Does not validate the result.
pub fn load<C: Section + Default + DeserializeOwned>(
    layers: &Layers,
) -> Result<Loaded<C>, Vec<Problem>> {
    let known = described::<C>();
    let mut problems = Vec::new();
    let mut values: BTreeMap<String, (Value, Source)> = BTreeMap::new();
    for setting in &known {
        values.insert(
            setting.key.clone(),
            (setting.default.clone(), Source::Default),
        );
    }
    let ignored_variables = find_ignored(&layers.environment);
    let home = layers.environment.iter().find(|(name, _)| name == "HOME");
    let home = home.map(|(_, home)| Path::new(home));
    let file = layers.file.as_deref();
    let file = file.map(|path| read_file(path, home, &known));
    let environment = from_environment(&layers.environment, &known);
    let flags = from_flags(&layers.flags, &known);
    for layer in file.into_iter().chain([environment, flags]) {
        for parsed in layer {
            match parsed {
                Ok((key, value, source)) => {
                    values.insert(key, (value, source));
                }
                Err(problem) => problems.push(problem),
            }
        }
    }
    for setting in known.iter().filter(|setting| setting.is_path) {
        if let Some((Value::String(text), _)) = values.get_mut(&setting.key) {
            match expand_home(Path::new(text), home) {
                Ok(path) => *text = path.display().to_string(),
                Err(message) => {
                    let key = setting.key.clone();
                    problems.push(Problem { key, message });
                }
            }
        }
    }
    if !problems.is_empty() {
        problems.extend(ignored_variables);
        return Err(problems);
    }
    let config = assemble(&values)?;
    let values = known.iter().filter_map(|setting| {
        let (value, source) = values.remove(&setting.key)?;
        Some((setting.key.clone(), value, source))
    });
    Ok(Loaded {
        config,
        values: values.collect(),
        ignored_variables,
    })
}

type Parsed = Result<(String, Value, Source), Problem>;

fn read_file(path: &Path, home: Option<&Path>, known: &[Described]) -> Vec<Parsed> {
    let problem = |message: String| {
        vec![Err(Problem {
            key: path.display().to_string(),
            message,
        })]
    };
    let expanded = match expand_home(path, home) {
        Ok(expanded) => expanded,
        Err(why) => return problem(why),
    };
    let text = match std::fs::read_to_string(expanded) {
        Ok(text) => text,
        Err(error) => return problem(format!("cannot be read: {error}")),
    };
    let table = match text.parse::<Table>() {
        Ok(table) => table,
        Err(error) => return problem(syntax_error(&text, &error)),
    };
    let mut flat = Vec::new();
    flatten("", table, known, &mut flat);
    let source = Source::File(path.to_path_buf());
    flat.into_iter()
        .map(|(key, value)| {
            let setting = find(&key, known)?;
            let value = check_type(&key, value, &setting.default)?;
            Ok((key, value, source.clone()))
        })
        .collect()
}

/// Formats a TOML syntax error as one line, with its line number.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let at = error.span().map_or(0, |span| span.start.min(text.len()));
    let line = text.as_bytes()[..at]
        .iter()
        .filter(|b| **b == b'\n')
        .count()
        + 1;
    format!(
        "line {line}: {}",
        error.message().lines().collect::<Vec<_>>().join("; ")
    )
}

/// Flattens nested tables into dotted keys. A table that is itself a setting stays a table.
fn flatten(prefix: &str, table: Table, known: &[Described], out: &mut Vec<(String, Value)>) {
    for (name, value) in table {
        let key = super::section::join(prefix, &name);
        let is_setting = known.iter().any(|setting| setting.key == key);
        match value {
            Value::Table(inner) if !is_setting => flatten(&key, inner, known, out),
            value => out.push((key, value)),
        }
    }
}

fn from_environment(environment: &[(String, String)], known: &[Described]) -> Vec<Parsed> {
    let mut parsed = Vec::new();
    for setting in known {
        let name = variable(&setting.key);
        for (_, text) in environment.iter().filter(|(given, _)| *given == name) {
            let value = parse(&name, text, &setting.default);
            parsed.push(value.map(|value| {
                (
                    setting.key.clone(),
                    value,
                    Source::Environment(name.clone()),
                )
            }));
        }
    }
    parsed
}

fn from_flags(flags: &[FlagValue], known: &[Described]) -> Vec<Parsed> {
    let parsed = flags.iter().map(|given| {
        let setting = find(&given.key, known)?;
        let value = parse(&given.flag, &given.text, &setting.default)?;
        Ok((given.key.clone(), value, Source::Flag(given.flag.clone())))
    });
    parsed.collect()
}

/// Returns the environment variable of a setting, such as `UNDERSTUDY_RAFT_HEARTBEAT_MS`.
pub fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "_").to_uppercase())
}

fn find<'a>(key: &str, known: &'a [Described]) -> Result<&'a Described, Problem> {
    if let Some(setting) = known.iter().find(|setting| setting.key == key) {
        return Ok(setting);
    }
    let nearest = known
        .iter()
        .map(|setting| (strsim::damerau_levenshtein(&setting.key, key), &setting.key))
        .min();
    let message = match nearest {
        Some((distance, nearest)) if distance <= nearest.len().max(key.len()) / 2 => {
            format!("there is no such setting; the nearest is '{nearest}'")
        }
        _ => "there is no such setting; `understudy config default ROLE` lists all".to_string(),
    };
    Err(Problem {
        key: key.to_string(),
        message,
    })
}

fn check_type(key: &str, value: Value, default: &Value) -> Result<Value, Problem> {
    let is_valid = |value: &Value| match value {
        Value::Array(list) => list.iter().all(Value::is_str),
        Value::Table(map) => map.values().all(Value::is_str),
        Value::Integer(number) => *number >= 0,
        _ => true,
    };
    if value.same_type(default) && is_valid(&value) {
        return Ok(value);
    }
    Err(Problem {
        key: key.to_string(),
        message: format!("is {value}, has to be {}", type_name(default)),
    })
}

/// Parses the text of a variable or flag as the type of the setting's `default` value.
fn parse(key: &str, text: &str, default: &Value) -> Result<Value, Problem> {
    let invalid = || Problem {
        key: key.to_string(),
        message: format!("is '{text}', has to be {}", type_name(default)),
    };
    let parts = || {
        text.split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
    };
    Ok(match default {
        Value::Integer(_) => {
            let number: u64 = text
                .trim()
                .replace('_', "")
                .parse()
                .map_err(|_| invalid())?;
            Value::Integer(i64::try_from(number).map_err(|_| invalid())?)
        }
        Value::Boolean(_) => match text.trim() {
            "true" | "1" | "yes" => Value::Boolean(true),
            "false" | "0" | "no" => Value::Boolean(false),
            _ => return Err(invalid()),
        },
        Value::Array(_) => Value::Array(
            parts()
                .map(|part| Value::String(part.to_string()))
                .collect(),
        ),
        Value::Table(_) => {
            let pairs = parts().map(|part| {
                let (name, value) = part.split_once('=').ok_or_else(invalid)?;
                Ok((
                    name.trim().to_string(),
                    Value::String(value.trim().to_string()),
                ))
            });
            Value::Table(pairs.collect::<Result<Table, Problem>>()?)
        }
        _ => Value::String(text.to_string()),
    })
}

fn type_name(default: &Value) -> &'static str {
    match default {
        Value::Integer(_) => "a whole number",
        Value::Boolean(_) => "true or false",
        Value::Array(_) => "a list of texts",
        Value::Table(_) => "a table of texts (name=value,name=value in a flag)",
        _ => "a text",
    }
}

fn assemble<C: DeserializeOwned>(
    values: &BTreeMap<String, (Value, Source)>,
) -> Result<C, Vec<Problem>> {
    let mut root = Table::new();
    for (key, (value, _)) in values {
        let mut table = &mut root;
        let mut parts: Vec<&str> = key.split('.').collect();
        let last = parts.pop().unwrap_or_default();
        for part in parts {
            let inner = table
                .entry(part)
                .or_insert_with(|| Value::Table(Table::new()));
            table = inner
                .as_table_mut()
                .expect("a key is a section or a setting, never both");
        }
        table.insert(last.to_string(), value.clone());
    }
    root.try_into().map_err(|error: toml::de::Error| {
        vec![Problem {
            key: "config".to_string(),
            message: error.message().to_string(),
        }]
    })
}
