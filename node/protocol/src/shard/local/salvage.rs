//! A *salvage* rescues the records after the divergence point when they cannot be undone one by one, because they are
//! damaged or already trimmed. It runs before a snapshot replaces the contents. The saved records go to the orphan
//! log, and are submitted to the primary like other orphans.
//!
//! - If data are damaged, the readable records are copied to the orphan log, and the objects are left unchanged.
//! - For unreadable or trimmed records, the dedup entries show which requests took effect, and the objects show their
//!   last values. Each such request becomes a conflict, because the state that it read is unknown. If the entries or
//!   objects are unreadable too, the contents are kept and the replica is reopened later: they may be the only copy of
//!   the data.
//! - An unreadable record without a trace in either becomes a conflict without a request, because it may have been
//!   acknowledged.
//! - There may be millions of trimmed records without a trace: deletions and overwritten values whose dedup entries
//!   have expired. One conflict without a request covers them all. It has the position of the last one, and its
//!   `previous` is the position before the first one.

use super::replica::LocalReplica;
use crate::dedup::DedupEntry;
use crate::lost_outcomes::LOST_OUTCOMES;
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

/// The number of bytes read in one step, before waiting for the disk.
const STEP_BYTES: usize = 1024 * 1024;
/// The number of unreadable records saved in one step.
const STEP_RECORDS: usize = 1_024;

/// The progress of a salvage.
#[derive(Debug)]
pub struct Salvage {
    /// The records after this position must be saved.
    after: LogPosition,
    next: Step,
    /// Whether some of these records have been trimmed from the log.
    trimmed: bool,
    /// The ranges of unreadable versions, inclusive.
    unreadable: Vec<(Version, Version)>,
}

/// The next step of a salvage, with its cursor.
#[derive(Debug)]
enum Step {
    Records(Version),
    Entries(Option<RequestId>),
    Objects(Option<Bytes>),
    Trimmed(TrimmedScan),
    /// Saves the unreadable records from this version on.
    Unreadable(Version),
    Done,
}

/// A scan of the orphan log for trimmed versions that no orphan covers.
#[derive(Clone, Copy, Debug)]
struct TrimmedScan {
    /// The last orphan that was scanned.
    upto: LogPosition,
    /// The first version that the scan has not accounted for yet.
    next: Version,
    /// The first and the last version that no orphan covers.
    uncovered: Option<(Version, Version)>,
}

impl Salvage {
    /// Starts a salvage of the records after `after`. The log has been trimmed up to `base`.
    pub fn new(after: LogPosition, base: LogPosition) -> Salvage {
        Salvage {
            after,
            next: Step::Records(after.max(base).version.next()),
            trimmed: base > after,
            unreadable: Vec::new(),
        }
    }

    fn mark_unreadable(&mut self, first: Version, last: Version) {
        match self.unreadable.last_mut() {
            Some((_, end)) if end.next() == first => *end = last,
            _ => self.unreadable.push((first, last)),
        }
    }

    /// Returns the unreadable versions at or after `from`.
    fn unreadable_from(&self, from: Version) -> impl Iterator<Item = Version> {
        let ranges = self.unreadable.iter();
        ranges.flat_map(move |(first, last)| (from.max(*first).0..=last.0).map(Version))
    }
}

