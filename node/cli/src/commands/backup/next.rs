//! `understudy backup next`: adds one backup to a directory of chains. A timer can repeat the same command for ever.
//!
//! ```text
//! 20270201T030000Z/                          a chain, named after the start of its full backup
//! 20270201T030000Z/00001-20270201T030000Z/   a backup, with its number in the chain
//! latest.json                                a copy of the newest manifest
//! unfinished/                                the backup that is being written
//! lock
//! ```
//!
//! The command reads only `latest.json`, so its cost does not grow with the chain, and complete backups may be moved away.

use super::create::{Backup, BackupFlags};
use super::reading::cannot_write;
use crate::backup::{LATEST, Manifest, NewBackup, Previous};
use crate::commands::exit::{CommandError, CommandResult};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const UNFINISHED: &str = "unfinished";
/// The number of earlier chains that a manifest lists.
const CHAINS_MAX: usize = 100;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory of the chains. Only this command may write to it
    dir: PathBuf,
    /// Begin a new chain, with a full backup, when the current one is this old
    #[arg(long, value_name = "NUMBER", default_value_t = 7 * 24 * 3_600_000)]
    new_chain_after_ms: u64,
    /// After the backup, delete this cluster's oldest chains beyond this number: 1 to 100 [default: delete none]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=CHAINS_MAX as i64))]
    keep_chains: Option<u32>,
    #[command(flatten)]
    flags: BackupFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let (root, latest) = (&args.dir, args.dir.join(LATEST));
    let _lock = lock(root)?;
    let previous = latest
        .exists()
        .then(|| Previous::open(&latest))
        .transpose()?;
    let mut backup = Backup::begin(&args.flags).await?;
    let manifest = &mut backup.manifest;
    // A restored cluster needs its own chain, and must not delete the chains from which it can be restored.
    let previous = previous
        .filter(|it| it.manifest.cluster_id == manifest.cluster_id && is_chain(&it.manifest.chain));
    let mut chains = previous.as_ref().map_or(Vec::new(), |it| {
        [
            &it.manifest.earlier_chains[..],
            std::slice::from_ref(&it.manifest.chain),
        ]
        .concat()
    });
    let since = previous.filter(|it| {
        // The chain may be dated in the future.
        let age_ms = manifest.began_ms().abs_diff(it.chain_start_ms());
        age_ms < args.new_chain_after_ms && it.check_room().is_ok()
    });
    let time = manifest.began.replace(['-', ':'], "");
    let number = since.as_ref().map_or(0, |it| it.reference.chain_length) + 1;
    manifest.name = format!("{number:05}-{time}");
    manifest.chain = since.as_ref().map_or(time, |it| it.manifest.chain.clone());
    chains.retain(|it| *it != manifest.chain && is_chain(it));
    // Deleted chains stay in the list, so that the next run completes a deletion that was interrupted.
    manifest.earlier_chains = chains[chains.len().saturating_sub(CHAINS_MAX)..].to_vec();
    let kept = args.keep_chains.map_or(usize::MAX, |it| it as usize - 1);
    chains.truncate(chains.len().saturating_sub(kept));
    let unfinished = root.join(UNFINISHED);
    // An earlier run may have died after it wrote the manifest.
    if unfinished.join("manifest.json").exists() {
        fs::remove_dir_all(&unfinished).map_err(cannot_write)?;
    }
    let publish = |manifest: &Manifest| {
        let path = publish(root, manifest).map_err(cannot_write)?;
        for chain in &chains {
            delete_chain(&root.join(chain)).map_err(cannot_write)?;
        }
        Ok(path)
    };
    backup
        .write(NewBackup::begin(&unfinished)?, since, publish)
        .await
}

fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn lock(root: &Path) -> Result<File, CommandError> {
    let name = root.display();
    let file = create_private(root).and_then(|()| File::create(root.join("lock")));
    let failed = |error| {
        CommandError::usage(
            format!("{name} cannot be written: {error}"),
            "name another directory",
        )
    };
    let file = file.map_err(failed)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(CommandError::usage(
            format!("another backup is being written to {name}"),
            "wait for it",
        )),
        Err(error) => Err(failed(error.into())),
    }
}

/// Moves the backup into its chain, and then makes it the latest. After a crash in between, the next backup builds on the
/// previous one again.
fn publish(root: &Path, manifest: &Manifest) -> io::Result<PathBuf> {
    let (unfinished, chain) = (root.join(UNFINISHED), root.join(&manifest.chain));
    let (copy, path) = (root.join("latest.json.new"), chain.join(&manifest.name));
    fs::copy(unfinished.join("manifest.json"), &copy)?;
    File::open(&copy)?.sync_all()?;
    create_private(&chain)?;
    fs::rename(unfinished, &path)?;
    for dir in [&chain, root] {
        File::open(dir)?.sync_all()?;
    }
    fs::rename(copy, root.join(LATEST))?;
    File::open(root)?.sync_all()?;
    Ok(path)
}

fn is_chain(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0") == "00000000T000000Z"
}

/// The chain may have been moved away.
fn delete_chain(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
