//! The journal: the write-ahead log of a data node's store. Each *round* (group commit) becomes durable as one frame,
//! with one write and one sync.
//!
//! Syncing a growing file also writes file system metadata, which takes three times the CPU time and latency. So the
//! journal rotates between two files and overwrites their old contents. When one file is full, writing moves to the
//! other, as soon as the store has flushed all of that file's frames.
//!
//! ```text
//! journal.0, journal.1   block-aligned frames (`frame`); after the last one zeros, or frames of an earlier rotation
//! journal.reached        the number of the last frame that is known to be durable (`wal::Reached`)
//! ```
//!
//! The store saves a [`Checkpoint`] after the frames that it has applied, and a start replays from the last flushed
//! checkpoint (`replay`).
//!
//! # Why a crash loses no reported write, and corruption is never mistaken for a crash
//!
//! 1. A frame is written only when all earlier frames are durable, and shares no block with them. So a power cut tears
//!    at most the last frame.
//! 2. A file is overwritten only when the flushed checkpoint is in the other file. So all frames after that checkpoint
//!    exist.
//! 3. Frame numbers keep rising across rotations. So a frame of an earlier rotation is never taken for the next frame.
//! 4. An unreadable frame was durable if any later frame exists, or if `journal.reached` covers its number. The store
//!    is then damaged.
//!
//! This module treats the payload of a frame as opaque.

mod file;
mod frame;
mod replay;

pub use frame::{BLOCK_BYTES, Checkpoint};
pub use replay::{Replay, has_frames};

use crate::wal::Reached;
use file::JournalFile;
use frame::{HEADER_BYTES, Header};
use std::fs::File;
use std::io;
use std::path::Path;

const FILES: [&str; 2] = ["journal.0", "journal.1"];
const REACHED_FILE: &str = "journal.reached";
/// A temporary file, which exists only while a journal is created.
const PROBE: &str = "journal.probe";
/// A file up to this length is not worth an early rotation.
const SMALL_BYTES: u64 = 1 << 20;

/// How a journal's files are written. Neither setting is part of the format.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The length at which a file is full.
    pub file_bytes: u64,
    /// For tests: direct writes fail unless they are aligned to this size.
    pub block_bytes: Option<u64>,
}

/// The open journal. Callers must serialize their access.
#[derive(Debug)]
pub struct Journal {
    files: [JournalFile; 2],
    reached: Reached,
    /// The position of the next frame.
    next: Checkpoint,
    /// True if a failed write may have left a frame at `next`. The next frame must overwrite it.
    is_dirty: bool,
    /// The length at which a file is full.
    file_bytes: u64,
    /// True if the current file should be rotated early, to free its disk space.
    rotate_early: bool,
    /// For each file, true if it has not been emptied since [`Journal::begin_erase`].
    awaits_erase: [bool; 2],
}

/// Whether the path names one of the two journal files.
pub fn is_file(path: &Path) -> bool {
    FILES.iter().any(|name| path.ends_with(name))
}

impl Journal {
    /// Creates an empty journal in the store's directory. Nothing may be written to it until its
    /// [`Journal::checkpoint`] is durable in the store.
    pub fn create(dir: &Path, settings: Settings) -> io::Result<Journal> {
        probe_directory(dir, settings)?;
        for name in FILES.into_iter().chain([REACHED_FILE]) {
            File::create(dir.join(name))?;
        }
        Journal::open_at(dir, Checkpoint::first()?, settings)
    }

    /// Opens the journal for writing at `next`. All earlier frames must be durable. Syncs the directory.
    fn open_at(dir: &Path, next: Checkpoint, settings: Settings) -> io::Result<Journal> {
        let open = |name| JournalFile::open(&dir.join(name), settings.block_bytes);
        let [first, second] = FILES.map(open);
        Ok(Journal {
            files: [first?, second?],
            reached: Reached::open(dir, REACHED_FILE, next.number - 1)?,
            next,
            is_dirty: false,
            file_bytes: settings.file_bytes,
            rotate_early: false,
            awaits_erase: [false; 2],
        })
    }

    /// Returns the position after the last successfully written frame.
    pub fn checkpoint(&self) -> Checkpoint {
        self.next
    }

    /// Writes and syncs the next frame, and returns the checkpoint after it. After an error the next frame overwrites
    /// this one, but until then a restart may replay it.
    pub fn write(&mut self, payload: &[u8]) -> io::Result<Checkpoint> {
        let after = self.try_frame(payload)?;
        self.reached.write(self.next.number);
        (self.next, self.is_dirty) = (after, false);
        Ok(after)
    }

    fn try_frame(&mut self, payload: &[u8]) -> io::Result<Checkpoint> {
        let head = Header::new(self.next.number, payload)?;
        self.is_dirty = true;
        let parts = [&head.encode(self.next.salt)[..], payload];
        self.files[self.next.file].write_synced(self.next.offset, &parts)?;
        Ok(self.next.after(&head))
    }

    /// Tests that the disk accepts a synced write, without using more space. Erases the header of a failed frame.
    pub fn probe(&mut self) -> io::Result<()> {
        self.files[self.next.file].write_synced(self.next.offset, &[&[0; HEADER_BYTES]])
    }

    /// Whether the next frame should go to the other file.
    pub fn is_full(&self) -> bool {
        !self.is_dirty && (self.next.offset >= self.file_bytes || self.rotate_early)
    }

    /// Switches to the start of the other file. The store needs no frame before `flushed`. Returns false if the store
    /// still needs the other file.
    pub fn rotate(&mut self, flushed: Checkpoint) -> io::Result<bool> {
        if flushed.file != self.next.file {
            return Ok(false);
        }
        let next = self.next.in_other_file();
        // The file may have grown while flushes lagged, or through a large frame.
        self.files[next.file].truncate(2 * self.file_bytes)?;
        (self.next, self.rotate_early) = (next, false);
        Ok(true)
    }

    /// Frees the other file's space if the store has flushed its frames, and requests an early rotation of the current
    /// file.
    pub fn shrink(&mut self, flushed: Checkpoint) -> io::Result<()> {
        if flushed.file == self.next.file {
            let (current, other) = (self.next.file, self.next.in_other_file().file);
            self.files[other].erase()?;
            self.awaits_erase[other] = false;
            self.rotate_early =
                self.awaits_erase[current] || self.files[current].length() > SMALL_BYTES;
        }
        Ok(())
    }

    /// Makes the following calls of [`Journal::shrink`] empty both files however small they are, which removes all bytes
    /// written so far. This only changes when the files rotate, so rule 2 holds as before.
    pub fn begin_erase(&mut self) {
        self.awaits_erase = [true; 2];
    }

    pub fn is_erasing(&self) -> bool {
        self.awaits_erase.contains(&true)
    }
}

/// Checks that a journal can be written in this directory, before the store commits to a format that needs one. Uses a file of its own,
/// because a start treats a non-empty journal without a checkpoint as corruption.
fn probe_directory(dir: &Path, settings: Settings) -> io::Result<()> {
    let path = dir.join(PROBE);
    File::create(&path)?;
    let file = JournalFile::open(&path, settings.block_bytes);
    let written = file.and_then(|mut file| file.write_synced(0, &[&[0]]));
    written.and(std::fs::remove_file(&path))
}

#[cfg(test)]
mod tests;