impl LocalReplica {
    /// Runs one step of a salvage. Returns true when the salvage is complete.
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
                // One of the records is corrupt, so read them one at a time.
                StoreError::Corrupt(_) => self.read_if_intact(context, from),
                StoreError::Io(_) => Err(error),
            })?;
        let mut next = from;
        let mut saved = Vec::new();
        for encoded in records {
            let version = encoded.position.version;
            if version > next {
                salvage.mark_unreadable(next, Version(version.0 - 1));
            }
            next = version.next();
            match Record::decode(&encoded.bytes) {
                Ok((record, _)) if self.must_keep(&record) => saved.push(encoded),
                Ok(_) => {}
                Err(_) => salvage.mark_unreadable(version, version),
            }
        }
        if next == from {
            salvage.mark_unreadable(from, from);
            next = from.next();
        }
        self.put_orphans(context, saved, out)?;
        Ok(Step::Records(next))
    }

    /// Reads one record. The result is empty if the record is missing or corrupt.
    fn read_if_intact(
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

    /// Saves a conflict for each dedup entry whose record was not saved.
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
            // Sequence number 0 stores client or shard state, not a request.
            if id.sequence.0 == 0
                || id == LOST_OUTCOMES
                || entry.position <= after
                || !self.may_be_acked(entry.position)
                || self.saved_record(context, entry.position)?.is_some()
            {
                continue;
            }
            let conflict = self.lost_request(context, entry.position, id, Some(&entry));
            saved.push(self.conflict_at(context, entry.position, conflict).encode());
        }
        self.put_orphans(context, saved, out)?;
        Ok(match page.done {
            true => Step::Objects(None),
            false => Step::Entries(last),
        })
    }

    /// Adds the values that the lost records wrote to their conflicts.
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
                let existing = match saved.remove(&written.pair) {
                    Some(existing) => Some(existing),
                    None => self.saved_record(context, written.pair)?,
                };
                if let Some(record) = self.with_object(context, existing, &key, &object, written) {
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
                uncovered: None,
            }),
            false => Step::Objects(last),
        })
    }

    /// Saves one conflict for all trimmed records that left no trace. The orphan log already covers the other trimmed
    /// records.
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
                scan.upto = orphan.record.position;
                if let Some((first, last)) = self.covered_by(orphan) {
                    self.mark_covered(&mut scan, first.min(base.next()), last);
                }
            }
            if page.done {
                self.mark_covered(&mut scan, base.next(), base);
            }
            return Ok(Step::Trimmed(scan));
        }
        if let Some((first, last)) = scan.uncovered {
            let position = self.position_of(last);
            let mut conflict =
                self.lost_request(context, position, id_of_unreadable(position), None);
            conflict.orphan.previous = self.position_of(Version(first.0 - 1));
            let record = self.conflict_at(context, position, conflict);
            self.put_orphans(context, vec![record.encode()], out)?;
        }
        Ok(Step::Unreadable(Version::ZERO))
    }

    /// Returns the range of this log's versions that an orphan covers.
    fn covered_by(&self, orphan: &Orphan) -> Option<(Version, Version)> {
        let LogPosition { version, .. } = orphan.record.position;
        if self.position_of(version) != orphan.record.position {
            return None;
        }
        let first = match Record::decode(&orphan.record.bytes) {
            Ok((record, _)) => record.lost_after().map(|before| before.version.next()),
            Err(_) => None,
        };
        Some((first.unwrap_or(version), version))
    }

    /// Marks the versions `first` to `last` as covered, and those between the scan's cursor and `first` as uncovered.
    fn mark_covered(&self, scan: &mut TrimmedScan, first: Version, last: Version) {
        let uncovered = (scan.next.0..first.0).map(Version);
        let mut uncovered = uncovered.filter(|version| !self.is_epoch_start(*version));
        if let Some(first) = uncovered.next() {
            let last = uncovered.next_back().unwrap_or(first);
            let first = scan.uncovered.map_or(first, |(existing, _)| existing);
            scan.uncovered = Some((first, last));
        }
        scan.next = scan.next.max(last.next());
    }

    fn is_epoch_start(&self, version: Version) -> bool {
        self.epoch_starts().contains(&self.position_of(version))
    }

    /// Saves a conflict for each unreadable record that left no trace.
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
            let position = self.position_of(version);
            if self.is_epoch_start(version)
                || !self.may_be_acked(position)
                || self.saved_record(context, position)?.is_some()
            {
                continue;
            }
            let conflict = self.lost_request(context, position, id_of_unreadable(position), None);
            saved.push(self.conflict_at(context, position, conflict).encode());
        }
        if !saved.is_empty() {
            self.put_orphans(context, saved, out)?;
        }
        Ok(next.map_or(Step::Done, Step::Unreadable))
    }

    /// Returns the log position of a version of this log.
    fn position_of(&self, version: Version) -> LogPosition {
        let starts = self.epoch_starts();
        let upto = starts.partition_point(|start| start.version <= version);
        let start = starts[..upto].last();
        let epoch = start.map_or(Epoch::ZERO, |start| start.epoch);
        LogPosition { epoch, version }
    }

    /// Returns the conflict record for the write `written`, extended by this object. Returns `None` if the original
    /// record was saved, or if the object is a primary's own bookkeeping about a subscriber or an open update.
    fn with_object(
        &self,
        context: &Context<'_>,
        existing: Option<Record>,
        key: &Bytes,
        object: &Object,
        written: LastWrite,
    ) -> Option<Record> {
        let LastWrite {
            pair: position,
            request,
        } = written;
        if is_conflict_key(key) {
            let conflict = Conflict::of_object(object).ok()?;
            return Some(self.conflict_at(context, position, conflict));
        }
        if is_reserved(key) {
            return None;
        }
        let mut conflict = match existing.map(|record| record.body) {
            None => self.lost_request(context, position, request, None),
            Some(Body::Conflict(body)) => body.conflict,
            Some(_) => return None,
        };
        let cut_off = &mut conflict.orphan.body;
        // After a crash, the object may already have been saved.
        if cut_off.changes.iter().all(|change| change.key != *key) {
            let written = object.components.iter().filter(|it| it.pair == position);
            let ops = written.clone().filter_map(|it| op_for(key, object, it));
            cut_off.ops.extend(ops);
            cut_off
                .ops
                .extend(object.expires_at_ms().map(|at_ms| Op::Expire {
                    key: key.clone(),
                    after_ms: 0,
                    at_ms,
                    only_if_unset: false,
                }));
            cut_off.changes.push(ObjectChange {
                key: key.clone(),
                before: None,
                components: written.map(change_for).collect(),
            });
            conflict.last_writers.push(None);
        }
        Some(self.conflict_at(context, position, conflict))
    }

    // ---- orphan log

    /// Returns the record that was already saved for `position`, if any.
    fn saved_record(
        &self,
        context: &Context<'_>,
        position: LogPosition,
    ) -> Result<Option<Record>, StoreError> {
        let orphan = self.orphan(context, position)?;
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
            new += u64::from(!self.is_orphan(context, record.position)?);
            changes.push(StoreChange::MoveToOrphans {
                // The record also stays in the log until the contents are replaced.
                generation: NO_GENERATION,
                epoch_starts: self.starts_upto(record.position).to_vec(),
                record,
            });
        }
        self.orphans += new;
        self.orphans_batch = self.persist(changes, out);
        Ok(())
    }

    /// Builds the conflict for a request whose record is lost. `entry` is its dedup entry, if one exists.
    fn lost_request(
        &self,
        context: &Context<'_>,
        position: LogPosition,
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
            merged: None,
        };
        let cut_off = self.record_of(context, position, body);
        Conflict::new(ConflictReason::Undecidable, cut_off, Vec::new())
    }

    fn conflict_at(
        &self,
        context: &Context<'_>,
        position: LogPosition,
        conflict: Conflict,
    ) -> Record {
        let body = Body::Conflict(Box::new(ConflictBody::new(conflict, None, None)));
        self.record_of(context, position, body)
    }

    fn record_of<B>(&self, context: &Context<'_>, position: LogPosition, body: B) -> LogEntry<B> {
        let start = self.starts_upto(position).last().copied();
        LogEntry {
            format: Format::Whole,
            shard: self.shard(),
            position,
            previous: LogPosition {
                epoch: position.epoch,
                version: (position.version.0 - 1).into(),
            },
            previous_epoch_start: start.unwrap_or(LogPosition::ZERO),
            previous_checksum: 0,
            time_ms: context.wall_ms,
            body,
        }
    }
}

