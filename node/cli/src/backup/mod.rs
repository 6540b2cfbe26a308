//! The on-disk format of a backup: a directory with files of shards and tables, and a manifest that is written last.
//!
//! ```text
//! manifest.json              the contents, with size and SHA-256 of each file. Without it the backup is incomplete
//! manifest.json.unfinished   placeholder and lock while the backup is being written
//! shard-ID                   a full shard, by its id in the cluster
//! records-ID                 a shard's records since the previous backup (incremental), if there are any
//! orphans-NODE               the node's orphans: writes that a failover left unreplicated
//! tables                     the managers' tables, or their changes since the previous backup
//! ```
//!
//! Each file is a sequence of *parts*: chunks from the servers. A shard's file may continue with the parts of incremental
//! reads (`alignment.rs`). This module sends no requests. An etcd snapshot (`snapshot.rs`) is opened like such a directory.

mod alignment;
mod chain;
mod directory;
mod manifest;
mod parts;
mod previous;
mod record_times;
mod restore_point;
mod snapshot;
mod tables;
mod times;

pub use alignment::{Clocks, Tail, common_time, is_still_raised};
pub use chain::Chain;
pub use directory::{BackupDir, FileRef, LATEST, NewBackup};
pub use manifest::{Manifest, SavedNamespace, SavedShard, time_text};
pub use parts::{FileEnd, PartReader, PartWriter};
pub use previous::Previous;
pub use record_times::RecordTimes;
pub use restore_point::{RestorePoint, ShardSource};
pub use tables::merge_tables;
pub use times::{Gap, GapKind, Times};

use std::fmt;
use std::io;
use std::path::Path;

/// A problem with a backup directory, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadBackup {
    pub problem: String,
    pub remedy: String,
    /// The directory, or the requested namespace in it, does not exist.
    pub absent: bool,
}

impl BadBackup {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> BadBackup {
        BadBackup {
            problem: problem.into(),
            remedy: remedy.into(),
            absent: false,
        }
    }

    /// The error for a file that changed after it was written.
    fn damaged(path: &Path, what: &str) -> BadBackup {
        BadBackup::new(
            format!("{} {what}", path.display()),
            "copy the directory again from where it was made, or use another backup",
        )
    }

    fn io(path: &Path, doing: &str, error: &io::Error) -> BadBackup {
        BadBackup::new(
            format!("{} cannot be {doing}: {error}", path.display()),
            "fix that, and try again",
        )
    }
}

impl fmt::Display for BadBackup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.remedy)
    }
}

impl std::error::Error for BadBackup {}

/// Formats bytes in hex, as the manifest stores them.
fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
