//! One file of the journal as it is written: in whole blocks, round the page cache, and over room that was written before.

use super::frame::BLOCK_BYTES;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The most that one call writes, and by which a file grows ahead of its frames. Less at first, so that a store at rest stays small.
const PIECE_BYTES: usize = 1 << 20;
const FIRST_STEP_BYTES: u64 = 64 << 10;

pub(super) struct JournalFile {
    file: File,
    /// All of it was written at some time.
    length: u64,
    /// A block longer than a piece: a direct write begins at an address that is a multiple of it.
    memory: Vec<u8>,
}

impl JournalFile {
    pub fn open(path: &Path) -> io::Result<JournalFile> {
        let open = |flags| File::options().write(true).custom_flags(flags).open(path);
        let file = match open(libc::O_DIRECT) {
            // The file system has no direct writes.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => open(0),
            opened => opened,
        }?;
        Ok(JournalFile {
            length: file.metadata()?.len(),
            file,
            memory: vec![0; PIECE_BYTES + BLOCK_BYTES],
        })
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// Writes the parts behind each other from the beginning of a block, and zeros to the end of one. Durable when it returns.
    pub fn write_synced(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let end = self.write(offset, parts)?;
        if end > self.length {
            self.length = end;
            // For a large frame the zeros would cost more than they save.
            if end - offset < PIECE_BYTES as u64 / 8 {
                self.grow()?;
            }
        }
        self.file.sync_data()
    }

    /// Gives where it ends.
    fn write(&mut self, mut offset: u64, parts: &[&[u8]]) -> io::Result<u64> {
        let piece = aligned(&mut self.memory);
        let mut filled = 0;
        for mut part in parts.iter().copied() {
            while !part.is_empty() {
                if filled == PIECE_BYTES {
                    self.file.write_all_at(piece, offset)?;
                    (offset, filled) = (offset + PIECE_BYTES as u64, 0);
                }
                let (now, rest) = part.split_at(part.len().min(PIECE_BYTES - filled));
                piece[filled..filled + now.len()].copy_from_slice(now);
                (part, filled) = (rest, filled + now.len());
            }
        }
        let blocks = filled.next_multiple_of(BLOCK_BYTES);
        piece[filled..blocks].fill(0);
        self.file.write_all_at(&piece[..blocks], offset)?;
        Ok(offset + blocks as u64)
    }

    /// Zeros for the next frames to be written over, if the disk has room for them.
    fn grow(&mut self) -> io::Result<()> {
        let step = self.length.clamp(FIRST_STEP_BYTES, PIECE_BYTES as u64);
        let zeros = &mut aligned(&mut self.memory)[..step as usize];
        zeros.fill(0);
        match self.file.write_all_at(zeros, self.length) {
            Ok(()) => self.length += step,
            Err(error) if crate::wal::is_for_want_of_room(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Lets go of what it has beyond that length.
    pub fn cut(&mut self, length: u64) -> io::Result<()> {
        let length = length.next_multiple_of(BLOCK_BYTES as u64);
        if self.length > length {
            self.file.set_len(length)?;
            self.length = length;
        }
        Ok(())
    }
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let address = memory.as_ptr().addr();
    let from = address.next_multiple_of(BLOCK_BYTES) - address;
    &mut memory[from..from + PIECE_BYTES]
}

impl fmt::Debug for JournalFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JournalFile({} bytes)", self.length)
    }
}
