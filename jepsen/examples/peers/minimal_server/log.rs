//! The log: a preallocated file that is overwritten in a circle with direct I/O, so that a sync writes no metadata. It is never read.

use anyhow::Context;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const FILE_BYTES: u64 = 64 << 20;
/// Direct I/O needs this alignment of the buffer, the offset and the length.
const BLOCK_BYTES: usize = 4096;
const WRITE_BYTES_MAX: usize = 1 << 20;

pub struct Log {
    file: File,
    offset: u64,
    /// One block longer than a write, so that it contains an aligned range of that length.
    buffer: Vec<u8>,
}

impl Log {
    pub fn create(path: &Path) -> anyhow::Result<Log> {
        let mut options = File::options();
        options.write(true).create_new(true);
        let file = options.custom_flags(libc::O_DIRECT).open(path);
        let mut log = Log {
            file: file
                .with_context(|| format!("cannot create {} for direct I/O", path.display()))?,
            offset: 0,
            buffer: vec![0; WRITE_BYTES_MAX + BLOCK_BYTES],
        };
        log.append_and_sync(&vec![0; FILE_BYTES as usize])?;
        Ok(log)
    }

    pub fn append_and_sync(&mut self, records: &[u8]) -> io::Result<()> {
        let aligned = self.buffer.as_ptr().align_offset(BLOCK_BYTES);
        for chunk in records.chunks(WRITE_BYTES_MAX) {
            let blocks = &mut self.buffer[aligned..][..chunk.len().next_multiple_of(BLOCK_BYTES)];
            let (data, padding) = blocks.split_at_mut(chunk.len());
            data.copy_from_slice(chunk);
            padding.fill(0);
            if self.offset + blocks.len() as u64 > FILE_BYTES {
                self.offset = 0;
            }
            self.file.write_all_at(blocks, self.offset)?;
            self.offset += blocks.len() as u64;
        }
        self.file.sync_data()
    }
}
