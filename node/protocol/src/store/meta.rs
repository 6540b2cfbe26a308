//! A replica's metadata: its promise, its generations and the progress of a rebuild. [`super`] describes the stored form.

use crate::assignment::Children;
use crate::codec::{Malformed, Put, Reader};
use bytes::{BufMut, Bytes};
use understudy_proto::{ClientId, Epoch, LogPosition, RequestId, Sequence, ShardId};

/// Numbers one set of a replica's objects, log and dedup entries. A rebuild fills the next generation, switches to it
/// with one write of [`Meta`], and drops the old one. The promise and the orphan log belong to no generation.
pub type Generation = u32;

/// A number that no real generation has.
pub const NO_GENERATION: Generation = Generation::MAX;

/// The generation in which a parent writes the first contents of a child. No rebuild reaches this number.
pub const INHERITED: Generation = 1 << 30;

/// The generation and key of a child's *marker*. The marker exists for as long as [`INHERITED`] belongs to the parent. It is
/// a plain value: empty during the copy, and the child's encoded [`Meta`] once the parent is sealed.
pub const MARKER: (Generation, &[u8]) = (INHERITED - 1, b"child");

/// A replica's metadata. Written as a whole, and only when it changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// The highest epoch that the replica was sealed for or has seen. Older epochs are rejected. Never decreases.
    pub promise: Epoch,
    pub live: Contents,
    /// The rebuild in progress.
    pub staging: Option<Staging>,
    /// The children for which this replica may have written data.
    pub children: Option<Children>,
}

/// Describes the log of one generation: its start and its epochs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Contents {
    pub generation: Generation,
    /// The log holds the records after this position; (0, 0) if the log is untrimmed.
    pub base: LogPosition,
    /// The running checksum at the base.
    pub base_checksum: u64,
    /// The log positions of all epoch-start records up to the log's end, including trimmed ones. Kept forever.
    pub epoch_starts: Vec<LogPosition>,
    /// The known commit point of an in_sync shard: exactly the records up to here are applied to the objects. `None` in
    /// a lazy shard, which applies the whole log.
    pub applied: Option<LogPosition>,
}

/// A rebuild in progress. Received data goes into `contents.generation`, next to the live generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Staging {
    pub contents: Contents,
    /// The source's log position when it read the newest chunk. The staged data is consistent from this position on.
    pub consistent_at: LogPosition,
    pub progress: SnapshotProgress,
    /// For a coalesced delta, the log position of the live objects on top of which the delta is applied. `None` for a
    /// snapshot.
    pub delta_since: Option<LogPosition>,
    /// For a delta, the bytes staged so far, including the records that came with it.
    pub bytes: u64,
}

/// The progress of a snapshot or a delta.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotProgress {
    /// Objects after this key are still to come.
    Objects { after: Option<Bytes> },
    /// Dedup entries after this id are still to come.
    Dedup { after: Option<RequestId> },
    /// All chunks have arrived. The records after the base bring the replica up to date.
    Records,
}

impl Meta {
    /// Returns the metadata of an empty replica.
    pub fn empty() -> Meta {
        Meta {
            promise: Epoch::ZERO,
            live: Contents::default(),
            staging: None,
            children: None,
        }
    }

    /// Like `clone_from`, without allocating. An `in_sync` shard changes its metadata with every commit.
    pub fn set_to(&mut self, other: &Meta) {
        let mut epoch_starts = std::mem::take(&mut self.live.epoch_starts);
        epoch_starts.clone_from(&other.live.epoch_starts);
        *self = Meta {
            promise: other.promise,
            live: Contents {
                epoch_starts,
                ..other.live
            },
            staging: other.staging.clone(),
            children: other.children,
        };
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        self.encode_to(&mut out);
        out.into()
    }

