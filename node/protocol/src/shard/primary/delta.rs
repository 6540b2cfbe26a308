//! Produces *deltas* for followers that are far behind. A delta has the latest state of each object that changed since
//! the follower's position, and is sent instead of the records.
//!
//! The primary scans the log after the follower's position once, in small steps, and collects the written keys and
//! request ids. If their latest states take at most half the bytes of the records, they are sent in chunks. Each chunk
//! is read at the time of sending, and the records after the end of the scan make the result consistent.
//!
//! No snapshot is held, and memory is bounded: a follower whose delta would exceed the bound gets records. An
//! interrupted delta resumes at its last key. If the primary has dropped the scan by then, it scans again, possibly
//! further. Writes since the first scan arrive as records in any case.
//!
//! After a delta, the follower's log begins where the scan ended, and the follower cannot undo anything earlier. A
//! failover candidate that lacks earlier records could become primary and require such an undo. So a delta is sent only
//! when all candidates have the log up to that point. If a secondary still lacks it after a second, the follower gets
//! records instead.
//!
//! A secondary is demoted to a joining replica until its delta is complete. Members of the in-sync set never get
//! deltas.

use super::joining::too_far_behind;
use super::log::Log;
use super::sent_chunk::SentChunk;
use super::tracker::Tracker;
use crate::assignment::Assignment;
use crate::dedup::DedupEntry;
use crate::record::{Body, Record};
use crate::shard::effect::{Bulk, Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{Branch, BranchMode, DeltaChunk, Message, Subscribe};
use crate::store::{CopyProgress, StoreError};
use crate::time::Instant;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use understudy_proto::limits::{DELTA_BYTES_MAX, DELTA_ITEMS_PER_STEP, DELTA_READ_BYTES};
use understudy_proto::{CopyId, Epoch, LogPosition, RequestId};

/// A scan is dropped if its follower has not resubscribed for this many heartbeat intervals.
const TIMEOUT_INTERVALS: u64 = 50;
/// The number of heartbeat intervals for which a ready delta waits for the follower's demotion, and for the other
/// candidates.
const READY_WAIT_INTERVALS: u64 = 10;
/// A delta must be at least this many times smaller than the records.
const SAVINGS_FACTOR: u64 = 2;
/// The memory overhead of one tracked key or request id.
const ITEM_OVERHEAD: usize = 64;

/// A primary's delta scans, by follower.
#[derive(Debug, Default)]
pub struct Deltas {
    scans: BTreeMap<CopyId, DeltaScan>,
    /// The number of scans of the driver's other shards.
    other_scans: usize,
    /// The followers whose demotion was requested for a delta, under the current assignment.
    demoting: BTreeSet<CopyId>,
}

/// The catch-up method for a follower whose log is a prefix of the primary's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    Records,
    /// Records, although the follower is far behind. It may get a delta once no cut is open.
    RecordsForNow,
    /// A delta, unless the scan later shows that records are better.
    Delta,
    /// No response yet, because too many scans are running. The follower retries.
    Later,
}

/// The scan that prepares one follower's delta.
#[derive(Debug)]
struct DeltaScan {
    since: LogPosition,
    /// The position at which the scan ends. Later writes are sent as records.
    end: LogPosition,
    /// The newest subscription that has no response yet.
    pending: Option<Subscribe>,
    /// The arrival time of the last subscription.
    last_seen: Instant,
    sent: Option<SentChunk>,
    changes: ChangeSet,
    state: ScanState,
}

/// The phase of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ScanState {
    /// The log is being read.
    Log,
    /// The changed objects are being read to measure their size. The keys up to and including `after` are done.
    Measuring { after: Option<Bytes> },
    /// The delta has been ready to send since this time.
    Ready { since: Instant },
    /// The delta was abandoned, and the follower gets records.
    Records,
}

/// The keys and dedup entries that the log changed after the follower's position.
#[derive(Debug)]
struct ChangeSet {
    /// The last record that was scanned.
    upto: LogPosition,
    checksum: u64,
    keys: BTreeSet<Bytes>,
    /// The changed dedup entries: the size of each, and whether it was created after the follower's position.
    ids: BTreeMap<RequestId, (usize, bool)>,
    /// The memory used by `keys` and `ids`.
    memory: usize,
    /// The size of the delta, as far as it has been measured.
    bytes: usize,
    record_bytes: u64,
}

