//! Checks the commands and flags of `understudy-jepsen` and `understudy-check`. `jepsen/src/main.rs` includes this file.

#[expect(dead_code, reason = "only the program's flags are needed")]
#[path = "../../../../jepsen/checker/src/main.rs"]
mod check;
#[path = "../facts.rs"]
mod facts;
#[path = "../flags.rs"]
mod flags;

use clap::CommandFactory;

#[test]
fn commands_and_flags_are_those_that_were_released() {
    let facts = &flags::of(crate::Cli::command()) | &flags::of(check::Cli::command());
    facts::assert_recorded("commands-harness.txt", &facts);
}
