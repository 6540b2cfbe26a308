//! Shared helpers for reading the store: key lookup and validation of values. Each kind of read has its own submodule.
//!
//! Reads see only durable data, because a round (group commit) becomes visible after its sync. Each page comes from one
//! consistent `ReadView`. Undecodable data is returned as `Corrupt` with its key, and is never skipped.

mod dedup;
mod frozen;
mod log;
mod scan;
mod shards;
mod sizes;
mod stored;
mod stretch;

pub(super) use dedup::read_entry;
#[cfg(test)]
pub(super) use frozen::STEPS;
pub(super) use frozen::{Order, ReadView, STATE_FAMILIES};
pub use scan::{KeyCount, ObjectRange, Scanned};
pub use sizes::Sizes;

use super::deferred::Value;
use super::keys::{self, Family, KeyRange, UnknownKey};
use super::open::Database;
use bytes::Bytes;
use rocksdb::{DBRawIterator, ErrorKind};
use understudy_proto::ShardId;
use understudy_protocol::codec::Malformed;
use understudy_protocol::object::Object;
use understudy_protocol::store::{Page, StoreError};

impl Database {
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.find(family, key);
        value.map_err(|e| read_error(family, key, &e))
    }

    pub(super) fn find(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        Ok(self.find_value(family, key)?.map(Value::into_stored))
    }

    /// Looks up a key in a family other than the log.
    fn find_value(&self, family: Family, key: &[u8]) -> Result<Option<Value>, rocksdb::Error> {
        if let Some(value) = self.deferred.get(keys::owner(key), family, key) {
            return Ok(value);
        }
        let value = self.db.get_pinned_cf(self.family(family), key)?;
        Ok(value.map(|value| Value::Stored(Bytes::copy_from_slice(&value))))
    }

    /// Like [`ReadView::page`], for a range within the shard.
    fn page<T>(
        &self,
        shard: ShardId,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        read: impl FnMut(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
    ) -> Result<Page<T>, StoreError> {
        let view = self.view(shard, &[family]);
        view.page(family, range, bytes_max, usize::MAX, read)
    }
}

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
