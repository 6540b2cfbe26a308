//! The lifetime of dedup entries: which of them a primary lets go, a little at a time, each as part of a logged record.
//!
//! What the client marked as answered goes, then the lowest numbers beyond the namespace's count, then what is older than
//! its age, and everything of a client whose session ended. A floor rises over what went: at or below it a request without
//! an entry is refused as expired, never run. Nothing goes that was logged after the oldest open cut, or is not yet visible:
//! what a failover cut off is judged by these entries.
//!
//! Between two scans of a client its entries are counted in memory. The count may be too low, which only delays an expiry. It
//! must never be too high, because then young outcomes would be forgotten. So a request counts when its entry is logged: a refused
//! write and a read leave no entry, and do not count.

use super::client_sequences::ClientSequences;
use crate::dedup::DedupEntry;
use crate::policy::DedupRetention;
use crate::record::expiry::{
    ClientExpiry, ClientState, ExpiryBody, ShardState, client_state_id, shard_state_id,
};
use crate::shard::effect::{ClientSession, Context};
use crate::shard::local::LocalCopy;
use crate::store::StoreError;
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ClientId, LogPosition, RequestId, Revision, Sequence};

/// Bytes of entries that are read in an interval; the record that comes of them is not much larger.
const SCAN_BYTES: usize = 512 * 1024;
/// Of the first page of a client, most of whom have few, and of the others.
const FIRST_PAGE_BYTES: usize = 4 * 1024;
const PAGE_BYTES: usize = 64 * 1024;
/// What the scan of a client costs at least.
const SCAN_COSTS: usize = 1024;
/// A client is scanned when it marked, or wrote, this part of what is kept of it, but not for less than one entry and at
/// the latest for so many.
const DUE_PART: u32 = 16;
const DUE_MAX: u32 = 32;
/// Who marks nothing is scanned when it wrote this part: so much more than the namespace says may be kept of it.
const OVER_PART: u32 = 8;
/// All clients are scanned so many times while an entry grows old.
const SWEEPS_PER_AGE: u64 = 24;
/// Clients that are remembered as having written. With more all are scanned anew.
const ACTIVE_MAX: usize = 65_536;

/// What a primary knows of its clients beyond the store.
#[derive(Debug)]
pub struct DedupExpiry {
    activity: BTreeMap<ClientId, ClientActivity>,
    /// Each at most once.
    due: VecDeque<ClientId>,
    scan: Option<ClientScan>,
    /// Where the sweep over all clients is; `None`: it rests until then.
    sweep: Option<Option<ClientId>>,
    next_sweep: Instant,
    /// The sweep and those that are due take turns.
    swept_last: bool,
    /// (a record, when it was the newest), the oldest first: what lies at or before it is older.
    ages: VecDeque<(LogPosition, Instant)>,
    /// The newest expiry record. The next one waits until it is visible: what is forgotten and not committed has to be
    /// put back for a copy that is made meanwhile.
    newest: LogPosition,
    sequences: ClientSequences,
    shard: Option<ShardState>,
    retention: DedupRetention,
    next: Instant,
}

/// What a client wrote and marked since it was last scanned.
#[derive(Clone, Copy, Default, Debug)]
struct ClientActivity {
    entries: u32,
    mark: Sequence,
    /// The mark as it was then.
    scanned_upto: Sequence,
    /// The entries that it left; `None`: they were not counted yet.
    left: Option<u64>,
    due: bool,
}

/// One client's entries, from the lowest number on. What goes is always a first part of them.
#[derive(Debug)]
struct ClientScan {
    client: ClientId,
    mark: Sequence,
    ended: bool,
    after: Sequence,
    /// Entries so far; all, when they are being taken.
    count: u64,
    /// `None`: they are being counted. Else how many went already.
    taken: Option<u64>,
}

impl DedupExpiry {
    pub fn new(position: LogPosition, now: Instant, retention: DedupRetention) -> DedupExpiry {
        DedupExpiry {
            activity: BTreeMap::new(),
            due: VecDeque::new(),
            scan: None,
            sweep: Some(None),
            next_sweep: now,
            swept_last: false,
            ages: VecDeque::from([(position, now)]),
            newest: LogPosition::ZERO,
            sequences: ClientSequences::default(),
            shard: None,
            retention,
            next: now,
        }
    }

    // ---- new requests

