//! Deletes the objects whose time to live is over (*due* objects), and computes expiry times for new requests.
//!
//! A deletion is an internal request with one `Delete` for each object. `delete_due` logs them for the objects that a request
//! names, before the request runs. A *sweep* logs one for the next due entries of the index.
//!
//! # Why no object goes early, and none comes back (I15)
//!
//! Only `delete_next_due` deletes an object for its time. It reads the object's newest state in the same step in which it logs
//! the record, so a renewal either precedes the check or finds the object gone. The check uses the earliest time that the
//! managers' clock can show, and a time to live counts from the latest. The deletion is visible only as a record is, so in an
//! `in_sync` shard every later primary has it (I6).
//!
//! A due object stays while the primary cannot log its deletion: without the managers' time, on a full disk, while an open
//! update or a transaction across shards depends on the object, or while the namespace's expiry is paused. It then behaves like any other object.
//! No request shares the lock of a due object (`transactions/admission.rs`), so only the present holders delay the deletion.
//!
//! The size and the timing of sweeps only decide how late an object goes. Sweeps may overlap, because the newest state includes
//! the records that are not settled yet.

use super::locks::Locks;
use super::log::Log;
use super::writer::Writer;
use crate::evaluate::perform;
use crate::object::Object;
use crate::outcome::Outcome;
use crate::record::Body;
use crate::request::{Op, Request, internal_request};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::local::disk_space::reject_if_no_space;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::{ClusterTime, Duration, Instant};
use crate::ttl::{index_key, parse_index_key};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::iter::Peekable;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;

/// The approximate size limit of a record that deletes several objects.
const RECORD_BYTES: usize = 2 * 1024 * 1024;
/// The approximate size limit of the records that delete the due objects of one request.
const STEP_BYTES: usize = 4 * RECORD_BYTES;
/// The objects that a sweep deletes in one turn (`crate::expiry_pace`). Requests wait for a sweep on every replica, so it is
/// small. Each new expiry time allows one more deletion without a turn, so sweeps keep up with a steady load.
const TURN_OBJECTS: usize = 32;
/// This many bytes of a record cost as much as one more object.
const BYTES_PER_OBJECT: usize = 4 * 1024;
/// A shard that waits this long for its turn deletes one object, so the backlogs of other shards do not starve it.
const STARVED_AFTER: Duration = Duration::from_millis(1_000);
/// Sweeps pause while the records that are not settled cost this many objects, so a slow disk or link limits the rate too.
const UNSETTLED_OBJECTS_MAX: usize = 1_000;
/// The shortest time between two sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_millis(1);
/// The time until the next sweep if a sweep could delete nothing that is due.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time without sweeps after an orphan was reconciled. The next orphan may renew an object that is due by now.
const ORPHANS_INTERVAL: Duration = Duration::from_millis(2_000);
/// The longest time between two looks at the clock, which may step forward.
const SLEEP_MS_MAX: u64 = 1_000;

/// The schedule of a primary's sweeps.
#[derive(Debug, Default)]
pub struct Sweeps {
    next_at: Instant,
    /// The earliest expiry time that was known when `next_at` was set.
    planned_for_ms: u64,
    not_before: Instant,
    /// The start of the booked turn, and its number of objects.
    turn: Option<(Instant, usize)>,
    /// The time at which one object may be deleted although the booked turn has not begun.
    starved_at: Instant,
    /// The records of sweeps that may not be settled yet, oldest first.
    unsettled: VecDeque<Logged>,
    /// Whether the last sweep left due objects.
    has_backlog: bool,
}

/// A record that deletes due objects.
#[derive(Debug)]
struct Logged {
    batch: u64,
    position: LogPosition,
    objects: usize,
    /// The record's size in units of `BYTES_PER_OBJECT`.
    size_cost: usize,
}

impl Sweeps {
    /// Returns the time of the next sweep, or `None` if the shard has no expiring object.
    pub fn next_at(&self, log: &Log) -> Option<Instant> {
        let is_planned = log.upcoming().earliest_ms()? >= self.planned_for_ms;
        Some(match is_planned {
            true => self.next_at.max(self.not_before),
            false => self.not_before,
        })
    }

    /// Whether the next sweep must wait for earlier ones to settle. Without a backlog it waits for all of them, so that a
    /// steady load needs few records.
    fn must_settle(&mut self, local: &LocalReplica) -> bool {
        self.unsettled
            .retain(|it| !local.is_settled(it.batch, it.position));
        let costs = self.unsettled.iter().map(|it| it.objects + it.size_cost);
        match self.has_backlog {
            true => costs.sum::<usize>() >= UNSETTLED_OBJECTS_MAX,
            false => !self.unsettled.is_empty(),
        }
    }

    /// Books a turn for `wanted` objects, unless one is booked. Returns the number of objects that may be deleted now.
    fn take_turn(&mut self, context: &Context<'_>, wanted: usize) -> usize {
        if self.turn.is_none() && wanted > 0 {
            self.turn = Some((context.pace.book_expiries(wanted, context.now), wanted));
            self.starved_at = context.now + STARVED_AFTER;
        }
        if self.must_wait(context.now) {
            return 0;
        }
        self.starved_at = context.now + STARVED_AFTER;
        let begun = self.turn.take_if(|(start, _)| *start <= context.now);
        begun.map_or(wanted.min(1), |(_, objects)| objects)
    }

