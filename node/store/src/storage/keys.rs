//! The layout of all keys in the store, by column family. Every key begins with the shard id.
//!
//! ```text
//! objects   shard (8) | generation (4) | object key            the object
//! log       shard (8) | generation (4) | version (8)           a run of records from this version on (`runs.rs`)
//! dedup     shard (8) | generation (4) | client (16) | sequence (8)   the dedup entry
//! orphans   shard (8) | epoch (8) | version (8)                a record that a failover removed from the log
//! meta      shard (8)                                          the replica's metadata
//! meta      shard (8) | generation (4)                         the dedup mark: later dedup entries are only in the log
//! meta      ff x 8    | name (1)                               store-wide values
//! ```
//!
//! A *generation* numbers one set of a replica's objects, log and dedup entries. A rebuild fills a new generation
//! beside the live one. Numbers are big-endian, so that keys sort numerically. See also `docs/internals/storage.md`.

use smallvec::SmallVec;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};
use understudy_protocol::store::Generation;

/// A stored key. Only long object keys need a heap allocation.
pub(super) type Key = SmallVec<u8, 48>;

/// A column family.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Family {
    Objects,
    Log,
    Dedup,
    Orphans,
    Meta,
}

impl Family {
    pub const ALL: [Family; 5] = [
        Family::Objects,
        Family::Log,
        Family::Dedup,
        Family::Orphans,
        Family::Meta,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Family::Objects => "objects",
            Family::Log => "log",
            Family::Dedup => "dedup",
            Family::Orphans => "orphans",
            Family::Meta => "meta",
        }
    }
}

/// The error for a key that matches no known layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnknownKey;

/// The store-wide keys. They are in the `meta` family, under a shard id that is never assigned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreKey {
    /// The format of the store, which is its feature level: a number of four bytes.
    Format = 1,
    /// Written by probes of the disk. The value is irrelevant.
    Probe = 2,
    /// The store id that these files were made for, 16 bytes.
    Id = 3,
    /// The checkpoint after the last journal frame that RocksDB has (`journal/frame.rs`).
    Journal = 4,
}

/// The lowest shard id.
pub const FIRST_SHARD: ShardId = ShardId(1);
/// No shard has this id.
pub const NO_SHARD: ShardId = ShardId(u64::MAX);

pub fn store(key: StoreKey) -> [u8; 9] {
    let mut bytes = [0xff; 9];
    bytes[8] = key as u8;
    bytes
}

pub fn meta(shard: ShardId) -> [u8; 8] {
    shard.0.to_be_bytes()
}

/// Returns the key of a generation's dedup mark (`dedup_memtable.rs`).
pub fn dedup_mark(shard: ShardId, generation: Generation) -> [u8; 12] {
    let mut bytes = [0; GENERATION_END];
    bytes[..SHARD_END].copy_from_slice(&shard.0.to_be_bytes());
    bytes[SHARD_END..].copy_from_slice(&generation.to_be_bytes());
    bytes
}

/// Parses the key of a dedup mark. Returns `None` for other keys of the family.
pub fn parse_dedup_mark(key: &[u8]) -> Option<(ShardId, Generation)> {
    let key = <[u8; GENERATION_END]>::try_from(key).ok()?;
    let shard = ShardId(number(&key[..SHARD_END]).ok()?);
    let generation = key[SHARD_END..].try_into().map(u32::from_be_bytes).ok()?;
    Some((shard, generation))
}

pub fn object(shard: ShardId, generation: Generation, key: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(GENERATION_END + key.len());
    bytes.extend(shard.0.to_be_bytes());
    bytes.extend(generation.to_be_bytes());
    bytes.extend(key);
    bytes
}

/// Like [`object`], usually without an allocation.
#[inline]
pub(super) fn inline_object(shard: ShardId, generation: Generation, key: &[u8]) -> Key {
    let mut bytes = [0; 48];
    let Some(rest) = bytes.get_mut(GENERATION_END..GENERATION_END + key.len()) else {
        return Key::from(object(shard, generation, key));
    };
    rest.copy_from_slice(key);
    bytes[..SHARD_END].copy_from_slice(&shard.0.to_be_bytes());
    bytes[SHARD_END..GENERATION_END].copy_from_slice(&generation.to_be_bytes());
    let mut inline = Key::from(bytes);
    inline.truncate(GENERATION_END + key.len());
    inline
}

