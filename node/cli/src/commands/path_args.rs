//! Expands `~` in every command-line argument that is a path. Arguments are selected by type, so a new one cannot be
//! forgotten.

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command};
use std::any::TypeId;
use std::path::{Path, PathBuf};
use understudy_runtime::config::expand_home;

pub fn expanding_home(command: Command) -> Command {
    command.mut_args(expand_arg).mut_subcommands(expanding_home)
}

fn expand_arg(arg: Arg) -> Arg {
    if arg.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
        return arg;
    }
    arg.value_parser(PathBufValueParser::new().try_map(|path| {
        let home = std::env::var_os("HOME");
        expand_home(&path, home.as_deref().map(Path::new))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_all_commands_are_checked_and_other_arguments_are_not() {
        let parse = |line: &str| {
            let command = expanding_home(super::super::command());
            command.try_get_matches_from(["understudy"].into_iter().chain(line.split(' ')))
        };
        for line in [
            "export --file=~bob/a",
            "import ~bob/a",
            "cert create-ca --dir ~bob/a",
            "backup create ~bob/a",
        ] {
            let why = parse(line).unwrap_err().to_string();
            assert!(why.contains("only ~/ is expanded"), "{line}: {why}");
        }
        parse("put ~bob/a $5").unwrap();
    }
}
