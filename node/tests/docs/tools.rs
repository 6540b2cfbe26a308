//! Checks the docs' invocations of other programs: make targets, parts of the CI gate, cargo packages and tests, and
//! system tools.

use crate::calls::{Call, pages, root};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

/// The system tools that code blocks may call. Before you add one, make sure that the block is a command at all.
const SYSTEM_TOOLS: &[&str] = &[
    "apt",
    "buildah",
    "cat",
    "cp",
    "curl",
    "date",
    "df",
    "docker",
    "echo",
    "etcdctl",
    "export",
    "flock",
    "grep",
    "grpcurl",
    "jq",
    "kill",
    "kubectl",
    "mkdir",
    "mktemp",
    "perf",
    "printf",
    "python3",
    "rclone",
    "rm",
    "sed",
    "set",
    "sleep",
    "sort",
    "systemctl",
    "tail",
    "test",
    "touch",
    "trap",
    "unset",
];
const OURS: [&str; 3] = ["understudy", "understudy-check", "understudy-jepsen"];

struct Tools {
    targets: Vec<String>,
    /// The directory of each package, by name.
    packages: BTreeMap<String, PathBuf>,
}

impl Tools {
    fn read() -> Tools {
        let read = |name: &str| fs::read_to_string(root().join(name)).unwrap();
        let makefile = read("Makefile");
        let rules = makefile
            .lines()
            .filter(|line| !line.starts_with(['\t', '#', '.']));
        let rules = rules.filter_map(|line| line.split_once(':'));
        let rules = rules.filter(|(_, after)| !after.starts_with('='));
        let workspace: toml::Table = read("Cargo.toml").parse().unwrap();
        let dirs = workspace["workspace"]["members"].as_array().unwrap();
        let packages = dirs.iter().map(|dir| {
            let dir = dir.as_str().unwrap();
            let manifest = read(&format!("{dir}/Cargo.toml"));
            let name = manifest
                .lines()
                .find_map(|line| line.strip_prefix("name = "));
            let name = name.expect("a package has a name").trim_matches('"');
            (name.to_string(), root().join(dir))
        });
        Tools {
            targets: rules
                .flat_map(|(names, _)| names.split_whitespace())
                .map(str::to_string)
                .collect(),
            packages: packages.collect(),
        }
    }

    /// Returns the problem with a command, if there is one.
    fn problem(&self, words: &[String]) -> Option<String> {
        let (program, rest) = words.split_first()?;
        let program = program.rsplit('/').next().unwrap_or_default();
        match program {
            "make" => {
                let mut targets = rest.iter().filter(|word| !word.contains('=')); // the others set variables
                let unknown = targets.find(|target| !self.targets.contains(target));
                unknown.map(|target| format!("there is no target {target}"))
            }
            "bash" => match rest.split_first() {
                Some((script, parts)) if script == ".ci/run" => {
                    // Each part is also a target.
                    let mut parts = parts.iter().filter(|word| !word.starts_with('-'));
                    let unknown = parts.find(|part| !self.targets.contains(part));
                    unknown.map(|part| format!("the gate has no part {part}"))
                }
                Some((script, _)) if root().join(script).exists() => None,
                _ => Some("there is no such script".to_string()),
            },
            "cargo" => self.cargo_problem(rest),
            "for" | "while" | "do" | "break" | "done" => None,
            known if OURS.contains(&known) || SYSTEM_TOOLS.contains(&known) => None,
            _ => Some(
                "unknown command; a block that is not shell must name its language".to_string(),
            ),
        }
    }

    fn cargo_problem(&self, words: &[String]) -> Option<String> {
        let after = |flags: &[&str]| {
            let pairs = words.windows(2);
            let pairs = pairs.take_while(|pair| pair[0] != "--");
            let named = pairs.filter(|pair| flags.contains(&pair[0].as_str()));
            named.map(|pair| pair[1].clone()).collect::<Vec<_>>()
        };
        let packages = match words.iter().any(|word| word == "--workspace") {
            true => self.packages.keys().cloned().collect(),
            false => after(&["-p", "--package"]),
        };
        let unknown = packages
            .iter()
            .find(|name| !self.packages.contains_key(*name));
        if let Some(name) = unknown {
            return Some(format!("there is no package {name}"));
        }
        let kinds = [("--test", "tests"), ("--example", "examples")];
        kinds.into_iter().find_map(|(flag, dir)| {
            after(&[flag]).into_iter().find_map(|name| {
                let within = packages
                    .iter()
                    .map(|package| self.packages[package].join(dir));
                let mut files = within.flat_map(|dir| {
                    [
                        dir.join(format!("{name}.rs")),
                        dir.join(&name).join("main.rs"),
                    ]
                });
                // A package with one test program names it after the package's directory.
                let is_only_program = |package: &String| {
                    let package = &self.packages[package];
                    package.ends_with(&name) && package.join(dir).join("main.rs").exists()
                };
                (!files.any(|file| file.exists()) && !packages.iter().any(is_only_program))
                    .then(|| format!("none of {packages:?} has {flag} {name}"))
            })
        })
    }
}

#[test]
fn documented_tools_and_targets_exist() {
    let tools = Tools::read();
    assert!(tools.targets.len() > 5);
    let pages = pages();
    let commands: Vec<Call> = pages.iter().flat_map(|page| page.commands()).collect();
    let spans = pages.iter().flat_map(|page| page.spans());
    let begins = |call: &Call| {
        let tool = |first: &String| ["make", "bash", "cargo"].contains(&first.as_str());
        call.words.len() > 1 && call.words.first().is_some_and(tool)
    };
    let wrong = commands.into_iter().chain(spans.filter(begins));
    let wrong = wrong.filter_map(|call| {
        let why = tools.problem(&call.words)?;
        Some(format!(
            "{}: {}: {why}",
            call.location,
            call.words.join(" ")
        ))
    });
    let wrong: Vec<String> = wrong.collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