impl Deltas {
    /// Drops the scan of a follower that catches up by other means. An abandoned scan is kept, so that it is not
    /// repeated.
    pub fn forget(&mut self, copy: CopyId) {
        if self
            .scans
            .get(&copy)
            .is_some_and(|w| w.state != ScanState::Records)
        {
            self.scans.remove(&copy);
        }
    }

    /// Whether no scan is running and no demotion is requested.
    pub fn is_idle(&self) -> bool {
        self.running() == 0 && self.demoting.is_empty()
    }

    /// Returns the number of running scans.
    pub fn running(&self) -> usize {
        let scans = self.scans.values();
        scans
            .filter(|scan| scan.state != ScanState::Records)
            .count()
    }

    pub fn set_other_scans(&mut self, scans: usize) {
        self.other_scans = scans;
    }

    /// Handles a newer assignment, which settles all demotion requests.
    pub fn on_assignment(&mut self, assignment: &Assignment) {
        self.scans.retain(|copy, _| assignment.has_follower(*copy));
        self.demoting.clear();
    }

    // ---- choosing a delta

    /// Chooses the catch-up method for a follower whose log is a prefix of this one.
    pub fn offer(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &Log,
        tracker: &Tracker,
        subscribe: &Subscribe,
    ) -> Result<Offer, StoreError> {
        let is_far = is_far_behind(local, subscribe.position, subscribe.copy);
        // A damaged primary may not be able to read what a delta needs.
        if subscribe.copying.is_some() || !is_far || local.is_damaged() {
            return Ok(Offer::Records);
        }
        // While a failover's orphans may still return (an open cut), no replica may drop the log after the divergence
        // point. A follower with orphans must submit them first.
        if local.assignment().oldest_open_cut.is_some() {
            return Ok(Offer::RecordsForNow);
        }
        let Some(since) = subscribe.delta_since else {
            return Ok(Offer::Records);
        };
        if !may_demote_for_delta(local, context, tracker, subscribe.copy)
            || !is_on_log(local, context, log, since)?
        {
            return Ok(Offer::Records);
        }
        Ok(self.register(local, subscribe, since, context.now))
    }

    /// Resumes a follower's partial delta. If too many scans are running, the follower retries later. Returns false if
    /// the delta cannot be resumed, after instructing the follower to discard it.
    pub fn resume(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &Log,
        subscribe: &Subscribe,
        since: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let is_on_log = is_on_log(local, context, log, since)?;
        match is_on_log {
            true => {
                self.register(local, subscribe, since, context.now);
            }
            false => refuse(subscribe, out),
        }
        Ok(is_on_log)
    }

    /// Registers a subscription for a delta after `since`, and starts a scan if needed. The number of scans is limited,
    /// because they use memory and run on the thread that handles all writes of the driver's shards.
    fn register(
        &mut self,
        local: &LocalCopy,
        subscribe: &Subscribe,
        since: LogPosition,
        now: Instant,
    ) -> Offer {
        let resumes = subscribe.copying.is_some();
        if let Some(scan) = self.scans.get_mut(&subscribe.copy) {
            let is_abandoned = scan.state == ScanState::Records && !resumes;
            if is_abandoned && subscribe.position < scan.changes.upto {
                return Offer::Records;
            }
            if scan.since == since && scan.state != ScanState::Records {
                scan.pending = Some(subscribe.clone());
                scan.last_seen = now;
                return Offer::Delta;
            }
            self.scans.remove(&subscribe.copy);
        }
        let limit = local.settings().delta_scans_max;
        if self.running() >= limit.saturating_sub(self.other_scans) {
            return Offer::Later;
        }
        let scan = DeltaScan {
            since,
            end: local.visible(),
            pending: Some(subscribe.clone()),
            last_seen: now,
            sent: None,
            changes: ChangeSet {
                upto: since,
                checksum: 0,
                keys: BTreeSet::new(),
                ids: BTreeMap::new(),
                memory: 0,
                bytes: 0,
                record_bytes: 0,
            },
            state: ScanState::Log,
        };
        self.scans.insert(subscribe.copy, scan);
        Offer::Delta
    }

    // ---- producing a delta

    /// Returns the followers that have a running scan.
    pub fn copies(&self) -> Vec<CopyId> {
        let running = self
            .scans
            .iter()
            .filter(|(_, w)| w.state != ScanState::Records);
        running.map(|(copy, _)| *copy).collect()
    }

