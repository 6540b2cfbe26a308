//! Reads of the store: what all of them do to find keys and to check values. Each kind of read has a file below.
//!
//! A read sees what is durable: a round shows only after its sync. Each page is of one moment (`frozen`), and thus
//! consistent in itself. Bytes that do not read back are `Corrupt` and name their key; nothing is skipped.

mod dedup;
mod frozen;
mod scan;
mod shards;
mod sizes;
mod stored;

pub(super) use dedup::read_entry;
pub(super) use frozen::{Frozen, Order, STATE};
pub use scan::{ObjectRange, Scanned};
pub use sizes::Sizes;

use super::keys::{self, Family, KeyRange, UnknownKey};
use super::open::Database;
use bytes::Bytes;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions};
use understudy_proto::{ShardId, Version};
use understudy_protocol::codec::Malformed;
use understudy_protocol::object::Object;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Page, StoreError};

impl Database {
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let found = self.find(family, key);
        found.map_err(|e| read_error(family, key, &e))
    }

    pub(super) fn find(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        if let Some(found) = self.deferred.get(family, key) {
            return Ok(found);
        }
        let found = self.db.get_pinned_cf(self.family(family), key)?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// As [`Frozen::page`], of a range within the shard.
    fn page<T>(
        &self,
        shard: ShardId,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        read: impl FnMut(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
    ) -> Result<Page<T>, StoreError> {
        let frozen = self.frozen(shard, &[family]);
        frozen.page(family, range, bytes_max, usize::MAX, read)
    }
}

/// `fill`: whether what is read may push other blocks out of the cache.
pub(super) fn bounds(range: &KeyRange, fill: bool) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from.clone());
    options.set_iterate_upper_bound(range.to.clone());
    options.fill_cache(fill);
    options
}

pub(super) fn read_object(
    key: &[u8],
    value: &[u8],
) -> Result<(usize, (Bytes, Object)), StoreError> {
    let name = keys::parse_object(key).map_err(|e| unknown(Family::Objects, key, e))?;
    let object = Object::decode(Bytes::copy_from_slice(value))
        .map_err(|e| corrupt(Family::Objects, key, e))?;
    Ok((
        name.len() + value.len(),
        (Bytes::copy_from_slice(name), object),
    ))
}

fn decode_record(shard: ShardId, key: &[u8], value: &[u8]) -> Result<EncodedRecord, StoreError> {
    let version = keys::parse_record(key).map_err(|e| unknown(Family::Log, key, e))?;
    check_record(shard, key, version, Bytes::copy_from_slice(value))
}

pub(super) fn check_record(
    shard: ShardId,
    key: &[u8],
    version: Version,
    bytes: Bytes,
) -> Result<EncodedRecord, StoreError> {
    EncodedRecord::check(shard, bytes)
        .and_then(|record| under_its_key(record.pair.version == version, record))
        .map_err(|e| corrupt(Family::Log, key, e))
}

fn under_its_key(is: bool, record: EncodedRecord) -> Result<EncodedRecord, Malformed> {
    is.then_some(record)
        .ok_or(Malformed("record under another one's key"))
}

/// A key and its value.
pub(super) type Entry<'a> = (&'a [u8], &'a [u8]);

/// Where the iterator stands; `None` at the end of its range. An iterator that failed is not at its end.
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
    let what = format!("{} {}: {error}", family.name(), key.escape_ascii());
    match error.kind() {
        ErrorKind::Corruption => StoreError::Corrupt(what),
        _ => StoreError::Io(what),
    }
}

pub(super) fn corrupt(family: Family, key: &[u8], error: Malformed) -> StoreError {
    StoreError::Corrupt(format!("{} {}: {error}", family.name(), key.escape_ascii()))
}

pub(super) fn unknown(family: Family, key: &[u8], _: UnknownKey) -> StoreError {
    corrupt(family, key, Malformed("a key of no known shape"))
}
