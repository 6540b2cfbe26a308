//! Dedup entries, by which a primary recognises a retried request and returns its first outcome.

use crate::codec::{Malformed, Put, Reader};
use crate::outcome::Outcome;
use bytes::{BufMut, Bytes};
use understudy_proto::{LogPosition, Version};

/// The dedup entry of one request. It is kept while the request's sequence is above its client's floor, up to which
/// requests can no longer run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DedupEntry {
    pub position: LogPosition,
    /// The hash of the request's content.
    pub fingerprint: u64,
    pub outcome: Outcome,
    /// The positions of records with this request id that a failover orphaned and that became conflicts here, earliest
    /// first.
    pub conflicts: Vec<LogPosition>,
    /// Without conflicts, `Unknown` for a part of a transaction across shards, and otherwise `InEffect`.
    pub fate: Fate,
}

/// Whether a request's stored outcome is in effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    InEffect = 1,
    /// A failover cut the write off, and the operator has not decided yet.
    InConflict = 2,
    /// A failover cut the write off, and the policy or the operator has rejected it.
    Discarded = 3,
    /// The operator wrote something else instead, the decision was not recorded, or another shard has the outcome.
    Unknown = 4,
}

impl Fate {
    pub(crate) fn of_tag(tag: u8) -> Result<Fate, Malformed> {
        let all = [
            Fate::InEffect,
            Fate::InConflict,
            Fate::Discarded,
            Fate::Unknown,
        ];
        all.into_iter()
            .find(|it| *it as u8 == tag)
            .ok_or(Malformed("unknown fate of a write"))
    }
}

const FORMAT: u8 = 1;
/// The format of an entry that has conflicts.
const FORMAT_WITH_CONFLICTS: u8 = 2;
/// From feature level 16 on: the conflicts are followed by a fate other than `Unknown`.
const FORMAT_WITH_FATE: u8 = 3;
/// From feature level 16 on: like `FORMAT`, with the fate `Unknown`.
const FORMAT_OF_PART: u8 = 4;

impl DedupEntry {
    /// Returns the entry of a participant that has applied its part of a transaction across shards. The entry only keeps
    /// the part from running again, because the coordinator has the outcome.
    pub fn of_part(position: LogPosition, fingerprint: u64) -> DedupEntry {
        DedupEntry {
            position,
            fingerprint,
            outcome: Outcome::Applied(Default::default()),
            conflicts: Vec::new(),
            fate: Fate::Unknown,
        }
    }

    /// Whether the entry shows that this shard has applied its part as a participant.
    pub fn is_of_part(&self) -> bool {
        self.fate == Fate::Unknown && self.conflicts.is_empty()
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32);
        let format = match self.conflicts.is_empty() {
            true if self.fate == Fate::Unknown => FORMAT_OF_PART,
            true => FORMAT,
            false if self.fate == Fate::Unknown => FORMAT_WITH_CONFLICTS,
            false => FORMAT_WITH_FATE,
        };
        out.put_u8(format);
        out.put_log_position(self.position);
        out.put_u64(self.fingerprint);
        self.outcome.encode(&mut out);
        if !self.conflicts.is_empty() {
            out.put_varint(self.conflicts.len() as u64);
            for position in &self.conflicts {
                out.put_log_position(*position);
            }
        }
        if format == FORMAT_WITH_FATE {
            out.put_u8(self.fate as u8);
        }
        out.into()
    }

    /// Returns the version of an encoded entry's position, at a fraction of the cost of `decode`.
    pub fn version_of(encoded: &[u8]) -> Option<Version> {
        let mut varints = encoded.get(1..)?.split_inclusive(|byte| *byte < 0x80);
        let digits = varints.nth(1)?.iter().rev();
        Some(Version(
            digits.fold(0, |n, byte| n << 7 | u64::from(byte & 0x7f)),
        ))
    }

    pub fn decode(bytes: Bytes) -> Result<DedupEntry, Malformed> {
        let mut reader = Reader::new(bytes);
        let format = reader.u8()?;
        let with_conflicts = match format {
            FORMAT | FORMAT_OF_PART => false,
            FORMAT_WITH_CONFLICTS | FORMAT_WITH_FATE => true,
            _ => return Err(Malformed("dedup entry of an unknown format")),
        };
        let mut entry = DedupEntry {
            position: reader.log_position()?,
            fingerprint: reader.u64()?,
            outcome: Outcome::decode(&mut reader)?,
            conflicts: Vec::new(),
            fate: match format {
                FORMAT_OF_PART => Fate::Unknown,
                _ => Fate::InEffect,
            },
        };
        if with_conflicts {
            entry.conflicts = reader.list(Reader::log_position)?;
            entry.fate = match format {
                FORMAT_WITH_FATE => Fate::of_tag(reader.u8()?)?,
                _ => Fate::Unknown,
            };
            if entry.conflicts.is_empty() {
                return Err(Malformed(
                    "dedup entry in the conflict format lists no conflicts",
                ));
            }
        }
        reader.finish()?;
        Ok(entry)
    }
}
