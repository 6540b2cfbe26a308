//! Builds a command for the binary without any `UNDERSTUDY_` setting from the test's environment.

use std::process::{Command, Stdio};

pub fn understudy(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.args(args).stdin(Stdio::null());
    for (name, _) in std::env::vars() {
        if name.starts_with("UNDERSTUDY_") {
            command.env_remove(name);
        }
    }
    command
}
