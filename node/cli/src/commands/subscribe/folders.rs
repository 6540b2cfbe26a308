//! A subscription as files: a folder for each version, and the link `current` to the one in use, which is switched at once.
//!
//! ```text
//! <dir>/current -> versions/1.42-9f3c0a55b1e2d4c8
//! <dir>/versions/...    read-only files; what did not change is one file in all of them
//! <dir>/applied         the version that was applied last
//! ```
//!
//! A folder is used only if it has what was published ([`Contents`]). One that has not is left as it is, and made anew beside it.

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
pub struct Folders {
    root: PathBuf,
    /// The one that was written last: unchanged files are taken over from it.
    last: Option<PathBuf>,
    /// Those that this process made, or found to have nothing else. What commands leave there since does no harm.
    own: BTreeSet<PathBuf>,
    /// The one that was checked last. It goes when the next one is there, which takes unchanged files over from it, unless it came into
    /// use: it may have been refused, here or by others.
    checked: Option<PathBuf>,
    /// The one that is about to come into use.
    used: Option<PathBuf>,
    /// Versions of which somebody was told that they stay.
    told: BTreeSet<String>,
}

impl Folders {
    pub fn open(root: &Path) -> io::Result<Folders> {
        modes::create_directories(&root.join("versions"))?;
        // Commands run in the folder of the version, and get its path.
        let root = root.canonicalize()?;
        Ok(Folders {
            last: read_current(&root),
            root,
            own: BTreeSet::new(),
            checked: None,
            used: None,
            told: BTreeSet::new(),
        })
    }

    /// Makes the folder of a state, unless it is there as it has to be.
    fn write(&mut self, values: &Values) -> Result<PathBuf, Unusable> {
        let contents = Contents::of(values)?;
        let stamp = contents.stamp()?;
        for there in self.with_stamp(&stamp)? {
            if contents.is_in(&there, !self.own.contains(&there))? {
                return Ok(self.is_there(there));
            }
        }
        let versions = self.root.join("versions");
        let beside = versions.join("new");
        remove(&beside)?;
        modes::create_directories(&beside)?;
        if let Err(why) = contents.write(&beside, self.last.as_deref()) {
            // It may be the room that everything else lacks.
            let _ = remove(&beside);
            return Err(why);
        }
        // One call for all files: after a power cut a version is whole or not there.
        let parent = File::open(&versions)?;
        syncfs(&parent).map_err(io::Error::from)?;
        let folder = free_name(&versions, &values.version().to_string(), &stamp);
        fs::rename(&beside, &folder)?;
        parent.sync_all()?;
        Ok(self.is_there(folder))
    }

    /// The same for a version that is to be checked: it stays until another one is.
    pub fn write_to_check(&mut self, values: &Values) -> Result<PathBuf, Unusable> {
        let folder = self.write(values)?;
        let before = self.checked.replace(folder.clone());
        if let Some(before) = before.filter(|before| *before != folder && !self.is_used(before)) {
            // What cannot be removed now goes with the next version that is applied.
            let _ = remove(&before);
        }
        Ok(folder)
    }

    /// The same for a version that comes into use soon.
    pub fn write_to_use(&mut self, values: &Values) -> Result<PathBuf, Unusable> {
        let folder = self.write(values)?;
        self.used = Some(folder.clone());
        Ok(folder)
    }

    fn is_used(&self, folder: &Path) -> bool {
        let applied = fs::read(self.root.join("applied")).unwrap_or_default();
        self.current().as_deref() == Some(folder)
            || self.used.as_deref() == Some(folder)
            || folder.file_name().map(OsStr::as_bytes) == Some(applied.trim_ascii())
    }

    fn is_there(&mut self, folder: PathBuf) -> PathBuf {
        self.own.insert(folder.clone());
        self.last = Some(folder.clone());
        folder
    }