    /// Appends the stored form.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let staged = self.staging.as_ref().map(|staging| &staging.contents);
        let has_commit_point = [Some(&self.live), staged]
            .into_iter()
            .flatten()
            .any(|contents| contents.applied.is_some());
        let delta_since = self
            .staging
            .as_ref()
            .and_then(|staging| staging.delta_since);
        let format = match (delta_since, has_commit_point) {
            (Some(_), _) => FORMAT_DELTA,
            (None, true) => FORMAT_IN_SYNC,
            (None, false) => FORMAT,
        };
        out.put_u8(format | self.children.map_or(0, |_| HAS_CHILDREN));
        out.put_u64(self.promise.0);
        encode_contents(&self.live, format, out);
        match &self.staging {
            None => out.put_u8(0),
            Some(staging) => {
                out.put_u8(1);
                encode_contents(&staging.contents, format, out);
                out.put_log_position(staging.consistent_at);
                staging.progress.encode(out);
                if let Some(since) = delta_since {
                    out.put_log_position(since);
                    out.put_u64(staging.bytes);
                }
            }
        }
        if let Some(children) = self.children {
            out.put_u64(children.first.0);
            out.put_u32(children.stride);
            out.put_u32(children.count);
        }
        let crc = crc32c::crc32c(&out[start..]);
        out.put_u32(crc);
    }

    pub fn decode(bytes: &Bytes) -> Result<Meta, Malformed> {
        if bytes.len() < 5 {
            return Err(Malformed("truncated"));
        }
        let end = bytes.len() - 4;
        let crc = u32::from_be_bytes(bytes[end..].try_into().expect("four bytes"));
        if crc != crc32c::crc32c(&bytes[..end]) {
            return Err(Malformed("crc"));
        }
        let mut reader = Reader::new(bytes.slice(..end));
        let first_byte = reader.u8()?;
        let format = first_byte & !HAS_CHILDREN;
        if !matches!(format, FORMAT | FORMAT_IN_SYNC | FORMAT_DELTA) {
            return Err(Malformed("shard meta of an unknown format"));
        }
        let promise = Epoch(reader.u64()?);
        let live = decode_contents(&mut reader, format)?;
        let staging = match reader.bool()? {
            false if format == FORMAT_DELTA => return Err(Malformed("a delta that is not staged")),
            false => None,
            true => Some(Staging {
                contents: decode_contents(&mut reader, format)?,
                consistent_at: reader.log_position()?,
                progress: SnapshotProgress::decode(&mut reader)?,
                delta_since: match format {
                    FORMAT_DELTA => Some(reader.log_position()?),
                    _ => None,
                },
                bytes: match format {
                    FORMAT_DELTA => reader.u64()?,
                    _ => 0,
                },
            }),
        };
        let children = match first_byte & HAS_CHILDREN {
            0 => None,
            _ => Some(Children {
                first: ShardId(reader.u64()?),
                stride: reader.u32()?,
                count: reader.u32()?,
            }),
        };
        reader.finish()?;
        Ok(Meta {
            promise,
            live,
            staging,
            children,
        })
    }
}

const FORMAT: u8 = 1;
/// The meta format of an in_sync shard: each `Contents` ends with the applied log position.
const FORMAT_IN_SYNC: u8 = 2;
/// The meta format while a delta is staged, in either mode: like the in_sync format, followed by the delta's start and
/// size.
const FORMAT_DELTA: u8 = 3;
/// From feature level 17 on, a bit of the format byte: the children follow the other fields.
const HAS_CHILDREN: u8 = 0x80;

fn encode_contents(contents: &Contents, format: u8, out: &mut Vec<u8>) {
    out.put_u32(contents.generation);
    out.put_log_position(contents.base);
    out.put_u64(contents.base_checksum);
    out.put_varint(contents.epoch_starts.len() as u64);
    for start in &contents.epoch_starts {
        out.put_log_position(*start);
    }
    if format != FORMAT {
        out.put_u8(u8::from(contents.applied.is_some()));
        out.put_log_position(contents.applied.unwrap_or_default());
    }
}

