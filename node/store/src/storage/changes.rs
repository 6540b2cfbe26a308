//! The ordered changes of one round (group commit), and their encoding. From format 13 on these bytes are the payload
//! of a journal frame. The in-memory tables (`deferred`) refer to them in every format.
//!
//! ```text
//! round   1 | changes
//! change  kind (high 4 bits), family (low 4 bits) | shard (8) | length of the body (4) | body
//!
//! kind             body
//! 1 set            length of the key (4) | key | value
//! 2 delete         key
//! 3 delete range   first key (bytes) | end (bytes)
//! 4 plain put      generation | version | offset of the key in the record | length of the key | record (bytes)
//! 5 append         generation | version | record (bytes)
//! 6 remove         generation | version       removes the last record
//! 7 trim           generation | version       removes the records up to this version
//! 8 drop log       generation
//! 9 drop logs                                 of all generations
//! 10 patch         length of the key (4) | key | patch      of an object, from format 18 on (`patch`)
//! ```
//!
//! Fixed-size numbers are big-endian, and the others are varints, like the length before `bytes`. Kinds 4 to 9 belong to
//! the `log` family, kind 10 to `objects`, and kinds 1 to 3 to any but the log. A plain put also sets the object that follows from its record, so
//! every later version must still parse that record as a plain put.
//!
//! Before format 13 a payload is a RocksDB `WriteBatch`, which begins with eight zeros.

use super::keys::{self, Family, Key, KeyRange};
use bytes::Bytes;
use understudy_proto::{ShardId, Version};
use understudy_protocol::codec::{Put, SliceReader};
use understudy_protocol::record::{PlainPut, PutView};
use understudy_protocol::store::Generation;

const FORMAT: u8 = 1;
const HEAD_BYTES: usize = 13;
/// The usual bytes of a change besides its record, or its key and value.
pub(super) const OVERHEAD: usize = HEAD_BYTES + 11;
/// A value shares the memory of a round that is at most this many times as large.
const SHARED_FRACTION: usize = 32;

const SET: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;
const PLAIN_PUT: u8 = 4;
const APPEND: u8 = 5;
const REMOVE: u8 = 6;
const TRIM: u8 = 7;
const DROP_LOG: u8 = 8;
const DROP_LOGS: u8 = 9;
const PATCH: u8 = 10;

fn belongs_to(kind: u8, family: Family) -> bool {
    match kind {
        PLAIN_PUT..=DROP_LOGS => family == Family::Log,
        PATCH => family == Family::Objects,
        _ => family != Family::Log,
    }
}

/// A round that is being encoded.
#[derive(Debug)]
pub(super) struct Changes(Vec<u8>);

impl Default for Changes {
    fn default() -> Changes {
        Changes::with_capacity(0)
    }
}

impl Changes {
    pub fn with_capacity(bytes: usize) -> Changes {
        let mut out = Vec::with_capacity(1 + bytes);
        out.push(FORMAT);
        Changes(out)
    }

    pub fn put(&mut self, family: Family, key: &[u8], value: Bytes) {
        self.put_with(family, key, |out| out.extend_from_slice(&value));
    }

    /// Sets the key to the bytes that `value` appends.
    pub fn put_with(&mut self, family: Family, key: &[u8], value: impl FnOnce(&mut Vec<u8>)) {
        self.add(SET, family, keys::owner(key), |out| {
            out.extend_from_slice(&(key.len() as u32).to_be_bytes());
            out.extend_from_slice(key);
            value(out);
        });
    }

    pub fn patch(&mut self, key: &[u8], patch: &[u8]) {
        self.add(PATCH, Family::Objects, keys::owner(key), |out| {
            out.extend_from_slice(&(key.len() as u32).to_be_bytes());
            out.extend_from_slice(key);
            out.extend_from_slice(patch);
        });
    }

