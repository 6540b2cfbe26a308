//! Tracks a subscriber's large files, and removes those that are no longer needed. `content` writes and reads one file.
//!
//! ```text
//! <dir>/files/HASH          a complete file, read-only
//! <dir>/files/HASH.coming   a partial download, which a later process resumes
//! ```
//!
//! Without a cache, each file is an unlinked file in the system's temporary directory. A file is removed when nothing
//! refers to it: no state, no snapshot of the application, and no *open update* (a write that is offered to the
//! subscribers and waits for their consent). A file that was never part of a state is kept for an hour, because it may
//! be offered again.

mod content;

pub use content::{Content, PieceOutcome};

use bytes::Bytes;
use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use understudy_proto::large_file::{FileHash, LargeFile};

/// How long to keep a file that was only offered, or whose download did not finish.
const UNUSED_RETENTION: Duration = Duration::from_secs(3_600);
const PARTIAL: &str = ".coming";

/// The large files of a subscriber. Clones share them. Only the subscription's thread adds and removes files.
#[derive(Clone, Debug, Default)]
pub struct Files(Arc<FileTable>);

#[derive(Debug, Default)]
struct FileTable {
    /// `None` if the subscriber has no cache.
    dir: Option<PathBuf>,
    files: Mutex<HashMap<FileHash, Arc<Content>>>,
    /// Whether the directory contains no unreferenced files.
    clean: AtomicBool,
}

impl Files {
    /// `cache` is the cache directory, if there is one.
    pub fn new(cache: Option<&Path>) -> Files {
        Files(Arc::new(FileTable {
            dir: cache.map(|cache| cache.join("files")),
            ..FileTable::default()
        }))
    }

    fn table(&self) -> MutexGuard<'_, HashMap<FileHash, Arc<Content>>> {
        let files = self.0.files.lock();
        files.unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the handle to a file, and opens any part of it that is already on disk.
    pub fn of(&self, file: LargeFile) -> Arc<Content> {
        let mut files = self.table();
        if let Some(content) = files.get(&file.hash).filter(|content| content.of == file) {
            return content.clone();
        }
        let content = Arc::new(Content::open(file, self.0.dir.clone()));
        files.insert(file.hash, content.clone());
        content
    }

    /// Reads a part of a known file. Returns `None` if the file or the part is not available.
    pub fn part(&self, hash: FileHash, number: u32) -> io::Result<Option<Bytes>> {
        let content = self.table().get(&hash).cloned();
        match content.filter(|content| content.is_whole()) {
            Some(content) => content.part(number),
            None => Ok(None),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.table().is_empty()
    }

    /// Whether all referenced files are complete.
    pub fn all_whole(&self) -> bool {
        let files = self.table();
        let mut referenced = files.values().filter(|content| is_referenced(content));
        referenced.all(|content| content.is_whole())
    }

    /// Removes unreferenced files. A failed removal only wastes space, and is retried later.
    pub fn remove_unneeded(&self) {
        let mut files = self.table();
        if files.is_empty() && self.0.clean.load(SeqCst) {
            return;
        }
        let mut outdated = Vec::new();
        files.retain(|hash, content| {
            if is_referenced(content) {
                return true;
            }
            if content.used.load(SeqCst) {
                outdated.push(*hash);
                return false;
            }
            match content.dir {
                Some(_) => {
                    content.touch();
                    false
                }
                // The file is unlinked, so dropping the handle would delete it at once.
                None => content.is_recent(),
            }
        });
        let entries = self.0.dir.as_ref().and_then(|it| fs::read_dir(it).ok());
        let mut clean = true;
        for entry in entries.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let hash = name.strip_suffix(PARTIAL).unwrap_or(&name);
            let hash = hash.parse::<FileHash>().ok();
            if hash.is_some_and(|hash| files.contains_key(&hash)) {
                continue;
            }
            let is_outdated = hash.is_some_and(|hash| outdated.contains(&hash));
            match is_outdated || !is_recent(entry.metadata()) {
                true => drop(fs::remove_file(entry.path())),
                false => clean = false,
            }
        }
        self.0.clean.store(clean, SeqCst);
    }
}

/// Whether the file has a reference besides the one in the table.
fn is_referenced(content: &Arc<Content>) -> bool {
    Arc::strong_count(content) > 1
}

