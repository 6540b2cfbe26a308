//! The directory layout of a subscription: one directory per version, and the symlink `current`, which is switched
//! atomically to the version in use.
//!
//! ```text
//! <dir>/current -> versions/1.42-9f3c0a55b1e2d4c8
//! <dir>/versions/...    read-only files; unchanged files are hard links shared by all versions
//! <dir>/applied         the version that was applied last
//! ```
//!
//! A version's directory is used only if it has the published content ([`Contents`]). Otherwise it is left alone, and a
//! new one is created next to it.

use super::contents::{Contents, Unusable};
use super::in_use::in_use;
use super::modes;
use crate::commands::output::note;
use rustix::fs::syncfs;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use understudy_client::Values;

#[derive(Debug)]
pub struct VersionDirs {
    root: PathBuf,
    /// The directory written last. Unchanged files are hard-linked from it.
    last: Option<PathBuf>,
    /// The directories that this process created, or verified to have no extra files. Files that commands add to them
    /// later are tolerated.
    verified: BTreeSet<PathBuf>,
    /// The directory checked last. It may have been refused, here or by other subscribers. Unless it came into use, it
    /// is removed once the next one exists, which links unchanged files from it.
    checked: Option<PathBuf>,
    /// The directory that is about to be activated.
    activating: Option<PathBuf>,
    /// The versions for which a warning has said that they cannot be removed.
    warned: BTreeSet<String>,
}

impl VersionDirs {
    pub fn open(root: &Path) -> io::Result<VersionDirs> {
        modes::create_directories(&root.join("versions"))?;
        // The path must be absolute, because commands get it and run in the version's directory.
        let root = root.canonicalize()?;
        Ok(VersionDirs {
            last: read_current(&root),
            root,
            verified: BTreeSet::new(),
            checked: None,
            activating: None,
            warned: BTreeSet::new(),
        })
    }

    /// Creates the directory for a version, unless one with the right content exists.
    fn write(&mut self, values: &Values) -> Result<PathBuf, Unusable> {
        let contents = Contents::of(values)?;
        let hash = contents.hash()?;
        for existing in self.with_hash(&hash)? {
            if contents.is_in(&existing, !self.verified.contains(&existing))? {
                return Ok(self.remember(existing));
            }
        }
        let versions = self.root.join("versions");
        let staging = versions.join("new");
        remove(&staging)?;
        modes::create_directories(&staging)?;
        if let Err(why) = contents.write(&staging, self.last.as_deref()) {
            // Remove the partial directory, which may be using up the free space.
            let _ = remove(&staging);
            return Err(why);
        }
        // Sync all files with one call before the rename, so that after a power cut a version is complete or absent.
        let parent = File::open(&versions)?;
        syncfs(&parent).map_err(io::Error::from)?;
        let dir = free_name(&versions, &values.version().to_string(), &hash);
        fs::rename(&staging, &dir)?;
        parent.sync_all()?;
        Ok(self.remember(dir))
    }

    /// Writes a version for checking. It is kept until the next version is checked.
    pub fn write_to_check(&mut self, values: &Values) -> Result<PathBuf, Unusable> {
        let dir = self.write(values)?;
        let previous = self.checked.replace(dir.clone());
        if let Some(previous) =
            previous.filter(|previous| *previous != dir && !self.is_used(previous))
        {
            // A failed removal is retried when the next version is applied.
            let _ = remove(&previous);
        }
        Ok(dir)
    }

    /// Writes a version that is about to be activated.
    pub fn write_to_use(&mut self, values: &Values) -> Result<PathBuf, Unusable> {
        let dir = self.write(values)?;
        self.activating = Some(dir.clone());
        Ok(dir)
    }

    fn is_used(&self, dir: &Path) -> bool {
        let applied = fs::read(self.root.join("applied")).unwrap_or_default();
        self.current().as_deref() == Some(dir)
            || self.activating.as_deref() == Some(dir)
            || dir.file_name().map(OsStr::as_bytes) == Some(applied.trim_ascii())
    }

    fn remember(&mut self, dir: PathBuf) -> PathBuf {
        self.verified.insert(dir.clone());
        self.last = Some(dir.clone());
        dir
    }

    /// Returns the directories that were created for this content hash, whatever their version numbers.
    fn with_hash(&self, hash: &str) -> io::Result<Vec<PathBuf>> {
        let matches = |name: &str| {
            name.rsplit_once('-')
                .is_some_and(|(_, other)| other == hash)
        };
        let names = self.versions()?.into_iter().filter(|name| matches(name));
        Ok(names.map(|name| self.path(&name)).collect())
    }

