//! The journal of a data node's store: where a round of writes becomes durable, with one write and one sync.
//!
//! A sync of a file that grows also has to write what the file system knows of it, which takes three times the processor time and the
//! wait. So the journal is two files that are written in turns, over what they held before. When one is full the other begins, once
//! the store has flushed all that it holds.
//!
//! ```text
//! journal.0, journal.1   frames (`frame`), each at the beginning of a block; behind the last one zeros, or frames of an earlier turn
//! journal.reached        the number of the last frame that is known to be durable (`wal::Reached`)
//! ```
//!
//! The store keeps a [`Mark`] after the frames that it has taken in, and a start reads from the last mark that was flushed (`replay`).
//!
//! # Why a crash loses nothing that was reported, and damage never passes for a crash
//!
//! 1. A frame is written only when all before it are durable, and shares no block with them. So a power cut tears the last one at most.
//! 2. A file is written over only when the flushed mark is in the other one. So all frames after that mark are there.
//! 3. Frames are numbered, and the numbers rise from turn to turn. A frame of an earlier turn is never the next one.
//! 4. A frame that cannot be read was durable if a later one is anywhere, or if the note has its number. Then the store is damaged.
//!
//! Knows files, and nothing of what is in a frame.

mod file;
mod frame;
mod replay;

pub use frame::{BLOCK_BYTES, Mark};
pub use replay::{Replay, has_frames};

use crate::wal::Reached;
use file::JournalFile;
use frame::Head;
use std::fs::File;
use std::io;
use std::path::Path;

const FILES: [&str; 2] = ["journal.0", "journal.1"];
const NOTE: &str = "journal.reached";
/// A temporary file, which exists only while a journal is created.
const PROBE: &str = "journal.probe";
/// A file that is no longer than this is not worth a turn before its time.
const SMALL_BYTES: u64 = 1 << 20;

/// How a journal's files are written. Neither setting is part of the format.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// At this length a file is full.
    pub file_bytes: u64,
    /// For tests: direct writes fail unless they are aligned to this size.
    pub block_bytes: Option<u64>,
}

/// The open journal. One caller at a time.
#[derive(Debug)]
pub struct Journal {
    files: [JournalFile; 2],
    reached: Reached,
    /// Where the next frame goes.
    next: Mark,
    /// A frame was written there, or begun, and does not count. The next one has to take its place.
    tried: bool,
    /// At this length a file is full.
    file_bytes: u64,
    /// The disk needs the room of the file that is being written.
    turns_early: bool,
}

/// Whether that is the name of one of the two files.
pub fn is_file(path: &Path) -> bool {
    FILES.iter().any(|name| path.ends_with(name))
}

impl Journal {
    /// Makes an empty one in the store's folder. Nothing may be written to it before the store has its [`Journal::mark`] durably.
    pub fn create(folder: &Path, settings: Settings) -> io::Result<Journal> {
        probe_directory(folder, settings)?;
        for name in FILES.into_iter().chain([NOTE]) {
            File::create(folder.join(name))?;
        }
        Journal::at(folder, Mark::first()?, settings)
    }

    /// All before `next` is durable. Syncs the folder.
    fn at(folder: &Path, next: Mark, settings: Settings) -> io::Result<Journal> {
        let open = |name| JournalFile::open(&folder.join(name), settings.block_bytes);
        let [first, second] = FILES.map(open);
        Ok(Journal {
            files: [first?, second?],
            reached: Reached::open(folder, NOTE, next.number - 1)?,
            next,
            tried: false,
            file_bytes: settings.file_bytes,
            turns_early: false,
        })
    }

    /// After the last frame that counts.
    pub fn mark(&self) -> Mark {
        self.next
    }

    /// Writes the next frame, durable when it returns, and gives the mark after it. After an error the next one takes its place, though
    /// a start may find it.
    pub fn write(&mut self, payload: &[u8]) -> io::Result<Mark> {
        let after = self.try_frame(payload)?;
        self.reached.write(self.next.number);
        (self.next, self.tried) = (after, false);
        Ok(after)
    }

    fn try_frame(&mut self, payload: &[u8]) -> io::Result<Mark> {
        let head = Head::of(self.next.number, payload)?;
        self.tried = true;
        let parts = [&head.encode(self.next.salt)[..], payload];
        self.files[self.next.file].write_synced(self.next.offset, &parts)?;
        Ok(self.next.after(&head))
    }

    /// Shows that the disk takes a synced write, and takes no room for it.
    pub fn probe(&mut self) -> io::Result<()> {
        self.files[self.next.file].write_synced(self.next.offset, &[&[0]])
    }

    /// Whether the next frame should go to the other file.
    pub fn is_full(&self) -> bool {
        !self.tried && (self.next.offset >= self.file_bytes || self.turns_early)
    }

    /// Goes on at the beginning of the other file. `flushed`: the store needs no frame before this mark. False: it needs that file.
    pub fn turn(&mut self, flushed: Mark) -> io::Result<bool> {
        if flushed.file != self.next.file {
            return Ok(false);
        }
        let next = self.next.in_other_file();
        // It grew while flushes lagged behind, or by a large frame.
        self.files[next.file].cut(2 * self.file_bytes)?;
        (self.next, self.turns_early) = (next, false);
        Ok(true)
    }

    /// Gives the disk the room of the other file, if the store has `flushed` it, and leaves this one with the next frame.
    pub fn shrink(&mut self, flushed: Mark) -> io::Result<()> {
        if flushed.file == self.next.file {
            self.files[self.next.in_other_file().file].cut(0)?;
            self.turns_early = self.files[self.next.file].length() > SMALL_BYTES;
        }
        Ok(())
    }
}

/// Checks that a journal can be written in this directory, before the store commits to a format that needs one. Uses a file of its own,
/// because a start treats a non-empty journal without a mark as corruption.
fn probe_directory(folder: &Path, settings: Settings) -> io::Result<()> {
    let path = folder.join(PROBE);
    File::create(&path)?;
    let file = JournalFile::open(&path, settings.block_bytes);
    let written = file.and_then(|mut file| file.write_synced(0, &[&[0]]));
    written.and(std::fs::remove_file(&path))
}

#[cfg(test)]
mod tests;
