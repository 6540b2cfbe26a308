//! Checks the commands and flags of `understudy`.

use crate::{facts, flags};
use clap::{Arg, Command, CommandFactory};
use understudy_cli::Cli;

#[test]
fn commands_and_flags_are_those_that_were_released() {
    facts::assert_recorded("commands.txt", &flags::of(Cli::command()));
}

#[test]
fn only_compatible_changes_can_be_recorded() {
    let with = |arguments: &[&Arg]| flags::of(Command::new("get").args(arguments.to_vec()));
    let optional = Arg::new("key").long("key");
    let required = optional.clone().required(true);
    let renamed = optional.clone().long("name");
    let change = |old, new| facts::additions(&with(&[old]), &with(&[new]));
    assert!(change(&optional, &optional).unwrap().is_empty());
    assert!(change(&optional, &renamed).unwrap_err().contains("Restore"));
    assert!(
        change(&optional, &required)
            .unwrap_err()
            .contains("optional")
    );
    let aliased = renamed.clone().alias("key");
    assert!(
        change(&optional, &aliased)
            .unwrap()
            .contains("get --name takes a value")
    );

    let relaxed = &with(&[&required]) | &change(&required, &optional).unwrap();
    assert!(
        facts::additions(&relaxed, &with(&[&optional]))
            .unwrap()
            .is_empty()
    );
    assert!(facts::additions(&relaxed, &with(&[&required])).is_err());
}