    fn must_wait(&self, now: Instant) -> bool {
        self.turn
            .is_some_and(|(start, _)| now < start.min(self.starved_at))
    }

    pub fn on_reconciled(&mut self, now: Instant) {
        self.not_before = now + ORPHANS_INTERVAL;
    }

    /// Deletes the next due objects, if a sweep is due.
    pub fn sweep(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        locks: &Locks,
    ) -> Result<(), StoreError> {
        let next_at = self.next_at(&writer.log);
        if next_at.is_none_or(|at| step.now < at)
            || !writer.authority.is_serving()
            || self.must_settle(step.local)
        {
            return Ok(());
        }
        let delay = match self.sweep_once(step, writer, locks) {
            Ok(delay) => delay,
            Err(error) => step.ignore_if_damaged(error).map(|()| RETRY_INTERVAL)?,
        };
        self.next_at = step.now + delay;
        self.planned_for_ms = writer.log.upcoming().earliest_ms().unwrap_or(u64::MAX);
        Ok(())
    }

    /// Returns the time until the next sweep.
    fn sweep_once(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        locks: &Locks,
    ) -> Result<Duration, StoreError> {
        let time = deletion_time(step.local, step.context).filter(|_| writer.may_log(step));
        // Without a time, only the first page of the index is read. That shows whether any object expires at all.
        let now_ms = time.map_or(0, |time| time.earliest_ms);
        let soon_due = writer
            .log
            .upcoming_mut()
            .take_soon_due(step, now_ms + 2 * SLEEP_MS_MAX)?;
        step.out
            .extend((!soon_due.is_empty()).then_some(Effect::Prefetch(soon_due)));
        let added = writer.log.upcoming_mut().take_added();
        if added == 0 && self.must_wait(step.now) {
            return Ok(SWEEP_INTERVAL);
        }
        let limit = (added + TURN_OBJECTS).min(OPS_PER_REQUEST_MAX);
        let mut entries = due_entries(step, writer, locks, now_ms, limit)?;
        let wanted = entries.len().saturating_sub(added);
        let granted = self.take_turn(step.context, wanted);
        if wanted > 0 && added + granted == 0 {
            return Ok(SWEEP_INTERVAL);
        }
        entries.truncate(added + granted);
        let mut keys = entries.iter().map(|(_, key)| key).peekable();
        let bytes = match added {
            0 => TURN_OBJECTS * BYTES_PER_OBJECT,
            _ => RECORD_BYTES,
        };
        if let Some(logged) = delete_next_due(step, &mut writer.log, locks, &mut keys, bytes)? {
            if wanted > 0 && self.turn.is_none() {
                // The size was unknown when the turn was booked, so it delays the next turns.
                step.pace.book_expiries(logged.size_cost, step.now);
            }
            let earliest_ms = writer.log.upcoming().earliest_ms();
            self.has_backlog = earliest_ms.is_some_and(|at_ms| at_ms <= now_ms);
            if self.has_backlog {
                // Large objects fill a record before all deletions that need no turn are made.
                let unused = added.saturating_sub(logged.objects);
                writer.log.upcoming_mut().put_back_added(unused);
            }
            self.unsettled.push_back(logged);
            if step.local.is_in_sync() {
                writer.replicate(step)?;
            }
            return Ok(SWEEP_INTERVAL);
        }
        // Only corruption can leave an entry without its object.
        for (entry, key) in &entries {
            let object = step.newest(key)?;
            if object
                .and_then(|it| it.expires_at_ms())
                .is_none_or(|at| at > now_ms)
            {
                writer.log.upcoming_mut().skip(entry);
            }
        }
        Ok(match (time, writer.log.upcoming().earliest_ms()) {
            (Some(_), Some(at_ms)) if at_ms > now_ms => {
                Duration::from_millis((at_ms - now_ms).min(SLEEP_MS_MAX))
            }
            _ => RETRY_INTERVAL,
        })
    }
}

/// Turns each time to live in the request into an expiry time.
pub fn set_expiry_times(context: &Context<'_>, request: &mut Request) -> Result<(), Failure> {
    for op in &mut request.ops {
        if let Op::Expire {
            after_ms, at_ms, ..
        } = op
            && *after_ms > 0
        {
            let why = "this node has not yet learned the time from the managers, which a time to live needs; retry";
            let time = context.lease.cluster_time(context.now);
            let time = time.ok_or_else(|| Failure::no(Reason::Starting, why))?;
            *at_ms = time.latest_ms.saturating_add(*after_ms);
        }
    }
    Ok(())
}

/// Returns the time by which objects are due, or `None` if no object may be deleted for its time.
pub fn deletion_time(local: &LocalReplica, context: &Context<'_>) -> Option<ClusterTime> {
    let time = context.lease.cluster_time(context.now)?;
    (!context.clients.is_expiry_paused(local.shard())).then_some(time)
}

