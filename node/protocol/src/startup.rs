//! The startup check, which compares a replica's last log records with its objects and dedup entries.
//!
//! They are written atomically, so they differ only after damage. A repair sets an object to its value after the *last*
//! record that wrote it. An older record's value would undo later writes. The value is derived by these rules:
//!
//! 1. A record that found the object absent, or that put or deleted it, determines the whole object. Later changes are
//!    applied to it in order, provided that the object matches the prior state that each change has recorded.
//! 2. Otherwise the stored object is the starting point, if it was last written by one of the checked records, or
//!    by the write just before them. In the first case, the stored values are corrected to those that the record set.
//!    Then the later records are applied.
//! 3. Otherwise the log does not reach back to a complete value. Nothing is guessed, and the replica must be rebuilt.
//!
//! A dedup entry that differs from its record is overwritten. A missing one may have expired, and is left alone.

use crate::codec::Malformed;
use crate::object::{Component, LastWrite, Object, Value};
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::{Body, EncodedRecord, Record};
use crate::request::Op;
use crate::store::{Generation, Saved, StoreChange, StoreError, Stored};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::limits::{START_CHECK_BYTES_MAX, START_CHECK_RECORDS_MAX};
use understudy_proto::{LogPosition, RequestId, ShardId, Version};

/// The result of the startup check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StartupFindings {
    /// The number of records that were compared.
    pub examined: u64,
    /// The repairs, which must be written in one batch before the replica serves.
    pub repairs: Vec<StoreChange>,
    pub mismatches: Vec<ObjectMismatch>,
    /// The number of dedup entries that differed from their record.
    pub dedup_repaired: u64,
}

/// An object that does not match the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectMismatch {
    pub key: Bytes,
    /// The last record that wrote the object.
    pub last: LogPosition,
    /// True if `repairs` fixes the object.
    pub repaired: bool,
}

impl StartupFindings {
    /// Returns whether some mismatch cannot be repaired from the log.
    pub fn must_rebuild(&self) -> bool {
        self.mismatches.iter().any(|mismatch| !mismatch.repaired)
    }
}

/// The limits on the log suffix to check. The check stops at whichever is reached first, but always covers the newest
/// record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    pub records_max: usize,
    pub bytes_max: usize,
}

impl Window {
    /// Returns each replica's share of the node's budget, so that startup takes about as long with many replicas as
    /// with few.
    pub fn per_replica(replicas: usize) -> Window {
        let share =
            |total: usize, min: usize, max: usize| (total / replicas.max(1)).clamp(min, max);
        Window {
            records_max: share(START_CHECK_RECORDS_MAX, RECORDS_MIN, RECORDS_MAX),
            bytes_max: share(START_CHECK_BYTES_MAX, BYTES_MIN, BYTES_MAX),
        }
    }
}

/// A power cut or a torn write damages the end of the log. A thousand records reach far beyond that damage, and sixteen
/// still cover it.
const RECORDS_MAX: usize = 1_000;
const RECORDS_MIN: usize = 16;
const BYTES_MAX: usize = 8 * 1024 * 1024;
const BYTES_MIN: usize = 64 * 1024;

/// Compares the last records of the log with the stored state. `saved` is the replica's metadata and last record, as
/// loaded at startup, and `stored` reads from the disk. Fails if the log itself is corrupt, or on a disk error.
pub fn check(
    shard: ShardId,
    saved: &Saved,
    stored: &dyn Stored,
    window: Window,
) -> Result<StartupFindings, StoreError> {
    // A generation numbers one set of a replica's objects, log and dedup entries. The live one is the set in use.
    let generation = saved.meta.live.generation;
    let records = last_records(shard, saved, stored, window)?;
    let mut findings = StartupFindings {
        examined: records.len() as u64,
        ..StartupFindings::default()
    };
    for record in &records {
        check_dedup(shard, generation, record, stored, &mut findings)?;
    }
    // In an in_sync shard the objects reflect only the committed records.
    let applied = saved.meta.live.applied;
    let is_applied = |record: &&Record| applied.is_none_or(|applied| record.position <= applied);
    for (key, writes) in writes_by_key(records.iter().filter(is_applied)) {
        check_object(shard, generation, key, &writes, stored, &mut findings)?;
    }
    Ok(findings)
}

/// Returns the last records in log order. Verifies that each links to its predecessor, or to the log's base, by
/// position and checksum.
fn last_records(
    shard: ShardId,
    saved: &Saved,
    stored: &dyn Stored,
    window: Window,
) -> Result<Vec<Record>, StoreError> {
    let contents = &saved.meta.live;
    let mut records: Vec<Record> = Vec::new();
    let mut next = saved.last.clone();
    let mut bytes = 0;
    while let Some(encoded) = next.take() {
        bytes += encoded.bytes.len();
        let record = decode(shard, &encoded)?;
        match records.last() {
            None => check_newest(shard, &record, contents.epoch_starts.last().copied())?,
            Some(newer) => check_link(shard, newer, encoded.position, encoded.checksum)?,
        }
        let version = encoded.position.version;
        let first = version.0 == contents.base.version.0 + 1;
        if first {
            check_link(shard, &record, contents.base, contents.base_checksum)?;
        }
        records.push(record);
        if first || records.len() >= window.records_max || bytes >= window.bytes_max {
            break;
        }
        next = Some(record_before(shard, contents.generation, version, stored)?);
    }
    records.reverse();
    Ok(records)
}

