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
//! update depends on the object, or while the namespace's expiry is paused. It then behaves like any other object.

use super::Primary;
use super::log::Log;
use crate::evaluate::perform;
use crate::object::Object;
use crate::outcome::Outcome;
use crate::record::Body;
use crate::request::{Op, Request, internal_request};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::local::disk_space::reject_if_no_space;
use crate::store::StoreError;
use crate::time::{ClusterTime, Duration, Instant};
use crate::ttl::{index_key, parse_index_key};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::iter::Peekable;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;

/// The approximate size limit of a record that deletes several objects.
const RECORD_BYTES: usize = 2 * 1024 * 1024;
/// The objects that a shard's sweeps may delete per millisecond. The node has a limit too (`crate::expiry_pace`). Each new
/// expiry time allows one more deletion beyond both limits, so sweeps keep up with a steady load. A sweep has at most
/// `OPS_PER_REQUEST_MAX` objects and waits for the last one to settle, so a slow disk or link limits the rate too.
const OBJECTS_PER_MS: u64 = 25;
/// A shard that has had no share of the node's limit for this long may delete `STARVED_OBJECTS` anyway.
const STARVED_AFTER: Duration = Duration::from_millis(1_000);
const STARVED_OBJECTS: usize = 8;
/// The shortest time between two sweeps. Small records keep the delay of other writes short.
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
    last_at: Instant,
    not_before: Instant,
    /// The batch and position of the last sweep's record. The next sweep waits until that record is settled.
    last_record: (u64, LogPosition),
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

    /// Returns the number of objects that the limits of the shard and of the node allow for a sweep now.
    fn take_allowance(&mut self, context: &Context<'_>) -> usize {
        let elapsed = context.now.since(self.last_at);
        let of_shard = (elapsed.as_millis().max(1) * OBJECTS_PER_MS) as usize;
        let mut allowed = of_shard.min(context.pace.expiries_allowed(context.now));
        if elapsed >= STARVED_AFTER {
            allowed = allowed.max(STARVED_OBJECTS);
        }
        if allowed > 0 {
            self.last_at = context.now;
        }
        allowed
    }

    pub fn on_reconciled(&mut self, now: Instant) {
        self.not_before = now + ORPHANS_INTERVAL;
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
pub fn deletion_time(local: &LocalCopy, context: &Context<'_>) -> Option<ClusterTime> {
    let time = context.lease.cluster_time(context.now)?;
    (!context.clients.is_expiry_paused(local.shard())).then_some(time)
}

pub fn is_due(object: &Object, time: ClusterTime) -> bool {
    object
        .expires_at_ms()
        .is_some_and(|at| time.has_reached(at))
}

/// Logs the deletion of the due objects among `keys`. The caller must leave out the keys that an open update blocks.
pub fn delete_due<'a>(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    keys: impl Iterator<Item = &'a Bytes>,
    out: &mut Vec<Effect>,
) -> Result<(), StoreError> {
    let mut keys = keys.peekable();
    while delete_next_due(local, context, log, &mut keys, out)?.is_some() && keys.peek().is_some() {
    }
    Ok(())
}

/// Logs the deletion of the next due objects among `keys`, as many as fit into one record. Returns the record's batch, if
/// there is a record.
fn delete_next_due<'a>(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    keys: &mut Peekable<impl Iterator<Item = &'a Bytes>>,
    out: &mut Vec<Effect>,
) -> Result<Option<u64>, StoreError> {
    let Some(earliest_ms) = log.upcoming().earliest_ms() else {
        return Ok(None);
    };
    let time = deletion_time(local, context);
    let Some(time) = time.filter(|time| time.has_reached(earliest_ms)) else {
        return Ok(None);
    };
    let (mut due, mut bytes) = (BTreeMap::new(), 0);
    while let Some(&key) = keys.peek() {
        if !due.contains_key(key)
            && let Some(object) = local.newest(context, key)?.filter(|it| is_due(it, time))
        {
            bytes += record_bytes(key, &object);
            if !due.is_empty() && (bytes > RECORD_BYTES || due.len() == OPS_PER_REQUEST_MAX) {
                break;
            }
            due.insert(key.clone(), object);
        }
        keys.next();
    }
    let Some((key, object)) = due.first_key_value() else {
        return Ok(None);
    };
    let first_entry = index_key(object.expires_at_ms().unwrap_or_default(), key);
    let ops = due.keys().map(|key| Op::Delete { key: key.clone() });
    let position = log.next_position(local);
    let request = internal_request(position, ops.collect());
    let (body, written) = perform(request, position, |key| match due.remove(key) {
        Some(object) => Ok(Some(object)),
        None => local.newest(context, key),
    })?;
    if !matches!(body.outcome, Outcome::Applied(_)) {
        // The resolution of a conflict can make an object larger than a deletion's record. Such an object is alone here.
        log.upcoming_mut().skip(&first_entry);
        return Ok(None);
    }
    if reject_if_no_space(context.stored.disk_space(), &body).is_some() {
        return Ok(None);
    }
    out.push(Effect::Expired(body.ops.len()));
    let record = local.build_record(context, position.epoch, Body::Request(Box::new(body)));
    Ok(Some(log.append(local, context, record, written, out)))
}

