//! Reads the data that subscribers of a distribution lack: the objects that changed after a log position, or the full
//! state.
//!
//! Each read uses one snapshot, so it returns the state at one committed position while writes continue. A subscriber's
//! *scope* is the set of keys that it mirrors. An *open update* is a write that waits for the subscribers' consent. A
//! position is on this replica's *branch* if it belongs to this log's history, and not to records that a failover
//! removed.

use super::decode::{corrupt, read_object};
use super::keys::{self, Family};
use super::view::ReadView;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::large_file::{APART_PREFIX, is_apart};
use understudy_proto::limits::SUBSCRIBER_RECORDS_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId, SubscriberId};
use understudy_protocol::codec::Malformed;
use understudy_protocol::consent::{
    ConsentEvent, OPEN_PREFIX, OpenUpdate, Subscriber, open_key, parse_open_key, subscriber_key,
};
use understudy_protocol::object::Object;
use understudy_protocol::record::Record;
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::shard::branch;
use understudy_protocol::store::{Meta, StoreError};

/// The page size for reading the log.
const LOG_BYTES: usize = 1024 * 1024;
/// The maximum bytes of log that are read for one subscriber. Beyond it the full state is cheaper. The log also
/// contains the parts of large files.
const LOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum total size of the changed keys. Beyond it the full state is cheaper.
const KEYS_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The state that a subscriber already has: a scope at a log position.
#[derive(Clone, Debug)]
pub struct HeldState {
    pub at: LogPosition,
    pub scope: Scope,
}

/// An object that changed.
#[derive(Clone, PartialEq, Debug)]
pub struct Change {
    pub key: Bytes,
    /// The first and the last record that changed the object after the requested position.
    pub first: LogPosition,
    pub last: LogPosition,
    /// The current object, or `None` if it was deleted.
    pub object: Option<Object>,
}

/// A consent event, with the position of its record.
pub type Consent = (LogPosition, ConsentEvent);

/// An update that waits for consent.
#[derive(Clone, PartialEq, Debug)]
pub struct OpenEntry {
    pub update: RequestId,
    /// The record that opened the update.
    pub opened: LogPosition,
    /// `None` if the caller already has the contents.
    pub contents: Option<OpenUpdate>,
}

/// The changes after a log position.
#[derive(Clone, PartialEq, Debug)]
pub struct Changed {
    /// The position of the current state.
    pub upto: LogPosition,
    /// Identifies the log branch of that state.
    pub epoch_starts: Vec<LogPosition>,
    /// The changed objects, and the consent events in log order. `None` if the log no longer covers them, or they
    /// exceed one response.
    pub changes: Option<(Vec<Change>, Vec<Consent>)>,
}

/// The open updates in the state at a log position.
#[derive(Clone, PartialEq, Debug)]
pub struct OpenUpdates {
    pub upto: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
    pub updates: Vec<OpenEntry>,
}

/// One part of a subscriber's catch-up.
#[derive(Debug)]
pub enum CatchUp {
    /// The first part. `is_full`: this is the full state, and objects that are not listed were deleted. `cut_off`: the
    /// subscriber's state is not on this log branch.
    Begins {
        through: LogPosition,
        is_full: bool,
        cut_off: bool,
    },
    /// This replica is behind the subscriber, and has nothing to send yet.
    Behind,
    Objects(Vec<(Bytes, Object)>),
    Deleted(Vec<Bytes>),
    /// The keys of objects that the subscriber already has in their current state.
    Unchanged(Vec<Bytes>),
    /// The last part, without which the state is incomplete. Lists the open updates, each with the record that opened
    /// it.
    End(Vec<(RequestId, LogPosition)>),
}

/// The first and the last record that changed each key.
type Keys = BTreeMap<Bytes, (LogPosition, LogPosition)>;

/// See [`super::Database::changed_after`].
pub(super) fn changed_after(
    view: &ReadView<'_>,
    after: LogPosition,
    bytes_max: usize,
) -> Result<Changed, StoreError> {
    let state = Committed::new(view)?;
    let mut consent = Vec::new();
    let changes = match state.keys_after(after, usize::MAX, |_| true, Some(&mut consent))? {
        Some(keys) => state.changes_of(keys, bytes_max)?,
        None => None,
    };
    let changes = changes.map(|changes| (changes, consent));
    Ok(Changed {
        upto: state.at,
        epoch_starts: state.meta.live.epoch_starts,
        changes,
    })
}

