//! Files that are too large for one value: how an object refers to such a file, and the keys of the file's parts.
//!
//! The referring object has a single component, `understudy.file`. Its value is the text `sha256=HEX bytes=N
//! part_bytes=N`, which is readable wherever values are displayed. The parts are ordinary objects under a key prefix
//! that is outside every subscriber's scope. A subscriber gets a file's parts if an object in its scope refers to the
//! file. docs/reference/distribution.md describes how parts are written and removed.

use crate::limits::{LARGE_FILE_BYTES_MAX, LARGE_FILE_PART_BYTES, VALUE_BYTES_MAX};
use crate::v1;
use bytes::Bytes;
use std::fmt;
use std::str::FromStr;

/// The name of the only component of an object that refers to a large file.
pub const COMPONENT: &str = "understudy.file";

/// The reserved key prefix for the internal objects of distributions. These objects are not user values.
pub const APART_PREFIX: &str = ".understudy/";

/// The key prefix of the metadata of large files. The file's hash follows in hexadecimal.
pub const FILES_PREFIX: &str = ".understudy/files/";

const PARTS_PREFIX: &str = ".understudy/parts/";

/// The minimum part size, which limits the number of parts.
const PART_BYTES_MIN: u32 = 64 * 1024;

/// Whether the key is reserved. Subscribers never get such an object, whatever their scope is.
pub fn is_apart(key: &[u8]) -> bool {
    key.starts_with(APART_PREFIX.as_bytes())
}

/// Whether an object is a part of a file.
pub fn is_part(key: &[u8]) -> bool {
    key.starts_with(PARTS_PREFIX.as_bytes())
}

/// The SHA-256 of a file, which identifies the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileHash(pub [u8; 32]);

impl FileHash {
    pub fn from_slice(bytes: &[u8]) -> Option<FileHash> {
        bytes.try_into().ok().map(FileHash)
    }

    pub fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }

    /// Returns the key of the file's metadata object.
    pub fn key(&self) -> Bytes {
        format!("{FILES_PREFIX}{self}").into()
    }

    /// Returns the key of the object which records that another object refers to this file. `of` is the hash of the
    /// referring object's key.
    pub fn use_key(&self, of: FileHash) -> Bytes {
        format!("{FILES_PREFIX}{self}/{of}").into()
    }

    /// Returns the key of a part of the file. Parts are numbered from 0.
    pub fn part_key(&self, number: u32) -> Bytes {
        format!("{PARTS_PREFIX}{self}/{number:05}").into()
    }

    /// Parses a key under `FILES_PREFIX`. Returns the file's hash, with true for its metadata key and false for a use
    /// key.
    pub fn of_key(key: &[u8]) -> Option<(FileHash, bool)> {
        let rest = key.strip_prefix(FILES_PREFIX.as_bytes())?;
        let rest = std::str::from_utf8(rest).ok()?;
        match rest.split_once('/') {
            Some((hash, of)) => {
                of.parse::<FileHash>().ok()?;
                Some((hash.parse().ok()?, false))
            }
            None => Some((rest.parse().ok()?, true)),
        }
    }
}

impl fmt::Display for FileHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for FileHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a text that is not a valid hash or file reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoFile;

impl FromStr for FileHash {
    type Err = NoFile;

    /// Accepts exactly 64 lower-case hexadecimal digits, so that a hash has only one text form.
    fn from_str(text: &str) -> Result<FileHash, NoFile> {
        let digit = |byte: u8| match byte {
            b'0'..=b'9' => Ok(byte - b'0'),
            b'a'..=b'f' => Ok(byte - b'a' + 10),
            _ => Err(NoFile),
        };
        let digits = text.as_bytes();
        if digits.len() != 64 {
            return Err(NoFile);
        }
        let mut hash = [0; 32];
        for (byte, &[high, low]) in hash.iter_mut().zip(digits.as_chunks().0) {
            *byte = digit(high)? << 4 | digit(low)?;
        }
        Ok(FileHash(hash))
    }
}

/// A file that is stored in parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeFile {
    pub hash: FileHash,
    pub bytes: u64,
    /// The size of every part except the last.
    pub part_bytes: u32,
}

impl LargeFile {
    /// Returns `None` if `bytes` is 0 or above `LARGE_FILE_BYTES_MAX`.
    pub fn new(hash: FileHash, bytes: u64) -> Option<LargeFile> {
        let part_bytes = LARGE_FILE_PART_BYTES as u32;
        let file = LargeFile {
            hash,
            bytes,
            part_bytes,
        };
        file.is_valid().then_some(file)
    }

    fn is_valid(&self) -> bool {
        (1..=LARGE_FILE_BYTES_MAX).contains(&self.bytes)
            && (PART_BYTES_MIN..=VALUE_BYTES_MAX as u32).contains(&self.part_bytes)
    }

    /// Returns the number of parts.
    pub fn parts(&self) -> u32 {
        // At most 512 MiB / 64 KiB.
        self.bytes.div_ceil(self.part_bytes.into()) as u32
    }