pub fn is_due(object: &Object, time: ClusterTime) -> bool {
    object
        .expires_at_ms()
        .is_some_and(|at| time.has_reached(at))
}

/// Logs the deletion of the due objects among `keys`. The caller must leave out the keys that an open update blocks.
///
/// Returns false if due objects are left, because they do not fit into one step. The request must then be retried.
pub fn delete_due<'a>(
    step: &mut Step<'_>,
    log: &mut Log,
    locks: &Locks,
    keys: impl Iterator<Item = &'a Bytes>,
) -> Result<bool, StoreError> {
    let (mut keys, mut bytes) = (keys.peekable(), 0);
    while let Some(logged) = delete_next_due(step, log, locks, &mut keys, RECORD_BYTES)?
        && keys.peek().is_some()
    {
        bytes += logged.size_cost * BYTES_PER_OBJECT;
        if bytes >= STEP_BYTES {
            let keys = keys.filter(|key| !locks.is_held(key));
            return Ok(!has_due(step, keys)?);
        }
    }
    Ok(true)
}

pub fn has_due<'a>(
    step: &Step<'_>,
    keys: impl Iterator<Item = &'a Bytes>,
) -> Result<bool, StoreError> {
    let Some(time) = deletion_time(step.local, step.context) else {
        return Ok(false);
    };
    for key in keys {
        if step.newest(key)?.is_some_and(|it| is_due(&it, time)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the refusal of a request whose due objects are not all deleted yet.
pub fn deletions_pending() -> Failure {
    let why = "expired objects that this request names are still being deleted; retry";
    Failure::no(Reason::Overloaded, why)
}

/// Logs the deletion of the next due objects among `keys`, as many as fit into one record of `bytes_max`, but at least
/// one. Returns the record, if there is one.
fn delete_next_due<'a>(
    step: &mut Step<'_>,
    log: &mut Log,
    locks: &Locks,
    keys: &mut Peekable<impl Iterator<Item = &'a Bytes>>,
    bytes_max: usize,
) -> Result<Option<Logged>, StoreError> {
    let Some(earliest_ms) = log.upcoming().earliest_ms() else {
        return Ok(None);
    };
    let time = deletion_time(step.local, step.context);
    let Some(time) = time.filter(|time| time.has_reached(earliest_ms)) else {
        return Ok(None);
    };
    let (mut due, mut bytes) = (BTreeMap::new(), 0);
    while let Some(&key) = keys.peek() {
        if !due.contains_key(key)
            && !locks.is_held(key)
            && let Some(object) = step.newest(key)?.filter(|it| is_due(it, time))
        {
            let with_next = bytes + record_bytes(key, &object);
            if !due.is_empty() && (with_next > bytes_max || due.len() == OPS_PER_REQUEST_MAX) {
                break;
            }
            bytes = with_next;
            due.insert(key.clone(), object);
        }
        keys.next();
    }
    let Some((key, object)) = due.first_key_value() else {
        return Ok(None);
    };
    let first_entry = index_key(object.expires_at_ms().unwrap_or_default(), key);
    let ops = due.keys().map(|key| Op::Delete { key: key.clone() });
    let position = log.next_position(step.local);
    let request = internal_request(position, ops.collect());
    let (body, written) = perform(request, position, |key| match due.remove(key) {
        Some(object) => Ok(Some(object)),
        None => step.newest(key),
    })?;
    if !matches!(body.outcome, Outcome::Applied(_)) {
        // The resolution of a conflict can make an object larger than a deletion's record. Such an object is alone here.
        log.upcoming_mut().skip(&first_entry);
        return Ok(None);
    }
    if reject_if_no_space(step.stored.disk_space(), &body).is_some() {
        return Ok(None);
    }
    let objects = body.ops.len();
    step.out.push(Effect::Expired(objects));
    let record = step.build_record(position.epoch, Body::Request(Box::new(body)));
    Ok(Some(Logged {
        batch: log.append(step, record, written),
        position,
        objects,
        size_cost: bytes / BYTES_PER_OBJECT,
    }))
}

/// Returns an upper bound on an object's share of the record that deletes it. The key occurs in the operation, the change
/// and the index entry.
fn record_bytes(key: &[u8], object: &Object) -> usize {
    3 * (key.len() + 128) + 32 * object.components.len() + object.size()
}

/// Returns up to `limit` due index entries that no open update or lock blocks, each with its object's key.
fn due_entries(
    step: &Step<'_>,
    writer: &mut Writer,
    locks: &Locks,
    now_ms: u64,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    loop {
        let (upcoming, distribution) = (writer.log.upcoming(), writer.distribution());
        let due = upcoming.due(now_ms);
        let due = due.filter_map(|entry| Some((entry.clone(), parse_index_key(entry)?.1)));
        let free = due.filter(|(_, key)| !distribution.blocks_key(key) && !locks.is_held(key));
        let entries: Vec<(Bytes, Bytes)> = free.take(limit).collect();
        if entries.len() == limit || !upcoming.may_lack_due(now_ms) {
            return Ok(entries);
        }
        writer.log.upcoming_mut().read_page(step)?;
    }
}
