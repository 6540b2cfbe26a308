//! Dedup entries, by which a primary recognises a retried request and returns its first outcome.

use crate::codec::{Malformed, Put, Reader};
use crate::outcome::Outcome;
use bytes::{BufMut, Bytes};
use understudy_proto::LogPosition;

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
}

const FORMAT: u8 = 1;
/// The format of an entry that has conflicts.
const FORMAT_WITH_CONFLICTS: u8 = 2;

impl DedupEntry {
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32);
        out.put_u8(match self.conflicts.is_empty() {
            true => FORMAT,
            false => FORMAT_WITH_CONFLICTS,
        });
        out.put_log_position(self.position);
        out.put_u64(self.fingerprint);
        self.outcome.encode(&mut out);
        if !self.conflicts.is_empty() {
            out.put_varint(self.conflicts.len() as u64);
            for position in &self.conflicts {
                out.put_log_position(*position);
            }
        }
        out.into()
    }

    pub fn decode(bytes: Bytes) -> Result<DedupEntry, Malformed> {
        let mut reader = Reader::new(bytes);
        let with_conflicts = match reader.u8()? {
            FORMAT => false,
            FORMAT_WITH_CONFLICTS => true,
            _ => return Err(Malformed("dedup entry of an unknown format")),
        };
        let mut entry = DedupEntry {
            position: reader.log_position()?,
            fingerprint: reader.u64()?,
            outcome: Outcome::decode(&mut reader)?,
            conflicts: Vec::new(),
        };
        if with_conflicts {
            entry.conflicts = reader.list(Reader::log_position)?;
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