fn decode_contents(reader: &mut Reader, format: u8) -> Result<Contents, Malformed> {
    Ok(Contents {
        generation: reader.u32()?,
        base: reader.log_position()?,
        base_checksum: reader.u64()?,
        epoch_starts: reader.list(Reader::log_position)?,
        applied: if format != FORMAT {
            let known = reader.bool()?;
            let applied = reader.log_position()?;
            known.then_some(applied)
        } else {
            None
        },
    })
}

impl SnapshotProgress {
    /// Asks for the chunk after all data, which is empty (`shard/local/snapshot.rs`).
    pub(crate) const PROBE: SnapshotProgress = SnapshotProgress::Dedup {
        after: Some(RequestId {
            client: ClientId(u128::MAX),
            sequence: Sequence(u64::MAX),
        }),
    };

    /// Returns the wire encoding.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode(&mut out);
        out.into()
    }

    pub fn from_bytes(bytes: Bytes) -> Result<SnapshotProgress, Malformed> {
        let mut reader = Reader::new(bytes);
        let progress = SnapshotProgress::decode(&mut reader)?;
        reader.finish()?;
        Ok(progress)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            SnapshotProgress::Objects { after: None } => out.put_u8(1),
            SnapshotProgress::Objects { after: Some(key) } => {
                out.put_u8(2);
                out.put_bytes_field(key);
            }
            SnapshotProgress::Dedup { after: None } => out.put_u8(3),
            SnapshotProgress::Dedup { after: Some(id) } => {
                out.put_u8(4);
                out.put_request_id(*id);
            }
            SnapshotProgress::Records => out.put_u8(5),
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<SnapshotProgress, Malformed> {
        Ok(match reader.u8()? {
            1 => SnapshotProgress::Objects { after: None },
            2 => SnapshotProgress::Objects {
                after: Some(reader.bytes_field()?),
            },
            3 => SnapshotProgress::Dedup { after: None },
            4 => SnapshotProgress::Dedup {
                after: Some(reader.request_id()?),
            },
            5 => SnapshotProgress::Records,
            _ => return Err(Malformed("phase of a full copy")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn meta_round_trips_and_corruption_is_rejected() {
        let contents = Contents {
            generation: 3,
            base: LogPosition::new(2, 9),
            base_checksum: 77,
            epoch_starts: vec![LogPosition::new(1, 1), LogPosition::new(2, 5)],
            applied: None,
        };
        let id = RequestId {
            client: ClientId(5),
            sequence: Sequence(6),
        };
        let (mut lazy, mut delta) = (true, false);
        for progress in [
            SnapshotProgress::Records,
            SnapshotProgress::Objects { after: None },
            SnapshotProgress::Objects { after: None },
            SnapshotProgress::Objects {
                after: Some(Bytes::from_static(b"k")),
            },
            SnapshotProgress::Dedup { after: Some(id) },
            SnapshotProgress::Records,
        ] {
            let staging = Staging {
                contents: contents.clone(),
                consistent_at: LogPosition::new(2, 12),
                progress,
                delta_since: delta.then_some(LogPosition::new(2, 8)),
                bytes: if delta { 700 } else { 0 },
            };
            delta = !delta;
            let in_sync = Contents {
                applied: Some(LogPosition::new(2, 7)),
                ..contents.clone()
            };
            let meta = Meta {
                promise: Epoch(4),
                live: if lazy { contents.clone() } else { in_sync },
                staging: Some(staging),
                children: lazy.then_some(Children {
                    first: ShardId(9),
                    stride: 2,
                    count: 4,
                }),
            };
            lazy = !lazy;
            let bytes = meta.encode();
            assert_eq!(Meta::decode(&bytes), Ok(meta));
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 0x10;
                assert!(Meta::decode(&damaged.into()).is_err());
            }
        }
    }
}
