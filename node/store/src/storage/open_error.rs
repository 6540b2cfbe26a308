//! The errors of opening a store, and the classification of disk and RocksDB errors as damage.

use crate::wal::RecoveryError;
use std::fmt;
use std::io;
use std::path::PathBuf;
use understudy_proto::StoreId;
use understudy_protocol::features::FeatureLevel;

/// The reason why a store cannot be opened.
#[derive(Debug)]
pub enum OpenError {
    /// Another process has the store open.
    Locked {
        dir: PathBuf,
        holder: String,
    },
    /// The store may hold data that this version does not know.
    Format {
        found: u32,
    },
    /// The files belong to another store id.
    WrongId {
        found: StoreId,
        expected: StoreId,
    },
    /// The stored data is corrupt. The store is set aside and its replicas are rebuilt; it is never opened with less
    /// data.
    Damaged(String),
    Io(String),
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OpenError::Locked { dir, holder } => write!(
                f,
                "the data directory {} is in use by another process ({holder}); a directory belongs to one node",
                dir.display()
            ),
            OpenError::Format { found } => write!(
                f,
                "the store has format {found}, and this version reads up to {}: the cluster has risen to feature level {found}, from \
                 which there is no way back; start the newer version",
                FeatureLevel::KNOWN
            ),
            OpenError::WrongId {
                found,
                expected: wanted,
            } => write!(
                f,
                "the files of the store are those of store {found}, and the directory's CLUSTER names {wanted}: \
                 restore or mount the whole data directory, or start with an empty one"
            ),
            OpenError::Damaged(what) => write!(f, "the store is damaged: {what}"),
            OpenError::Io(what) => write!(f, "the store cannot be opened: {what}"),
        }
    }
}

impl std::error::Error for OpenError {}

pub(super) fn io_error(action: &str, error: &io::Error) -> OpenError {
    OpenError::Io(format!("{action}: {error}"))
}

pub(super) fn from_recovery(error: RecoveryError) -> OpenError {
    match error {
        RecoveryError::Damaged(why) => OpenError::Damaged(why),
        RecoveryError::Io(error) => io_error("recover its journal or RocksDB's log", &error),
    }
}

pub(super) fn from_rocksdb(error: &rocksdb::Error) -> OpenError {
    match error.kind() {
        // RocksDB reports a missing file as an I/O error or as an invalid argument.
        rocksdb::ErrorKind::Corruption | rocksdb::ErrorKind::InvalidArgument => {
            OpenError::Damaged(error.to_string())
        }
        _ if error.to_string().contains("No such file") => OpenError::Damaged(error.to_string()),
        _ => OpenError::Io(error.to_string()),
    }
}
