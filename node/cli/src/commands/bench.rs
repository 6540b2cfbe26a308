//! `understudy bench`: runs benchmarks until they finish or a signal arrives.

pub use understudy_devcluster::bench::Args;

use super::exit::{CommandError, CommandResult, Exit};
use super::signals::StopSignals;
use understudy_devcluster::bench;

pub async fn run(args: Args) -> CommandResult {
    let mut stop = StopSignals::new()?;
    // Dropping the future stops the processes that it started.
    let ended = tokio::select! {
        ended = bench::run(&args) => ended,
        () = stop.wait() => Err(anyhow::anyhow!("stopped by a signal")),
    };
    match ended {
        Ok(()) => Ok(Exit::Done),
        Err(error) => {
            let what = "the bench did not finish";
            Err(CommandError::new(
                Exit::Failed,
                what,
                format!("{error:#}"),
                "",
            ))
        }
    }
}
