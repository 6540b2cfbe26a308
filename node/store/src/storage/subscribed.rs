//! What subscribers of a distribution lack, read at one moment: the objects that changed after a log position, or the whole state.
//!
//! All that is read stands in one snapshot, so that it is the state at one committed position, also while others write.

use super::keys::{self, Family};
use super::open::Database;
use super::reader::{Frozen, STATE, corrupt, read_object};
use super::saved::read_record;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::large_file::{APART_PREFIX, is_apart};
use understudy_proto::limits::SUBSCRIBER_RECORDS_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId, ShardId, SubscriberId};
use understudy_protocol::codec::Malformed;
use understudy_protocol::consent::{
    ConsentEvent, OPEN_PREFIX, OpenUpdate, Subscriber, open_key, parse_open_key, subscriber_key,
};
use understudy_protocol::object::Object;
use understudy_protocol::record::Record;
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::shard::branch;
use understudy_protocol::store::{Meta, StoreError};

/// Log that is read at once.
const LOG_BYTES: usize = 1024 * 1024;
/// Log that is read for one subscriber; beyond it the whole state costs less. Parts of large files are in the log, too.
const LOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Keys that changed, together; with more of them the whole state costs less.
const KEYS_BYTES_MAX: usize = 8 * 1024 * 1024;

/// What a subscriber has: the state at a position, in a scope.
#[derive(Clone, Debug)]
pub struct Has {
    pub at: LogPosition,
    pub scope: Scope,
}

/// An object that changed.
#[derive(Clone, PartialEq, Debug)]
pub struct Change {
    pub key: Bytes,
    /// The first and the last record that changed it since then.
    pub first: LogPosition,
    pub last: LogPosition,
    /// As it is now; `None`: it is gone.
    pub object: Option<Object>,
}

/// A record that has to do with consent.
pub type Consent = (LogPosition, ConsentEvent);

/// An open update, and the record that opened it. `None`: the caller has it.
pub type Open = (RequestId, LogPosition, Option<OpenUpdate>);

/// What changed after a position.
#[derive(Clone, PartialEq, Debug)]
pub struct Changed {
    /// Of which position the state is now.
    pub upto: LogPosition,
    /// The branch that it is on.
    pub epoch_starts: Vec<LogPosition>,
    /// With what became of updates that need consent, in the log's order. `None`: the log no longer tells, or it is too much for one
    /// answer.
    pub changes: Option<(Vec<Change>, Vec<Consent>)>,
}

/// What waits for consent in the state at a position.
#[derive(Clone, PartialEq, Debug)]
pub struct OpenUpdates {
    pub upto: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
    pub updates: Vec<Open>,
}

/// A piece of what brings a subscriber up to date.
#[derive(Debug)]
pub enum CatchUp {
    /// The first piece. `whole`: what is not named is gone. `cut_off`: the subscriber's state is not on this branch.
    Begins {
        through: LogPosition,
        whole: bool,
        cut_off: bool,
    },
    /// The copy here has less than the subscriber: there is nothing to tell yet.
    Behind,
    Objects(Vec<(Bytes, Object)>),
    Deleted(Vec<Bytes>),
    /// What it has as it is.
    Unchanged(Vec<Bytes>),
    /// Without it the pieces are no state. Names what waits for consent there, and the record that opened it.
    End(Vec<(RequestId, LogPosition)>),
}

/// By key: the first and the last record that changed it.
type Keys = BTreeMap<Bytes, (LogPosition, LogPosition)>;

