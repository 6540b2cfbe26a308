//! Parses and runs a scenario file: comments, commands, and under each command its expected output, indented.
//!
//! This module knows nothing about replicas. The commands run in order, up to the first whose output differs from the
//! file.

use super::world::World;
use std::fmt;
use std::path::Path;

/// The indentation of expected lines.
const INDENT: &str = "    ";

pub struct Script {
    parts: Vec<Part>,
}

enum Part {
    /// A comment or an empty line.
    Text(String),
    Command(Command),
}

struct Command {
    line: usize,
    text: String,
    expected: Vec<String>,
}

impl Script {
    /// An error starts with the line number, and is meant to be appended to the file name.
    pub fn parse(text: &str) -> Result<Script, String> {
        let mut parts = Vec::new();
        for (at, line) in text.lines().enumerate() {
            let number = at + 1;
            match (line.strip_prefix(INDENT), parts.last_mut()) {
                (None, _) if line.is_empty() || line.starts_with('#') => {
                    parts.push(Part::Text(line.to_string()));
                }
                (None, _) if line.starts_with(char::is_whitespace) => {
                    return Err(format!(
                        ":{number}: what happens is indented by four spaces"
                    ));
                }
                (None, _) => parts.push(Part::Command(Command {
                    line: number,
                    text: line.to_string(),
                    expected: Vec::new(),
                })),
                (Some(expected), Some(Part::Command(command))) => {
                    command.expected.push(expected.to_string());
                }
                (Some(_), _) => {
                    return Err(format!(":{number}: this follows no command"));
                }
            }
        }
        if !matches!(parts.first(), Some(Part::Text(text)) if text.starts_with('#')) {
            return Err(":1: a scenario opens with a comment that describes it".to_string());
        }
        if !parts.iter().any(|part| matches!(part, Part::Command(_))) {
            return Err(":1: the scenario has no command".to_string());
        }
        Ok(Script { parts })
    }

    /// Runs the commands. With `rewrite`, the actual output replaces the expected lines.
    pub fn run(&mut self, path: &Path, world: &mut World, rewrite: bool) -> Result<(), String> {
        for part in &mut self.parts {
            let Part::Command(command) = part else {
                continue;
            };
            let guard = PanicLocation(path, command);
            let result = world.run(&command.text);
            let actual = world.take_trace();
            std::mem::forget(guard);
            let Command { line, text, .. } = command;
            if rewrite {
                command.expected.clone_from(&actual);
            }
            result.map_err(|error| format!(":{line}: {text}\n{INDENT}{error}"))?;
            if command.expected != actual {
                return Err(mismatch(command, &actual, world.violation()) + &rewrite_hint(path));
            }
            if let Some(violation) = world.violation() {
                return Err(format!(":{line}: {text}\n{INDENT}{violation}"));
            }
        }
        Ok(())
    }

    /// Runs the commands, and returns the first one whose output differs from the file after `normalize`.
    pub fn first_difference(
        &self,
        world: &mut World,
        normalize: impl Fn(&[String]) -> Vec<String>,
    ) -> Option<String> {
        self.parts.iter().find_map(|part| {
            let Part::Command(command) = part else {
                return None;
            };
            let result = world.run(&command.text);
            let actual = world.take_trace();
            let is_same = result.is_ok()
                && world.violation().is_none()
                && normalize(&actual) == normalize(&command.expected);
            let problem = result
                .as_ref()
                .err()
                .map(String::as_str)
                .or(world.violation());
            (!is_same).then(|| mismatch(command, &actual, problem))
        })
    }
}

/// Prints the current scenario line if a replica panics.
struct PanicLocation<'a>(&'a Path, &'a Command);

impl Drop for PanicLocation<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("at {}:{}: {}", self.0.display(), self.1.line, self.1.text);
        }
    }
}

fn mismatch(command: &Command, actual: &[String], violation: Option<&str>) -> String {
    let mut out = format!(":{}: {}\n", command.line, command.text);
    for (mark, line) in differences(&command.expected, actual) {
        out += &format!("{mark}{INDENT}{line}\n");
    }
    out += "(- expected by the file, + actual)\n";
    if let Some(violation) = violation {
        out += &format!("and {violation}\n");
    }
    out
}

fn rewrite_hint(path: &Path) -> String {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    format!("to accept the actual output: UNDERSTUDY_REWRITE=1 SCENARIO={name} ")
        + "cargo nextest run --cargo-profile ci -p understudy-protocol --test protocol scenarios::files_\n"
}

/// Returns a line diff by longest common subsequence, with each line marked ` `, `-` or `+`.
fn differences<'a>(left: &'a [String], right: &'a [String]) -> Vec<(char, &'a str)> {
    let mut common = vec![vec![0; right.len() + 1]; left.len() + 1];
    for l in (0..left.len()).rev() {
        for r in (0..right.len()).rev() {
            common[l][r] = match left[l] == right[r] {
                true => common[l + 1][r + 1] + 1,
                false => common[l + 1][r].max(common[l][r + 1]),
            };
        }
    }
    let (mut l, mut r) = (0, 0);
    let mut out = Vec::new();
    while l < left.len() || r < right.len() {
        if l < left.len() && r < right.len() && left[l] == right[r] {
            out.push((' ', left[l].as_str()));
            (l, r) = (l + 1, r + 1);
        } else if r == right.len() || (l < left.len() && common[l + 1][r] >= common[l][r + 1]) {
            out.push(('-', left[l].as_str()));
            l += 1;
        } else {
            out.push(('+', right[r].as_str()));
            r += 1;
        }
    }
    out
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.parts {
            match part {
                Part::Text(text) => writeln!(f, "{text}")?,
                Part::Command(command) => {
                    writeln!(f, "{}", command.text)?;
                    for line in &command.expected {
                        writeln!(f, "{INDENT}{line}")?;
                    }
                }
            }
        }
        Ok(())
    }
}
