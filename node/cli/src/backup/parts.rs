//! Writes and reads a backup file: a sequence of opaque *parts* (`backup_format.rs` in the server). The manifest has the
//! SHA-256 of the entire file.

use super::directory::FILE_MODE;
use super::manifest::SavedFile;
use super::{BadBackup, hex};
use ring::digest::{Context, SHA256};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Take, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use understudy_server::backup_format::{FILE_MAGIC, PART_BYTES_MAX, file_trailer, part_header};

const BUFFER_BYTES: usize = 256 * 1024;

/// Writes a new backup file.
pub struct PartWriter {
    name: String,
    file: BufWriter<File>,
    digest: Context,
    bytes: u64,
    parts: u32,
}

/// The state of a file after its last part, from which more parts can be appended.
pub struct FileEnd {
    pub(super) name: String,
    digest: Context,
    bytes: u64,
    parts: u32,
}

impl PartWriter {
    pub(super) fn create(dir: &Path, name: &str) -> io::Result<PartWriter> {
        let mut options = File::options();
        let options = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE);
        let file = options.open(dir.join(name))?;
        let mut writer = PartWriter {
            name: name.to_string(),
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            digest: Context::new(&SHA256),
            bytes: 0,
            parts: 0,
        };
        writer.put(FILE_MAGIC)?;
        Ok(writer)
    }

    /// Opens a finished file, and removes its trailer.
    pub(super) fn reopen(dir: &Path, end: &FileEnd) -> io::Result<PartWriter> {
        let file = File::options().append(true).open(dir.join(&end.name))?;
        file.set_len(end.bytes)?;
        Ok(PartWriter {
            name: end.name.clone(),
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            digest: end.digest.clone(),
            bytes: end.bytes,
            parts: end.parts,
        })
    }

    pub fn end(&self) -> FileEnd {
        FileEnd {
            name: self.name.clone(),
            digest: self.digest.clone(),
            bytes: self.bytes,
            parts: self.parts,
        }
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
        self.file.write_all(bytes)
    }

    pub fn add(&mut self, part: &[u8]) -> io::Result<()> {
        let header =
            part_header(part).ok_or_else(|| io::Error::other("a part is empty or too large"))?;
        self.put(&header)?;
        self.parts += 1;
        self.put(part)
    }

    /// Writes the trailer and syncs the file.
    pub fn finish(mut self) -> io::Result<SavedFile> {
        self.put(&file_trailer(self.parts))?;
        let file = self
            .file
            .into_inner()
            .map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        Ok(SavedFile {
            name: self.name,
            bytes: self.bytes,
            sha256: hex(self.digest.finish().as_ref()),
            offset: None,
        })
    }
}

/// Reads a backup file, and checks it against the manifest on reaching the end.
pub struct PartReader {
    path: PathBuf,
    file: BufReader<Take<File>>,
    digest: Context,
    expected: SavedFile,
    parts: u32,
}

