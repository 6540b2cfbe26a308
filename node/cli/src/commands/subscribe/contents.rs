//! What a version's folder has to have: a file for each name, with the content that was published.
//!
//! Nothing is taken for granted of files that are there: somebody may have changed them, or a process been killed while it removed them.
//! A file that is a program, because it begins with `#!` or as ELF, can be executed.

use super::modes;
use crate::commands::program_file::{begins_program, is_program};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use understudy_client::{Named, Object, Value, ValueError, Values};
use xxhash_rust::xxh3::Xxh3;

/// Longest name of a file on usual file systems.
const NAME_BYTES_MAX: usize = 255;
/// A file stays in use if only the permissions of other users differ: a command may have withdrawn them to protect a secret.
const OWNERS: u32 = 0o700;

/// Why a version has no folder here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unusable {
    /// It cannot be files, on any machine.
    NoFiles(String),
    /// This machine cannot write them now.
    Machine(String),
}

impl From<ValueError> for Unusable {
    fn from(error: ValueError) -> Unusable {
        match error.is_of_machine() {
            true => Unusable::Machine(error.to_string()),
            false => Unusable::NoFiles(error.to_string()),
        }
    }
}

impl From<io::Error> for Unusable {
    fn from(error: io::Error) -> Unusable {
        let why = format!("the folder of the version cannot be written: {error}");
        match error.kind() {
            // Longer than a path can be.
            io::ErrorKind::InvalidFilename => Unusable::NoFiles(why),
            _ => Unusable::Machine(why),
        }
    }
}

/// The files of one state, by their names.
pub struct Contents {
    named: BTreeMap<Bytes, Named>,
}

impl Contents {
    pub fn of(values: &Values) -> Result<Contents, Unusable> {
        let named = values.named();
        for name in named.keys() {
            let checked = check_name(name, |parent| named.contains_key(parent));
            checked.map_err(Unusable::NoFiles)?;
        }
        Ok(Contents { named })
    }

    /// Of what the files hold, and not of who wrote it: what was checked while it waited for consent is the same afterwards.
    pub fn stamp(&self) -> Result<String, Unusable> {
        let mut stamp = Xxh3::new();
        for (name, found) in &self.named {
            let content = match found.large_file() {
                Some(file) => file.hash.to_bytes(),
                None => content(name, found)?,
            };
            stamp.update(&[u8::from(found.large_file().is_some())]);
            stamp.update(&(content.len() as u64).to_be_bytes());
            stamp.update(&content);
            stamp.update(&(name.len() as u64).to_be_bytes());
            stamp.update(name);
        }
        Ok(format!("{:016x}", stamp.digest()))
    }

    /// Writes all into an empty folder. What `before` has is one file in both.
    pub fn write(&self, folder: &Path, before: Option<&Path>) -> Result<(), Unusable> {
        for (name, found) in &self.named {
            let path = folder.join(OsStr::from_bytes(name));
            if let Some(parent) = path.parent() {
                modes::create_directories(parent)?;
            }
            if found.write_large_file(&path)? {
                modes::set(&path, mode_of(is_program(&path)?))?;
                continue;
            }
            let content = content(name, found)?;
            let same = before.map(|before| before.join(OsStr::from_bytes(name)));
            let mode = mode_of(begins_program(&content));
            let same =
                same.filter(|same| has_mode(same, mode) && has(same, &content).unwrap_or(false));
            if same.is_none_or(|same| fs::hard_link(same, &path).is_err()) {
                let mut options = OpenOptions::new();
                // Other versions have the same file: nobody is to write into it.
                let options = options.write(true).create_new(true);
                let mut file = options.mode(mode).open(&path)?;
                file.write_all(&content)?;
                modes::set(&path, mode)?;
            }
        }
        Ok(())
    }

    /// Whether a folder has all of it as it was published. `only`: and nothing else.
    pub fn is_in(&self, folder: &Path, only: bool) -> Result<bool, Unusable> {
        for (name, found) in &self.named {
            let path = folder.join(OsStr::from_bytes(name));
            let is_there = match found.large_file() {
                Some(_) => is_file(&path) && found.is_large_file_at(&path)?,
                None => has(&path, &content(name, found)?).unwrap_or(false),
            };
            if !is_there {
                return Ok(false);
            }
        }
        Ok(!only || count(folder)? == self.named.len())
    }
}

