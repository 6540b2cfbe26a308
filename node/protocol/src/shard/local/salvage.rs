//! Saving a tail that cannot be undone record by record, before a full copy takes the place of the contents. It is given back like
//! any other.
//!
//! - Where something is damaged, the records go into the orphan log as they are, and the objects stay.
//! - Of records that cannot be read, or that the log no longer has, dedup entries and objects tell: which requests took effect, and
//!   the last values that they left. Each becomes a conflict, for nobody can tell what it found. If these cannot be read either, the
//!   contents stay, and the copy is opened again later: nothing else may have what they hold.
//! - A record that cannot be read, and of which neither tells, becomes a conflict of no request: somebody may have been told of it.
//! - Of what the log no longer has there may be millions of such records: deletions, and writes that later ones replaced, whose entries
//!   were forgotten. One conflict of no request stands for all of them. It bears the log position of the last one, and names as the
//!   record before it the one before the first.

use super::copy::LocalCopy;
use crate::dedup::DedupEntry;
use crate::object::{Component, LastWrite, Object, Value};
use crate::outcome::Outcome;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::conflict::{
    Conflict, ConflictBody, ConflictReason, id_of_unreadable, is_conflict_key, is_reserved,
};
use crate::record::{Body, EncodedRecord, Format, LogEntry, Record, RequestBody};
use crate::request::Op;
use crate::shard::effect::{Context, Effect};
use crate::store::{NO_GENERATION, Orphan, StoreChange, StoreError};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, LogPosition, RequestId, Version};

/// Bytes that are read in one step, before the disk is waited for.
const STEP_BYTES: usize = 1024 * 1024;
/// Records that cannot be read and are saved in one.
const STEP_RECORDS: usize = 1_024;

/// What is still to be saved.
#[derive(Debug)]
pub struct Salvage {
    /// Of the records after this one.
    after: LogPosition,
    next: Step,
    /// The log begins after some of them.
    trimmed: bool,
    /// First and last versions of those that cannot be read.
    unreadable: Vec<(Version, Version)>,
}

#[derive(Debug)]
enum Step {
    Records(Version),
    Entries(Option<RequestId>),
    Objects(Option<Bytes>),
    Trimmed(TrimmedScan),
    /// What cannot be read, from that version on.
    Unreadable(Version),
    Done,
}

/// A look through the orphan log for records that the log no longer has, and of which nothing tells.
#[derive(Clone, Copy, Debug)]
struct TrimmedScan {
    /// The last orphan that was looked at.
    upto: LogPosition,
    /// The next version of which nothing was found yet.
    next: Version,
    /// The first and the last one of which nothing tells.
    untold: Option<(Version, Version)>,
}

impl Salvage {
    /// `after`: the last record that need not be saved. `base`: the log has those after this one.
    pub fn new(after: LogPosition, base: LogPosition) -> Salvage {
        Salvage {
            after,
            next: Step::Records(after.max(base).version.next()),
            trimmed: base > after,
            unreadable: Vec::new(),
        }
    }

    fn is_unreadable(&mut self, first: Version, last: Version) {
        match self.unreadable.last_mut() {
            Some((_, end)) if end.next() == first => *end = last,
            _ => self.unreadable.push((first, last)),
        }
    }

    /// The next versions that cannot be read, from one on.
    fn unreadable_from(&self, from: Version) -> impl Iterator<Item = Version> {
        let ranges = self.unreadable.iter();
        ranges.flat_map(move |(first, last)| (from.max(*first).0..=last.0).map(Version))
    }
}

impl LocalCopy {
    /// Saves a little more. True: that was all.
    pub fn salvage(
        &mut self,
        context: &Context<'_>,
        salvage: &mut Salvage,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        salvage.next = match &salvage.next {
            Step::Records(next) => self.save_records(context, *next, salvage, out)?,
            Step::Entries(last) => self.save_entries(context, salvage.after, *last, out)?,
            Step::Objects(last) => {
                self.save_objects(context, salvage.after, last.as_deref(), out)?
            }
            Step::Trimmed(scan) => self.save_trimmed(context, *scan, out)?,
            Step::Unreadable(next) => self.save_unreadable(context, salvage, *next, out)?,
            Step::Done => return Ok(true),
        };
        Ok(false)
    }

