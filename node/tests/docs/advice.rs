//! Checks that the commands in the program's own messages, and in the alert rules, exist and have all their required
//! arguments. The tests in `failure_states` run the most important ones.

use crate::calls::root;
use clap::builder::ValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory};
use std::fs;
use std::path::{Path, PathBuf};
use understudy_cli::Cli;

#[test]
fn every_command_in_a_message_is_complete() {
    let mut files = vec![root().join("node/packaging/prometheus/understudy.rules.yml")];
    for dir in ["node", "client/src", "proto/src"] {
        find_sources(&root().join(dir), &mut files);
    }
    let mut definitions = with_any_values(Cli::command());
    let (mut checked, mut wrong) = (0, Vec::new());
    for file in files {
        for command in commands_in(&fs::read_to_string(&file).unwrap()) {
            checked += 1;
            // This placeholder stands for a flag with its value.
            let words = command.replace("{namespace}", "-n=NAME");
            match definitions.try_get_matches_from_mut(words.split_whitespace()) {
                Err(error) if error.kind() != ErrorKind::DisplayHelp => {
                    wrong.push(format!("{}: `{command}`: {}", file.display(), error.kind()));
                }
                _ => {}
            }
        }
    }
    assert!(checked > 50, "the commands were not found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn find_sources(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        if matches!(stem, Some("tests" | "benches")) {
            continue;
        }
        if path.is_dir() {
            find_sources(&path, files);
        } else if path.extension().is_some_and(|it| it == "rs") {
            files.push(path);
        }
    }
}

/// Returns the commands between backticks and in the admin page's `code` elements, except in comments and tests.
fn commands_in(source: &str) -> Vec<String> {
    let product = source.split("mod tests {").next().unwrap_or_default();
    let lines = product.lines().map(str::trim);
    let lines = lines.filter(|line| !line.starts_with("//"));
    let text: String = lines.map(|line| line.trim_end_matches('\\')).collect();
    let mut commands = Vec::new();
    for (start, end) in [("`understudy ", '`'), ("code { \"understudy ", '"')] {
        let spans = text
            .split(start)
            .skip(1)
            .filter_map(|rest| rest.split_once(end));
        commands.extend(spans.map(|(args, _)| format!("understudy {args}")));
    }
    commands
}

/// Makes every argument accept any text, because the messages contain placeholders.
fn with_any_values(command: Command) -> Command {
    let relax = |arg: Arg| match arg.get_action().takes_values() {
        true => arg.value_parser(ValueParser::string()),
        false => arg,
    };
    command.mut_args(relax).mut_subcommands(with_any_values)
}
