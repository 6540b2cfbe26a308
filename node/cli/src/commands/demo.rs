//! `understudy demo`: runs the demo until it finishes or a signal arrives.

pub use understudy_devcluster::demo::Args;

use super::exit::{CommandError, CommandResult, Exit};
use super::signals::StopSignals;
use understudy_devcluster::demo;

/// Exit status 0 only when every acknowledged request is accounted for, and none ran twice.
pub async fn run(mut args: Args) -> CommandResult {
    args.seed.get_or_insert_with(rand::random);
    let mut stop = StopSignals::new()?;
    let report = tokio::select! {
        report = demo::run(&args) => report,
        () = stop.wait() => Err(anyhow::anyhow!("stopped by a signal")),
    };
    match report {
        Ok(report) if report.passed => Ok(Exit::Done),
        Ok(_) => Ok(Exit::Failed),
        Err(error) => {
            let todo = format!(
                "check the cause, and repeat it with `{}`",
                args.repeat_command()
            );
            let why = format!("{error:#}");
            Err(CommandError::new(
                Exit::Failed,
                "the demo did not finish",
                why,
                todo,
            ))
        }
    }
}