    /// Returns the byte offset of a part.
    pub fn part_at(&self, number: u32) -> u64 {
        u64::from(number) * u64::from(self.part_bytes)
    }

    /// Returns the length of a part, or 0 if the file has no such part.
    pub fn part_length(&self, number: u32) -> usize {
        let left = self.bytes.saturating_sub(self.part_at(number));
        left.min(self.part_bytes.into()) as usize
    }

    /// Returns the file that an object refers to, given the name and, if it has one, the byte value of each component.
    pub fn named_by<'a>(
        components: impl IntoIterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Option<LargeFile> {
        let mut components = components.into_iter();
        let (name, value) = components.next()?;
        if name != COMPONENT.as_bytes() || components.next().is_some() {
            return None;
        }
        std::str::from_utf8(value?).ok()?.parse().ok()
    }

    /// Returns the file that the object refers to, if any.
    pub fn of(object: &v1::Object) -> Option<LargeFile> {
        LargeFile::named_by(object.components.iter().map(|component| {
            let kind = component
                .value
                .as_ref()
                .and_then(|value| value.kind.as_ref());
            let data = match kind {
                Some(v1::value::Kind::Data(data)) => Some(&data[..]),
                _ => None,
            };
            (&component.name[..], data)
        }))
    }
}

/// Formats the value of the `understudy.file` component.
impl fmt::Display for LargeFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LargeFile {
            hash,
            bytes,
            part_bytes,
        } = self;
        write!(f, "sha256={hash} bytes={bytes} part_bytes={part_bytes}")
    }
}

impl FromStr for LargeFile {
    type Err = NoFile;

    /// Accepts only the exact text that `to_string` produces.
    fn from_str(text: &str) -> Result<LargeFile, NoFile> {
        let mut fields = text.split(' ');
        let mut field = |name: &str| {
            let field = fields.next().and_then(|field| field.strip_prefix(name));
            field.ok_or(NoFile)
        };
        let file = LargeFile {
            hash: field("sha256=")?.parse()?,
            bytes: field("bytes=")?.parse().map_err(|_| NoFile)?,
            part_bytes: field("part_bytes=")?.parse().map_err(|_| NoFile)?,
        };
        match file.is_valid() && file.to_string() == text {
            true => Ok(file),
            false => Err(NoFile),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    fn hash(byte: u8) -> FileHash {
        FileHash([byte; 32])
    }

    #[test]
    fn a_reference_round_trips_and_the_parts_cover_the_file() {
        let file = LargeFile::new(hash(0xa1), 40 * MIB + 3).unwrap();
        assert_eq!(file.to_string().parse(), Ok(file));
        assert_eq!((file.parts(), file.part_length(40)), (41, 3));
        assert_eq!((file.part_length(39), file.part_length(41)), (1 << 20, 0));
        let all = (0..file.parts()).map(|number| file.part_length(number) as u64);
        assert_eq!(all.sum::<u64>(), file.bytes);
        assert_eq!(LargeFile::new(hash(1), 0), None);
        assert!(LargeFile::new(hash(1), LARGE_FILE_BYTES_MAX).is_some());
        assert_eq!(LargeFile::new(hash(1), LARGE_FILE_BYTES_MAX + 1), None);
    }

    #[test]
    fn user_values_are_not_parsed_as_file_references() {
        let file = LargeFile::new(hash(7), 5 * MIB).unwrap().to_string();
        let named = |components: &[(&str, &str)]| {
            let components = components.iter();
            LargeFile::named_by(
                components.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))),
            )
        };
        assert!(named(&[(COMPONENT, &file)]).is_some());
        assert_eq!(named(&[("", &file)]), None, "a plain value");
        assert_eq!(named(&[("", "x"), (COMPONENT, &file)]), None);
        assert_eq!(named(&[]), None);
        for wrong in [
            file.replace("sha256=07", "sha256=0"),
            file.replace("bytes=5242880 ", "bytes=0 "),
            file.replace("bytes=5242880 ", "bytes=+5242880 "),
            file.replace("part_bytes=1048576", "part_bytes=1"),
            file.replace("part_bytes=1048576", "part_bytes=1048577"),
            format!("{file} "),
            file.to_uppercase(),
            String::new(),
        ] {
            assert_eq!(named(&[(COMPONENT, &wrong)]), None, "{wrong}");
        }
    }

    #[test]
    fn keys_identify_their_file() {
        let (file, other) = (hash(1), hash(2));
        assert_eq!(FileHash::of_key(&file.key()), Some((file, true)));
        assert_eq!(FileHash::of_key(&file.use_key(other)), Some((file, false)));
        assert_eq!(FileHash::of_key(&file.part_key(3)), None);
        assert_eq!(FileHash::of_key(b".understudy/files/x"), None);
        assert!(is_part(&file.part_key(3)) && !is_part(&file.key()));
        assert!(file.part_key(9) < file.part_key(10));
        for key in [file.key(), file.use_key(other), file.part_key(0)] {
            assert!(is_apart(&key));
        }
        assert!(!is_apart(b"all/.understudy/x") && !is_apart(b".understudy"));
    }
}
