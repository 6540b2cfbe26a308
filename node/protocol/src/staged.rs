//! The encoding of a delta's entries. Until the delta is complete they are *staged*: stored beside the replica's live
//! data (its live *generation*), which they do not change yet.

use crate::codec::{Malformed, Reader};
use crate::dedup::DedupEntry;
use crate::object::Object;
use bytes::{BufMut, Bytes};
use understudy_proto::{ClientId, RequestId, Sequence};

const FORMAT: u8 = 1;

/// A delta's entry for an object or a dedup entry: its new state, or `None` for a deletion. Anything without an entry
/// is unchanged from the live generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Staged {
    Object {
        key: Bytes,
        object: Option<Object>,
    },
    Dedup {
        id: RequestId,
        entry: Option<DedupEntry>,
    },
}

const STAGED_OBJECT: u8 = 1;
const STAGED_DEDUP: u8 = 2;

impl Staged {
    /// Returns the key under which the entry is stored.
    pub fn key(&self) -> Bytes {
        match self {
            Staged::Object { key, .. } => Staged::object_key(key),
            Staged::Dedup { id, .. } => {
                let mut out = Vec::with_capacity(25);
                out.put_u8(STAGED_DEDUP);
                out.put_u128(id.client.0);
                out.put_u64(id.sequence.0);
                out.into()
            }
        }
    }

    /// Returns the key under which a staged object is stored.
    pub fn object_key(key: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(key.len() + 1);
        out.put_u8(STAGED_OBJECT);
        out.put_slice(key);
        out.into()
    }

    /// Encodes the entry: the format, a presence flag, and the object or dedup entry.
    pub fn value(&self) -> Bytes {
        let encoded = match self {
            Staged::Object { object, .. } => object.as_ref().map(Object::encode),
            Staged::Dedup { entry, .. } => entry.as_ref().map(DedupEntry::encode),
        };
        let mut out = Vec::with_capacity(encoded.as_ref().map_or(0, Bytes::len) + 2);
        out.put_u8(FORMAT);
        out.put_u8(u8::from(encoded.is_some()));
        out.put_slice(&encoded.unwrap_or_default());
        out.into()
    }

    pub fn decode(key: &[u8], value: &Bytes) -> Result<Staged, Malformed> {
        let mut reader = Reader::new(value.clone());
        if reader.u8()? != FORMAT {
            return Err(Malformed("part of a delta of an unknown format"));
        }
        let present = reader.bool()?;
        let encoded = reader.take(reader.remaining())?;
        if !present && !encoded.is_empty() {
            return Err(Malformed("bytes after the end"));
        }
        match key.split_first() {
            Some((&STAGED_OBJECT, key)) => Ok(Staged::Object {
                key: Bytes::copy_from_slice(key),
                object: present.then(|| Object::decode(encoded)).transpose()?,
            }),
            Some((&STAGED_DEDUP, id)) if id.len() == 24 => {
                let (client, sequence) = id.split_at(16);
                let client = u128::from_be_bytes(client.try_into().expect("sixteen bytes"));
                let sequence = u64::from_be_bytes(sequence.try_into().expect("eight bytes"));
                Ok(Staged::Dedup {
                    id: RequestId {
                        client: ClientId(client),
                        sequence: Sequence(sequence),
                    },
                    entry: present.then(|| DedupEntry::decode(encoded)).transpose()?,
                })
            }
            _ => Err(Malformed("invalid key of a staged delta entry")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::LastWrite;
    use crate::outcome::Outcome;
    use understudy_proto::LogPosition;

    #[test]
    fn staged_entries_round_trip_and_invalid_ones_are_rejected() {
        let id = RequestId {
            client: ClientId(5),
            sequence: Sequence(6),
        };
        let last = LastWrite {
            pair: LogPosition::new(2, 9),
            request: id,
        };
        let entry = DedupEntry {
            position: last.pair,
            fingerprint: 7,
            outcome: Outcome::Applied(Default::default()),
            conflicts: Vec::new(),
            fate: crate::dedup::Fate::InEffect,
        };
        let key = Bytes::from_static(b"\x02k");
        let object = Object::plain(Bytes::from_static(b"v"), last);
        let mut parts: Vec<Staged> = [None, Some(object)]
            .map(|object| {
                let key = key.clone();
                Staged::Object { key, object }
            })
            .into();
        parts.extend([None, Some(entry)].map(|entry| Staged::Dedup { id, entry }));
        for part in parts {
            let (key, value) = (part.key(), part.value());
            assert_eq!(Staged::decode(&key, &value), Ok(part));
            let more = [&value[..], b"x"].concat().into();
            assert!(Staged::decode(&key, &more).is_err());
            assert!(Staged::decode(b"", &value).is_err());
            assert!(Staged::decode(b"\x03", &value).is_err());
        }
    }
}
