//! A coalesced delta at the primary that makes it: the log after a copy's position is scanned once, in small steps, and what
//! it wrote is remembered by name. When the last states of these are fewer bytes than the records, they are sent in chunks,
//! each read as it is at that moment; the records after the end of the scan bring all of it to one point.
//!
//! Nothing is kept open, and memory is bounded: whoever would pass the bound gets the records. A copy whose delta broke off
//! goes on at its last key; when the primary forgot the scan meanwhile, it scans again, perhaps further: what was written
//! since the first scan comes with the records in any case.
//!
//! The log of a copy that took a delta begins where the scan ended. If a candidate lacked something before that, it could be the next
//! primary, and the copy could not undo what that one lacks. So a delta is only for when all candidates have the log up to there.
//!
//! A delta may have at most half the bytes of the records that it replaces. If a secondary lacks the log up to the end of the delta for a
//! second, the copy gets records instead. A secondary that gets a delta is a joining copy until the delta is complete. In-sync copies never
//! get deltas.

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

/// A scan that no copy asked for in so many intervals is forgotten.
const PATIENCE_INTERVALS: u64 = 50;
/// The managers are asked for so long to mark a copy as joining.
const ASKED_INTERVALS: u64 = 10;
/// A delta must be so many times smaller than the records.
const WORTH: u64 = 2;
/// What a name costs in memory beside its bytes.
const NAME_BYTES: usize = 64;

/// The deltas that a primary makes, by the copy that asked.
#[derive(Debug, Default)]
pub struct Deltas {
    scans: BTreeMap<CopyId, DeltaScan>,
    /// So many are made of the other shards that are driven together with this one.
    elsewhere: usize,
    /// The copies that the managers were asked to mark as joining for a delta, upon this row.
    asked: BTreeSet<CopyId>,
}

/// What a copy gets that subscribes from a place on the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    Records,
    /// It is far behind, and there may be a delta later.
    RecordsForNow,
    /// A delta, or it is told otherwise later.
    Delta,
    /// It is to ask again: too many deltas are being made.
    Later,
}

/// Of the log for one copy, and of the objects that it wrote.
#[derive(Debug)]
struct DeltaScan {
    since: LogPosition,
    /// The log is read up to here; what comes after it comes with the records.
    end: LogPosition,
    /// The newest subscription that was not answered yet, and when one last came.
    asked: Option<Subscribe>,
    heard: Instant,
    sent: Option<SentChunk>,
    changes: ChangeSet,
    state: ScanState,
}

/// How far it came.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ScanState {
    /// The log is read.
    Log,
    /// The objects are looked up, to know their bytes: these and those before are.
    Weighing { after: Option<Bytes> },
    /// It can be sent, since then.
    Ready { since: Instant },
    /// The records are cheaper.
    Records,
}

/// What the log wrote after the copy's position.
#[derive(Debug)]
struct ChangeSet {
    /// All up to here.
    upto: LogPosition,
    checksum: u64,
    keys: BTreeSet<Bytes>,
    /// With the bytes of the entry, and whether it came after the copy's position.
    ids: BTreeMap<RequestId, (usize, bool)>,
    /// Of keys and ids in memory.
    memory: usize,
    /// Of the delta, as far as it is known.
    bytes: usize,
    record_bytes: u64,
}

impl Deltas {
    /// A copy that follows by other means needs no scan any more. What was found too dear is remembered.
    pub fn forget(&mut self, copy: CopyId) {
        if self
            .scans
            .get(&copy)
            .is_some_and(|w| w.state != ScanState::Records)
        {
            self.scans.remove(&copy);
        }
    }

    /// Whether none is being made, and nothing is asked for one.
    pub fn are_none(&self) -> bool {
        self.under_way() == 0 && self.asked.is_empty()
    }

    /// How many deltas are being made.
    pub fn under_way(&self) -> usize {
        let scans = self.scans.values();
        scans
            .filter(|scan| scan.state != ScanState::Records)
            .count()
    }

    pub fn set_elsewhere(&mut self, scans: usize) {
        self.elsewhere = scans;
    }

    /// A newer row, which answers all questions.
    pub fn on_row(&mut self, row: &Assignment) {
        self.scans.retain(|copy, _| row.has_follower(*copy));
        self.asked.clear();
    }

    // ---- who gets one

