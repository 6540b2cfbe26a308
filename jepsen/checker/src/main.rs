//! `understudy-check` checks a history from any system, like `understudy-jepsen check`.

use clap::Parser;
use std::process::ExitCode;
use understudy_checker::cli::Check;
use understudy_checker::note;

#[derive(Parser)]
#[command(
    name = "understudy-check",
    version,
    about = "Judge a history, of whatever system"
)]
struct Cli {
    #[command(flatten)]
    check: Check,
}

fn main() -> ExitCode {
    match Cli::parse().check.run() {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            note!("understudy-check: {error:#}");
            ExitCode::from(2)
        }
    }
}
