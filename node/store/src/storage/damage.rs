//! The damage marker of a store that keeps serving although it has a corrupt block.
//!
//! When a compaction finds a corrupt block, RocksDB rejects all writes, and would do so again after each restart. So a
//! store with the marker is never compacted. It then accepts writes again, and only reads of that block fail. This
//! state is temporary: deleted data keeps its space, and reads and writes get slower. `data_node/damage.rs` decides
//! when the store can be discarded.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// The marker file. It is in the store's own directory, so that it moves with the store.
const MARKER: &str = "DAMAGED";

/// Returns the text of the marker, if there is one.
pub(super) fn read_marker(store: &Path) -> io::Result<Option<String>> {
    match fs::read(store.join(MARKER)) {
        Ok(reason) => Ok(Some(String::from_utf8_lossy(&reason).trim().to_string())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes and syncs the marker.
pub(super) fn write_marker(store: &Path, reason: &str) -> io::Result<()> {
    let mut marker = File::create(store.join(MARKER))?;
    writeln!(marker, "{reason}")?;
    marker.sync_all()?;
    File::open(store)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_marker_file_marks_the_store_as_damaged() {
        let store = tempfile::tempdir().unwrap();
        assert_eq!(read_marker(store.path()).unwrap(), None);
        fs::write(store.path().join(MARKER), "a block\n").unwrap();
        assert_eq!(
            read_marker(store.path()).unwrap().as_deref(),
            Some("a block")
        );
        // The process ended before it wrote the text.
        fs::write(store.path().join(MARKER), "").unwrap();
        assert_eq!(read_marker(store.path()).unwrap().as_deref(), Some(""));
    }
}
