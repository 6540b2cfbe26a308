//! Lists a program's commands and flags as facts.

use super::facts::{ASKS_FOR, Facts};
use clap::{Arg, ArgAction, Command};

pub fn of(mut program: Command) -> Facts {
    program.build();
    let mut facts = Facts::new();
    command_facts(program.get_name(), &program, &mut facts);
    facts
}

fn command_facts(path: &str, command: &Command, facts: &mut Facts) {
    facts.insert(path.to_string());
    for argument in command.get_arguments() {
        if argument.is_required_set() {
            facts.insert(format!("{path}{ASKS_FOR}{}", names(argument)[0]));
        }
        for name in names(argument) {
            argument_facts(&format!("{path} {name}"), argument, facts);
        }
    }
    for each in command.get_subcommands() {
        let aliases = each.get_all_aliases();
        for name in std::iter::once(each.get_name()).chain(aliases) {
            // The subcommands of clap's `help` only mirror the other commands.
            if name != "help" {
                command_facts(&format!("{path} {name}"), each, facts);
            }
        }
    }
}

/// Returns all names of an argument: its position, or its `--long` and `-s` forms.
fn names(argument: &Arg) -> Vec<String> {
    if let Some(index) = argument.get_index() {
        return vec![format!("<{index}>")];
    }
    let aliases = argument.get_all_aliases().unwrap_or_default();
    let long = argument.get_long().into_iter().chain(aliases);
    let short_aliases = argument.get_all_short_aliases().unwrap_or_default();
    let short = argument.get_short().into_iter().chain(short_aliases);
    let long = long.map(|name| format!("--{name}"));
    long.chain(short.map(|name| format!("-{name}"))).collect()
}

fn argument_facts(name: &str, argument: &Arg, facts: &mut Facts) {
    let takes = match argument.get_action() {
        ArgAction::Set => "takes a value",
        ArgAction::Append => "takes values, repeated",
        ArgAction::Count => "counts",
        _ => "is a flag",
    };
    facts.insert(format!("{name} {takes}"));
    if matches!(argument.get_action(), ArgAction::Set | ArgAction::Append) {
        for value in argument.get_possible_values() {
            for value in value.get_name_and_aliases() {
                facts.insert(format!("{name} accepts {value}"));
            }
        }
    }
    if let Some(delimiter) = argument.get_value_delimiter() {
        facts.insert(format!("{name} splits at '{delimiter}'"));
    }
    if let Some(variable) = argument.get_env() {
        let variable = variable.to_string_lossy();
        facts.insert(format!("{name} can come from {variable}"));
    }
}