fn record_before(
    shard: ShardId,
    generation: Generation,
    version: Version,
    stored: &dyn Stored,
) -> Result<EncodedRecord, StoreError> {
    let before = version.0.checked_sub(1).map(Version);
    let record = match before {
        Some(before) => stored.record(shard, generation, before)?,
        None => None,
    };
    record.ok_or_else(|| corrupt(shard, version, "the record before it is missing"))
}

fn decode(shard: ShardId, encoded: &EncodedRecord) -> Result<Record, StoreError> {
    match Record::decode(&encoded.bytes) {
        Ok((record, _)) => Ok(record),
        Err(Malformed(what)) => Err(corrupt(shard, encoded.position.version, what)),
    }
}

/// Checks that the newest record belongs to the epoch that the metadata lists last, which begins at `start`.
fn check_newest(
    shard: ShardId,
    record: &Record,
    start: Option<LogPosition>,
) -> Result<(), StoreError> {
    // `newest` is the position of the newest epoch-start record, according to this record.
    let newest = match record.body {
        Body::EpochStart => record.position,
        Body::Request(_) | Body::Conflict(_) | Body::Expiry(_) => record.previous_epoch_start,
    };
    if start == Some(newest) {
        return Ok(());
    }
    let what = format!("its epoch began at {newest}, the copy knows {start:?}");
    Err(corrupt(shard, record.position.version, &what))
}

fn check_link(
    shard: ShardId,
    record: &Record,
    before: LogPosition,
    checksum: u64,
) -> Result<(), StoreError> {
    if (record.previous, record.previous_checksum) == (before, checksum) {
        return Ok(());
    }
    let what = format!("it follows {}, the log has {before}", record.previous);
    Err(corrupt(shard, record.position.version, &what))
}

fn corrupt(shard: ShardId, version: Version, what: &str) -> StoreError {
    StoreError::Corrupt(format!("shard {shard}, record {version}: {what}"))
}

fn check_dedup(
    shard: ShardId,
    generation: Generation,
    record: &Record,
    stored: &dyn Stored,
    findings: &mut StartupFindings,
) -> Result<(), StoreError> {
    let Some((id, expected)) = record.dedup() else {
        return Ok(());
    };
    let is_intact = match stored.dedup(shard, generation, id) {
        Ok(None) => true,
        Ok(Some(entry)) => entry.position != expected.position || entry == expected,
        Err(StoreError::Corrupt(_)) => false,
        Err(error) => return Err(error),
    };
    if !is_intact {
        findings.dedup_repaired += 1;
        findings.repairs.push(StoreChange::PutDedup {
            generation,
            id,
            entry: Some(expected),
        });
    }
    Ok(())
}

/// One record's write to an object.
struct RecordedWrite<'a> {
    position: LogPosition,
    id: RequestId,
    change: &'a ObjectChange,
    /// True if the record put or deleted the object, so that its earlier state is irrelevant.
    replaces: bool,
}

/// Groups the records' writes by key, in log order.
fn writes_by_key<'a>(
    records: impl Iterator<Item = &'a Record>,
) -> BTreeMap<&'a Bytes, Vec<RecordedWrite<'a>>> {
    let mut writes: BTreeMap<&Bytes, Vec<RecordedWrite<'a>>> = BTreeMap::new();
    for record in records {
        let (id, ops) = match &record.body {
            Body::Request(body) => (body.id, &body.ops[..]),
            // A conflict record always puts one plain value.
            Body::Conflict(body) => (body.id, &[][..]),
            Body::EpochStart | Body::Expiry(_) => continue,
        };
        let is_conflict = matches!(record.body, Body::Conflict(_));
        for change in record.changes().iter().filter(|change| change.is_write()) {
            let replaces = |op: &Op| {
                matches!(op, Op::Put { .. } | Op::Delete { .. }) && *op.key() == change.key
            };
            writes.entry(&change.key).or_default().push(RecordedWrite {
                position: record.position,
                id,
                change,
                replaces: is_conflict || ops.iter().any(replaces),
            });
        }
    }
    writes
}

