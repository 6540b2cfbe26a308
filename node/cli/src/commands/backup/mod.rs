//! `understudy backup`: creates and verifies the backups that `restore` reads.

mod clocks;
mod create;
mod namespace;
pub mod rate;
mod reading;
mod verify;

pub use clocks::Primaries;
pub use create::must_align;
pub use reading::{ATTEMPTS, RETRY_DELAY};

use super::exit::{CommandError, CommandResult, Exit};
use crate::backup::{BadBackup, Manifest};
use clap::Subcommand;
use serde_json::{Value, json};
use std::path::Path;
use understudy_client::{Cluster, Error};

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
    /// Check that a backup is complete and undamaged, without a cluster
    #[command(after_long_help = include_str!("../help/backup-verify.txt"))]
    Verify(verify::Args),
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::Create(args) => create::run(*args).await,
        Verb::Verify(args) => verify::run(&args),
    }
}

/// Fails unless the caller has the admin right. With this early check, the error comes before any work is done, and
/// names the right that the entire backup needs.
pub async fn check_admin(cluster: &Cluster) -> Result<(), Error> {
    let mut parts = cluster.read_tables(Vec::new()).await?;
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

/// Describes a backup as JSON. `from` is the earliest time for a point-in-time restore, if one is possible.
fn document(dir: &Path, manifest: &Manifest, from: Option<&str>) -> Value {
    json!({
        "folder": dir.display().to_string(),
        "cluster_id": manifest.cluster_id,
        "began": manifest.began,
        "ended": manifest.ended,
        "namespaces": manifest.namespaces.len(),
        "shards": manifest.shards.len(),
        "objects": manifest.objects(),
        "bytes": manifest.bytes(),
        "lacks": manifest.lacks,
        "since": manifest.since.as_ref().map(|since| &since.folder),
        "until_from": from,
        "whole_shards": full_shards(manifest),
        "records": records(manifest),
    })
}

/// Describes a backup as a table.
fn facts(dir: &Path, manifest: &Manifest, from: Option<&str>) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("backup", dir.display().to_string()),
        ("of cluster", manifest.cluster_id.clone()),
        ("made", format!("{} to {}", manifest.began, manifest.ended)),
        ("namespaces", manifest.namespaces.len().to_string()),
        ("shards", manifest.shards.len().to_string()),
    ];
    if let (Some(since), Some(from)) = (&manifest.since, from) {
        let until = format!("any time from {from} to {}", manifest.began);
        facts.extend([
            ("taken whole", full_shards(manifest).to_string()),
            ("goes on from", since.folder.clone()),
            ("records since", records(manifest).to_string()),
            ("restores to", until),
        ]);
    } else {
        facts.push(("objects", manifest.objects().to_string()));
    }
    facts.push(("bytes", manifest.bytes().to_string()));
    facts
}

fn full_shards(manifest: &Manifest) -> usize {
    let shards = manifest.shards.iter();
    shards.filter(|shard| !shard.continues).count()
}

/// Returns the number of records since the previous backup.
fn records(manifest: &Manifest) -> u64 {
    let shards = manifest.shards.iter().filter(|shard| shard.continues);
    shards.map(|shard| shard.records).sum()
}