    /// Runs one step of a follower's delta. Returns a subscription if the caller must serve it with records instead.
    pub fn advance(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &Log,
        tracker: &Tracker,
        copy: CopyId,
        out: &mut Vec<Effect>,
    ) -> Result<Option<Subscribe>, StoreError> {
        let Some(mut scan) = self.scans.remove(&copy) else {
            return Ok(None);
        };
        let timeout = local.interval().scale(TIMEOUT_INTERVALS, 1);
        if context.now.since(scan.last_seen) > timeout {
            return Ok(None);
        }
        match scan.state.clone() {
            ScanState::Log => scan.read_log(local, context)?,
            ScanState::Measuring { after } => scan.measure(local, context, after)?,
            ScanState::Ready { .. } | ScanState::Records => {}
        }
        if let ScanState::Ready { since } = scan.state {
            let is_joining = local.assignment().joining.contains(&copy);
            let may_wait =
                context.now.since(since) <= local.interval().scale(READY_WAIT_INTERVALS, 1);
            if is_joining && scan.is_on_all_candidates(local, tracker, copy) {
                scan.send_chunk(local, context, log, tracker, copy, out)?;
            } else if !is_joining && may_wait && may_demote_for_delta(local, context, tracker, copy)
            {
                // Changes received in a delta cannot be undone, so the follower must not be a failover candidate.
                // Demote it to joining first.
                self.demoting.insert(copy);
                out.push(Effect::Request(too_far_behind(local, copy)));
            } else if !(is_joining && may_wait) {
                // The managers did not respond, or another candidate has fallen behind or left since the follower
                // subscribed.
                scan.state = ScanState::Records;
            }
        }
        let mut fallback = None;
        if scan.state == ScanState::Records {
            fallback = scan.pending.take();
            (scan.changes.keys, scan.changes.ids) = (BTreeSet::new(), BTreeMap::new());
        }
        self.scans.insert(copy, scan);
        match fallback {
            Some(subscribe) if subscribe.copying.is_some() => {
                refuse(&subscribe, out);
                Ok(None)
            }
            fallback => Ok(fallback),
        }
    }

    /// Withdraws the demotion requests for followers that will not get a delta after all.
    pub fn withdraw_demotions(&mut self, local: &LocalCopy, out: &mut Vec<Effect>) {
        let withdraw = |copy| Effect::Withdraw(too_far_behind(local, copy));
        out.extend(self.take_obsolete().into_iter().map(withdraw));
    }

    /// Removes and returns the followers whose demotion is no longer needed.
    fn take_obsolete(&mut self) -> Vec<CopyId> {
        let scans = &self.scans;
        let is_ready = |copy: &CopyId| {
            matches!(
                scans.get(copy).map(|w| &w.state),
                Some(ScanState::Ready { .. })
            )
        };
        let obsolete = self.demoting.iter().filter(|copy| !is_ready(copy));
        let obsolete: Vec<CopyId> = obsolete.copied().collect();
        self.demoting.retain(is_ready);
        obsolete
    }
}

impl ChangeSet {
    fn add_record(&mut self, record: &Record, bytes: usize) {
        self.record_bytes += bytes as u64;
        for change in record.changes().iter().filter(|change| change.is_write()) {
            if !self.keys.contains(&change.key) {
                // Copy the key, because a slice would keep its whole record in memory.
                self.keys.insert(Bytes::copy_from_slice(&change.key));
                self.memory += change.key.len() + ITEM_OVERHEAD;
            }
        }
        let is_created = matches!(record.body, Body::Request(_));
        for (id, entry) in record.dedup_after() {
            self.add_entry(id, entry.as_ref(), is_created);
        }
    }

    /// Tracks a changed dedup entry. `is_created` means that the entry did not exist before this record.
    fn add_entry(&mut self, id: RequestId, entry: Option<&DedupEntry>, is_created: bool) {
        let known = self.ids.get(&id).copied();
        let (old_bytes, is_new) = known.unwrap_or((0, is_created));
        self.bytes -= old_bytes;
        if entry.is_none() && is_new {
            // The entry was both created and expired after the follower's position.
            if self.ids.remove(&id).is_some() {
                self.memory -= ITEM_OVERHEAD;
            }
            return;
        }
        let bytes = 24 + entry.map_or(0, |entry| entry.encode().len());
        self.bytes += bytes;
        self.memory += if known.is_none() { ITEM_OVERHEAD } else { 0 };
        self.ids.insert(id, (bytes, is_new));
    }

    fn is_too_large(&self) -> bool {
        self.memory > DELTA_BYTES_MAX || self.bytes > DELTA_BYTES_MAX
    }

    fn is_worth_it(&self) -> bool {
        self.bytes as u64 * SAVINGS_FACTOR <= self.record_bytes && !self.is_too_large()
    }
}