    /// Folders that were made for exactly these files, whatever their versions were called.
    fn with_stamp(&self, stamp: &str) -> io::Result<Vec<PathBuf>> {
        let has_it = |name: &str| {
            name.rsplit_once('-')
                .is_some_and(|(_, other)| other == stamp)
        };
        let names = self.versions()?.into_iter().filter(|name| has_it(name));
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

    /// Whether this version is in use, and was applied.
    pub fn is_applied(&self, folder: &Path) -> bool {
        let name = folder.file_name().map(OsStr::as_bytes);
        let applied = fs::read(self.root.join("applied")).unwrap_or_default();
        self.current().as_deref() == Some(folder) && name == Some(applied.trim_ascii())
    }

    pub fn current(&self) -> Option<PathBuf> {
        read_current(&self.root)
    }

    /// Puts a version in use.
    pub fn switch(&self, folder: &Path) -> io::Result<()> {
        let name = folder.file_name().unwrap_or_default();
        let beside = self.root.join("current.new");
        remove(&beside)?;
        symlink(Path::new("versions").join(name), &beside)?;
        fs::rename(&beside, self.root.join("current"))?;
        File::open(&self.root)?.sync_all()
    }

    /// Notes that it was applied.
    pub fn applied(&self, folder: &Path) -> io::Result<()> {
        let name = folder.file_name().unwrap_or_default();
        self.note("applied", &[name.as_bytes(), b"\n"].concat())
    }

    /// Replaces a small file of the folder, at once.
    pub fn note(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let beside = self.root.join(format!("{name}.new"));
        File::create(&beside)?.write_all(content)?;
        modes::set(&beside, modes::STATUS)?;
        fs::rename(&beside, self.root.join(name))
    }

    /// Removes all versions but this, the one before it, the one that was applied last, one that may be checked just now, and those that
    /// others use.
    pub fn remove_others(&mut self, folder: &Path, before: Option<&Path>) -> io::Result<()> {
        let applied = fs::read(self.root.join("applied")).unwrap_or_default();
        let applied = String::from_utf8_lossy(applied.trim_ascii()).into_owned();
        let kept = [Some(folder), before, self.checked.as_deref()];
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
                    self.own.remove(&path);
                }
                Some(why) => self.tell_of(&path, &name, why),
            }
        }
        Ok(())
    }

    fn tell_of(&mut self, path: &Path, name: &str, why: &str) {
        if self.told.insert(name.to_string()) {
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

/// Somebody may have changed what has the usual one.
fn free_name(versions: &Path, version: &str, stamp: &str) -> PathBuf {
    let usual = versions.join(format!("{version}-{stamp}"));
    let others = (2_u64..).map(|number| versions.join(format!("{version}-{number}-{stamp}")));
    let mut names = std::iter::once(usual).chain(others);
    let free = names.find(|name| fs::symlink_metadata(name).is_err());
    free.expect("there are more numbers than folders")
}

/// A file, link or folder, if it is there.
fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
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
        let mut folders = Folders::open(root.path()).unwrap();
        let versions = folders.root.join("versions");
        for name in ["1-a", "2-b", "3-c", "4-d", "5-e"] {
            fs::create_dir(versions.join(name)).unwrap();
        }
        folders.applied(&versions.join("1-a")).unwrap();
        folders.checked = Some(versions.join("5-e"));
        let before = versions.join("3-c");
        folders
            .remove_others(&versions.join("4-d"), Some(before.as_path()))
            .unwrap();
        let mut left = folders.versions().unwrap();
        left.sort();
        assert_eq!(left, ["1-a", "3-c", "4-d", "5-e"]);
        folders.switch(&versions.join("4-d")).unwrap();
        folders.used = Some(versions.join("5-e"));
        let used = left
            .iter()
            .map(|name| folders.is_used(&versions.join(name)));
        assert_eq!(used.collect::<Vec<_>>(), [true, false, true, true]);
        let another = free_name(&versions, "5", "e");
        assert_eq!(another, versions.join("5-2-e"));
        assert_eq!(folders.with_stamp("e").unwrap(), [versions.join("5-e")]);
    }
}