/// Returns an upper bound on an object's share of the record that deletes it. The key occurs in the operation, the change
/// and the index entry.
fn record_bytes(key: &[u8], object: &Object) -> usize {
    3 * (key.len() + 128) + 32 * object.components.len() + object.size()
}

impl Primary {
    /// Deletes the due objects among the keys of a read. Returns the position that the read must wait for.
    pub fn prepare_read(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        keys: &[Bytes],
        out: &mut Vec<Effect>,
    ) -> Result<LogPosition, StoreError> {
        if !self.may_log(local, context) {
            return Ok(LogPosition::ZERO);
        }
        let keys = keys.iter().filter(|key| !self.distribution.blocks_key(key));
        delete_due(local, context, &mut self.log, keys, out)?;
        self.replicate(local, context, out)?;
        // An earlier record may already have deleted or renewed the objects.
        Ok(local.position())
    }

    /// Deletes the next due objects, if a sweep is due.
    pub(super) fn sweep_objects(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let (batch, position) = self.sweeps.last_record;
        let next_at = self.sweeps.next_at(&self.log);
        if next_at.is_none_or(|at| context.now < at)
            || !self.serving
            || !local.is_settled(batch, position)
        {
            return Ok(());
        }
        let delay = match self.sweep_once(local, context, out) {
            Ok(delay) => delay,
            Err(error) => local.ignore_if_damaged(error).map(|()| RETRY_INTERVAL)?,
        };
        self.sweeps.next_at = context.now + delay;
        self.sweeps.planned_for_ms = self.log.upcoming().earliest_ms().unwrap_or(u64::MAX);
        Ok(())
    }

    /// Returns the time until the next sweep.
    fn sweep_once(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<Duration, StoreError> {
        let time = deletion_time(local, context).filter(|_| self.may_log(local, context));
        // Without a time, only the first page of the index is read. That shows whether any object expires at all.
        let now_ms = time.map_or(0, |time| time.earliest_ms);
        let added = self.log.upcoming_mut().take_added();
        let allowed = self.sweeps.take_allowance(context) + added;
        if allowed == 0 {
            return Ok(SWEEP_INTERVAL);
        }
        let entries = self.due_entries(local, context, now_ms, allowed.min(OPS_PER_REQUEST_MAX))?;
        let mut keys = entries.iter().map(|(_, key)| key).peekable();
        if let Some(batch) = delete_next_due(local, context, &mut self.log, &mut keys, out)? {
            let deleted = entries.len() - keys.len();
            context
                .pace
                .on_expired(deleted.saturating_sub(added), context.now);
            self.sweeps.last_record = (batch, local.position());
            if local.is_in_sync() {
                self.replicate(local, context, out)?;
            }
            return Ok(SWEEP_INTERVAL);
        }
        // Only corruption can leave an entry without its object.
        for (entry, key) in &entries {
            let object = local.newest(context, key)?;
            if object
                .and_then(|it| it.expires_at_ms())
                .is_none_or(|at| at > now_ms)
            {
                self.log.upcoming_mut().skip(entry);
            }
        }
        Ok(match (time, self.log.upcoming().earliest_ms()) {
            (Some(_), Some(at_ms)) if at_ms > now_ms => {
                Duration::from_millis((at_ms - now_ms).min(SLEEP_MS_MAX))
            }
            _ => RETRY_INTERVAL,
        })
    }

    /// Returns up to `limit` due index entries that no open update blocks, each with its object's key.
    fn due_entries(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        loop {
            let upcoming = self.log.upcoming_mut();
            let due = upcoming.due(now_ms);
            let due = due.filter_map(|entry| Some((entry.clone(), parse_index_key(entry)?.1)));
            let free = due.filter(|(_, key)| !self.distribution.blocks_key(key));
            let entries: Vec<(Bytes, Bytes)> = free.take(limit).collect();
            if entries.len() == limit || !upcoming.may_lack_due(now_ms) {
                return Ok(entries);
            }
            upcoming.read_page(local, context)?;
        }
    }
}
