//! `understudy-check` checks a history from any system, like `understudy-jepsen check`.

use clap::Parser;
use std::process::ExitCode;
use understudy_checker::cli::{Check, help};
use understudy_checker::note;

#[derive(Parser)]
#[command(
    name = "understudy-check",
    version,
    about = "Check the history of any system",
    after_long_help = help("understudy-check")
)]
pub(crate) struct Cli {
    #[command(flatten)]
    check: Check,
}

fn main() -> ExitCode {
    match Cli::parse().check.run_as("understudy-check") {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            note!("understudy-check: {error:#}");
            ExitCode::from(2)
        }
    }
}