    /// The dedup entry of a request, and the batch that carries it.
    pub fn entry(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        id: RequestId,
    ) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        match self.sequences.may_have_entry(local, context, id)? {
            true => local.dedup(context, id),
            false => Ok(None),
        }
    }

    /// What failovers cut off was recorded again, under the ids of any clients.
    pub fn on_reconciled(&mut self) {
        self.sequences.forget_all();
    }

    /// An update that waited for consent got its entry. It may have been opened by another primary, and nobody asked for it here.
    pub fn on_decided(&mut self, update: RequestId) {
        self.sequences.has_entry(update);
        self.on_entry(update.client);
    }

    /// A request of the client was logged with a new dedup entry.
    pub fn on_entry(&mut self, client: ClientId) {
        self.note(client, 1, Sequence(0));
    }

    /// A request that is in no entry: whether it may run, or may have run and been forgotten. Notes what its client marks.
    pub fn check(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        id: RequestId,
        mark: Sequence,
    ) -> Result<Result<(), Failure>, StoreError> {
        let floor = self.sequences.floor(local, context, id.client)?;
        if id.sequence <= floor {
            let failure = Failure::unknown(
                Reason::RequestExpired,
                "what became of this number is no longer kept; it does not run again",
            );
            return Ok(Err(failure.with("floor", floor.to_string())));
        }
        let needed = self.shard_state(local, context)?.sessions;
        if needed > Revision::ZERO && context.clients.revision() < needed {
            let failure = Failure::no(
                Reason::Starting,
                "this node's table of sessions is older than what the shard forgot by; ask again",
            );
            return Ok(Err(failure));
        }
        let ended = || context.clients.session(id.client) == ClientSession::Ended;
        if needed > Revision::ZERO && ended() {
            let failure = Failure::unknown(
                Reason::RequestExpired,
                "the session of this client id ended; use another id",
            );
            return Ok(Err(failure));
        }
        self.note(id.client, 0, mark);
        Ok(Ok(()))
    }

    fn shard_state(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
    ) -> Result<ShardState, StoreError> {
        if let Some(state) = self.shard {
            return Ok(state);
        }
        let state = shard_state(local, context)?;
        self.shard = Some(state);
        Ok(state)
    }

    // ---- what goes

    /// When entries are scanned again at the earliest.
    pub fn next(&self) -> Instant {
        let has_work = self.scan.is_some() || self.sweep.is_some() || !self.due.is_empty();
        match has_work {
            true => self.next,
            false => self.next.max(self.next_sweep),
        }
    }

    /// Whether it is time to scan entries again, and what was forgotten last is visible.
    pub fn is_due(&self, local: &LocalCopy, now: Instant) -> bool {
        self.newest <= local.visible() && now >= self.next()
    }

    /// Scans some entries, and tells which of them go. `None`: none do.
    pub fn scan(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
    ) -> Result<Option<ExpiryBody>, StoreError> {
        self.next = context.now.next_beat(local.interval());
        self.retention = context.clients.dedup_retention(local.shard());
        self.note_age(local.visible(), context.now);
        let mut gone: Vec<ClientExpiry> = Vec::new();
        let mut budget = SCAN_BYTES;
        while budget > 0 {
            let Some(scan) = self.next_scan(local, context, &mut budget)? else {
                break;
            };
            if gone.iter().any(|client| client.client == scan.client) {
                // Its state is on its way to the log: not twice in one record.
                self.scan = Some(scan);
                break;
            }
            gone.extend(self.continue_scan(local, context, scan, &mut budget)?);
        }
        if gone.is_empty() {
            return Ok(None);
        }
        gone.sort_by_key(|client| client.client);
        for client in &gone {
            self.forget(client);
        }
        Ok(Some(ExpiryBody {
            sessions: context.clients.revision(),
            before: shard_entry(local, context)?,
            clients: gone,
        }))
    }

    /// What goes is in the log, with that record.
    pub fn is_logged(&mut self, record: LogPosition) {
        self.newest = record;
    }

    fn forget(&mut self, gone: &ClientExpiry) {
        match gone.floor {
            Some(floor) => self.sequences.raise_floor(gone.client, floor),
            None => {
                self.sequences.forget(gone.client);
                self.activity.remove(&gone.client);
                self.shard = None;
            }
        }
    }

    /// The client that is being scanned, or the next one.
    fn next_scan(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        budget: &mut usize,
    ) -> Result<Option<ClientScan>, StoreError> {
        *budget = budget.saturating_sub(SCAN_COSTS);
        if let Some(scan) = self.scan.take() {
            return Ok(Some(scan));
        }
        if self.sweep.is_none() && context.now >= self.next_sweep {
            self.sweep = Some(None);
        }
        let sweeps = !self.swept_last || self.due.is_empty();
        self.swept_last = sweeps;
        let swept = match sweeps {
            true => self.sweep_on(local, context)?,
            false => None,
        };
        let Some(client) = swept.or_else(|| self.next_due()) else {
            return Ok(None);
        };
        let ended = context.clients.session(client) == ClientSession::Ended;
        let mut scan = self.start_scan(client, ended);
        if swept.is_some() {
            // The sweep counts anew: orphans that came back were not counted, and it sees how old the first ones are.
            (scan.count, scan.taken) = (0, None);
        }
        Ok(Some(scan))
    }

    /// The next client of the sweep over all.
    fn sweep_on(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
    ) -> Result<Option<ClientId>, StoreError> {
        let Some(after) = self.sweep else {
            return Ok(None);
        };
        let last = RequestId {
            // The shard's own state stands first.
            client: after.unwrap_or(shard_state_id().client),
            sequence: Sequence(u64::MAX),
        };
        let (shard, generation) = (local.shard(), local.generation());
        let page = context
            .stored
            .dedup_after(shard, generation, Some(last), 1)?;
        let next = page.items.first().map(|(id, _)| id.client);
        self.sweep = next.map(Some);
        if next.is_none() {
            self.next_sweep = context.now + Duration(self.retention.age.0 / SWEEPS_PER_AGE);
        }
        Ok(next)
    }

    /// Counts the client's entries, then takes those that go, as far as the budget reaches; the rest waits for the next time.
    fn continue_scan(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        mut scan: ClientScan,
        budget: &mut usize,
    ) -> Result<Option<ClientExpiry>, StoreError> {
        let mut removed: Vec<(Sequence, DedupEntry)> = Vec::new();
        let cut = local.row().oldest_open_cut;
        let upto = cut.map_or(local.visible(), |cut| cut.min(local.visible()));
        let (retention, old) = (self.retention, self.old(context.now));
        let (mut bytes, mut whole) = (FIRST_PAGE_BYTES, true);
        let finished = loop {
            let after = RequestId {
                client: scan.client,
                sequence: scan.after,
            };
            let (shard, generation) = (local.shard(), local.generation());
            let page = context
                .stored
                .dedup_of_client(shard, generation, after, bytes)?;
            bytes = PAGE_BYTES;
            let mut more = !page.done;
            for (id, entry) in page.items {
                *budget = budget.saturating_sub(entry_bytes(&entry));
                if let Some(taken) = scan.taken {
                    // Something that is on its way takes its place, or it may not go: nor may what stands behind it.
                    let held = entry.pair > upto || local.is_dedup_on_its_way(id);
                    whole &= !held;
                    if held || !scan.takes(taken, id.sequence, &entry, &retention, old) {
                        more = false;
                        break;
                    }
                    scan.taken = Some(taken + 1);
                    removed.push((id.sequence, entry));
                } else {
                    scan.count += 1;
                }
                scan.after = id.sequence;
            }
            match (more, scan.taken) {
                (true, _) if *budget == 0 => break false,
                (true, _) => {}
                (false, None) => {
                    (scan.after, scan.taken) = (Sequence(0), Some(0));
                    // Counting can take several intervals, and has included the entries that were logged meanwhile.
                    if let Some(activity) = self.activity.get_mut(&scan.client) {
                        activity.entries = 0;
                    }
                    bytes = FIRST_PAGE_BYTES;
                    if *budget == 0 {
                        break false;
                    }
                }
                (false, Some(_)) => break true,
            }
        };
        let taken = scan.taken.unwrap_or(0);
        let all = finished && scan.ended && whole;
        let client = scan.client;
        if finished {
            if let Some(activity) = self.activity.get_mut(&client) {
                activity.left = Some(scan.count - taken.min(scan.count));
            }
        } else {
            self.scan = Some(scan);
        }
        let before = local.dedup(context, client_state_id(client))?;
        let before = before.map(|(_, entry)| entry);
        if removed.is_empty() && !(all && before.is_some()) {
            return Ok(None);
        }
        let old_floor = before
            .as_ref()
            .map_or(Sequence(0), |entry| ClientState::of(entry).floor);
        let last = removed.last().map_or(Sequence(0), |(last, _)| *last);
        Ok(Some(ClientExpiry {
            client,
            floor: (!all).then_some(old_floor.max(last)),
            before,
            removed,
        }))
    }

    // ---- what it remembers

    /// Counts new entries of a client, and notes up to which number the client needs no responses.
    fn note(&mut self, client: ClientId, entries: u32, mark: Sequence) {
        let kept = self.retention.entries;
        let enough = (kept / DUE_PART).clamp(1, DUE_MAX);
        let activity = self.activity.entry(client).or_default();
        activity.entries += entries;
        activity.mark = activity.mark.max(mark);
        let marked = activity.mark.0 - activity.scanned_upto.0;
        let many = activity.entries >= enough.max(kept / OVER_PART);
        if !activity.due && activity.entries >= enough && (marked >= u64::from(enough) || many) {
            activity.due = true;
            self.due.push_back(client);
        }
        if self.activity.len() > ACTIVE_MAX {
            self.activity.clear();
            self.due.clear();
            self.sweep.get_or_insert(None);
        }
    }

    /// The first that is still due: the sweep may have come by meanwhile.
    fn next_due(&mut self) -> Option<ClientId> {
        while let Some(client) = self.due.pop_front() {
            if self
                .activity
                .get(&client)
                .is_some_and(|activity| activity.due)
            {
                return Some(client);
            }
        }
        None
    }

    fn note_age(&mut self, newest: LogPosition, now: Instant) {
        let age = self.retention.age;
        let step = Duration(age.0 / SWEEPS_PER_AGE);
        let (last, at) = *self.ages.back().expect("there is always one");
        if newest > last && now.since(at) >= step {
            self.ages.push_back((newest, now));
        }
        // The last one that is old enough stands for those before it.
        while self
            .ages
            .get(1)
            .is_some_and(|(_, at)| now.since(*at) >= age)
        {
            self.ages.pop_front();
        }
    }

    /// What lies at or before it is old.
    fn old(&self, now: Instant) -> LogPosition {
        let old = |(_, at): &&(LogPosition, Instant)| now.since(*at) >= self.retention.age;
        self.ages
            .front()
            .filter(old)
            .map_or(LogPosition::ZERO, |(pair, _)| *pair)
    }

    /// Begins with a client. One that was counted before needs no counting again.
    fn start_scan(&mut self, client: ClientId, ended: bool) -> ClientScan {
        let activity = self.activity.get(&client).copied().unwrap_or_default();
        let known = activity.left.filter(|_| activity.due && !ended);
        let count = known.map_or(0, |left| left + u64::from(activity.entries));
        if let Some(known) = self.activity.get_mut(&client) {
            (known.due, known.entries, known.scanned_upto) = (false, 0, known.mark);
        }
        ClientScan {
            client,
            mark: activity.mark,
            ended,
            after: Sequence(0),
            count,
            taken: known.map(|_| 0),
        }
    }
}

