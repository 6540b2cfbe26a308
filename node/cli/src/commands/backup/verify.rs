//! `understudy backup verify`: checks every file of a backup, and of the backups that it builds on, against the
//! manifests.

use super::report::{document, facts, warn};
use crate::backup::Chain;
use crate::commands::exit::{CommandResult, Exit};
use crate::commands::output::{Output, Progress, Rows};
use std::path::PathBuf;
use understudy_etcd::revision;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory of the backup, or a file from `etcdctl snapshot save`
    dir: PathBuf,
    /// The output format
    #[arg(long, short = 'o', value_name = "FORMAT")]
    output: Option<Output>,
}

pub fn run(args: &Args) -> CommandResult {
    let chain = Chain::open(&args.dir)?;
    let mut progress = Progress::new();
    chain.verify(|dir, file| {
        progress.update(|| format!("{}/{}", dir.path().display(), file.name));
    })?;
    drop(progress);
    let manifest = &chain.newest().manifest;
    let times = chain.times();
    let output = args.output.unwrap_or(Output::Table);
    let (mut document, mut facts) = (
        document(&args.dir, manifest, times.as_ref()),
        facts(&args.dir, manifest, times.as_ref()),
    );
    if let Some(shard) = chain.newest().snapshot_shard() {
        let revision = revision::of(shard.position());
        document["revision"] = revision.into();
        facts.push(("revision", revision.to_string()));
    }
    output.print(&document, || Rows::facts(facts))?;
    warn(manifest);
    Ok(Exit::Done)
}