    /// A copy subscribed from a place on this log.
    pub fn offer(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &Log,
        tracker: &Tracker,
        subscribe: &Subscribe,
    ) -> Result<Offer, StoreError> {
        let far = is_far_behind(local, subscribe.position, subscribe.copy);
        // A damaged primary may not be able to read what a delta needs.
        if subscribe.copying.is_some() || !far || local.is_damaged() {
            return Ok(Offer::Records);
        }
        // No log is cut off past an open cut, neither here nor there; and who has orphans gives them first.
        if local.row().oldest_open_cut.is_some() {
            return Ok(Offer::RecordsForNow);
        }
        let Some(since) = subscribe.delta_since else {
            return Ok(Offer::Records);
        };
        if !may_leave(local, context, tracker, subscribe.copy)
            || !is_on_log(local, context, log, since)?
        {
            return Ok(Offer::Records);
        }
        Ok(self.ask(local, subscribe, since, context.now))
    }

    /// A copy with a delta under way wants to go on. Where there are too many it asks again. False: it has to give up what it
    /// staged, and is told so.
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
                self.ask(local, subscribe, since, context.now);
            }
            false => refuse(subscribe, out),
        }
        Ok(is_on_log)
    }

    /// Takes the subscription of a copy that wants a delta of the log after that record, where there are not too many already: what
    /// they remember is memory, and their steps are time on the thread that all writes of all these shards go through.
    fn ask(
        &mut self,
        local: &LocalCopy,
        subscribe: &Subscribe,
        since: LogPosition,
        now: Instant,
    ) -> Offer {
        let resumes = subscribe.copying.is_some();
        if let Some(scan) = self.scans.get_mut(&subscribe.copy) {
            let refused = scan.state == ScanState::Records && !resumes;
            if refused && subscribe.position < scan.changes.upto {
                return Offer::Records;
            }
            if scan.since == since && scan.state != ScanState::Records {
                scan.asked = Some(subscribe.clone());
                scan.heard = now;
                return Offer::Delta;
            }
            self.scans.remove(&subscribe.copy);
        }
        let most = local.settings().delta_scans_max;
        if self.under_way() >= most.saturating_sub(self.elsewhere) {
            return Offer::Later;
        }
        let scan = DeltaScan {
            since,
            end: local.visible(),
            asked: Some(subscribe.clone()),
            heard: now,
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

    // ---- how they are made

    /// The copies whose deltas are being made.
    pub fn copies(&self) -> Vec<CopyId> {
        let under_way = self
            .scans
            .iter()
            .filter(|(_, w)| w.state != ScanState::Records);
        under_way.map(|(copy, _)| *copy).collect()
    }

    /// A step of the delta of a copy. What comes back is a subscription that is to be answered with records.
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
        let patience = local.interval().scale(PATIENCE_INTERVALS, 1);
        if context.now.since(scan.heard) > patience {
            return Ok(None);
        }
        match scan.state.clone() {
            ScanState::Log => scan.read_log(local, context)?,
            ScanState::Weighing { after } => scan.weigh(local, context, after)?,
            ScanState::Ready { .. } | ScanState::Records => {}
        }
        if let ScanState::Ready { since } = scan.state {
            let joins = local.row().joining.contains(&copy);
            let waits = context.now.since(since) <= local.interval().scale(ASKED_INTERVALS, 1);
            if joins && scan.is_at_all_others(local, tracker, copy) {
                scan.hand_out(local, context, log, tracker, copy, out)?;
            } else if !joins && waits && may_leave(local, context, tracker, copy) {
                // What passed by a delta cannot be undone, so the copy must be no candidate: first it is marked as joining.
                self.asked.insert(copy);
                out.push(Effect::Ask(too_far_behind(local, copy)));
            } else if !(joins && waits) {
                // The managers do not answer, or another candidate fell back, or left, since this one asked.
                scan.state = ScanState::Records;
            }
        }
        let mut told = None;
        if scan.state == ScanState::Records {
            told = scan.asked.take();
            (scan.changes.keys, scan.changes.ids) = (BTreeSet::new(), BTreeMap::new());
        }
        self.scans.insert(copy, scan);
        match told {
            Some(subscribe) if subscribe.copying.is_some() => {
                refuse(&subscribe, out);
                Ok(None)
            }
            told => Ok(told),
        }
    }

    /// Takes back what was asked of the managers for copies that get no delta after all.
    pub fn unask(&mut self, local: &LocalCopy, out: &mut Vec<Effect>) {
        let unask = |copy| Effect::Unask(too_far_behind(local, copy));
        out.extend(self.take_needless().into_iter().map(unask));
    }

    /// The copies that get no delta after all.
    fn take_needless(&mut self) -> Vec<CopyId> {
        let scans = &self.scans;
        let waits = |copy: &CopyId| {
            matches!(
                scans.get(copy).map(|w| &w.state),
                Some(ScanState::Ready { .. })
            )
        };
        let needless = self.asked.iter().filter(|copy| !waits(copy));
        let needless: Vec<CopyId> = needless.copied().collect();
        self.asked.retain(waits);
        needless
    }
}

