//! Writes and verifies the contents of a version's directory: one file per name, with the published content.
//!
//! Existing files are always verified, because they may have been modified, or a process may have been killed while
//! removing them. A file that starts with `#!` or the ELF magic number is made executable.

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

/// The maximum length of a file name on common file systems.
const NAME_BYTES_MAX: usize = 255;
/// A file stays in use if only the permissions of other users differ: a command may have withdrawn them to protect a secret.
const OWNER_BITS: u32 = 0o700;

/// The reason why a version cannot be written as a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unusable {
    /// The version cannot be represented as files on any machine.
    NoFiles(String),
    /// This machine cannot write the files at the moment.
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
        let why = format!("the directory of the version cannot be written: {error}");
        match error.kind() {
            // The path is too long.
            io::ErrorKind::InvalidFilename => Unusable::NoFiles(why),
            _ => Unusable::Machine(why),
        }
    }
}

/// The files of one version, by name.
pub struct Contents {
    files: BTreeMap<Bytes, Named>,
}

impl Contents {
    pub fn of(values: &Values) -> Result<Contents, Unusable> {
        let files = values.named();
        for name in files.keys() {
            let checked = check_name(name, |parent| files.contains_key(parent));
            checked.map_err(Unusable::NoFiles)?;
        }
        Ok(Contents { files })
    }

    /// Returns a hash of the names and contents. Log positions are excluded, so a version that was checked while it
    /// waited for consent has the same hash afterwards.
    pub fn hash(&self) -> Result<String, Unusable> {
        let mut hasher = Xxh3::new();
        for (name, entry) in &self.files {
            let content = match entry.large_file() {
                Some(file) => file.hash.to_bytes(),
                None => content(name, entry)?,
            };
            hasher.update(&[u8::from(entry.large_file().is_some())]);
            hasher.update(&(content.len() as u64).to_be_bytes());
            hasher.update(&content);
            hasher.update(&(name.len() as u64).to_be_bytes());
            hasher.update(name);
        }
        Ok(format!("{:016x}", hasher.digest()))
    }

    /// Writes all files into an empty directory. Files that are unchanged from the directory `previous` are
    /// hard-linked.
    pub fn write(&self, dir: &Path, previous: Option<&Path>) -> Result<(), Unusable> {
        for (name, entry) in &self.files {
            let path = dir.join(OsStr::from_bytes(name));
            if let Some(parent) = path.parent() {
                modes::create_directories(parent)?;
            }
            if entry.write_large_file(&path)? {
                modes::set(&path, mode_of(is_program(&path)?))?;
                continue;
            }
            let content = content(name, entry)?;
            let old = previous.map(|before| before.join(OsStr::from_bytes(name)));
            let mode = mode_of(begins_program(&content));
            let old = old
                .filter(|old| has_mode(old, mode) && has_content(old, &content).unwrap_or(false));
            if old.is_none_or(|old| fs::hard_link(old, &path).is_err()) {
                let mut options = OpenOptions::new();
                // The file is read-only, because other versions may share it.
                let options = options.write(true).create_new(true);
                let mut file = options.mode(mode).open(&path)?;
                file.write_all(&content)?;
                modes::set(&path, mode)?;
            }
        }
        Ok(())
    }

    /// Returns whether the directory has all files as published. With `exact`, it must also have no other files.
    pub fn is_in(&self, dir: &Path, exact: bool) -> Result<bool, Unusable> {
        for (name, entry) in &self.files {
            let path = dir.join(OsStr::from_bytes(name));
            let is_there = match entry.large_file() {
                Some(_) => is_file(&path) && entry.is_large_file_at(&path)?,
                None => has_content(&path, &content(name, entry)?).unwrap_or(false),
            };
            if !is_there {
                return Ok(false);
            }
        }
        Ok(!exact || count(dir)? == self.files.len())
    }
}

fn content(name: &[u8], entry: &Named) -> Result<Bytes, Unusable> {
    plain_value(name, &*entry.object()?).map_err(Unusable::NoFiles)
}

fn plain_value(name: &[u8], object: &Object) -> Result<Bytes, String> {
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

/// Returns whether `path` is a regular file with this content and the expected owner permissions.
fn has_content(path: &Path, content: &[u8]) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let same_rights = (metadata.mode() ^ mode_of(begins_program(content))) & OWNER_BITS == 0;
    if !metadata.is_file() || metadata.len() != content.len() as u64 || !same_rights {
        return Ok(false);
    }
    Ok(fs::read(path)? == content)
}

fn is_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file())
}

fn has_mode(path: &Path, mode: u32) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.mode() & 0o777 == mode)
}

fn mode_of(is_program: bool) -> u32 {
    match is_program {
        true => modes::PROGRAM,
        false => modes::FILE,
    }
}

/// Counts all entries that are not directories, recursively.
fn count(dir: &Path) -> io::Result<usize> {
    let mut total = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        total += match entry.file_type()?.is_dir() {
            true => count(&entry.path())?,
            false => 1,
        };
    }
    Ok(total)
}

/// Checks that `name` is a valid relative path. `is_file` says whether another key has a given name.
fn check_name(name: &[u8], is_file: impl Fn(&[u8]) -> bool) -> Result<(), String> {
    let escaped = || String::from_utf8_lossy(name).escape_debug().to_string();
    for part in name.split(|byte| *byte == b'/') {
        if matches!(part, b"" | b"." | b"..") || part.contains(&0) || part.len() > NAME_BYTES_MAX {
            return Err(format!("the key '{}' is not a valid file name", escaped()));
        }
    }
    let slashes = (0..name.len()).filter(|at| name[*at] == b'/');
    for parent in slashes.map(|at| &name[..at]) {
        if is_file(parent) {
            let parent = String::from_utf8_lossy(parent).escape_debug().to_string();
            return Err(format!(
                "'{parent}' cannot be a file and the directory of '{}'",
                escaped()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_not_valid_paths_are_refused() {
        let check = |name: &str| check_name(name.as_bytes(), |other| other == b"a");
        assert_eq!(check("nginx/site.conf"), Ok(()));
        for wrong in ["", "/a", "a//b", "b/..", "./b", "b/", "b\0"] {
            assert!(
                check(wrong)
                    .unwrap_err()
                    .contains("is not a valid file name"),
                "{wrong:?}"
            );
        }
        let both = check("a/b").unwrap_err();
        assert_eq!(both, "'a' cannot be a file and the directory of 'a/b'");
    }

    #[test]
    fn a_file_matches_only_with_the_published_content_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let published = b"#!/bin/sh\n";
        assert!(has_content(&path, published).is_err());
        fs::write(&path, published).unwrap();
        assert!(!has_content(&path, published).unwrap(), "it can be written");
        modes::set(&path, 0o444).unwrap();
        assert!(
            !has_content(&path, published).unwrap(),
            "it cannot be executed"
        );
        modes::set(&path, 0o500).unwrap();
        assert!(
            has_content(&path, published).unwrap() && !has_content(&path, b"#!/bin/zz\n").unwrap()
        );
        std::os::unix::fs::symlink(&path, dir.path().join("b")).unwrap();
        assert!(!has_content(&dir.path().join("b"), published).unwrap());
        assert_eq!(count(dir.path()).unwrap(), 2);
    }
}