impl DeltaScan {
    /// Scans the next part of the log.
    fn read_log(&mut self, local: &LocalCopy, context: &Context<'_>) -> Result<(), StoreError> {
        let (shard, generation) = (local.shard(), local.generation());
        let changes = &mut self.changes;
        let next = changes.upto.version.next();
        let records = context
            .stored
            .records(shard, generation, next, DELTA_READ_BYTES)?;
        if records.is_empty() {
            self.state = ScanState::Records;
        }
        for encoded in records {
            if encoded.position > self.end {
                break;
            }
            if encoded.position.version != changes.upto.version.next() {
                // The log was trimmed meanwhile. The follower's next subscription will find that out.
                self.state = ScanState::Records;
                return Ok(());
            }
            let decoded = Record::decode(&encoded.bytes);
            let (record, _) = decoded
                .map_err(|malformed| StoreError::Corrupt(format!("shard {shard}: {malformed}")))?;
            changes.add_record(&record, encoded.bytes.len());
            (changes.upto, changes.checksum) = (encoded.position, encoded.checksum);
        }
        if changes.is_too_large() {
            self.state = ScanState::Records;
        } else if changes.upto >= self.end && self.state == ScanState::Log {
            self.state = ScanState::Measuring { after: None };
        }
        Ok(())
    }

    /// Reads the next changed objects to measure their size.
    fn measure(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        mut after: Option<Bytes>,
    ) -> Result<(), StoreError> {
        let changes = &mut self.changes;
        let mut count = 0;
        let mut read = 0;
        for key in after_key(&changes.keys, after.as_ref()) {
            if count == DELTA_ITEMS_PER_STEP || read >= DELTA_READ_BYTES {
                self.state = ScanState::Measuring { after };
                return Ok(());
            }
            let object = context
                .stored
                .object(local.shard(), local.generation(), key)?;
            let bytes = key.len() + object.map_or(0, |object| object.encode().len());
            (count, read) = (count + 1, read + bytes);
            changes.bytes += bytes;
            after = Some(key.clone());
        }
        self.state = match changes.is_worth_it() {
            true => ScanState::Ready { since: context.now },
            false => ScanState::Records,
        };
        Ok(())
    }

    /// Whether all other failover candidates have the log up to the end of the scan. The follower's log will begin
    /// there, so it could not undo records that a promoted candidate lacks.
    fn is_on_all_candidates(&self, local: &LocalCopy, tracker: &Tracker, copy: CopyId) -> bool {
        let slowest = tracker.slowest_except(local, copy);
        // In an `in_sync` shard, the delta ends at the commit point, which every candidate has. Only the operator can
        // promote a replica that lacks it. The writes before this follower's log then become conflicts
        // (`local/salvage.rs`).
        let slowest = slowest.filter(|_| !local.is_in_sync());
        slowest.is_none_or(|slowest| slowest >= self.changes.upto)
    }

    /// Sends the requested chunk, unless it is still in flight.
    fn send_chunk(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &Log,
        tracker: &Tracker,
        copy: CopyId,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let Some(subscribe) = self.pending.take() else {
            return Ok(());
        };
        let starts_at = subscribe
            .copying
            .unwrap_or(CopyProgress::Objects { after: None });
        let sent = self.sent.as_ref();
        let answered = tracker.answered_beacon(copy);
        if sent.is_some_and(|sent| sent.is_in_flight(local, context, answered, &starts_at)) {
            return Ok(());
        }
        // The first transmission may still be in a full send queue. The follower will repeat its request.
        let is_repeated = sent.is_some_and(|sent| sent.starts_at == starts_at);
        if is_repeated && !context.pace.has_capacity(copy.node, Bulk::Chunks) {
            return Ok(());
        }
        let chunk = self.chunk(local, context, log.epoch(), subscribe.stream, starts_at)?;
        self.sent = Some(SentChunk {
            starts_at: chunk.starts_at.clone(),
            sent_at: context.now,
        });
        out.push(Effect::Send {
            to: copy.node,
            message: Message::Delta(Box::new(chunk)),
        });
        Ok(())
    }

