//! The permissions of what a subscriber creates for other users to read. They are set explicitly, so the umask does not change them.
//!
//! An existing directory keeps its mode: that is how operators protect secrets. The process's umask is left alone, because the commands of
//! `--check` and `--apply` inherit it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Published files are read-only, because versions share them through hard links.
pub const FILE: u32 = 0o444;
pub const PROGRAM: u32 = 0o555;
/// For `status.json` and `applied`.
pub const STATUS: u32 = 0o644;
const DIRECTORY: u32 = 0o755;
/// A new directory inherits this bit from its parent.
const SET_GROUP_ID: u32 = 0o2000;

pub fn set(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Creates a directory and its missing parents, each readable by every user.
pub fn create_directories(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_directories(parent)?;
    }
    match fs::create_dir(path) {
        Ok(()) => set(
            path,
            DIRECTORY | (fs::metadata(path)?.mode() & SET_GROUP_ID),
        ),
        // Another subscriber has just created a common parent.
        Err(_) if path.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}
