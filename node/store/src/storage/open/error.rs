//! Why a store does not open, and which errors of the disk and of RocksDB mean damage.

use crate::wal::Unfit;
use std::fmt;
use std::io;
use std::path::PathBuf;
use understudy_proto::StoreId;
use understudy_protocol::features::FeatureLevel;

/// Why a store does not open.
#[derive(Debug)]
pub enum OpenError {
    /// Another process has it open.
    Locked {
        folder: PathBuf,
        holder: String,
    },
    /// It may hold what this version does not know.
    Format {
        found: u32,
    },
    /// Its files were made for another store id.
    Other {
        found: StoreId,
        wanted: StoreId,
    },
    /// What is there is not what was written. The store is set aside and its copies are rebuilt, never shorter.
    Damaged(String),
    Io(String),
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OpenError::Locked { folder, holder } => write!(
                f,
                "the data folder {} is in use by another process ({holder}); a folder belongs to one node",
                folder.display()
            ),
            OpenError::Format { found } => write!(
                f,
                "the store has format {found}, and this version reads up to {}: the cluster has risen to feature level {found}, from \
                 which there is no way back; start the newer version",
                FeatureLevel::KNOWN
            ),
            OpenError::Other { found, wanted } => write!(
                f,
                "the files of the store are those of store {found}, and the folder's CLUSTER names {wanted}: \
                 restore or mount the whole data folder, or start with an empty one"
            ),
            OpenError::Damaged(what) => write!(f, "the store is damaged: {what}"),
            OpenError::Io(what) => write!(f, "the store cannot be opened: {what}"),
        }
    }
}

impl std::error::Error for OpenError {}

pub(in crate::storage) fn io_error(doing: &str, error: &io::Error) -> OpenError {
    OpenError::Io(format!("{doing}: {error}"))
}

pub(in crate::storage) fn unfit(why: Unfit) -> OpenError {
    match why {
        Unfit::Damaged(why) => OpenError::Damaged(why),
        Unfit::Io(error) => io_error("put its journal or RocksDB's log in order", &error),
    }
}

pub(in crate::storage) fn from_rocksdb(error: &rocksdb::Error) -> OpenError {
    match error.kind() {
        // A missing file is reported as an I/O error or as an argument.
        rocksdb::ErrorKind::Corruption | rocksdb::ErrorKind::InvalidArgument => {
            OpenError::Damaged(error.to_string())
        }
        _ if error.to_string().contains("No such file") => OpenError::Damaged(error.to_string()),
        _ => OpenError::Io(error.to_string()),
    }
}