impl ClientScan {
    /// Whether the next entry goes, now that all before it did.
    fn takes(
        &self,
        taken: u64,
        sequence: Sequence,
        entry: &DedupEntry,
        retention: &DedupRetention,
        old: LogPosition,
    ) -> bool {
        let over = self.count.saturating_sub(u64::from(retention.entries));
        self.ended || sequence <= self.mark || taken < over || entry.pair <= old
    }
}

/// Whether an orphan without an entry here may have run on this branch, after the two had parted, and been forgotten.
pub fn may_have_run(
    local: &LocalCopy,
    context: &Context<'_>,
    client: ClientId,
    parted: LogPosition,
) -> Result<bool, StoreError> {
    let state = local.dedup(context, client_state_id(client))?;
    let own = state.map_or(LogPosition::ZERO, |(_, entry)| {
        ClientState::of(&entry).removed
    });
    let shard = shard_state(local, context)?;
    // Of a client that is known to be there still, not everything went.
    let is_there = context.clients.session(client) == ClientSession::Open
        && context.clients.revision() >= shard.sessions;
    let removed = if is_there {
        own
    } else {
        own.max(shard.removed)
    };
    Ok(parted < removed)
}

fn shard_state(local: &LocalCopy, context: &Context<'_>) -> Result<ShardState, StoreError> {
    let entry = shard_entry(local, context)?;
    Ok(entry.as_ref().map(ShardState::of).unwrap_or_default())
}

fn shard_entry(local: &LocalCopy, context: &Context<'_>) -> Result<Option<DedupEntry>, StoreError> {
    let found = local.dedup(context, shard_state_id())?;
    Ok(found.map(|(_, entry)| entry))
}

fn entry_bytes(entry: &DedupEntry) -> usize {
    64 + entry.outcome.size()
}
