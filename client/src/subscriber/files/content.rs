//! One large file of a subscriber. The file is written piece by piece, and becomes readable once its hash is verified.

use super::{PARTIAL, is_recent};
use crate::atomic_file::replace_file;
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;
use understudy_proto::large_file::{FileHash, LargeFile};

/// The size of the buffer for hashing.
const PIECE_BYTES: usize = 256 * 1024;

/// One large file. A holder can still read it after it was unlinked.
pub struct Content {
    /// The file's hash and size.
    pub of: LargeFile,
    pub(super) dir: Option<PathBuf>,
    file: Mutex<Option<OpenFile>>,
    complete: AtomicBool,
    /// Whether the file is or was part of a state.
    pub(super) used: AtomicBool,
}

struct OpenFile {
    file: Arc<File>,
    /// The length of the prefix that is on disk. It is less than the file's size until the file is complete.
    received: u64,
    /// The file's modification time when its hash was last verified. `None` if this process has not verified it.
    verified: Option<SystemTime>,
}

/// The state of a download after a piece was written.
#[derive(Debug, PartialEq, Eq)]
pub enum PieceOutcome {
    /// More pieces are needed.
    Coming,
    /// The file is complete and its hash is verified.
    Whole,
    /// All bytes arrived but the hash did not match, so they were discarded.
    Wrong,
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Content({} complete: {})", self.of, self.is_whole())
    }
}

impl Content {
    /// A file that cannot be opened counts as missing. It is downloaded again, and any error then appears on the write.
    pub(super) fn open(of: LargeFile, dir: Option<PathBuf>) -> Content {
        let content = Content {
            of,
            dir,
            file: Mutex::new(None),
            complete: AtomicBool::new(false),
            used: AtomicBool::new(false),
        };
        let try_open = |suffix, write| {
            let mut options = OpenOptions::new();
            let file = options.read(true).write(write).open(content.path(suffix)?);
            let file = file.ok()?;
            Some((file.metadata().ok()?.len(), Arc::new(file)))
        };
        let existing = match try_open("", false) {
            Some((bytes, file)) if bytes == of.bytes => {
                content.complete.store(true, SeqCst);
                Some((file, of.bytes))
            }
            // Download the last byte again, because its arrival triggers the hash check.
            _ => try_open(PARTIAL, true).map(|(bytes, file)| (file, bytes.min(of.bytes - 1))),
        };
        *content.lock() = existing.map(|(file, received)| OpenFile {
            file,
            received,
            verified: None,
        });
        content
    }

    /// Marks the file as part of a state, so that it is removed as soon as it is unreferenced.
    pub fn mark_used(&self) {
        self.used.store(true, SeqCst);
    }

    /// Updates the modification time, which starts the retention period.
    pub(super) fn touch(&self) {
        if let Some(open) = &*self.lock() {
            let _ = open.file.set_modified(SystemTime::now());
        }
    }

    pub(super) fn is_recent(&self) -> bool {
        let held = self.lock();
        held.as_ref()
            .is_some_and(|held| is_recent(held.file.metadata()))
    }

    pub(super) fn path(&self, suffix: &str) -> Option<PathBuf> {
        let dir = self.dir.as_ref()?;
        Some(dir.join(format!("{}{suffix}", self.of.hash)))
    }

    fn lock(&self) -> MutexGuard<'_, Option<OpenFile>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the file is completely downloaded.
    pub fn is_whole(&self) -> bool {
        self.complete.load(SeqCst)
    }

    /// Returns the length of the prefix that is on disk.
    pub fn here(&self) -> u64 {
        self.lock().as_ref().map_or(0, |open| open.received)
    }

    /// Appends the piece that starts at offset `at`. Ignores any piece other than the next one.
    pub fn take(&self, at: u64, data: &[u8]) -> io::Result<PieceOutcome> {
        let mut guard = self.lock();
        if self.is_whole() {
            return Ok(PieceOutcome::Whole);
        }
        if guard.is_none() {
            *guard = Some(OpenFile {
                file: Arc::new(self.create()?),
                received: 0,
                verified: None,
            });
        }
        let open = guard.as_mut().expect("the file was just created");
        let end = at.saturating_add(data.len() as u64);
        if at != open.received || end > self.of.bytes {
            return Ok(PieceOutcome::Coming);
        }
        open.file.write_all_at(data, at)?;
        // Do not count the last byte until the steps below succeed, so that a failure downloads it again.
        open.received = end.min(self.of.bytes - 1);
        if end < self.of.bytes {
            return Ok(PieceOutcome::Coming);
        }
        // An earlier process may have left a longer file.
        open.file.set_len(self.of.bytes)?;
        if hash(&open.file)? != self.of.hash {
            open.file.set_len(0)?;
            open.received = 0;
            return Ok(PieceOutcome::Wrong);
        }
        self.finish(&open.file)?;
        (open.received, open.verified) = (end, open.file.metadata()?.modified().ok());
        self.complete.store(true, SeqCst);
        Ok(PieceOutcome::Whole)
    }