fn content(name: &[u8], found: &Named) -> Result<Bytes, Unusable> {
    plain(name, &*found.object()?).map_err(Unusable::NoFiles)
}

fn plain(name: &[u8], object: &Object) -> Result<Bytes, String> {
    match object.components.as_slice() {
        [plain] if plain.name.is_empty() => Ok(match &plain.value {
            Value::Data(data) => data.clone(),
            Value::Counter(counter) => counter.to_string().into(),
        }),
        _ => {
            let name = String::from_utf8_lossy(name).escape_debug().to_string();
            Err(format!(
                "the key '{name}' has components, and a file has one value"
            ))
        }
    }
}

/// Whether there is a file with this content that can be read, and executed if it is to be.
fn has(path: &Path, content: &[u8]) -> io::Result<bool> {
    let about = fs::symlink_metadata(path)?;
    let same_rights = (about.mode() ^ mode_of(begins_program(content))) & OWNERS == 0;
    if !about.is_file() || about.len() != content.len() as u64 || !same_rights {
        return Ok(false);
    }
    Ok(fs::read(path)? == content)
}

fn is_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|about| about.is_file())
}

fn has_mode(path: &Path, mode: u32) -> bool {
    fs::symlink_metadata(path).is_ok_and(|about| about.mode() & 0o777 == mode)
}

fn mode_of(is_program: bool) -> u32 {
    match is_program {
        true => modes::PROGRAM,
        false => modes::FILE,
    }
}

/// All that is no folder, in a folder and below.
fn count(folder: &Path) -> io::Result<usize> {
    let mut found = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        found += match entry.file_type()?.is_dir() {
            true => count(&entry.path())?,
            false => 1,
        };
    }
    Ok(found)
}

/// Whether there can be a file of that name. `is_file`: whether another one has this name.
fn check_name(name: &[u8], is_file: impl Fn(&[u8]) -> bool) -> Result<(), String> {
    let shown = || String::from_utf8_lossy(name).escape_debug().to_string();
    for part in name.split(|byte| *byte == b'/') {
        if matches!(part, b"" | b"." | b"..") || part.contains(&0) || part.len() > NAME_BYTES_MAX {
            return Err(format!("the key '{}' is no name of a file", shown()));
        }
    }
    let slashes = (0..name.len()).filter(|at| name[*at] == b'/');
    for parent in slashes.map(|at| &name[..at]) {
        if is_file(parent) {
            let parent = String::from_utf8_lossy(parent).escape_debug().to_string();
            return Err(format!(
                "'{parent}' cannot be a file and the folder of '{}'",
                shown()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_no_files_are_refused_with_their_names() {
        let check = |name: &str| check_name(name.as_bytes(), |other| other == b"a");
        assert_eq!(check("nginx/site.conf"), Ok(()));
        for wrong in ["", "/a", "a//b", "b/..", "./b", "b/", "b\0"] {
            assert!(
                check(wrong).unwrap_err().contains("is no name of a file"),
                "{wrong:?}"
            );
        }
        let both = check("a/b").unwrap_err();
        assert_eq!(both, "'a' cannot be a file and the folder of 'a/b'");
    }

    #[test]
    fn a_file_is_as_it_was_published_with_its_content_and_its_rights() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let published = b"#!/bin/sh\n";
        assert!(has(&path, published).is_err());
        fs::write(&path, published).unwrap();
        assert!(!has(&path, published).unwrap(), "it can be written");
        modes::set(&path, 0o444).unwrap();
        assert!(!has(&path, published).unwrap(), "it cannot be executed");
        modes::set(&path, 0o500).unwrap();
        assert!(has(&path, published).unwrap() && !has(&path, b"#!/bin/zz\n").unwrap());
        std::os::unix::fs::symlink(&path, folder.path().join("b")).unwrap();
        assert!(!has(&folder.path().join("b"), published).unwrap());
        assert_eq!(count(folder.path()).unwrap(), 2);
    }
}