/// Whether the file was modified within the retention time, or in the future because the clock was turned back.
fn is_recent(metadata: io::Result<Metadata>) -> bool {
    let modified = metadata.and_then(|metadata| metadata.modified());
    let age = modified.map(|modified| modified.elapsed().unwrap_or_default());
    age.is_ok_and(|age| age <= UNUSED_RETENTION)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::digest::{SHA256, digest};
    use std::fs::File;
    use std::time::SystemTime;

    const MIB: usize = 1024 * 1024;

    fn file(fill: u8) -> (Vec<u8>, LargeFile) {
        let data = vec![fill; 2 * MIB + 7];
        let hash = FileHash::from_slice(digest(&SHA256, &data).as_ref()).unwrap();
        let file = LargeFile::new(hash, data.len() as u64).unwrap();
        (data, file)
    }

    /// Appends pieces of 1 MiB each.
    fn append(content: &Content, data: &[u8], pieces: std::ops::Range<usize>) -> PieceOutcome {
        let taken = pieces.map(|number| {
            let piece = data.chunks(MIB).nth(number).unwrap();
            content.take((number * MIB) as u64, piece).unwrap()
        });
        taken.last().unwrap()
    }

    #[test]
    fn a_download_resumes_and_completes_when_the_hash_matches() {
        let cache = tempfile::tempdir().unwrap();
        let (data, large) = file(1);
        let open = || Files::new(Some(cache.path())).of(large);
        let content = open();
        assert_eq!(append(&content, &data, 0..2), PieceOutcome::Coming);
        assert_eq!(
            append(&content, &data, 0..1),
            PieceOutcome::Coming,
            "it is there"
        );
        assert!(content.file().is_err() && !content.is_whole());
        let content = open();
        assert_eq!(content.here(), 2 * MIB as u64);
        assert_eq!(append(&content, &data, 2..3), PieceOutcome::Whole);
        let content = open();
        assert_eq!(content.part(2).unwrap().unwrap(), data[2 * MIB..]);
        assert_eq!(content.part(3).unwrap(), None);
        let copy = cache.path().join("copy");
        content.write_to(&copy).unwrap();
        assert_eq!(fs::read(&copy).unwrap(), data);
        assert!(fs::metadata(&copy).unwrap().permissions().readonly());
    }

    #[test]
    fn a_mismatched_or_corrupt_file_is_downloaded_again() {
        let cache = tempfile::tempdir().unwrap();
        let (data, large) = file(1);
        let (other, _) = file(2);
        let content = Files::new(Some(cache.path())).of(large);
        append(&content, &other, 0..1);
        assert_eq!(append(&content, &data, 1..3), PieceOutcome::Wrong);
        assert_eq!(append(&content, &data, 0..3), PieceOutcome::Whole);
        let path = content.path("").unwrap();
        fs::remove_file(&path).unwrap();
        assert!(content.file().is_ok(), "a holder can still read the file");
        fs::write(&path, &other).unwrap();
        let content = Files::new(Some(cache.path())).of(large);
        assert!(content.is_whole(), "its length is right");
        assert!(content.file().is_err() && !content.is_whole() && !path.exists());
    }

    #[test]
    fn unreferenced_files_are_removed() {
        let cache = tempfile::tempdir().unwrap();
        let files = Files::new(Some(cache.path()));
        let contents = [1, 2, 3, 4].map(|fill| {
            let (data, large) = file(fill);
            let content = files.of(large);
            append(&content, &data, if fill == 4 { 0..1 } else { 0..3 });
            content
        });
        let [held, outdated, offered, coming] = contents;
        held.mark_used();
        outdated.mark_used();
        assert!(!files.all_whole());
        let names = || {
            let names = fs::read_dir(cache.path().join("files")).unwrap();
            names.count()
        };
        drop((outdated, offered, coming));
        assert!(files.all_whole());
        files.remove_unneeded();
        assert_eq!(names(), 3, "what was offered may be offered again");
        drop(held);
        files.remove_unneeded();
        assert_eq!(names(), 2);
        let long_ago = SystemTime::now() - 2 * UNUSED_RETENTION;
        for entry in fs::read_dir(cache.path().join("files")).unwrap() {
            let left = File::open(entry.unwrap().path()).unwrap();
            left.set_modified(long_ago).unwrap();
        }
        Files::new(Some(cache.path())).remove_unneeded();
        assert_eq!(names(), 0);

        // Without a cache.
        let files = Files::new(None);
        let (data, large) = file(4);
        let unnamed = files.of(large);
        assert_eq!(append(&unnamed, &data, 0..3), PieceOutcome::Whole);
        assert_eq!(unnamed.part(0).unwrap().unwrap(), data[..MIB]);
        drop(unnamed);
        files.remove_unneeded();
        let again = files.of(large);
        assert!(again.is_whole(), "it is offered again");
        again.mark_used();
        drop(again);
        files.remove_unneeded();
        assert!(files.is_empty());
    }

    #[test]
    fn a_failed_finish_is_retried() {
        let cache = tempfile::tempdir().unwrap();
        let (data, large) = file(1);
        let content = Files::new(Some(cache.path())).of(large);
        append(&content, &data, 0..2);
        // A directory blocks the file's final name.
        let path = content.path("").unwrap();
        fs::create_dir(&path).unwrap();
        assert!(content.take(2 * MIB as u64, &data[2 * MIB..]).is_err());
        let received = content.here();
        assert!(!content.is_whole() && received == data.len() as u64 - 1);
        fs::remove_dir(&path).unwrap();
        // The rename succeeded, but reported an error.
        fs::rename(content.path(PARTIAL).unwrap(), &path).unwrap();
        let rest = &data[received as usize..];
        assert_eq!(content.take(received, rest).unwrap(), PieceOutcome::Whole);
    }
}