    fn create(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(true);
        if let (Some(dir), Some(path)) = (&self.dir, self.path(PARTIAL)) {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
            created?;
            // A failed attempt to finish the file may have left it read-only.
            let _ = fs::remove_file(&path);
            // Other users may read the file once it is hard-linked into a directory that they can access.
            return options.mode(0o644).open(path);
        }
        let name = format!(".understudy-{:032x}", rand::random::<u128>());
        let path = std::env::temp_dir().join(name);
        let file = options.create_new(true).mode(0o600).open(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    }

    /// Makes the file read-only and gives it its final name, so that the next start finds it complete.
    fn finish(&self, file: &File) -> io::Result<()> {
        let (Some(from), Some(to)) = (self.path(PARTIAL), self.path("")) else {
            return Ok(());
        };
        let mode = file.metadata()?.permissions().mode();
        file.set_permissions(Permissions::from_mode(mode & 0o444))?;
        let dir = match replace_file(file, &from, &to) {
            // An earlier attempt has already renamed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound && to.exists() => {
                File::open(to.parent().expect("the path has a parent directory"))?
            }
            dir => dir?,
        };
        dir.sync_all()
    }

    /// Returns the file for random access. Verifies the hash first if an earlier process wrote the file, or if it was
    /// modified since.
    pub fn file(&self) -> io::Result<Arc<File>> {
        let mut guard = self.lock();
        let open = guard.as_mut().filter(|_| self.is_whole());
        let open = open.ok_or_else(|| io::Error::other("the file is not completely downloaded"))?;
        let modified = open.file.metadata()?.modified().ok();
        if open.verified.is_none() || open.verified != modified {
            if hash(&open.file)? != self.of.hash {
                self.complete.store(false, SeqCst);
                *guard = None;
                // The file is downloaded again after the next start or the next change.
                let _ = self.path("").map(fs::remove_file);
                return Err(io::Error::other("the file is damaged in the cache"));
            }
            open.verified = modified;
        }
        Ok(open.file.clone())
    }

    /// Reads one part to serve to other subscribers. Returns `None` if there is no part with this number.
    pub fn part(&self, number: u32) -> io::Result<Option<Bytes>> {
        let mut part = vec![0; self.of.part_length(number)];
        if part.is_empty() {
            return Ok(None);
        }
        self.file()?
            .read_exact_at(&mut part, self.of.part_at(number))?;
        Ok(Some(part.into()))
    }

    /// Whether the file at that path has the same content.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        let ours = self.file()?;
        let theirs = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let (our_meta, their_meta) = (ours.metadata()?, theirs.metadata()?);
        if (our_meta.dev(), our_meta.ino()) == (their_meta.dev(), their_meta.ino()) {
            return Ok(true);
        }
        Ok(their_meta.len() == self.of.bytes && hash(&theirs)? == self.of.hash)
    }

    /// Creates a read-only copy at `path`, as a hard link if possible.
    pub fn write_to(&self, path: &Path) -> io::Result<()> {
        let file = self.file()?;
        if let Some(source) = self.path("")
            && fs::hard_link(source, path).is_ok()
        {
            return Ok(());
        }
        let mut options = OpenOptions::new();
        let options = options.write(true).create_new(true).mode(0o444);
        let mut copy = options.open(path)?;
        io::copy(
            &mut OffsetReader {
                file: &file,
                offset: 0,
            },
            &mut copy,
        )?;
        Ok(())
    }
}

/// A reader with its own offset, because the file handle is shared.
struct OffsetReader<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

fn hash(file: &File) -> io::Result<FileHash> {
    let (mut context, mut piece) = (Context::new(&SHA256), vec![0; PIECE_BYTES]);
    let mut file = OffsetReader { file, offset: 0 };
    loop {
        match file.read(&mut piece)? {
            0 => {
                let digest = context.finish();
                let hash = FileHash::from_slice(digest.as_ref());
                return Ok(hash.expect("SHA-256 has 32 bytes"));
            }
            read => context.update(&piece[..read]),
        }
    }
}