/// See [`super::Database::catch_up`].
pub(super) fn catch_up(
    view: &ReadView<'_>,
    scope: &Scope,
    held: Option<&HeldState>,
    bytes_max: usize,
    sink: &mut dyn FnMut(CatchUp) -> bool,
) -> Result<(), StoreError> {
    let state = Committed::new(view)?;
    if held.is_some_and(|held| held.at > state.at) {
        sink(CatchUp::Behind);
        return Ok(());
    }
    let changed = match held.filter(|held| held.scope == *scope) {
        Some(held) => {
            let filter = |key: &[u8]| scope.holds(key);
            state.keys_after(held.at, LOG_BYTES_MAX, filter, None)?
        }
        None => None,
    };
    let on_branch = |held: &&HeldState| state.contains(held.at);
    let begins = CatchUp::Begins {
        through: state.at,
        is_full: changed.is_none(),
        cut_off: held.is_some_and(|held| !state.contains(held.at)),
    };
    if !sink(begins) {
        return Ok(());
    }
    let open = state.read_open(|update, object| Ok((update, object.last.pair)))?;
    let parts = Chunker::new(bytes_max, sink);
    let parts = match changed {
        Some(keys) => state.stream_changes(keys, parts)?,
        None => state.stream_all(scope, held.filter(on_branch), parts)?,
    };
    if let Some(parts) = parts {
        parts.finish(open);
    }
    Ok(())
}

/// See [`super::Database::open_updates`].
pub(super) fn open_updates(
    view: &ReadView<'_>,
    known: &[LogPosition],
) -> Result<OpenUpdates, StoreError> {
    let state = Committed::new(view)?;
    let updates = state.read_open(|update, object| {
        let opened = object.last.pair;
        let contents = match known.contains(&opened) {
            true => None,
            false => Some(OpenUpdate::of_object(&open_key(update), &object)?.1),
        };
        Ok(OpenEntry {
            update,
            opened,
            contents,
        })
    });
    Ok(OpenUpdates {
        upto: state.at,
        updates: updates?,
        epoch_starts: state.meta.live.epoch_starts,
    })
}

/// See [`super::Database::subscribers`].
pub(super) fn subscribers(
    view: &ReadView<'_>,
    ids: &[SubscriberId],
) -> Result<Vec<(SubscriberId, Subscriber)>, StoreError> {
    let state = Committed::new(view)?;
    let mut registered = Vec::new();
    for key in ids.iter().map(|id| subscriber_key(*id)) {
        if let Some(object) = state.object(&key)? {
            let subscriber = Subscriber::of_object(&key, &object);
            registered.push(subscriber.map_err(|error| corrupt(Family::Objects, &key, error))?);
        }
    }
    Ok(registered)
}

/// The committed state of a replica in one snapshot.
struct Committed<'a> {
    view: &'a ReadView<'a>,
    meta: Meta,
    at: LogPosition,
}

