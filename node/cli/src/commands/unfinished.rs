//! Writes an export file that is recognisable as unfinished until it is complete, and that only its owner can read.
//!
//! Until then, its first character is `!` instead of `{`. So no program parses it as objects, `import` reports it as
//! unfinished, and the next export to the same path replaces it.

use rustix::fs::{FlockOperation, flock};
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The byte that replaces the first `{`.
const MARK: u8 = b'!';
/// The possible starts of an unfinished export. No other file starts this way.
const PREFIXES: [&[u8]; 3] = [b"!\"expires_at", b"!\"key\":", b"!\"components\":"];
/// The length of the longest of these starts.
pub const PREFIX_BYTES: usize = 14;
const FILE_MODE: u32 = 0o600;

pub struct UnfinishedExport {
    out: BufWriter<File>,
    is_empty: bool,
}

/// Returns whether a file with this start is an unfinished export.
pub fn is_unfinished(beginning: &[u8]) -> bool {
    let mut beginnings = PREFIXES.iter();
    beginnings.any(|begins| beginning.starts_with(begins))
}

/// Reads the start of an import's input, and returns it unless the input is an unfinished export.
pub fn reject_unfinished(input: impl Read) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    input
        .take(PREFIX_BYTES as u64)
        .read_to_end(&mut beginning)?;
    match is_unfinished(&beginning) {
        true => Err(io::Error::other(
            "it is an export that did not finish: export again",
        )),
        false => Ok(beginning),
    }
}

impl UnfinishedExport {
    /// Opens a file that is absent, is empty, or is an unfinished export that no process is writing.
    pub fn create(path: &Path) -> io::Result<UnfinishedExport> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).mode(FILE_MODE);
        let file = match options.clone().create_new(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                reuse(options.open(path)?)?
            }
            made => made?,
        };
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(UnfinishedExport {
            out: BufWriter::new(file),
            is_empty: true,
        })
    }

    /// Marks the file as unfinished if its first line may take long. Every line is longer than this mark.
    pub fn mark(&self) -> io::Result<()> {
        self.out.get_ref().write_all_at(PREFIXES[0], 0)
    }

    pub fn line(&mut self, line: &str) -> io::Result<()> {
        let line = match std::mem::take(&mut self.is_empty) {
            false => line,
            true => {
                self.out.write_all(&[MARK])?;
                &line[1..]
            }
        };
        writeln!(self.out, "{line}")
    }

    /// Completes the file. After a power cut it is either complete or still marked as unfinished.
    pub fn finish(mut self) -> io::Result<()> {
        self.out.flush()?;
        let file = self.out.get_ref();
        file.sync_all()?;
        match self.is_empty {
            true => file.set_len(0)?,
            false => file.write_all_at(b"{", 0)?,
        }
        file.sync_all()
    }
}

/// Truncates an empty file or an abandoned export for reuse. Fails for any other file, which may be valuable.
fn reuse(file: File) -> io::Result<File> {
    let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
    locked.map_err(|_| io::Error::other("another export writes it"))?;
    let mut beginning = Vec::new();
    let metadata = file.metadata()?;
    (&file)
        .take(PREFIX_BYTES as u64)
        .read_to_end(&mut beginning)?;
    if !metadata.is_file() || !(beginning.is_empty() || is_unfinished(&beginning)) {
        return Err(io::Error::from(io::ErrorKind::AlreadyExists));
    }
    file.set_permissions(Permissions::from_mode(FILE_MODE))?;
    file.set_len(0)?;
    // Write from the start again.
    io::Seek::rewind(&mut (&file))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_export_is_marked_until_complete_and_replaces_only_unfinished_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("all");
        let line = r#"{"key":"a","value":"1"}"#;
        let mut first = UnfinishedExport::create(&path).unwrap();
        first.line(line).unwrap();
        first.out.flush().unwrap();
        assert!(is_unfinished(&fs::read(&path).unwrap()));
        assert!(UnfinishedExport::create(&path).is_err(), "it is written");
        drop(first);
        let mut second = UnfinishedExport::create(&path).unwrap();
        second.line(line).unwrap();
        second.line(line).unwrap();
        second.finish().unwrap();
        let complete = format!("{line}\n{line}\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), complete);
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert!(UnfinishedExport::create(&path).is_err());
        fs::write(&path, "! a letter\n").unwrap();
        assert!(UnfinishedExport::create(&path).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "! a letter\n");
        fs::write(&path, "").unwrap();
        let empty = UnfinishedExport::create(&path).unwrap();
        empty.mark().unwrap();
        assert!(is_unfinished(&fs::read(&path).unwrap()));
        empty.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"");
        assert!(is_unfinished(br#"!"expires_at_ms":1,"key":"a"}"#));
    }
}
