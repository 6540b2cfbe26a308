//! The framing of backup files and of etcd snapshots. Nodes and the command line both write it, and the command line
//! reads it.
//!
//! A *backup file* is a sequence of parts, none of which is empty. Numbers are big-endian.
//!
//! ```text
//! "understudy backup\n"            18 bytes
//! length (4), crc32c (4), part     as often as there are parts
//! 0 (4), number of parts (4)
//! ```
//!
//! A *snapshot* is the backup of a namespace with one shard, in one file. etcd's clients require its ending.
//!
//! ```text
//! "understudy snapshot 1\n"        22 bytes
//! time (8)                         milliseconds since 1970
//! a backup file                    the shard: `ShardPart` messages
//! a backup file                    the tables: `TablesPart` messages
//! zeros                            up to a multiple of 512 bytes
//! SHA-256 (32)                     of everything before it
//! ```

pub const FILE_MAGIC: &[u8] = b"understudy backup\n";
pub const SNAPSHOT_MAGIC: &[u8] = b"understudy snapshot 1\n";
/// Larger than any message from a server.
pub const PART_BYTES_MAX: u32 = 64 * 1024 * 1024;
const SNAPSHOT_BLOCK_BYTES: u64 = 512;

/// Returns the bytes that precede a part, or `None` if the part is empty or too large.
pub fn part_header(part: &[u8]) -> Option<[u8; 8]> {
    let length = u32::try_from(part.len()).ok();
    let length = length.filter(|length| (1..=PART_BYTES_MAX).contains(length))?;
    Some(((u64::from(length) << 32) | u64::from(crc32c::crc32c(part))).to_be_bytes())
}

/// Returns the bytes that end a backup file.
pub fn file_trailer(parts: u32) -> [u8; 8] {
    u64::from(parts).to_be_bytes()
}

/// Returns the number of zeros that follow the first `bytes` of a snapshot.
pub fn snapshot_padding(bytes: u64) -> usize {
    (bytes.next_multiple_of(SNAPSHOT_BLOCK_BYTES) - bytes) as usize
}