impl Database {
    /// What changed after a position, for everybody who has the state there.
    pub fn changed_after(
        &self,
        shard: ShardId,
        after: LogPosition,
        bytes_max: usize,
    ) -> Result<Changed, StoreError> {
        let frozen = self.frozen(shard, STATE);
        let state = Committed::of(&frozen)?;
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

    /// Gives a subscriber, piece by piece, what it lacks in its scope. `take` says false when nobody wants more.
    pub fn catch_up(
        &self,
        shard: ShardId,
        scope: &Scope,
        has: Option<&Has>,
        bytes_max: usize,
        take: &mut dyn FnMut(CatchUp) -> bool,
    ) -> Result<(), StoreError> {
        let frozen = self.frozen(shard, STATE);
        let state = Committed::of(&frozen)?;
        if has.is_some_and(|has| has.at > state.at) {
            take(CatchUp::Behind);
            return Ok(());
        }
        let changed = match has.filter(|has| has.scope == *scope) {
            Some(has) => {
                let wanted = |key: &[u8]| scope.holds(key);
                state.keys_after(has.at, LOG_BYTES_MAX, wanted, None)?
            }
            None => None,
        };
        let on_branch = |has: &&Has| state.holds(has.at);
        let begins = CatchUp::Begins {
            through: state.at,
            whole: changed.is_none(),
            cut_off: has.is_some_and(|has| !state.holds(has.at)),
        };
        if !take(begins) {
            return Ok(());
        }
        let open = state.open(|update, object| Ok((update, object.last.pair)))?;
        let pieces = Pieces::new(bytes_max, take);
        let pieces = match changed {
            Some(keys) => state.changes(keys, pieces)?,
            None => state.whole(scope, has.filter(on_branch), pieces)?,
        };
        if let Some(pieces) = pieces {
            pieces.finish(open);
        }
        Ok(())
    }

    /// What waits for consent now. `known`: the records that opened what the caller has.
    pub fn open_updates(
        &self,
        shard: ShardId,
        known: &[LogPosition],
    ) -> Result<OpenUpdates, StoreError> {
        let frozen = self.frozen(shard, STATE);
        let state = Committed::of(&frozen)?;
        let updates = state.open(|update, object| {
            let opened = object.last.pair;
            if known.contains(&opened) {
                return Ok((update, opened, None));
            }
            let (_, kept) = OpenUpdate::of_object(&open_key(update), &object)?;
            Ok((update, opened, Some(kept)))
        });
        Ok(OpenUpdates {
            upto: state.at,
            updates: updates?,
            epoch_starts: state.meta.live.epoch_starts,
        })
    }

    /// Those of the subscribers that the log has: they take part in consent.
    pub fn subscribers(
        &self,
        shard: ShardId,
        ids: &[SubscriberId],
    ) -> Result<Vec<(SubscriberId, Subscriber)>, StoreError> {
        let frozen = self.frozen(shard, STATE);
        let state = Committed::of(&frozen)?;
        let mut known = Vec::new();
        for key in ids.iter().map(|id| subscriber_key(*id)) {
            if let Some(object) = state.object(&key)? {
                let subscriber = Subscriber::of_object(&key, &object);
                known.push(subscriber.map_err(|error| corrupt(Family::Objects, &key, error))?);
            }
        }
        Ok(known)
    }
}

/// The committed state of a copy at one moment.
struct Committed<'a> {
    frozen: &'a Frozen<'a>,
    meta: Meta,
    at: LogPosition,
}