impl ChangeSet {
    fn note(&mut self, record: &Record, bytes: usize) {
        self.record_bytes += bytes as u64;
        for change in record.changes().iter().filter(|change| change.is_write()) {
            if !self.keys.contains(&change.key) {
                // A copy: the key that was read is a piece of its whole record.
                self.keys.insert(Bytes::copy_from_slice(&change.key));
                self.memory += change.key.len() + NAME_BYTES;
            }
        }
        let fresh = matches!(record.body, Body::Request(_));
        for (id, entry) in record.dedup_after() {
            self.note_entry(id, entry.as_ref(), fresh);
        }
    }

    /// `fresh`: nothing was there before this record.
    fn note_entry(&mut self, id: RequestId, entry: Option<&DedupEntry>, fresh: bool) {
        let known = self.ids.get(&id).copied();
        let (was, came_since) = known.unwrap_or((0, fresh));
        self.bytes -= was;
        if entry.is_none() && came_since {
            // It came and went after the copy's position.
            if self.ids.remove(&id).is_some() {
                self.memory -= NAME_BYTES;
            }
            return;
        }
        let bytes = 24 + entry.map_or(0, |entry| entry.encode().len());
        self.bytes += bytes;
        self.memory += if known.is_none() { NAME_BYTES } else { 0 };
        self.ids.insert(id, (bytes, came_since));
    }

    fn is_too_large(&self) -> bool {
        self.memory > DELTA_BYTES_MAX || self.bytes > DELTA_BYTES_MAX
    }

    fn is_worth_it(&self) -> bool {
        self.bytes as u64 * WORTH <= self.record_bytes && !self.is_too_large()
    }
}

impl DeltaScan {
    /// Reads the next piece of the log.
    fn read_log(&mut self, local: &LocalCopy, context: &Context<'_>) -> Result<(), StoreError> {
        let (shard, generation) = (local.shard(), local.generation());
        let found = &mut self.changes;
        let next = found.upto.version.next();
        let records = context
            .stored
            .records(shard, generation, next, DELTA_READ_BYTES)?;
        if records.is_empty() {
            self.state = ScanState::Records;
        }
        for encoded in records {
            if encoded.pair > self.end {
                break;
            }
            if encoded.pair.version != found.upto.version.next() {
                // It was trimmed meanwhile: the next subscription is told so.
                self.state = ScanState::Records;
                return Ok(());
            }
            let decoded = Record::decode(&encoded.bytes);
            let (record, _) = decoded
                .map_err(|malformed| StoreError::Corrupt(format!("shard {shard}: {malformed}")))?;
            found.note(&record, encoded.bytes.len());
            (found.upto, found.checksum) = (encoded.pair, encoded.checksum);
        }
        if found.is_too_large() {
            self.state = ScanState::Records;
        } else if found.upto >= self.end && self.state == ScanState::Log {
            self.state = ScanState::Weighing { after: None };
        }
        Ok(())
    }

    /// Looks up the next objects, to learn how many bytes they are.
    fn weigh(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        mut after: Option<Bytes>,
    ) -> Result<(), StoreError> {
        let found = &mut self.changes;
        let mut looked_at = 0;
        let mut read = 0;
        for key in after_key(&found.keys, after.as_ref()) {
            if looked_at == DELTA_ITEMS_PER_STEP || read >= DELTA_READ_BYTES {
                self.state = ScanState::Weighing { after };
                return Ok(());
            }
            let object = context
                .stored
                .object(local.shard(), local.generation(), key)?;
            let bytes = key.len() + object.map_or(0, |object| object.encode().len());
            (looked_at, read) = (looked_at + 1, read + bytes);
            found.bytes += bytes;
            after = Some(key.clone());
        }
        self.state = match found.is_worth_it() {
            true => ScanState::Ready { since: context.now },
            false => ScanState::Records,
        };
        Ok(())
    }

    /// The copy's log will begin where the log was read to. Whoever may be promoted has to have that: what it lacks the copy could not undo.
    fn is_at_all_others(&self, local: &LocalCopy, tracker: &Tracker, copy: CopyId) -> bool {
        let slowest = tracker.slowest_but(local, copy);
        // in_sync: the delta ends at the commit point, which every candidate has. Only a person chooses a copy that lacks it, and then
        // what lies before this copy's log is given back as conflicts (`local/salvage.rs`).
        let slowest = slowest.filter(|_| !local.is_in_sync());
        slowest.is_none_or(|slowest| slowest >= self.changes.upto)
    }

