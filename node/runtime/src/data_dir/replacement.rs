//! Replaces the contents of a data directory atomically: after a crash, it has either the old or the new contents.
//!
//! ```text
//! replacement.unfinished/   being written; discarded by the next attempt
//! replacement/              complete and synced: the rename to this name commits the new contents
//! replacement/old/          the old contents, while they are being replaced
//! replaced-1/               the old contents, when all is done
//! ```
//!
//! The next process that opens the directory finishes an interrupted replacement first, so it never sees a mixture.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const UNFINISHED: &str = "replacement.unfinished";
const COMPLETE: &str = "replacement";
const OLD: &str = "old";

/// Whether a replacement is committed, but not yet fully moved into place.
pub fn is_complete(dir: &Path) -> bool {
    dir.join(COMPLETE).exists()
}

/// Returns an empty staging directory. The caller writes the new contents there, under their final names.
pub fn begin(dir: &Path) -> io::Result<PathBuf> {
    let staging = dir.join(UNFINISHED);
    match fs::remove_dir_all(&staging) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    fs::create_dir_all(staging.join(OLD))?;
    Ok(staging)
}

/// Commits the staged contents and moves them into place. Returns the directory that has the old contents.
pub fn commit(dir: &Path) -> io::Result<PathBuf> {
    let staging = dir.join(UNFINISHED);
    sync_all(&staging)?;
    fs::rename(staging, dir.join(COMPLETE))?;
    sync(dir)?;
    let backup = finish(dir)?;
    backup.ok_or_else(|| io::Error::other("the new contents are gone"))
}

/// Finishes a committed replacement, and returns the directory that has the old contents. `None` if there was nothing
/// to finish.
pub fn finish(dir: &Path) -> io::Result<Option<PathBuf>> {
    if !is_complete(dir) {
        return Ok(None);
    }
    let staging = dir.join(COMPLETE);
    let old = staging.join(OLD);
    if !old.exists() {
        // Only the empty directory was left.
        return fs::remove_dir(staging).map(|()| None);
    }
    for new in fs::read_dir(&staging)?.collect::<io::Result<Vec<_>>>()? {
        let name = new.file_name();
        if name == OLD {
            continue;
        }
        let target = dir.join(&name);
        // While the new entry is still staged, an entry of that name in the data directory is the old one.
        if target.exists() {
            fs::rename(&target, old.join(&name))?;
            sync(&old)?;
        }
        fs::rename(new.path(), &target)?;
        sync(dir)?;
    }
    let candidates = (1..).map(|number| dir.join(format!("replaced-{number}")));
    let backup = candidates.into_iter().find(|backup| !backup.exists());
    let backup = backup.expect("the numbers do not end");
    fs::rename(old, &backup)?;
    sync(dir)?;
    fs::remove_dir(staging)?;
    Ok(Some(backup))
}

fn sync_all(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for item in fs::read_dir(path)? {
            sync_all(&item?.path())?;
        }
    }
    sync(path)
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("raft")).unwrap();
        fs::write(dir.path().join("raft/log"), "old").unwrap();
        fs::write(dir.path().join("CLUSTER"), "old").unwrap();
        fs::write(dir.path().join("LOCK"), "").unwrap();
        let new = begin(dir.path()).unwrap();
        fs::create_dir(new.join("raft")).unwrap();
        fs::write(new.join("raft/log"), "new").unwrap();
        fs::write(new.join("CLUSTER"), "new").unwrap();
        dir
    }

    fn contents(dir: &Path) -> [String; 2] {
        ["raft/log", "CLUSTER"].map(|name| fs::read_to_string(dir.join(name)).unwrap())
    }

    #[test]
    fn the_old_contents_stay_until_the_replacement_is_committed() {
        let dir = dir();
        assert_eq!(finish(dir.path()).unwrap(), None);
        assert_eq!(contents(dir.path()), ["old", "old"]);
        let kept = commit(dir.path()).unwrap();
        assert_eq!(contents(dir.path()), ["new", "new"]);
        assert_eq!(contents(&kept), ["old", "old"]);
        assert_eq!(finish(dir.path()).unwrap(), None);
        assert!(dir.path().join("LOCK").exists());
    }

    #[test]
    fn a_replacement_interrupted_after_the_commit_is_finished_on_open() {
        for moved in 0..=3 {
            let dir = dir();
            let path = dir.path();
            fs::rename(path.join(UNFINISHED), path.join(COMPLETE)).unwrap();
            let step = |from: PathBuf, to: PathBuf| fs::rename(from, to).unwrap();
            let (new, old) = (path.join(COMPLETE), path.join(COMPLETE).join(OLD));
            if moved > 0 {
                step(path.join("raft"), old.join("raft"));
            }
            if moved > 1 {
                step(new.join("raft"), path.join("raft"));
            }
            if moved > 2 {
                step(path.join("CLUSTER"), old.join("CLUSTER"));
            }
            let kept = finish(path).unwrap().unwrap();
            assert_eq!(contents(path), ["new", "new"], "after {moved}");
            assert_eq!(contents(&kept), ["old", "old"], "after {moved}");
        }
    }
}