    fn save_records(
        &mut self,
        context: &Context<'_>,
        from: Version,
        salvage: &mut Salvage,
        out: &mut Vec<Effect>,
    ) -> Result<Step, StoreError> {
        let end = self.position().version;
        if from > end {
            return Ok(match salvage.trimmed || !salvage.unreadable.is_empty() {
                true => Step::Entries(None),
                false => Step::Done,
            });
        }
        let (shard, generation) = (self.shard(), self.generation());
        let records = context
            .stored
            .records(shard, generation, from, STEP_BYTES)
            .or_else(|error| match error {
                // One of them: those before it come one by one.
                StoreError::Corrupt(_) => self.readable(context, from),
                StoreError::Io(_) => Err(error),
            })?;
        let mut next = from;
        let mut saved = Vec::new();
        for encoded in records {
            let version = encoded.pair.version;
            if version > next {
                salvage.is_unreadable(next, Version(version.0 - 1));
            }
            next = version.next();
            match Record::decode(&encoded.bytes) {
                Ok((record, _)) if self.has_to_be_kept(&record) => saved.push(encoded),
                Ok(_) => {}
                Err(_) => salvage.is_unreadable(version, version),
            }
        }
        if next == from {
            salvage.is_unreadable(from, from);
            next = from.next();
        }
        self.put_orphans(context, saved, out)?;
        Ok(Step::Records(next))
    }

