//! The measuring kit of `understudy bench`, of the comparison with Redis and etcd (`jepsen/examples/peers`), and of
//! `understudy-jepsen fidelity`.
//!
//! This module must not need RocksDB, because `understudy-jepsen` is built without it.

pub mod echo;
pub mod load;
pub mod metrics;
pub mod procfs;
pub mod statistics;

use anyhow::Context;
use std::path::Path;
use tempfile::TempDir;

/// Creates a temporary directory in `parent`, which is created if necessary. The default is the system's directory for temporary files.
pub fn temp_dir(prefix: &str, parent: Option<&Path>) -> anyhow::Result<TempDir> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_path_buf);
    let dir =
        std::fs::create_dir_all(&parent).and_then(|()| TempDir::with_prefix_in(prefix, &parent));
    dir.with_context(|| format!("cannot create a directory in {}", parent.display()))
}
