//! Decodes and validates stored keys and values for reads. Undecodable data is returned as `Corrupt` with its key, and
//! is never skipped.

use super::keys::{self, Family, UnknownKey};
use bytes::Bytes;
use rocksdb::{DBRawIterator, ErrorKind};
use understudy_proto::RequestId;
use understudy_protocol::codec::Malformed;
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::object::Object;
use understudy_protocol::store::StoreError;

pub(super) fn read_object(
    key: &[u8],
    value: &[u8],
) -> Result<(usize, (Bytes, Object)), StoreError> {
    let name = keys::parse_object(key).map_err(|e| unknown_key(Family::Objects, key, e))?;
    let object = Object::decode(Bytes::copy_from_slice(value))
        .map_err(|e| corrupt(Family::Objects, key, e))?;
    Ok((
        name.len() + value.len(),
        (Bytes::copy_from_slice(name), object),
    ))
}

pub(super) fn read_id(key: &[u8]) -> Result<RequestId, StoreError> {
    keys::parse_dedup(key).map_err(|e| unknown_key(Family::Dedup, key, e))
}

pub(super) fn read_entry(
    key: &[u8],
    value: &[u8],
) -> Result<(usize, (RequestId, DedupEntry)), StoreError> {
    let id = read_id(key)?;
    let entry = DedupEntry::decode(Bytes::copy_from_slice(value))
        .map_err(|e| corrupt(Family::Dedup, key, e))?;
    // The id's 24 bytes and the value, without shard and generation.
    Ok((24 + value.len(), (id, entry)))
}

/// A key and its value.
pub(super) type Entry<'a> = (&'a [u8], &'a [u8]);

/// Returns the iterator's entry, or `None` at the end of its range. A failed iterator returns its error.
pub(super) fn current<'a>(
    iterator: &'a DBRawIterator<'_>,
    family: Family,
) -> Result<Option<Entry<'a>>, StoreError> {
    match iterator.item() {
        Some(item) => Ok(Some(item)),
        None => match iterator.status() {
            Ok(()) => Ok(None),
            Err(error) => Err(read_error(family, b"", &error)),
        },
    }
}

pub(super) fn read_error(family: Family, key: &[u8], error: &rocksdb::Error) -> StoreError {
    let detail = format!("{} {}: {error}", family.name(), key.escape_ascii());
    match error.kind() {
        ErrorKind::Corruption => StoreError::Corrupt(detail),
        _ => StoreError::Io(detail),
    }
}

pub(super) fn corrupt(family: Family, key: &[u8], error: Malformed) -> StoreError {
    StoreError::Corrupt(format!("{} {}: {error}", family.name(), key.escape_ascii()))
}

pub(super) fn unknown_key(family: Family, key: &[u8], _: UnknownKey) -> StoreError {
    corrupt(family, key, Malformed("a key of no known shape"))
}