    /// Adds a change of another round.
    pub fn copy(&mut self, entry: &Entry<'_>) {
        self.add(entry.kind, entry.family, entry.shard, |out| {
            out.extend_from_slice(entry.body);
        });
    }

    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.add(DELETE, family, keys::owner(key), |out| {
            out.extend_from_slice(key);
        });
    }

    /// `None` deletes the key.
    pub fn set(&mut self, family: Family, key: &[u8], value: Option<Bytes>) {
        match value {
            Some(value) => self.put(family, key, value),
            None => self.delete(family, key),
        }
    }

    /// The range must lie within one shard.
    pub fn delete_range(&mut self, family: Family, range: KeyRange) {
        self.add(DELETE_RANGE, family, keys::owner(&range.from), |out| {
            out.put_bytes_field(&range.from);
            out.put_bytes_field(&range.to);
        });
    }

    /// Appends the record, and sets its object.
    pub fn apply_put(&mut self, shard: ShardId, generation: Generation, put: &PlainPut) {
        let (key, version) = (put.key_range(), put.position().version);
        self.add(PLAIN_PUT, Family::Log, shard, |out| {
            out.put_varint(generation.into());
            out.put_varint(version.0);
            out.put_varint(key.start as u64);
            out.put_varint(key.len() as u64);
            out.put_bytes_field(&put.record().bytes);
        });
    }

    pub fn change_log(&mut self, shard: ShardId, generation: Generation, change: LogChange<'_>) {
        let (kind, version, record) = match change {
            LogChange::Append(version, record) => (APPEND, Some(version), Some(record)),
            LogChange::Remove(version) => (REMOVE, Some(version), None),
            LogChange::Trim(version) => (TRIM, Some(version), None),
            LogChange::Drop => (DROP_LOG, None, None),
        };
        self.add(kind, Family::Log, shard, |out| {
            out.put_varint(generation.into());
            if let Some(version) = version {
                out.put_varint(version.0);
            }
            if let Some(record) = record {
                out.put_bytes_field(record);
            }
        });
    }

    pub fn drop_logs(&mut self, shard: ShardId) {
        self.add(DROP_LOGS, Family::Log, shard, |_| {});
    }

    #[inline]
    fn add(&mut self, kind: u8, family: Family, shard: ShardId, body: impl FnOnce(&mut Vec<u8>)) {
        assert!(belongs_to(kind, family));
        let mut head = [0; HEAD_BYTES];
        head[0] = kind << 4 | family as u8;
        head[1..9].copy_from_slice(&shard.0.to_be_bytes());
        self.0.extend_from_slice(&head);
        let start = self.0.len();
        body(&mut self.0);
        let length = u32::try_from(self.0.len() - start).expect("a change is far below 4 GiB");
        self.0[start - 4..start].copy_from_slice(&length.to_be_bytes());
    }

    /// Returns the size of the changes so far.
    pub fn encoded_bytes(&self) -> usize {
        self.0.len() - 1
    }

    pub fn finish(mut self) -> Encoded {
        if self.0.capacity() - self.0.len() > self.0.len() / 4 {
            self.0.shrink_to_fit();
        }
        Encoded {
            capacity: self.0.capacity(),
            bytes: self.0.into(),
        }
    }
}

/// The changes of a round. They are known to be well-formed.
#[derive(Debug)]
pub(super) struct Encoded {
    bytes: Bytes,
    capacity: usize,
}

impl Encoded {
    /// Whether a journal frame's payload claims to be in this encoding.
    pub fn is_format_of(payload: &[u8]) -> bool {
        payload.first() == Some(&FORMAT)
    }

    /// Returns `None` if any change is malformed.
    pub fn parse(payload: Vec<u8>) -> Option<Encoded> {
        let mut at = Encoded::is_format_of(&payload).then_some(1)?;
        while at < payload.len() {
            let entry = Entry::read(&payload, at)?;
            let is_own = |key| keys::shard_of(key).is_ok() && keys::owner(key) == entry.shard;
            let is_valid = match entry.try_change()? {
                Change::Key(key, _) | Change::Patch(key, _) => is_own(key),
                Change::Range(from, to) => is_own(from) && from <= to,
                Change::Put(put) => PutView::parse(put.record).is_some_and(|it| it.key == put.key),
                Change::Log(..) | Change::DropLogs => true,
            };
            let is_log = entry.family == Family::Log;
            let fits = belongs_to(entry.kind, entry.family);
            if !is_valid || !fits || is_log && entry.shard == keys::NO_SHARD {
                return None;
            }
            at = entry.end();
        }
        Some(Encoded {
            capacity: payload.capacity(),
            bytes: payload.into(),
        })
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns a part of the bytes for a reader. Copies it if it would keep a much larger round alive.
    #[inline]
    pub fn extract(&self, part: &[u8]) -> Bytes {
        match part.len() >= self.capacity / SHARED_FRACTION {
            true => self.bytes.slice_ref(part),
            false => Bytes::copy_from_slice(part),
        }
    }

    pub fn memory(&self) -> usize {
        self.capacity
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.len() == 1
    }

    #[inline]
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let (bytes, mut at) = (&self.bytes[..], 1);
        std::iter::from_fn(move || Entry::read(bytes, at).inspect(|entry| at = entry.end()))
    }

    /// Returns the entry with this [`Entry::offset`].
    #[inline]
    pub fn entry(&self, offset: usize) -> Entry<'_> {
        Entry::read(&self.bytes, offset).expect("an entry starts here")
    }
}