impl<'a> Committed<'a> {
    fn new(view: &'a ReadView<'a>) -> Result<Committed<'a>, StoreError> {
        let meta = view.meta()?;
        let at = match meta.live.applied {
            Some(applied) => applied,
            None => view.end(&meta)?,
        };
        Ok(Committed { view, meta, at })
    }

    /// Whether the position is on this replica's branch, at or before the commit point.
    fn contains(&self, position: LogPosition) -> bool {
        branch::contains(&self.meta.live.epoch_starts, self.at, position)
    }

    /// Returns the client keys that changed after a position. `None` if the log does not cover the position, or the
    /// changes are too many.
    fn keys_after(
        &self,
        after: LogPosition,
        log_bytes_max: usize,
        filter: impl Fn(&[u8]) -> bool,
        mut consent: Option<&mut Vec<Consent>>,
    ) -> Result<Option<Keys>, StoreError> {
        let (base, end) = (self.meta.live.base.version, self.at.version);
        let is_covered = self.contains(after) && after.version >= base;
        if !is_covered || end.0 - after.version.0 > SUBSCRIBER_RECORDS_MAX {
            return Ok(None);
        }
        let (generation, versions) = (
            self.meta.live.generation,
            after.version.next().0..end.next().0,
        );
        let (mut changed, mut bytes, mut read_bytes, mut failure) = (Keys::new(), 0, 0, None);
        self.view
            .record_pages(generation, versions, LOG_BYTES, |records| {
                for encoded in records {
                    read_bytes += encoded.bytes.len();
                    let record = match Record::decode(&encoded.bytes) {
                        Ok((record, _)) => record,
                        Err(malformed) => {
                            failure = Some(corrupt(Family::Log, b"", malformed));
                            return false;
                        }
                    };
                    if let Some(consent) = consent.as_deref_mut() {
                        match ConsentEvent::of(&record) {
                            Ok(event) => {
                                consent.extend(event.map(|event| (encoded.position, event)))
                            }
                            Err(malformed) => {
                                failure = Some(corrupt(Family::Log, b"", malformed));
                                return false;
                            }
                        }
                    }
                    for change in record.changes().iter().filter(|change| change.is_write()) {
                        if is_for_subscribers(&change.key) && filter(&change.key) {
                            bytes += change.key.len();
                            let span = (encoded.position, encoded.position);
                            changed.entry(change.key.clone()).or_insert(span).1 = encoded.position;
                        }
                    }
                }
                bytes <= KEYS_BYTES_MAX && read_bytes <= log_bytes_max
            })?;
        let fits = bytes <= KEYS_BYTES_MAX && read_bytes <= log_bytes_max;
        match failure {
            Some(error) => Err(error),
            None => Ok(fits.then_some(changed)),
        }
    }

    fn object(&self, key: &[u8]) -> Result<Option<Object>, StoreError> {
        let at = keys::object(self.view.shard(), self.meta.live.generation, key);
        let value = self.view.get(Family::Objects, &at)?;
        let decoded = value.map(Object::decode).transpose();
        decoded.map_err(|malformed: Malformed| corrupt(Family::Objects, &at, malformed))
    }

    /// Loads the changed objects. Returns `None` if they exceed `bytes_max`.
    fn changes_of(&self, keys: Keys, bytes_max: usize) -> Result<Option<Vec<Change>>, StoreError> {
        let (mut changes, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for (key, (first, last)) in keys {
            let object = self.object(&key)?;
            bytes += key.len() + object.as_ref().map_or(0, size);
            if bytes > bytes_max {
                return Ok(None);
            }
            changes.push(Change {
                key,
                first,
                last,
                object,
            });
        }
        Ok(Some(changes))
    }

    /// Streams the changed objects. Returns `None` if the consumer stopped.
    fn stream_changes<'b>(
        &self,
        keys: Keys,
        mut parts: Chunker<'b>,
    ) -> Result<Option<Chunker<'b>>, StoreError> {
        for key in keys.into_keys() {
            let more = match self.object(&key)? {
                Some(object) => parts.object(key, object),
                None => parts.deleted(key),
            };
            if !more {
                return Ok(None);
            }
        }
        Ok(Some(parts))
    }

    /// Returns the open updates, each mapped by `read`.
    fn read_open<T>(
        &self,
        read: impl Fn(RequestId, Object) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, StoreError> {
        let first = keys::object(self.view.shard(), self.meta.live.generation, OPEN_PREFIX);
        let (range, mut open, mut failure) = (keys::starting_with(&first), Vec::new(), None);
        self.view
            .pages(Family::Objects, &range, LOG_BYTES, read_object, |objects| {
                for (key, object) in objects {
                    let update = parse_open_key(&key).ok_or(Malformed("key of an open update"));
                    match update.and_then(|update| read(update, object)) {
                        Ok(update) => open.push(update),
                        Err(malformed) => failure = Some(corrupt(Family::Objects, &key, malformed)),
                    }
                }
                failure.is_none()
            })?;
        match failure {
            Some(error) => Err(error),
            None => Ok(open),
        }
    }

    /// Streams all objects of a scope, but only the keys of those that the subscriber has. Returns `None` if the
    /// consumer stopped.
    fn stream_all<'b>(
        &self,
        scope: &Scope,
        held: Option<&HeldState>,
        mut parts: Chunker<'b>,
    ) -> Result<Option<Chunker<'b>>, StoreError> {
        let bytes_max = parts.bytes_max;
        let is_held = |key: &[u8], object: &Object| {
            held.is_some_and(|held| object.last.pair <= held.at && held.scope.holds(key))
        };
        let ranges = scope.apart().into_iter();
        for range in ranges.flat_map(|prefix| self.ranges(&prefix)) {
            let more =
                self.view
                    .pages(Family::Objects, &range, bytes_max, read_object, |objects| {
                        let objects = objects.into_iter();
                        let mut visible = objects.filter(|(key, _)| is_for_subscribers(key));
                        visible.all(|(key, object)| match is_held(&key, &object) {
                            true => parts.unchanged(key),
                            false => parts.object(key, object),
                        })
                    })?;
            if !more {
                return Ok(None);
            }
        }
        Ok(Some(parts))
    }

    /// Returns the key ranges for a prefix. They exclude the parts of large files, which may be far larger than all
    /// other objects.
    fn ranges(&self, prefix: &[u8]) -> Vec<keys::KeyRange> {
        let (shard, generation) = (self.view.shard(), self.meta.live.generation);
        let beginning =
            |prefix: &[u8]| keys::starting_with(&keys::object(shard, generation, prefix));
        let all = beginning(prefix);
        if !APART_PREFIX.as_bytes().starts_with(prefix) {
            return vec![all];
        }
        let file_parts = beginning(APART_PREFIX.as_bytes());
        let (before, after) = ((all.from, file_parts.from), (file_parts.to, all.to));
        let ranges = [before, after].into_iter();
        ranges
            .map(|(from, to)| keys::KeyRange { from, to })
            .collect()
    }
}

