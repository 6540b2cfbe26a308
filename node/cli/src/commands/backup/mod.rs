//! `understudy backup`: creates and verifies the backups that `restore` reads.

mod clocks;
mod create;
mod holds;
mod namespace;
mod next;
pub mod rate;
mod reading;
mod report;
mod tables;
mod verify;

pub use clocks::Primaries;
pub use create::must_align;
pub use holds::RunningHold;
pub use reading::{ATTEMPTS, RETRY_DELAY};

use super::exit::{CommandError, CommandResult, Exit};
use crate::backup::BadBackup;
use clap::Subcommand;
use understudy_client::{Cluster, Error, v1};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Write a full or an incremental backup into a new directory
    #[command(after_long_help = include_str!("../help/backup-create.txt"))]
    Create(Box<create::Args>),
    /// Add the next backup to a directory of chains, as a timer does
    #[command(after_long_help = include_str!("../help/backup-next.txt"))]
    Next(Box<next::Args>),
    /// Drop a hold on the logs, which `cluster status` lists
    DropHold(Box<holds::DropArgs>),
    /// Check that a backup is complete and undamaged, without a cluster
    #[command(after_long_help = include_str!("../help/backup-verify.txt"))]
    Verify(verify::Args),
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::Create(args) => create::run(*args).await,
        Verb::Next(args) => next::run(*args).await,
        Verb::DropHold(args) => holds::run_drop(*args).await,
        Verb::Verify(args) => verify::run(&args),
    }
}

/// Fails unless the caller has the admin right. With this early check, the error comes before any work is done, and
/// names the right that the entire backup needs.
pub async fn check_admin(cluster: &Cluster) -> Result<(), Error> {
    let request = v1::ReadTablesRequest {
        checks_only: true,
        ..v1::ReadTablesRequest::default()
    };
    let mut parts = cluster.read_tables_with(request).await?;
    while parts.next().await?.is_some() {}
    Ok(())
}

impl From<BadBackup> for CommandError {
    fn from(bad: BadBackup) -> CommandError {
        let exit = if bad.absent {
            Exit::NotFound
        } else {
            Exit::Usage
        };
        CommandError::new(exit, bad.problem, "", bad.remedy)
    }
}