impl<'a> Committed<'a> {
    fn of(frozen: &'a Frozen<'a>) -> Result<Committed<'a>, StoreError> {
        let meta = frozen.meta()?;
        let at = match meta.live.applied {
            Some(applied) => applied,
            None => frozen.end(&meta)?,
        };
        Ok(Committed { frozen, meta, at })
    }

    fn holds(&self, position: LogPosition) -> bool {
        branch::holds(&self.meta.live.epoch_starts, self.at, position)
    }

    /// The keys of clients that changed after a position. `None`: the log does not tell, or they are too many.
    fn keys_after(
        &self,
        after: LogPosition,
        log_bytes_max: usize,
        wanted: impl Fn(&[u8]) -> bool,
        mut consent: Option<&mut Vec<Consent>>,
    ) -> Result<Option<Keys>, StoreError> {
        let (base, end) = (self.meta.live.base.version, self.at.version);
        let told = self.holds(after) && after.version >= base;
        if !told || end.0 - after.version.0 > SUBSCRIBER_RECORDS_MAX {
            return Ok(None);
        }
        let (shard, generation) = (self.frozen.shard(), self.meta.live.generation);
        let range = keys::KeyRange {
            from: keys::record(shard, generation, after.version.next()).to_vec(),
            to: keys::record(shard, generation, end.next()).to_vec(),
        };
        let (mut found, mut bytes, mut read_bytes, mut wrong) = (Keys::new(), 0, 0, None);
        let read = |key: &[u8], value: &[u8]| read_record(shard, key, value);
        self.frozen
            .pages(Family::Log, &range, LOG_BYTES, read, |records| {
                for encoded in records {
                    read_bytes += encoded.bytes.len();
                    let record = match Record::decode(&encoded.bytes) {
                        Ok((record, _)) => record,
                        Err(malformed) => {
                            wrong = Some(corrupt(Family::Log, b"", malformed));
                            return false;
                        }
                    };
                    if let Some(consent) = consent.as_deref_mut() {
                        match ConsentEvent::of(&record) {
                            Ok(event) => consent.extend(event.map(|event| (encoded.pair, event))),
                            Err(malformed) => {
                                wrong = Some(corrupt(Family::Log, b"", malformed));
                                return false;
                            }
                        }
                    }
                    for change in record.changes().iter().filter(|change| change.is_write()) {
                        if is_for_subscribers(&change.key) && wanted(&change.key) {
                            bytes += change.key.len();
                            let both = (encoded.pair, encoded.pair);
                            found.entry(change.key.clone()).or_insert(both).1 = encoded.pair;
                        }
                    }
                }
                bytes <= KEYS_BYTES_MAX && read_bytes <= log_bytes_max
            })?;
        let told = bytes <= KEYS_BYTES_MAX && read_bytes <= log_bytes_max;
        match wrong {
            Some(error) => Err(error),
            None => Ok(told.then_some(found)),
        }
    }

    fn object(&self, key: &[u8]) -> Result<Option<Object>, StoreError> {
        let at = keys::object(self.frozen.shard(), self.meta.live.generation, key);
        let found = self.frozen.get(Family::Objects, &at)?;
        let decoded = found.map(Object::decode).transpose();
        decoded.map_err(|malformed: Malformed| corrupt(Family::Objects, &at, malformed))
    }

    /// `None`: they have more bytes.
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

    /// `None`: nobody wants more.
    fn changes<'b>(
        &self,
        keys: Keys,
        mut pieces: Pieces<'b>,
    ) -> Result<Option<Pieces<'b>>, StoreError> {
        for key in keys.into_keys() {
            let goes_on = match self.object(&key)? {
                Some(object) => pieces.object(key, object),
                None => pieces.deleted(key),
            };
            if !goes_on {
                return Ok(None);
            }
        }
        Ok(Some(pieces))
    }

    /// What waits for consent, as it is read.
    fn open<T>(
        &self,
        read: impl Fn(RequestId, Object) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, StoreError> {
        let first = keys::object(self.frozen.shard(), self.meta.live.generation, OPEN_PREFIX);
        let (range, mut open, mut wrong) = (keys::starting_with(&first), Vec::new(), None);
        self.frozen
            .pages(Family::Objects, &range, LOG_BYTES, read_object, |objects| {
                for (key, object) in objects {
                    let update = parse_open_key(&key).ok_or(Malformed("key of an open update"));
                    match update.and_then(|update| read(update, object)) {
                        Ok(update) => open.push(update),
                        Err(malformed) => wrong = Some(corrupt(Family::Objects, &key, malformed)),
                    }
                }
                wrong.is_none()
            })?;
        match wrong {
            Some(error) => Err(error),
            None => Ok(open),
        }
    }

    /// All objects of a scope; of those that the subscriber has only the names. `None`: nobody wants more.
    fn whole<'b>(
        &self,
        scope: &Scope,
        has: Option<&Has>,
        mut pieces: Pieces<'b>,
    ) -> Result<Option<Pieces<'b>>, StoreError> {
        let bytes_max = pieces.bytes_max;
        let known = |key: &[u8], object: &Object| {
            has.is_some_and(|has| object.last.pair <= has.at && has.scope.holds(key))
        };
        let ranges = scope.apart().into_iter();
        for range in ranges.flat_map(|prefix| self.ranges(&prefix)) {
            let more =
                self.frozen
                    .pages(Family::Objects, &range, bytes_max, read_object, |objects| {
                        let objects = objects.into_iter();
                        let mut theirs = objects.filter(|(key, _)| is_for_subscribers(key));
                        theirs.all(|(key, object)| match known(&key, &object) {
                            true => pieces.unchanged(key),
                            false => pieces.object(key, object),
                        })
                    })?;
            if !more {
                return Ok(None);
            }
        }
        Ok(Some(pieces))
    }

    /// The objects whose keys begin so, without the parts of large files, which may be far more than all others.
    fn ranges(&self, prefix: &[u8]) -> Vec<keys::KeyRange> {
        let (shard, generation) = (self.frozen.shard(), self.meta.live.generation);
        let beginning =
            |prefix: &[u8]| keys::starting_with(&keys::object(shard, generation, prefix));
        let all = beginning(prefix);
        if !APART_PREFIX.as_bytes().starts_with(prefix) {
            return vec![all];
        }
        let apart = beginning(APART_PREFIX.as_bytes());
        let (before, behind) = ((all.from, apart.from), (apart.to, all.to));
        let ranges = [before, behind].into_iter();
        ranges
            .map(|(from, to)| keys::KeyRange { from, to })
            .collect()
    }
}