/// Whether subscribers get the object. The protocol's internal objects and the parts of large files are excluded.
fn is_for_subscribers(key: &[u8]) -> bool {
    !is_reserved(key) && !is_apart(key)
}

/// Collects a catch-up into parts of about `bytes_max`. The methods return whether the consumer wants more.
struct Chunker<'a> {
    bytes_max: usize,
    bytes: usize,
    objects: Vec<(Bytes, Object)>,
    deleted: Vec<Bytes>,
    unchanged: Vec<Bytes>,
    sink: &'a mut dyn FnMut(CatchUp) -> bool,
}

impl<'a> Chunker<'a> {
    fn new(bytes_max: usize, sink: &'a mut dyn FnMut(CatchUp) -> bool) -> Chunker<'a> {
        Chunker {
            bytes_max,
            bytes: 0,
            objects: Vec::new(),
            deleted: Vec::new(),
            unchanged: Vec::new(),
            sink,
        }
    }

    fn object(&mut self, key: Bytes, object: Object) -> bool {
        let more = self.reserve(key.len() + size(&object));
        self.objects.push((key, object));
        more
    }

    fn deleted(&mut self, key: Bytes) -> bool {
        let more = self.reserve(key.len() + 4);
        self.deleted.push(key);
        more
    }

    fn unchanged(&mut self, key: Bytes) -> bool {
        let more = self.reserve(key.len() + 4);
        self.unchanged.push(key);
        more
    }

    fn reserve(&mut self, bytes: usize) -> bool {
        let full = self.bytes > 0 && self.bytes + bytes > self.bytes_max;
        let more = !full || self.flush();
        self.bytes += bytes;
        more
    }

    fn finish(mut self, open: Vec<(RequestId, LogPosition)>) {
        let _ = self.flush() && (self.sink)(CatchUp::End(open));
    }

    fn flush(&mut self) -> bool {
        self.bytes = 0;
        let (objects, deleted) = (
            std::mem::take(&mut self.objects),
            std::mem::take(&mut self.deleted),
        );
        let unchanged = std::mem::take(&mut self.unchanged);
        (objects.is_empty() || (self.sink)(CatchUp::Objects(objects)))
            && (deleted.is_empty() || (self.sink)(CatchUp::Deleted(deleted)))
            && (unchanged.is_empty() || (self.sink)(CatchUp::Unchanged(unchanged)))
    }
}

fn size(object: &Object) -> usize {
    let components = object.visible_components().iter();
    32 + components
        .map(|c| c.name.len() + c.value.size() + 24)
        .sum::<usize>()
}