/// Returns the last writes of an object and its components that are after `after`. The object stores only the request
/// id of its last write, so earlier writes get a placeholder id.
fn writes_after(object: &Object, after: LogPosition) -> Vec<LastWrite> {
    let components = object.components.iter().map(|component| component.pair);
    let mut positions: BTreeSet<LogPosition> =
        components.filter(|position| *position > after).collect();
    positions.remove(&object.last.pair);
    let earlier = positions.into_iter().map(|position| LastWrite {
        pair: position,
        request: id_of_unreadable(position),
    });
    let last = (object.last.pair > after).then_some(object.last);
    earlier.chain(last).collect()
}

/// Returns an operation that sets the component to its current value. Returns `None` for a counter, because the amount
/// that was added is unknown.
fn op_for(key: &Bytes, object: &Object, component: &Component) -> Option<Op> {
    let Value::Data(value) = &component.value else {
        return None;
    };
    let (key, name, value) = (key.clone(), component.name.clone(), value.clone());
    let is_plain = name.is_empty() && object.visible_components().len() == 1;
    Some(match is_plain {
        true => Op::Put { key, value },
        false => Op::SetComponent { key, name, value },
    })
}

fn change_for(component: &Component) -> ComponentChange {
    ComponentChange {
        name: component.name.clone(),
        change: Change::Set {
            old: None,
            new: Some(component.value.clone()),
        },
    }
}