/// Others are what the protocol keeps among the objects, and parts of large files.
fn is_for_subscribers(key: &[u8]) -> bool {
    !is_reserved(key) && !is_apart(key)
}

/// Gathers what is told into pieces of about so many bytes. Each call says whether more is wanted.
struct Pieces<'a> {
    bytes_max: usize,
    bytes: usize,
    objects: Vec<(Bytes, Object)>,
    deleted: Vec<Bytes>,
    unchanged: Vec<Bytes>,
    take: &'a mut dyn FnMut(CatchUp) -> bool,
}

impl<'a> Pieces<'a> {
    fn new(bytes_max: usize, take: &'a mut dyn FnMut(CatchUp) -> bool) -> Pieces<'a> {
        Pieces {
            bytes_max,
            bytes: 0,
            objects: Vec::new(),
            deleted: Vec::new(),
            unchanged: Vec::new(),
            take,
        }
    }

    fn object(&mut self, key: Bytes, object: Object) -> bool {
        let goes_on = self.room_for(key.len() + size(&object));
        self.objects.push((key, object));
        goes_on
    }

    fn deleted(&mut self, key: Bytes) -> bool {
        let goes_on = self.room_for(key.len() + 4);
        self.deleted.push(key);
        goes_on
    }

    fn unchanged(&mut self, key: Bytes) -> bool {
        let goes_on = self.room_for(key.len() + 4);
        self.unchanged.push(key);
        goes_on
    }

    fn room_for(&mut self, bytes: usize) -> bool {
        let full = self.bytes > 0 && self.bytes + bytes > self.bytes_max;
        let goes_on = !full || self.end();
        self.bytes += bytes;
        goes_on
    }

    fn finish(mut self, open: Vec<(RequestId, LogPosition)>) {
        let _ = self.end() && (self.take)(CatchUp::End(open));
    }

    fn end(&mut self) -> bool {
        self.bytes = 0;
        let (objects, deleted) = (
            std::mem::take(&mut self.objects),
            std::mem::take(&mut self.deleted),
        );
        let unchanged = std::mem::take(&mut self.unchanged);
        (objects.is_empty() || (self.take)(CatchUp::Objects(objects)))
            && (deleted.is_empty() || (self.take)(CatchUp::Deleted(deleted)))
            && (unchanged.is_empty() || (self.take)(CatchUp::Unchanged(unchanged)))
    }
}

fn size(object: &Object) -> usize {
    let components = object.components.iter();
    32 + components
        .map(|c| c.name.len() + c.value.size() + 24)
        .sum::<usize>()
}
