//! Reads a value like a file, so that a large value is never in memory as a whole.

use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// A reader of one version of a value, which later publications do not affect.
#[derive(Debug)]
pub struct ValueReader {
    value: ValueSource,
    length: u64,
    offset: u64,
}

#[derive(Debug)]
enum ValueSource {
    Memory(Bytes),
    File(Arc<File>),
}

impl ValueReader {
    pub(super) fn of_bytes(value: Bytes) -> ValueReader {
        ValueReader {
            length: value.len() as u64,
            value: ValueSource::Memory(value),
            offset: 0,
        }
    }

    pub(super) fn of_file(file: Arc<File>, length: u64) -> ValueReader {
        ValueReader {
            value: ValueSource::File(file),
            length,
            offset: 0,
        }
    }

    /// Returns the size of the value in bytes.
    pub fn len(&self) -> u64 {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }
}

impl Read for ValueReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.length.saturating_sub(self.offset);
        let count = (buffer.len() as u64).min(left) as usize;
        let read = match &self.value {
            ValueSource::Memory(_) if count == 0 => 0,
            ValueSource::Memory(value) => {
                let from = self.offset as usize;
                buffer[..count].copy_from_slice(&value[from..from + count]);
                count
            }
            ValueSource::File(file) => file.read_at(&mut buffer[..count], self.offset)?,
        };
        self.offset += read as u64;
        Ok(read)
    }
}

impl Seek for ValueReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.length.checked_add_signed(by),
            SeekFrom::Current(by) => self.offset.checked_add_signed(by),
        };
        let invalid_seek =
            || io::Error::new(io::ErrorKind::InvalidInput, "seek to an invalid position");
        self.offset = at.ok_or_else(invalid_seek)?;
        Ok(self.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_value_reads_alike_from_memory_and_from_a_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"0123456789 and more").unwrap();
        let readers = [
            ValueReader::of_bytes(Bytes::from("0123456789")),
            ValueReader::of_file(Arc::new(file), 10),
        ];
        for mut reader in readers {
            let mut text = String::new();
            reader.read_to_string(&mut text).unwrap();
            assert_eq!((text.as_str(), reader.len()), ("0123456789", 10));
            reader.seek(SeekFrom::End(-3)).unwrap();
            text.clear();
            reader.read_to_string(&mut text).unwrap();
            assert_eq!(text, "789");
            reader.seek(SeekFrom::Start(99)).unwrap();
            assert_eq!(reader.read(&mut [0; 4]).unwrap(), 0);
            assert!(reader.seek(SeekFrom::Current(-100)).is_err());
        }
    }
}