impl PartReader {
    pub(super) fn open(dir: &Path, expected: &SavedFile) -> Result<PartReader, BadBackup> {
        let path = expected.path_in(dir);
        let mut file = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => BadBackup::damaged(&path, "is missing"),
            _ => BadBackup::io(&path, "opened", &error),
        })?;
        let size = file.metadata().map_or(0, |meta| meta.len());
        if let Some(offset) = expected.offset {
            file.seek(SeekFrom::Start(offset))
                .map_err(|error| BadBackup::io(&path, "read", &error))?;
        } else if size != expected.bytes {
            let how = if size < expected.bytes {
                "is truncated"
            } else {
                "is too long"
            };
            let what = format!("{how}: it has {size} bytes and had {}", expected.bytes);
            return Err(BadBackup::damaged(&path, &what));
        }
        let mut reader = PartReader {
            path,
            file: BufReader::with_capacity(BUFFER_BYTES, file.take(expected.bytes)),
            digest: Context::new(&SHA256),
            expected: expected.clone(),
            parts: 0,
        };
        if reader.read_bytes(FILE_MAGIC.len())? != FILE_MAGIC {
            return Err(reader.damaged());
        }
        Ok(reader)
    }

    /// Returns the error for a part that is intact, but that this version cannot decode.
    pub fn unreadable(&self) -> BadBackup {
        BadBackup::new(
            format!("{} cannot be read by this version", self.path.display()),
            "use the version that made the backup",
        )
    }

    fn damaged(&self) -> BadBackup {
        BadBackup::damaged(
            &self.path,
            "is damaged: its contents changed after it was written",
        )
    }

    fn read_bytes(&mut self, length: usize) -> Result<Vec<u8>, BadBackup> {
        let mut bytes = vec![0; length];
        self.file
            .read_exact(&mut bytes)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => self.damaged(),
                _ => BadBackup::io(&self.path, "read", &error),
            })?;
        self.digest.update(&bytes);
        Ok(bytes)
    }

    fn read_u32(&mut self) -> Result<u32, BadBackup> {
        let bytes = self.read_bytes(4)?;
        Ok(u32::from_be_bytes(bytes.try_into().expect("four bytes")))
    }

    /// Returns the next part, or `None` at the end of a file whose checksums all matched.
    pub fn next_part(&mut self) -> Result<Option<Vec<u8>>, BadBackup> {
        let (length, check) = (self.read_u32()?, self.read_u32()?);
        if length == 0 {
            let sha256 = hex(self.digest.clone().finish().as_ref());
            let is_at_end = self.file.fill_buf().is_ok_and(<[u8]>::is_empty);
            let intact = check == self.parts && is_at_end && sha256 == self.expected.sha256;
            return intact.then_some(None).ok_or_else(|| self.damaged());
        }
        if length > PART_BYTES_MAX {
            return Err(self.damaged());
        }
        let part = self.read_bytes(length as usize)?;
        if crc32c::crc32c(&part) != check {
            return Err(self.damaged());
        }
        self.parts += 1;
        Ok(Some(part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn written(dir: &Path) -> SavedFile {
        let mut writer = PartWriter::create(dir, "shard-1").unwrap();
        for part in [&b"one"[..], &[7; 300_000], b"three"] {
            writer.add(part).unwrap();
        }
        writer.finish().unwrap()
    }

    fn read(dir: &Path, expected: &SavedFile) -> Result<Vec<Vec<u8>>, BadBackup> {
        let mut reader = PartReader::open(dir, expected)?;
        let mut parts = Vec::new();
        while let Some(part) = reader.next_part()? {
            parts.push(part);
        }
        Ok(parts)
    }

    #[test]
    fn parts_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let file = written(dir.path());
        let parts = read(dir.path(), &file).unwrap();
        assert_eq!(
            parts,
            [b"one".to_vec(), vec![7; 300_000], b"three".to_vec()]
        );
    }

    #[test]
    fn a_missing_truncated_or_damaged_file_gives_a_one_line_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = written(dir.path());
        let path = dir.path().join("shard-1");
        let intact = fs::read(&path).unwrap();
        for at in [
            0,
            18,
            22,
            27,
            30,
            200_000,
            intact.len() - 9,
            intact.len() - 1,
        ] {
            let mut bytes = intact.clone();
            bytes[at] ^= 0x10;
            fs::write(&path, bytes).unwrap();
            let bad = read(dir.path(), &file).unwrap_err().to_string();
            assert!(
                bad.contains("is damaged") && !bad.contains('\n'),
                "{at}: {bad}"
            );
        }
        for length in [0, 17, 300_000, intact.len() - 1] {
            fs::write(&path, &intact[..length]).unwrap();
            let bad = read(dir.path(), &file).unwrap_err().to_string();
            assert!(bad.contains("is truncated"), "{length}: {bad}");
        }
        fs::remove_file(&path).unwrap();
        let bad = read(dir.path(), &file).unwrap_err().to_string();
        assert!(bad.contains("is missing"), "{bad}");
    }
}