pub fn record(shard: ShardId, generation: Generation, version: Version) -> [u8; 20] {
    let mut bytes = [0; 20];
    bytes[..SHARD_END].copy_from_slice(&shard.0.to_be_bytes());
    bytes[SHARD_END..GENERATION_END].copy_from_slice(&generation.to_be_bytes());
    bytes[GENERATION_END..].copy_from_slice(&version.0.to_be_bytes());
    bytes
}

pub fn dedup(shard: ShardId, generation: Generation, id: RequestId) -> [u8; 36] {
    let mut bytes = [0; 36];
    bytes[..SHARD_END].copy_from_slice(&shard.0.to_be_bytes());
    bytes[SHARD_END..GENERATION_END].copy_from_slice(&generation.to_be_bytes());
    bytes[GENERATION_END..CLIENT_END].copy_from_slice(&id.client.to_bytes());
    bytes[CLIENT_END..].copy_from_slice(&id.sequence.0.to_be_bytes());
    bytes
}

pub fn orphan(shard: ShardId, position: LogPosition) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[..SHARD_END].copy_from_slice(&shard.0.to_be_bytes());
    bytes[SHARD_END..16].copy_from_slice(&position.epoch.0.to_be_bytes());
    bytes[16..].copy_from_slice(&position.version.0.to_be_bytes());
    bytes
}

const SHARD_END: usize = 8;
const GENERATION_END: usize = 12;
const CLIENT_END: usize = 28;

/// Returns the key's shard, or `None` for a store-wide key.
pub fn shard_of(key: &[u8]) -> Result<Option<ShardId>, UnknownKey> {
    let shard = ShardId(number(key.get(..SHARD_END).ok_or(UnknownKey)?)?);
    Ok((shard != NO_SHARD).then_some(shard))
}

/// Returns the shard of a key that this module built, or [`NO_SHARD`].
#[inline]
pub(super) fn owner(key: &[u8]) -> ShardId {
    let shard = key.first_chunk().expect("every key starts with a shard id");
    ShardId(u64::from_be_bytes(*shard))
}

pub(super) fn generation_of(key: &[u8]) -> Result<Generation, UnknownKey> {
    let (_, generation) = key
        .get(..GENERATION_END)
        .and_then(parse_dedup_mark)
        .ok_or(UnknownKey)?;
    Ok(generation)
}

/// Returns the object key that follows the shard and generation.
pub fn parse_object(key: &[u8]) -> Result<&[u8], UnknownKey> {
    key.get(GENERATION_END..).ok_or(UnknownKey)
}

pub fn parse_record(key: &[u8]) -> Result<Version, UnknownKey> {
    let rest = key.get(GENERATION_END..).ok_or(UnknownKey)?;
    Ok(Version(number(rest)?))
}

pub fn parse_dedup(key: &[u8]) -> Result<RequestId, UnknownKey> {
    let client = key.get(GENERATION_END..CLIENT_END).ok_or(UnknownKey)?;
    Ok(RequestId {
        client: ClientId::from_slice(client).ok_or(UnknownKey)?,
        sequence: Sequence(number(&key[CLIENT_END..])?),
    })
}

pub fn parse_orphan(key: &[u8]) -> Result<LogPosition, UnknownKey> {
    if key.len() != 24 {
        return Err(UnknownKey);
    }
    Ok(LogPosition::new(
        number(&key[SHARD_END..16])?,
        number(&key[16..])?,
    ))
}

fn number(bytes: &[u8]) -> Result<u64, UnknownKey> {
    let bytes = <[u8; 8]>::try_from(bytes).map_err(|_| UnknownKey)?;
    Ok(u64::from_be_bytes(bytes))
}

/// A half-open range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRange {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

/// All keys of a shard in a family.
pub fn of_shard(shard: ShardId) -> KeyRange {
    starting_with(&shard.0.to_be_bytes())
}

/// All keys of a generation in the families objects, log and dedup.
pub fn of_generation(shard: ShardId, generation: Generation) -> KeyRange {
    starting_with(&object(shard, generation, b""))
}

/// Returns the range of all keys with this prefix.
pub fn starting_with(prefix: &[u8]) -> KeyRange {
    KeyRange {
        from: prefix.to_vec(),
        to: end_of(prefix),
    }
}