    /// The record of that version, where it can be read.
    fn readable(
        &self,
        context: &Context<'_>,
        version: Version,
    ) -> Result<Vec<EncodedRecord>, StoreError> {
        let (shard, generation) = (self.shard(), self.generation());
        match context.stored.record(shard, generation, version) {
            Ok(record) => Ok(record.into_iter().collect()),
            Err(StoreError::Corrupt(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Requests of which no record was saved.
    fn save_entries(
        &mut self,
        context: &Context<'_>,
        after: LogPosition,
        last: Option<RequestId>,
        out: &mut Vec<Effect>,
    ) -> Result<Step, StoreError> {
        let (shard, generation) = (self.shard(), self.generation());
        let page = context
            .stored
            .dedup_after(shard, generation, last, STEP_BYTES)?;
        let last = page.items.last().map(|(id, _)| *id);
        let mut saved = Vec::new();
        for (id, entry) in page.items {
            // What is kept under the number 0 is no request's.
            if id.sequence.0 == 0
                || entry.pair <= after
                || !self.may_be_told_of(entry.pair)
                || self.saved(context, entry.pair)?.is_some()
            {
                continue;
            }
            let conflict = self.lost(context, entry.pair, id, Some(&entry));
            saved.push(self.conflict_at(context, entry.pair, conflict).encode());
        }
        self.put_orphans(context, saved, out)?;
        Ok(match page.done {
            true => Step::Objects(None),
            false => Step::Entries(last),
        })
    }

    /// The values that they left.
    fn save_objects(
        &mut self,
        context: &Context<'_>,
        after: LogPosition,
        last: Option<&[u8]>,
        out: &mut Vec<Effect>,
    ) -> Result<Step, StoreError> {
        let (shard, generation) = (self.shard(), self.generation());
        let page = context
            .stored
            .objects_after(shard, generation, last, STEP_BYTES)?;
        let last = page.items.last().map(|(key, _)| key.clone());
        let mut saved: BTreeMap<LogPosition, Record> = BTreeMap::new();
        for (key, object) in page.items {
            for written in writes_after(&object, after) {
                let known = match saved.remove(&written.pair) {
                    Some(known) => Some(known),
                    None => self.saved(context, written.pair)?,
                };
                if let Some(record) = self.with_object(context, known, &key, &object, written) {
                    saved.insert(written.pair, record);
                }
            }
        }
        let saved = saved.values().map(Record::encode).collect();
        self.put_orphans(context, saved, out)?;
        Ok(match page.done {
            true => Step::Trimmed(TrimmedScan {
                upto: after,
                next: after.version.next(),
                untold: None,
            }),
            false => Step::Objects(last),
        })
    }

    /// That there were records which the log no longer has, and of which nothing else tells. What was saved of the others is in the
    /// orphan log.
    fn save_trimmed(
        &mut self,
        context: &Context<'_>,
        mut scan: TrimmedScan,
        out: &mut Vec<Effect>,
    ) -> Result<Step, StoreError> {
        let base = self.base().version;
        if scan.next <= base {
            let (shard, upto) = (self.shard(), Some(scan.upto));
            let page = context.stored.orphans(shard, upto, STEP_BYTES)?;
            for orphan in &page.items {
                scan.upto = orphan.record.pair;
                if let Some((first, last)) = self.told_by(orphan) {
                    self.skip(&mut scan, first.min(base.next()), last);
                }
            }
            if page.done {
                self.skip(&mut scan, base.next(), base);
            }
            return Ok(Step::Trimmed(scan));
        }
        if let Some((first, last)) = scan.untold {
            let pair = self.pair_of(last);
            let mut conflict = self.lost(context, pair, id_of_unreadable(pair), None);
            conflict.cut_off.previous = self.pair_of(Version(first.0 - 1));
            let record = self.conflict_at(context, pair, conflict);
            self.put_orphans(context, vec![record.encode()], out)?;
        }
        Ok(Step::Unreadable(Version::ZERO))
    }

    /// The versions of this log of which an orphan tells.
    fn told_by(&self, orphan: &Orphan) -> Option<(Version, Version)> {
        let LogPosition { version, .. } = orphan.record.pair;
        if self.pair_of(version) != orphan.record.pair {
            return None;
        }
        let first = match Record::decode(&orphan.record.bytes) {
            Ok((record, _)) => record.before_lost().map(|before| before.version.next()),
            Err(_) => None,
        };
        Some((first.unwrap_or(version), version))
    }

    /// Something tells of these, and nothing of those between them and what was known before.
    fn skip(&self, scan: &mut TrimmedScan, first: Version, last: Version) {
        let untold = (scan.next.0..first.0).map(Version);
        let mut untold = untold.filter(|version| !self.is_start(*version));
        if let Some(first) = untold.next() {
            let last = untold.next_back().unwrap_or(first);
            let first = scan.untold.map_or(first, |(known, _)| known);
            scan.untold = Some((first, last));
        }
        scan.next = scan.next.max(last.next());
    }

    fn is_start(&self, version: Version) -> bool {
        self.epoch_starts().contains(&self.pair_of(version))
    }

    /// That there were records of which nothing else tells.
    fn save_unreadable(
        &mut self,
        context: &Context<'_>,
        salvage: &Salvage,
        from: Version,
        out: &mut Vec<Effect>,
    ) -> Result<Step, StoreError> {
        let mut next = None;
        let mut saved = Vec::new();
        for (count, version) in salvage.unreadable_from(from).enumerate() {
            if count == STEP_RECORDS {
                next = Some(version);
                break;
            }
            let pair = self.pair_of(version);
            if self.is_start(version)
                || !self.may_be_told_of(pair)
                || self.saved(context, pair)?.is_some()
            {
                continue;
            }
            let conflict = self.lost(context, pair, id_of_unreadable(pair), None);
            saved.push(self.conflict_at(context, pair, conflict).encode());
        }
        if !saved.is_empty() {
            self.put_orphans(context, saved, out)?;
        }
        Ok(next.map_or(Step::Done, Step::Unreadable))
    }

    /// The log position of a record of this log.
    fn pair_of(&self, version: Version) -> LogPosition {
        let starts = self.epoch_starts();
        let upto = starts.partition_point(|start| start.version <= version);
        let start = starts[..upto].last();
        let epoch = start.map_or(Epoch::ZERO, |start| start.epoch);
        LogPosition { epoch, version }
    }

    /// `None`: the record itself was saved, and tells more. Or a primary wrote it for itself, about a subscriber or an open update.
    fn with_object(
        &self,
        context: &Context<'_>,
        known: Option<Record>,
        key: &Bytes,
        object: &Object,
        written: LastWrite,
    ) -> Option<Record> {
        let LastWrite { pair, request } = written;
        if is_conflict_key(key) {
            let conflict = Conflict::of_object(object).ok()?;
            return Some(self.conflict_at(context, pair, conflict));
        }
        if is_reserved(key) {
            return None;
        }
        let mut conflict = match known.map(|record| record.body) {
            None => self.lost(context, pair, request, None),
            Some(Body::Conflict(body)) => body.conflict,
            Some(_) => return None,
        };
        let cut_off = &mut conflict.cut_off.body;
        // After a crash it may have been saved already.
        if cut_off.changes.iter().all(|change| change.key != *key) {
            let written = object.components.iter().filter(|it| it.pair == pair);
            let ops = written.clone().filter_map(|it| written_by(key, object, it));
            cut_off.ops.extend(ops);
            cut_off.changes.push(ObjectChange {
                key: key.clone(),
                before: None,
                components: written.map(left).collect(),
            });
            conflict.stands.push(None);
        }
        Some(self.conflict_at(context, pair, conflict))
    }

    // ---- the orphan log

    /// What was saved of a record.
    fn saved(
        &self,
        context: &Context<'_>,
        pair: LogPosition,
    ) -> Result<Option<Record>, StoreError> {
        let orphan = self.orphan(context, pair)?;
        let record = orphan.and_then(|orphan| Record::decode(&orphan.record.bytes).ok());
        Ok(record.map(|(record, _)| record))
    }

    fn put_orphans(
        &mut self,
        context: &Context<'_>,
        records: Vec<EncodedRecord>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let mut changes = Vec::with_capacity(records.len());
        let mut new = 0;
        for record in records {
            new += u64::from(!self.is_orphan(context, record.pair)?);
            changes.push(StoreChange::MoveToOrphans {
                // It stays where it is until the contents go.
                generation: NO_GENERATION,
                epoch_starts: self.starts_upto(record.pair).to_vec(),
                record,
            });
        }
        self.orphans += new;
        self.orphans_batch = self.persist(changes, out);
        Ok(())
    }

    /// A request of which there is no record. `None`: nor a dedup entry.
    fn lost(
        &self,
        context: &Context<'_>,
        pair: LogPosition,
        id: RequestId,
        entry: Option<&DedupEntry>,
    ) -> Conflict {
        let body = RequestBody {
            id,
            fingerprint: entry.map_or(0, |entry| entry.fingerprint),
            ops: Vec::new(),
            preconditions: Vec::new(),
            outcome: entry.map_or_else(
                || Outcome::Applied(Default::default()),
                |entry| entry.outcome.clone(),
            ),
            changes: Vec::new(),
            earlier: Vec::new(),
        };
        let cut_off = self.record_of(context, pair, body);
        Conflict::new(ConflictReason::CannotBeTold, cut_off, Vec::new())
    }

    fn conflict_at(&self, context: &Context<'_>, pair: LogPosition, conflict: Conflict) -> Record {
        let body = Body::Conflict(Box::new(ConflictBody::new(conflict, None, None)));
        self.record_of(context, pair, body)
    }

    fn record_of<B>(&self, context: &Context<'_>, pair: LogPosition, body: B) -> LogEntry<B> {
        let start = self.starts_upto(pair).last().copied();
        LogEntry {
            format: Format::Whole,
            shard: self.shard(),
            pair,
            previous: LogPosition {
                epoch: pair.epoch,
                version: (pair.version.0 - 1).into(),
            },
            previous_epoch_start: start.unwrap_or(LogPosition::ZERO),
            previous_checksum: 0,
            time_ms: context.wall_ms,
            body,
        }
    }
}

/// The last writes of an object and of its components, after a record. Who wrote a component before the last write is not kept with it.
fn writes_after(object: &Object, after: LogPosition) -> Vec<LastWrite> {
    let components = object.components.iter().map(|component| component.pair);
    let mut pairs: BTreeSet<LogPosition> = components.filter(|pair| *pair > after).collect();
    pairs.remove(&object.last.pair);
    let earlier = pairs.into_iter().map(|pair| LastWrite {
        pair,
        request: id_of_unreadable(pair),
    });
    let last = (object.last.pair > after).then_some(object.last);
    earlier.chain(last).collect()
}

/// The operation that gives a component the value that it has. Of a counter nobody knows what was added.
fn written_by(key: &Bytes, object: &Object, component: &Component) -> Option<Op> {
    let Value::Data(value) = &component.value else {
        return None;
    };
    let (key, name, value) = (key.clone(), component.name.clone(), value.clone());
    let is_plain = name.is_empty() && object.components.len() == 1;
    Some(match is_plain {
        true => Op::Put { key, value },
        false => Op::SetComponent { key, name, value },
    })
}

fn left(component: &Component) -> ComponentChange {
    ComponentChange {
        name: component.name.clone(),
        change: Change::Set {
            old: None,
            new: Some(component.value.clone()),
        },
    }
}
