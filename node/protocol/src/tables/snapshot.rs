//! The snapshot format of the tables: magic bytes, format number, length and checksum, then MessagePack with named
//! fields.
//!
//! The format number is the tables' feature level, because an older version would otherwise decode them and drop the
//! fields that it does not know. Truncated, corrupt, foreign and newer snapshots are rejected.

use super::state::Tables;
use crate::features::FeatureLevel;
use std::fmt;

const MAGIC: &[u8; 8] = b"USTABLES";
/// Magic, format (u32), length (u64), CRC-32C (u32); big-endian.
const HEADER: usize = 8 + 4 + 8 + 4;

/// The reason why a snapshot cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotError {
    Foreign,
    Format { found: u32, known: u32 },
    Truncated { found: u64, expected: u64 },
    Damaged,
    Unreadable(String),
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotError::Foreign => f.write_str("the bytes are not a snapshot of the tables"),
            SnapshotError::Format { found, known } => write!(
                f,
                "the snapshot has format {found}, this program reads up to {known}: use a newer one"
            ),
            SnapshotError::Truncated { found, expected } => {
                write!(f, "the snapshot has {found} bytes of {expected}")
            }
            SnapshotError::Damaged => f.write_str("the snapshot's checksum does not match"),
            SnapshotError::Unreadable(why) => write!(f, "the snapshot cannot be read: {why}"),
        }
    }
}

impl std::error::Error for SnapshotError {}

impl Tables {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HEADER];
        rmp_serde::encode::write_named(&mut bytes, self).expect("writing into memory succeeds");
        let body = &bytes[HEADER..];
        let (length, checksum) = (body.len() as u64, crc32c::crc32c(body));
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&self.feature_level().0.to_be_bytes());
        bytes[12..20].copy_from_slice(&length.to_be_bytes());
        bytes[20..24].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Tables, SnapshotError> {
        if !bytes.starts_with(MAGIC) {
            return Err(SnapshotError::Foreign);
        }
        if bytes.len() < HEADER {
            return Err(truncated(bytes.len(), HEADER as u64));
        }
        let (head, body) = bytes.split_at(HEADER);
        let format = number(&head[8..12]) as u32;
        let known = FeatureLevel::KNOWN.0;
        if format == 0 || format > known {
            return Err(SnapshotError::Format {
                found: format,
                known,
            });
        }
        let length = number(&head[12..20]);
        if body.len() as u64 != length {
            return Err(truncated(body.len(), length));
        }
        if u64::from(crc32c::crc32c(body)) != number(&head[20..24]) {
            return Err(SnapshotError::Damaged);
        }
        rmp_serde::from_slice(body).map_err(|e| SnapshotError::Unreadable(e.to_string()))
    }
}

fn truncated(actual: usize, expected: u64) -> SnapshotError {
    SnapshotError::Truncated {
        found: actual as u64,
        expected,
    }
}

fn number(big_endian: &[u8]) -> u64 {
    big_endian
        .iter()
        .fold(0, |n, byte| n << 8 | u64::from(*byte))
}