    /// Sends the chunk that was asked for, unless it is still in flight.
    fn hand_out(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &Log,
        tracker: &Tracker,
        copy: CopyId,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let Some(subscribe) = self.asked.take() else {
            return Ok(());
        };
        let continues = subscribe
            .copying
            .unwrap_or(CopyProgress::Objects { after: None });
        let sent = self.sent.as_ref();
        let answered = tracker.answered_beacon(copy);
        if sent.is_some_and(|sent| sent.is_in_flight(local, context, answered, &continues)) {
            return Ok(());
        }
        // The first transmission may still wait in a full send queue. The copy repeats its request.
        let is_repeated = sent.is_some_and(|sent| sent.continues == continues);
        if is_repeated && !context.pace.has_room(copy.node, Bulk::Chunks) {
            return Ok(());
        }
        let chunk = self.chunk(local, context, log.epoch(), subscribe.stream, continues)?;
        self.sent = Some(SentChunk {
            continues: chunk.continues.clone(),
            at: context.now,
        });
        out.push(Effect::Send {
            to: copy.node,
            message: Message::Delta(chunk),
        });
        Ok(())
    }

    fn chunk(
        &self,
        local: &LocalCopy,
        context: &Context<'_>,
        epoch: Epoch,
        stream: u64,
        continues: CopyProgress,
    ) -> Result<DeltaChunk, StoreError> {
        let (shard, generation, found) = (local.shard(), local.generation(), &self.changes);
        let mut chunk = DeltaChunk {
            epoch,
            stream,
            then: continues.clone(),
            continues,
            since: self.since,
            upto: found.upto,
            checksum: found.checksum,
            epoch_starts: local.starts_upto(found.upto).to_vec(),
            // in_sync: the objects on the disk are not after the commit point, whether or not that is durable yet.
            at: local.objects_upto(),
            objects: Vec::new(),
            dedup: Vec::new(),
        };
        let (mut bytes, bytes_max) = (0, local.settings().steps.chunk_bytes);
        match &chunk.continues {
            CopyProgress::Objects { after } => {
                chunk.then = CopyProgress::Dedup { after: None };
                let mut last = None;
                for key in after_key(&found.keys, after.as_ref()) {
                    if bytes >= bytes_max || chunk.objects.len() >= DELTA_ITEMS_PER_STEP {
                        chunk.then = CopyProgress::Objects { after: last };
                        break;
                    }
                    let object = context.stored.object(shard, generation, key)?;
                    bytes += key.len() + object.as_ref().map_or(0, |o| o.encode().len());
                    last = Some(key.clone());
                    chunk.objects.push((key.clone(), object));
                }
            }
            CopyProgress::Dedup { after } => {
                chunk.then = CopyProgress::Records;
                let mut entries = BTreeMap::new();
                let from = after.map_or(Bound::Unbounded, Bound::Excluded);
                let mut last = None;
                for (id, (size, _)) in found.ids.range((from, Bound::Unbounded)) {
                    if bytes >= bytes_max || entries.len() >= DELTA_ITEMS_PER_STEP {
                        chunk.then = CopyProgress::Dedup { after: last };
                        break;
                    }
                    bytes += size;
                    last = Some(*id);
                    entries.insert(*id, context.stored.dedup(shard, generation, *id)?);
                }
                local.take_back_pending(&mut entries);
                chunk.dedup = entries.into_iter().collect();
            }
            CopyProgress::Records => {}
        }
        Ok(chunk)
    }
}

/// Whether the copy, whose log lies on this one's branch, is far enough behind for a delta to be thought of.
pub fn is_far_behind(local: &LocalCopy, position: LogPosition, copy: CopyId) -> bool {
    let visible = local.visible().version.0;
    let behind = visible.saturating_sub(position.version.0);
    let set = local.in_sync_set();
    let member = set.is_some_and(|set| set.members.contains(&copy));
    behind >= local.settings().delta_records_min && !member
}

/// A copy takes a delta as one that joins. Another candidate that answers and has nearly everything must be left.
fn may_leave(local: &LocalCopy, context: &Context<'_>, tracker: &Tracker, copy: CopyId) -> bool {
    let row = local.row();
    if row.joining.contains(&copy) {
        return true;
    }
    // It would wait for the managers in vain, with ever more that it lacks. And a node that stops waits for it only for a moment.
    if !context.lease.holds(local.shard(), row.epoch, context.now) || context.lease.retired() {
        return false;
    }
    let near = |other: &CopyId| {
        tracker.goes_on(local, *other, context.now)
            && !is_far_behind(local, tracker.durable(*other), *other)
    };
    let others = row.secondaries.iter();
    let mut others = others.filter(|other| **other != copy && **other != local.id());
    others.any(near)
}

/// What a copy says of its position is looked up.
fn is_on_log(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    pair: LogPosition,
) -> Result<bool, StoreError> {
    let inside = local.base() <= pair && pair <= local.visible();
    Ok(inside && log.checksum_at(local, context, pair)?.is_some())
}

/// The copy gives up what it staged, and subscribes with what it has.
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