fn check_object(
    shard: ShardId,
    generation: Generation,
    key: &Bytes,
    writes: &[RecordedWrite<'_>],
    stored: &dyn Stored,
    findings: &mut StartupFindings,
) -> Result<(), StoreError> {
    let on_disk = match stored.object(shard, generation, key) {
        Ok(object) => StoredObject::Object(object),
        Err(StoreError::Corrupt(_)) => StoredObject::Unreadable,
        Err(error) => return Err(error),
    };
    let derived = match from_log(writes) {
        Some(object) => Some(object),
        None => from_stored(&on_disk, writes),
    };
    if let (StoredObject::Object(object), Some(derived)) = (&on_disk, &derived)
        && object == derived
    {
        return Ok(());
    }
    findings.mismatches.push(ObjectMismatch {
        key: key.clone(),
        last: writes.last().expect("a touched key").position,
        repaired: derived.is_some(),
    });
    if let Some(object) = derived {
        findings.repairs.push(StoreChange::PutObject {
            generation,
            key: key.clone(),
            object,
        });
    }
    Ok(())
}

enum StoredObject {
    Object(Option<Object>),
    Unreadable,
}

/// Derives the object after the last write from the log alone, if possible (rule 1). Here and below, `None` means that
/// the object cannot be derived, and `Some(None)` that it is absent.
fn from_log(writes: &[RecordedWrite<'_>]) -> Option<Option<Object>> {
    let start = writes
        .iter()
        .rposition(|write| write.replaces || write.change.before.is_none())?;
    let first = &writes[start];
    let object = if first.change.before.is_none() {
        apply(first, None)?
    } else {
        from_new_values(first)?
    };
    replay(object, &writes[start + 1..])
}

/// Derives the object after the last write from the stored object (rule 2).
fn from_stored(on_disk: &StoredObject, writes: &[RecordedWrite<'_>]) -> Option<Option<Object>> {
    let StoredObject::Object(on_disk) = on_disk else {
        return None;
    };
    let last = writes.last().expect("a touched key");
    let Some(object) = on_disk else {
        // Removing the last component makes an object absent. That is plausible only if the record did nothing but
        // remove components.
        return only_removes(last.change).then_some(None);
    };
    let writer = |write: &RecordedWrite<'_>| {
        object.last
            == LastWrite {
                pair: write.position,
                request: write.id,
            }
    };
    match writes.iter().rposition(writer) {
        Some(at) => {
            let object = with_set_values(object, &writes[at])?;
            replay(Some(object), &writes[at + 1..])
        }
        None if Some(object.last) == writes[0].change.before => {
            replay(Some(object.clone()), writes)
        }
        None => None,
    }
}

fn replay(start: Option<Object>, writes: &[RecordedWrite<'_>]) -> Option<Option<Object>> {
    writes
        .iter()
        .try_fold(start, |object, write| apply(write, object))
}

fn apply(write: &RecordedWrite<'_>, object: Option<Object>) -> Option<Option<Object>> {
    write.change.apply(object, write.position, write.id).ok()
}

/// Returns the object that a write produces if no earlier component survives.
fn from_new_values(write: &RecordedWrite<'_>) -> Option<Option<Object>> {
    let mut components = Vec::new();
    for change in &write.change.components {
        let value = match &change.change {
            Change::Set { new: None, .. } => continue,
            Change::Set {
                new: Some(value), ..
            } => value.clone(),
            Change::Add {
                old_position: None,
                delta,
            } => Value::Counter(*delta),
            Change::Append {
                old_position: None,
                data,
                ..
            } => Value::Data(data.clone()),
            Change::Add { .. } | Change::Append { .. } => return None,
        };
        components.push(Component {
            name: change.name.clone(),
            value,
            pair: write.position,
        });
    }
    let last = LastWrite {
        pair: write.position,
        request: write.id,
    };
    Some((!components.is_empty()).then_some(Object { last, components }))
}

fn only_removes(change: &ObjectChange) -> bool {
    let removed =
        |component: &ComponentChange| matches!(component.change, Change::Set { new: None, .. });
    // Removing only the expiry time leaves the object.
    !change.visible_components().is_empty() && change.components.iter().all(removed)
}

/// Returns the stored object with the values that its last writer set. Returns `None` if the stored result of an add or
/// an append is implausible.
fn with_set_values(object: &Object, write: &RecordedWrite<'_>) -> Option<Object> {
    let mut object = object.clone();
    for ComponentChange { name, change } in &write.change.components {
        let at = object.find(name);
        match (change, at) {
            (Change::Set { new: None, .. }, Ok(at)) => {
                object.components.remove(at);
            }
            (Change::Set { new: None, .. }, Err(_)) => {}
            (
                Change::Set {
                    new: Some(value), ..
                },
                at,
            ) => {
                let component = Component {
                    name: name.clone(),
                    value: value.clone(),
                    pair: write.position,
                };
                match at {
                    Ok(at) => object.components[at] = component,
                    Err(at) => object.components.insert(at, component),
                }
            }
            (Change::Add { .. } | Change::Append { .. }, Err(_)) => return None,
            (relative, Ok(at)) => {
                let component = &object.components[at];
                if component.pair != write.position || !could_be(relative, &component.value) {
                    return None;
                }
            }
        }
    }
    (!object.components.is_empty()).then_some(object)
}

/// Returns whether `value` could be the result of this add or append.
fn could_be(change: &Change, value: &Value) -> bool {
    match (change, value) {
        (
            Change::Add {
                old_position,
                delta,
            },
            Value::Counter(counter),
        ) => old_position.is_some() || counter == delta,
        (
            Change::Append {
                old_length, data, ..
            },
            Value::Data(bytes),
        ) => bytes.len() as u64 == old_length + data.len() as u64 && bytes.ends_with(data),
        _ => false,
    }
}