/// Returns the first key after all keys with this prefix. Such a key exists because the prefix's shard is not
/// [`NO_SHARD`].
pub fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    let last = end.last_mut().expect("only NO_SHARD is all ff");
    *last += 1;
    end
}

/// Returns the range that contains only this key.
pub(super) fn only(key: &[u8]) -> KeyRange {
    KeyRange {
        from: key.to_vec(),
        to: after(key),
    }
}

/// The first key after this one.
pub fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0x0102);

    fn id(client: u128, sequence: u64) -> RequestId {
        RequestId {
            client: ClientId(client),
            sequence: Sequence(sequence),
        }
    }

    #[test]
    fn every_key_round_trips() {
        let shard = Ok(Some(SHARD));
        let key = object(SHARD, 3, b"some key");
        assert_eq!(parse_object(&key), Ok(&b"some key"[..]));
        assert_eq!(shard_of(&key), shard);
        let key = record(SHARD, 3, Version(9));
        assert_eq!(parse_record(&key), Ok(Version(9)));
        assert_eq!(shard_of(&key), shard);
        let key = dedup(SHARD, 3, id(5, 6));
        assert_eq!(parse_dedup(&key), Ok(id(5, 6)));
        assert_eq!(shard_of(&key), shard);
        let key = orphan(SHARD, LogPosition::new(7, 8));
        assert_eq!(parse_orphan(&key), Ok(LogPosition::new(7, 8)));
        assert_eq!(shard_of(&key), shard);
        assert_eq!(shard_of(&meta(SHARD)), shard);
        assert_eq!(shard_of(&store(StoreKey::Format)), Ok(None));
    }

    #[test]
    fn the_bytes_of_the_keys_are_pinned() {
        assert_eq!(
            object(SHARD, 3, b"k"),
            [0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3, b'k']
        );
        assert_eq!(
            record(SHARD, 3, Version(4))[8..],
            [0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4]
        );
        assert_eq!(
            orphan(SHARD, LogPosition::new(1, 2))[8..],
            [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]
        );
        assert_eq!(
            dedup(SHARD, 3, id(1, 2))[12..],
            [
                0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2
            ]
        );
        assert_eq!(
            store(StoreKey::Probe),
            [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2]
        );
    }

    #[test]
    fn keys_of_another_shape_are_refused() {
        assert_eq!(shard_of(&[1; 7]), Err(UnknownKey));
        assert_eq!(parse_object(&[1; 11]), Err(UnknownKey));
        for length in (0..40).filter(|length| *length != 20) {
            assert_eq!(parse_record(&vec![1; length]), Err(UnknownKey));
        }
        for length in (0..40).filter(|length| *length != 36) {
            assert_eq!(parse_dedup(&vec![1; length]), Err(UnknownKey));
        }
        for length in (0..40).filter(|length| *length != 24) {
            assert_eq!(parse_orphan(&vec![1; length]), Err(UnknownKey));
        }
    }

    #[test]
    fn a_range_holds_its_own_keys_and_no_others() {
        let range = of_generation(SHARD, u32::MAX);
        let inside = |key: &[u8]| *range.from <= *key && *key < *range.to;
        assert!(inside(&object(SHARD, u32::MAX, &[0xff; 40])));
        assert!(inside(&record(SHARD, u32::MAX, Version(u64::MAX))));
        assert!(!inside(&object(SHARD, u32::MAX - 1, &[0xff; 40])));
        assert!(!inside(&object(ShardId(SHARD.0 + 1), 0, b"")));
        assert_eq!(of_shard(ShardId(0xff)).to, [0, 0, 0, 0, 0, 0, 1]);
        assert!(after(b"k") > b"k".to_vec() && after(b"k") < b"k\x01".to_vec());
    }

    #[test]
    fn keys_sort_like_the_values_that_they_encode() {
        let versions = [0, 1, 255, 256, u64::MAX].map(|v| record(SHARD, 1, Version(v)));
        assert!(versions.is_sorted());
        let positions = [(0, 9), (1, 0), (1, 256), (256, 1)]
            .map(|(e, v)| orphan(SHARD, LogPosition::new(e, v)));
        assert!(positions.is_sorted());
        let ids = [id(1, 300), id(2, 1), id(2, 2), id(1 << 100, 0)].map(|id| dedup(SHARD, 1, id));
        assert!(ids.is_sorted());
    }
}