/// One change whose body is not parsed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<'a> {
    pub offset: usize,
    pub family: Family,
    pub shard: ShardId,
    kind: u8,
    body: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change<'a> {
    /// Sets a key, or deletes it if the value is `None`.
    Key(&'a [u8], Option<&'a [u8]>),
    /// Patches the object with this key.
    Patch(&'a [u8], &'a [u8]),
    /// Deletes a half-open range of keys.
    Range(&'a [u8], &'a [u8]),
    Put(PutChange<'a>),
    Log(Generation, LogChange<'a>),
    DropLogs,
}

/// A plain put: a record, and the object that follows from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PutChange<'a> {
    pub generation: Generation,
    pub version: Version,
    pub key: &'a [u8],
    pub record: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LogChange<'a> {
    /// The version must be above that of the log's last record.
    Append(Version, &'a [u8]),
    /// The version must be that of the log's last record.
    Remove(Version),
    /// If no record remains, the log may continue at any version.
    Trim(Version),
    Drop,
}

impl<'a> Entry<'a> {
    #[inline]
    fn read(round: &'a [u8], offset: usize) -> Option<Entry<'a>> {
        let mut reader = SliceReader::new(round.get(offset..)?);
        let [tag] = reader.array()?;
        let shard = ShardId(reader.u64()?);
        let length = u32::from_be_bytes(reader.array()?);
        Some(Entry {
            offset,
            family: *Family::ALL.get(usize::from(tag & 0xf))?,
            shard,
            kind: tag >> 4,
            body: reader.take(length as usize)?,
        })
    }

    #[inline]
    fn end(&self) -> usize {
        self.offset + HEAD_BYTES + self.body.len()
    }

    /// Whether the change also sets an object, besides changing its own family.
    #[inline]
    pub fn is_plain_put(&self) -> bool {
        self.kind == PLAIN_PUT
    }

    /// Returns the key and the patch, if the change is one.
    #[inline]
    pub fn patch(&self) -> Option<(&'a [u8], &'a [u8])> {
        (self.kind == PATCH).then(|| self.key_and_rest())?
    }

    #[inline]
    fn key_and_rest(&self) -> Option<(&'a [u8], &'a [u8])> {
        let (length, rest) = self.body.split_first_chunk()?;
        rest.split_at_checked(u32::from_be_bytes(*length) as usize)
    }

    /// Estimates by how much the change alters the number of keys in its family.
    #[inline]
    pub fn key_delta(&self) -> i64 {
        match self.kind {
            SET | PLAIN_PUT | APPEND => 1,
            DELETE | REMOVE => -1,
            _ => 0,
        }
    }

    /// Returns the range of keys that the change deletes where each record has its own key.
    pub fn deleted_range(&self) -> Option<KeyRange> {
        let shard = self.shard;
        match self.change() {
            Change::Range(from, to) => Some(KeyRange {
                from: from.to_vec(),
                to: to.to_vec(),
            }),
            Change::Log(generation, LogChange::Trim(upto)) => Some(KeyRange {
                to: keys::after(&keys::record(shard, generation, upto)),
                ..keys::of_generation(shard, generation)
            }),
            Change::Log(generation, LogChange::Drop) => {
                Some(keys::of_generation(shard, generation))
            }
            Change::DropLogs => Some(keys::of_shard(shard)),
            Change::Key(..) | Change::Patch(..) | Change::Put(_) | Change::Log(..) => None,
        }
    }

    #[inline]
    pub fn change(&self) -> Change<'a> {
        self.try_change().expect("the round is well-formed")
    }

    #[inline]
    fn try_change(&self) -> Option<Change<'a>> {
        let mut reader = SliceReader::new(self.body);
        match self.kind {
            SET => {
                return self
                    .key_and_rest()
                    .map(|(key, it)| Change::Key(key, Some(it)));
            }
            PATCH => return self.key_and_rest().map(|(key, it)| Change::Patch(key, it)),
            DELETE => return Some(Change::Key(self.body, None)),
            DELETE_RANGE => {
                return Some(Change::Range(reader.bytes_field()?, reader.bytes_field()?));
            }
            DROP_LOGS => return Some(Change::DropLogs),
            _ => {}
        }
        let generation = Generation::try_from(reader.varint()?).ok()?;
        if self.kind == DROP_LOG {
            return Some(Change::Log(generation, LogChange::Drop));
        }
        let version = Version(reader.varint()?);
        let change = match self.kind {
            PLAIN_PUT => {
                let mut number = || usize::try_from(reader.varint()?).ok();
                let (offset, length) = (number()?, number()?);
                let record = reader.bytes_field()?;
                return Some(Change::Put(PutChange {
                    generation,
                    version,
                    key: record.get(offset..)?.get(..length)?,
                    record,
                }));
            }
            APPEND => LogChange::Append(version, reader.bytes_field()?),
            REMOVE => LogChange::Remove(version),
            TRIM => LogChange::Trim(version),
            _ => return None,
        };
        Some(Change::Log(generation, change))
    }
}

impl PutChange<'_> {
    /// Returns the stored key of the object.
    #[inline]
    pub fn object_key(&self, shard: ShardId) -> Key {
        keys::inline_object(shard, self.generation, self.key)
    }
}

/// Parses the record of a [`PutChange`].
#[inline]
pub(super) fn view_of(record: &[u8]) -> PutView<'_> {
    PutView::parse(record).expect("the record is a plain put")
}

#[cfg(test)]
mod tests;