    fn versions(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(self.root.join("versions"))?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join("versions").join(name)
    }

    /// Returns whether this version is current and was applied.
    pub fn is_applied(&self, dir: &Path) -> bool {
        let name = dir.file_name().map(OsStr::as_bytes);
        let applied = fs::read(self.root.join("applied")).unwrap_or_default();
        self.current().as_deref() == Some(dir) && name == Some(applied.trim_ascii())
    }

    pub fn current(&self) -> Option<PathBuf> {
        read_current(&self.root)
    }

    /// Atomically points `current` to this version.
    pub fn switch(&self, dir: &Path) -> io::Result<()> {
        let name = dir.file_name().unwrap_or_default();
        let staging = self.root.join("current.new");
        remove(&staging)?;
        symlink(Path::new("versions").join(name), &staging)?;
        fs::rename(&staging, self.root.join("current"))?;
        File::open(&self.root)?.sync_all()
    }

    /// Records that the version was applied.
    pub fn mark_applied(&self, dir: &Path) -> io::Result<()> {
        let name = dir.file_name().unwrap_or_default();
        self.replace_file("applied", &[name.as_bytes(), b"\n"].concat())
    }

    /// Atomically replaces a small file in the root directory.
    pub fn replace_file(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let staging = self.root.join(format!("{name}.new"));
        File::create(&staging)?.write_all(content)?;
        modes::set(&staging, modes::STATUS)?;
        fs::rename(&staging, self.root.join(name))
    }

    /// Removes all versions except this one, the previous one, the one applied last, the one being checked, and those
    /// that other processes use.
    pub fn remove_others(&mut self, dir: &Path, previous: Option<&Path>) -> io::Result<()> {
        let applied = fs::read(self.root.join("applied")).unwrap_or_default();
        let applied = String::from_utf8_lossy(applied.trim_ascii()).into_owned();
        let kept = [Some(dir), previous, self.checked.as_deref()];
        let is_kept =
            |name: &String| *name == applied || kept.contains(&Some(self.path(name).as_path()));
        let mut unneeded = self.versions()?;
        unneeded.retain(|name| !is_kept(name));
        let used = in_use(&unneeded);
        for name in unneeded {
            let path = self.path(&name);
            match used.get(&name) {
                None => {
                    remove(&path)?;
                    self.verified.remove(&path);
                }
                Some(why) => self.warn_in_use(&path, &name, why),
            }
        }
        Ok(())
    }

    fn warn_in_use(&mut self, path: &Path, name: &str, why: &str) {
        if self.warned.insert(name.to_string()) {
            note!(
                "warning: {} is old and stays, because {why}; mount {} instead, and read its `current`",
                path.display(),
                self.root.display()
            );
        }
    }
}

fn read_current(root: &Path) -> Option<PathBuf> {
    let link = fs::read_link(root.join("current")).ok()?;
    Some(root.join(link))
}

/// Returns an unused directory name. The usual name may be taken by a directory that was modified.
fn free_name(versions: &Path, version: &str, hash: &str) -> PathBuf {
    let usual = versions.join(format!("{version}-{hash}"));
    let others = (2_u64..).map(|number| versions.join(format!("{version}-{number}-{hash}")));
    let mut names = std::iter::once(usual).chain(others);
    let free = names.find(|name| fs::symlink_metadata(name).is_err());
    free.expect("there are more numbers than directories")
}

/// Removes a file, symlink or directory, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_that_may_be_in_use_or_checked_stay() {
        let root = tempfile::tempdir().unwrap();
        let mut dirs = VersionDirs::open(root.path()).unwrap();
        let versions = dirs.root.join("versions");
        for name in ["1-a", "2-b", "3-c", "4-d", "5-e"] {
            fs::create_dir(versions.join(name)).unwrap();
        }
        dirs.mark_applied(&versions.join("1-a")).unwrap();
        dirs.checked = Some(versions.join("5-e"));
        let before = versions.join("3-c");
        dirs.remove_others(&versions.join("4-d"), Some(before.as_path()))
            .unwrap();
        let mut left = dirs.versions().unwrap();
        left.sort();
        assert_eq!(left, ["1-a", "3-c", "4-d", "5-e"]);
        dirs.switch(&versions.join("4-d")).unwrap();
        dirs.activating = Some(versions.join("5-e"));
        let used = left.iter().map(|name| dirs.is_used(&versions.join(name)));
        assert_eq!(used.collect::<Vec<_>>(), [true, false, true, true]);
        let another = free_name(&versions, "5", "e");
        assert_eq!(another, versions.join("5-2-e"));
        assert_eq!(dirs.with_hash("e").unwrap(), [versions.join("5-e")]);
    }
}
