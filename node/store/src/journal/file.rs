//! Writes one journal file: in whole blocks, with direct I/O, and into space that was written before.
//!
//! Some file systems have no direct I/O, and others need a larger alignment than a block of the journal. They reject the `open`, or only
//! a later write. In both cases the file continues with buffered writes, which the same sync makes durable. The kernel then rewrites
//! earlier frames that share a sector with the new one, with unchanged bytes, as it does for any log that is appended to.

use super::frame::BLOCK_BYTES;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The maximum size of one write call, and of the step by which a file is pre-extended. The first steps are smaller, so
/// that an idle store stays small.
const CHUNK_BYTES: usize = 1 << 20;
const FIRST_STEP_BYTES: u64 = 64 << 10;

pub(super) struct JournalFile {
    output: Output,
    /// The file's length. Every byte up to here has been written at some time.
    length: u64,
    /// One block longer than a chunk, because a direct write needs a block-aligned address.
    buffer: Vec<u8>,
    /// The aligned chunk of the buffer has only zeros from here on.
    used: usize,
}

impl JournalFile {
    /// Opens the file. For `block_bytes` see [`super::Settings`].
    pub fn open(path: &Path, block_bytes: Option<u64>) -> io::Result<JournalFile> {
        let output = Output::open(path, block_bytes)?;
        Ok(JournalFile {
            length: output.file.metadata()?.len(),
            output,
            buffer: vec![0; CHUNK_BYTES + BLOCK_BYTES],
            used: 0,
        })
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// Writes the concatenated parts at a block-aligned offset, pads them to a whole block, and syncs. The padding is
    /// left over from earlier writes. It never begins a block, so it is never taken for a frame.
    pub fn write_synced(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let end = self.write(offset, parts)?;
        if end > self.length {
            self.length = end;
            // For a large frame, pre-extending would cost more than it saves.
            if end - offset < CHUNK_BYTES as u64 / 8 {
                self.grow()?;
            }
        }
        self.output.file.sync_data()
    }

    /// Writes the padded parts, and returns the offset of their end.
    fn write(&mut self, mut offset: u64, parts: &[&[u8]]) -> io::Result<u64> {
        let chunk = aligned(&mut self.buffer);
        let mut filled = 0;
        for mut part in parts.iter().copied() {
            while !part.is_empty() {
                if filled == CHUNK_BYTES {
                    self.output.write_all_at(chunk, offset)?;
                    (offset, filled) = (offset + CHUNK_BYTES as u64, 0);
                }
                let (head, rest) = part.split_at(part.len().min(CHUNK_BYTES - filled));
                chunk[filled..filled + head.len()].copy_from_slice(head);
                (part, filled) = (rest, filled + head.len());
                self.used = self.used.max(filled);
            }
        }
        let blocks = filled.next_multiple_of(BLOCK_BYTES);
        self.output.write_all_at(&chunk[..blocks], offset)?;
        Ok(offset + blocks as u64)
    }

    /// Pre-extends the file with zeros for the next frames to overwrite, if the disk has space.
    fn grow(&mut self) -> io::Result<()> {
        let step = self.length.clamp(FIRST_STEP_BYTES, CHUNK_BYTES as u64);
        let chunk = aligned(&mut self.buffer);
        chunk[..std::mem::take(&mut self.used)].fill(0);
        let zeros = &chunk[..step as usize];
        match self.output.write_all_at(zeros, self.length) {
            Ok(()) => self.length += step,
            Err(error) if crate::wal::is_out_of_space(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Empties the file, and the buffer, whose old bytes would return to the file as padding.
    pub fn erase(&mut self) -> io::Result<()> {
        aligned(&mut self.buffer)[..std::mem::take(&mut self.used)].fill(0);
        self.truncate(0)
    }

    /// Truncates the file if it is longer than `length`.
    pub fn truncate(&mut self, length: u64) -> io::Result<()> {
        let length = length.next_multiple_of(BLOCK_BYTES as u64);
        if self.length > length {
            self.output.file.set_len(length)?;
            self.length = length;
        }
        Ok(())
    }
}

/// A file that is written with direct I/O until the file system rejects that.
struct Output {
    file: File,
    is_direct: bool,
    simulated_block_bytes: Option<u64>,
}

impl Output {
    fn open(path: &Path, simulated_block_bytes: Option<u64>) -> io::Result<Output> {
        let open = |flags| File::options().write(true).custom_flags(flags).open(path);
        let (file, is_direct) = match open(libc::O_DIRECT) {
            Err(error) if rejects_direct_io(&error) => (open(0)?, false),
            opened => (opened?, true),
        };
        Ok(Output {
            file,
            is_direct,
            simulated_block_bytes,
        })
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self.try_write(bytes, offset) {
            Err(error) if self.is_direct && rejects_direct_io(&error) => {
                tracing::info!(%error, "the file system rejected a direct write; this journal file now uses buffered writes");
                // Unlike opening the file again, this cannot fail for lack of file descriptors.
                fcntl_setfl(&self.file, fcntl_getfl(&self.file)? - OFlags::DIRECT)?;
                self.is_direct = false;
                self.try_write(bytes, offset)
            }
            written => written,
        }
    }

    fn try_write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Some(block) = self.simulated_block_bytes
            && !(offset.is_multiple_of(block) && (bytes.len() as u64).is_multiple_of(block))
            && fcntl_getfl(&self.file)?.contains(OFlags::DIRECT)
        {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        self.file.write_all_at(bytes, offset)
    }
}

fn rejects_direct_io(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP))
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let address = memory.as_ptr().addr();
    let from = address.next_multiple_of(BLOCK_BYTES) - address;
    &mut memory[from..from + CHUNK_BYTES]
}

impl fmt::Debug for JournalFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JournalFile({} bytes)", self.length)
    }
}