    fn chunk(
        &self,
        local: &LocalCopy,
        context: &Context<'_>,
        epoch: Epoch,
        stream: u64,
        starts_at: CopyProgress,
    ) -> Result<DeltaChunk, StoreError> {
        let (shard, generation, changes) = (local.shard(), local.generation(), &self.changes);
        let mut chunk = DeltaChunk {
            epoch,
            stream,
            ends_at: starts_at.clone(),
            starts_at,
            since: self.since,
            upto: changes.upto,
            checksum: changes.checksum,
            epoch_starts: local.starts_upto(changes.upto).to_vec(),
            // In an `in_sync` shard, the objects on disk are never past the commit point, whether or not that is
            // durable yet.
            at: local.objects_upto(),
            objects: Vec::new(),
            dedup: Vec::new(),
        };
        let (mut bytes, bytes_max) = (0, local.settings().steps.chunk_bytes);
        match &chunk.starts_at {
            CopyProgress::Objects { after } => {
                chunk.ends_at = CopyProgress::Dedup { after: None };
                let mut last = None;
                for key in after_key(&changes.keys, after.as_ref()) {
                    if bytes >= bytes_max || chunk.objects.len() >= DELTA_ITEMS_PER_STEP {
                        chunk.ends_at = CopyProgress::Objects { after: last };
                        break;
                    }
                    let object = context.stored.object(shard, generation, key)?;
                    bytes += key.len() + object.as_ref().map_or(0, |o| o.encode().len());
                    last = Some(key.clone());
                    chunk.objects.push((key.clone(), object));
                }
            }
            CopyProgress::Dedup { after } => {
                chunk.ends_at = CopyProgress::Records;
                let mut entries = BTreeMap::new();
                let from = after.map_or(Bound::Unbounded, Bound::Excluded);
                let mut last = None;
                for (id, (size, _)) in changes.ids.range((from, Bound::Unbounded)) {
                    if bytes >= bytes_max || entries.len() >= DELTA_ITEMS_PER_STEP {
                        chunk.ends_at = CopyProgress::Dedup { after: last };
                        break;
                    }
                    bytes += size;
                    last = Some(*id);
                    entries.insert(*id, context.stored.dedup(shard, generation, *id)?);
                }
                local.roll_back_to_commit(&mut entries);
                chunk.dedup = entries.into_iter().collect();
            }
            CopyProgress::Records => {}
        }
        Ok(chunk)
    }
}

/// Whether a follower on this branch lags enough for a delta to be considered.
pub fn is_far_behind(local: &LocalCopy, position: LogPosition, copy: CopyId) -> bool {
    let visible = local.visible().version.0;
    let behind = visible.saturating_sub(position.version.0);
    let set = local.in_sync_set();
    let member = set.is_some_and(|set| set.members.contains(&copy));
    behind >= local.settings().delta_records_min && !member
}

/// Whether the follower is a joining replica, or may be demoted to one for a delta. A demotion must leave another
/// candidate that is responsive and nearly up to date.
fn may_demote_for_delta(
    local: &LocalCopy,
    context: &Context<'_>,
    tracker: &Tracker,
    copy: CopyId,
) -> bool {
    let assignment = local.assignment();
    if assignment.joining.contains(&copy) {
        return true;
    }
    // Without the managers, the follower would wait for its demotion while falling further behind. A stopping node
    // waits for the follower only briefly.
    if !context
        .lease
        .holds(local.shard(), assignment.epoch, context.now)
        || context.lease.is_retired()
    {
        return false;
    }
    let near = |other: &CopyId| {
        tracker.is_progressing(local, *other, context.now)
            && !is_far_behind(local, tracker.durable(*other), *other)
    };
    let others = assignment.secondaries.iter();
    let mut others = others.filter(|other| **other != copy && **other != local.id());
    others.any(near)
}

/// Whether a position that a follower reported is in the retained, visible part of this log.
fn is_on_log(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    position: LogPosition,
) -> Result<bool, StoreError> {
    let inside = local.base() <= position && position <= local.visible();
    Ok(inside && log.checksum_at(local, context, position)?.is_some())
}

/// Instructs the follower to discard its staged delta, and to resubscribe from its live contents.
fn refuse(subscribe: &Subscribe, out: &mut Vec<Effect>) {
    let branch = Branch {
        epoch: subscribe.epoch,
        stream: subscribe.stream,
        cut: subscribe.position,
        mode: BranchMode::Rebuild,
    };
    out.push(Effect::Send {
        to: subscribe.copy.node,
        message: Message::Branch(branch),
    });
}

fn after_key<'a>(
    keys: &'a BTreeSet<Bytes>,
    after: Option<&Bytes>,
) -> impl Iterator<Item = &'a Bytes> + use<'a> {
    let from = after.cloned().map_or(Bound::Unbounded, Bound::Excluded);
    keys.range((from, Bound::Unbounded))
}
