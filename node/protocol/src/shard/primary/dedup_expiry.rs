//! Expires dedup entries, which let the primary recognise retried requests. Entries expire incrementally, and each
//! expiry is a log record.
//!
//! An entry expires if the client has *marked* it (confirmed that it has the response), if the client has more entries
//! than the namespace keeps (lowest numbers first), if it is older than the namespace's age limit, or if the client's
//! session has ended. The client's *floor* rises to the last expired number: at or below it, a request without an entry
//! is rejected as expired and never runs. Idempotency keys have no floor, and `key_expiry.rs` handles their entries.
//! A compaction also expires the entries of certain clients (`compaction.rs`). `admission` checks new requests against
//! the entries and floors.
//!
//! An entry does not expire while it is not yet visible to readers, or if it was logged after the oldest *open cut*
//! (the divergence point of a failover whose orphans may still return). Orphans are reconciled against these entries.
//!
//! Between two scans of a client, its entries are counted in memory. The count may be too low, which only delays an
//! expiry. It must never be too high, because recent outcomes would then expire. So a request is counted when its entry
//! is logged. Rejected writes and reads leave no entry, and are not counted.

mod admission;

pub use admission::may_have_run;

use super::client_sequences::ClientSequences;
use super::key_expiry::KeyExpiry;
use crate::dedup::DedupEntry;
use crate::lost_outcomes::LostOutcomes;
use crate::policy::{CompactionRule, DedupRetention};
use crate::record::expiry::{
    ClientExpiry, ClientState, ExpiryBody, SESSIONS_END, ShardState, client_state_id,
    shard_state_id,
};
use crate::shard::effect::{ClientSession, Context};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::{ClientId, LogPosition, RequestId, Revision, Sequence, Version};

/// The bytes of entries scanned per heartbeat interval. The resulting record is not much larger.
const SCAN_BYTES: usize = 512 * 1024;
/// The size of a client's first page, which is small because most clients have few entries, and of later pages.
const FIRST_PAGE_BYTES: usize = 4 * 1024;
const PAGE_BYTES: usize = 64 * 1024;
/// The size of the first page in which a sweep looks for the next client.
const SWEEP_PAGE_BYTES: usize = 512;
/// The minimum charge against the scan budget for each client.
const CLIENT_SCAN_COST: usize = 1024;
/// A client is due for a scan after it has written and marked 1/`DUE_DIVISOR` of the retained number of entries. That
/// threshold is at least 1 and at most `DUE_MAX`.
const DUE_DIVISOR: u32 = 16;
const DUE_MAX: u32 = 32;
/// A client that marks nothing is due after it has written 1/`EXCESS_DIVISOR` of the retained number. It may exceed the
/// namespace's limit by that much.
const EXCESS_DIVISOR: u32 = 8;
/// The number of sweeps over all clients per retention age.
pub(super) const SWEEPS_PER_AGE: u64 = 24;
/// The maximum number of clients whose activity is tracked. On overflow the counts are cleared, and a sweep starts.
const ACTIVE_MAX: usize = 65_536;

/// The primary's in-memory state for looking up and expiring dedup entries.
#[derive(Debug)]
pub struct DedupExpiry {
    activity: BTreeMap<ClientId, ClientActivity>,
    /// The clients that are due for a scan, each listed at most once.
    due: VecDeque<ClientId>,
    scan: Option<ClientScan>,
    /// The cursor of the sweep over all clients: the last client visited, or `sweep_start()`. `None` while waiting for
    /// `next_sweep`.
    sweep: Option<ClientId>,
    next_sweep: Instant,
    /// Whether the sweep supplied the last client. The sweep and the due clients alternate.
    swept_last: bool,
    /// Samples of the newest position and the time of sampling, oldest first. A record at or before a sampled position
    /// is at least that old.
    ages: VecDeque<(LogPosition, Instant)>,
    /// The newest expiry record. The next one waits until this one is visible, because an uncommitted expiry must be
    /// rolled back in the data of a snapshot.
    last_expiry: LogPosition,
    sequences: ClientSequences,
    keys: KeyExpiry,
    /// The cached expiry state of the whole shard.
    shard: Option<ShardState>,
    /// The cached mark of lost outcomes.
    lost: Option<Option<LostOutcomes>>,
    have_lost_keys_expired: bool,
    /// The revision of the tables when this primary began.
    began_at: Revision,
    retention: DedupRetention,
    /// The newest compaction: its first kept version, and its rule.
    compacted: Option<(Version, CompactionRule)>,
    /// The earliest time of the next scan.
    next: Instant,
}

/// A client's writes and marks since its last scan.
#[derive(Clone, Copy, Default, Debug)]
struct ClientActivity {
    entries: u32,
    mark: Sequence,
    /// The client's mark at the last scan.
    scanned_upto: Sequence,
    /// The number of entries that remained after the last scan, or `None` if they have not been counted yet.
    remaining: Option<u64>,
    due: bool,
}

/// A scan of one client's entries, in sequence order. It first counts the entries, and then expires a prefix of them.
#[derive(Debug)]
struct ClientScan {
    client: ClientId,
    mark: Sequence,
    /// Whether the client's session has ended.
    ended: bool,
    /// The sequence number of the last entry that was visited.
    after: Sequence,
    /// The number of entries counted so far, which is the total once expiry has started.
    count: u64,
    /// The number of entries expired so far, or `None` while still counting.
    expired: Option<u64>,
}

impl DedupExpiry {
    pub fn new(
        position: LogPosition,
        began_at: Revision,
        now: Instant,
        retention: DedupRetention,
    ) -> DedupExpiry {
        DedupExpiry {
            activity: BTreeMap::new(),
            due: VecDeque::new(),
            scan: None,
            sweep: Some(sweep_start()),
            next_sweep: now,
            swept_last: false,
            ages: VecDeque::from([(position, now)]),
            last_expiry: LogPosition::ZERO,
            sequences: ClientSequences::default(),
            keys: KeyExpiry::default(),
            shard: None,
            lost: None,
            have_lost_keys_expired: false,
            began_at,
            retention,
            compacted: None,
            next: now,
        }
    }

    // ---- counts and cached state

    /// Invalidates the cached sequence numbers, because orphans of any clients were logged again.
    pub fn on_reconciled(&mut self) {
        self.sequences.clear();
        self.keys.on_entry();
    }

    /// Counts the new entry of an update that waited for consent, or of a transaction across shards. Another primary may
    /// have opened the update, so its id may be new here.
    pub fn on_decided(&mut self, update: RequestId) {
        self.sequences.on_entry(update);
        self.on_entry(update.client);
    }

    /// Counts a request of the client that was logged with a new dedup entry.
    pub fn on_entry(&mut self, client: ClientId) {
        match client.is_keyed() {
            true => self.keys.on_entry(),
            false => self.track(client, 1, Sequence(0)),
        }
    }

    fn shard_state(&mut self, step: &Step<'_>) -> Result<ShardState, StoreError> {
        if let Some(state) = self.shard {
            return Ok(state);
        }
        let state = shard_state(step)?;
        self.shard = Some(state);
        Ok(state)
    }

    // ---- expiry

    /// Starts a sweep that expires the entries up to `version` of the clients that the rule names.
    pub fn on_compacted(&mut self, version: Version, rule: CompactionRule) {
        self.compacted = Some((version, rule));
        self.sweep = Some(sweep_start());
    }

    pub fn is_sweeping(&self) -> bool {
        self.sweep.is_some()
    }

    /// Returns the earliest time of the next scan.
    pub fn next_scan_at(&self) -> Instant {
        let sessions_at = self.next_session_scan_at();
        sessions_at.min(self.keys.next_step_at().unwrap_or(sessions_at))
    }

    fn next_session_scan_at(&self) -> Instant {
        let has_work = self.scan.is_some() || self.sweep.is_some() || !self.due.is_empty();
        match has_work {
            true => self.next,
            false => self.next.max(self.next_sweep),
        }
    }

    /// Whether a scan is due, and the last expiry record is visible.
    pub fn is_due(&self, local: &LocalReplica, now: Instant) -> bool {
        self.last_expiry <= local.visible() && now >= self.next_scan_at()
    }

    /// Scans some entries, and returns the body of a record that expires them, or `None` if none expire.
    pub fn scan(&mut self, step: &Step<'_>) -> Result<Option<ExpiryBody>, StoreError> {
        // The work that has waited longer goes first, so that neither starves on a slow disk.
        let sessions_at = self.next_session_scan_at();
        if sessions_at <= self.keys.next_step_at().unwrap_or(sessions_at)
            && let Some(body) = self.scan_sessions(step)?
        {
            return Ok(Some(body));
        }
        match self.keys.advance(step)? {
            None if step.now >= self.next_session_scan_at() => self.scan_sessions(step),
            body => Ok(body),
        }
    }

    fn scan_sessions(&mut self, step: &Step<'_>) -> Result<Option<ExpiryBody>, StoreError> {
        self.next = step.now.next_beat(step.interval());
        self.retention = step.clients.dedup_retention(step.shard());
        self.sample_age(step.local.visible(), step.now);
        let mut expired: Vec<ClientExpiry> = Vec::new();
        let mut budget = SCAN_BYTES;
        while budget > 0 {
            let Some(scan) = self.next_scan(step, &mut budget)? else {
                break;
            };
            if expired.iter().any(|client| client.client == scan.client) {
                // A client may appear only once per record, because its new state is not logged yet.
                self.scan = Some(scan);
                break;
            }
            expired.extend(self.continue_scan(step, scan, &mut budget)?);
        }
        if expired.is_empty() {
            return Ok(None);
        }
        expired.sort_by_key(|client| client.client);
        for client in &expired {
            self.forget(client);
        }
        Ok(Some(ExpiryBody {
            sessions: step.clients.revision(),
            before: shard_entry(step)?,
            clients: expired,
        }))
    }

    /// Records the position at which the expiry record was logged.
    pub fn on_logged(&mut self, record: LogPosition) {
        self.last_expiry = record;
    }

    fn forget(&mut self, expired: &ClientExpiry) {
        match expired.floor {
            Some(floor) => self.sequences.raise_floor(expired.client, floor),
            None => {
                self.sequences.forget(expired.client);
                self.activity.remove(&expired.client);
                self.shard = None;
            }
        }
    }

    /// Returns the scan in progress, or starts the scan of the next client.
    fn next_scan(
        &mut self,
        step: &Step<'_>,
        budget: &mut usize,
    ) -> Result<Option<ClientScan>, StoreError> {
        *budget = budget.saturating_sub(CLIENT_SCAN_COST);
        if let Some(scan) = self.scan.take() {
            return Ok(Some(scan));
        }
        if self.sweep.is_none() && step.now >= self.next_sweep {
            self.sweep = Some(sweep_start());
        }
        let sweeps = !self.swept_last || self.due.is_empty();
        self.swept_last = sweeps;
        let swept = match sweeps {
            true => self.advance_sweep(step, budget)?,
            false => None,
        };
        let Some(client) = swept.or_else(|| self.next_due()) else {
            return Ok(None);
        };
        let ended = step.clients.session(client) == ClientSession::Ended;
        let mut scan = self.start_scan(client, ended);
        if swept.is_some() {
            // The sweep recounts, because reconciled orphans were not counted. It also checks the age of the first
            // entries.
            (scan.count, scan.expired) = (0, None);
        }
        Ok(Some(scan))
    }

    /// Returns the next client of the sweep over all clients that needs a scan, unless the budget runs out first. Most
    /// clients of a day have exited and left one entry, so one read passes many of them.
    fn advance_sweep(
        &mut self,
        step: &Step<'_>,
        budget: &mut usize,
    ) -> Result<Option<ClientId>, StoreError> {
        let (shard, generation) = (step.shard(), step.local.generation());
        let mut bytes = SWEEP_PAGE_BYTES;
        while let Some(after) = self.sweep {
            let last = RequestId {
                client: after,
                sequence: Sequence(u64::MAX),
            };
            let page = step
                .stored
                .dedup_after(shard, generation, Some(last), bytes)?;
            let mut clients = Vec::from_iter(page.items.chunk_by(|a, b| a.0.client == b.0.client));
            // The page may lack further entries of its last client.
            let is_partial = !page.done && clients.len() == 1;
            clients.pop_if(|_| !page.done && !is_partial);
            let mut is_done = page.done;
            for entries in clients {
                let client = entries[0].0.client;
                if client >= SESSIONS_END {
                    is_done = true;
                    break;
                }
                self.sweep = Some(client);
                if is_partial || self.needs_scan(step.context, entries) {
                    return Ok(Some(client));
                }
            }
            if is_done {
                self.sweep = None;
                self.next_sweep = step.now + Duration(self.retention.age.0 / SWEEPS_PER_AGE);
            }
            *budget = budget.saturating_sub(bytes);
            if *budget == 0 {
                break;
            }
            bytes = PAGE_BYTES.min(2 * bytes);
        }
        Ok(None)
    }

    /// Whether any of these entries may have expired. They are all the entries of one client.
    fn needs_scan(&self, context: &Context<'_>, entries: &[(RequestId, DedupEntry)]) -> bool {
        let (client, old) = (entries[0].0.client, self.old_upto(context.now));
        let activity = self.activity.get(&client);
        activity.is_some_and(|it| it.mark > Sequence(0) || it.remaining.is_some())
            || entries.len() > self.retention.entries as usize
            || entries
                .iter()
                .any(|(id, entry)| id.sequence > Sequence(0) && entry.position <= old)
            || self.compacted.is_some()
            || context.clients.session(client) == ClientSession::Ended
    }

    /// Counts the client's entries, and then collects the expired ones. If the budget runs out, the scan continues next
    /// time.
    fn continue_scan(
        &mut self,
        step: &Step<'_>,
        mut scan: ClientScan,
        budget: &mut usize,
    ) -> Result<Option<ClientExpiry>, StoreError> {
        let mut removed: Vec<(Sequence, DedupEntry)> = Vec::new();
        let upto = expirable_upto(step.local);
        let (retention, old) = (self.retention, self.old_upto(step.now));
        let compacted = self
            .compacted
            .filter(|(_, rule)| (rule.expires_outcomes_of)(scan.client));
        let (mut bytes, mut none_held) = (FIRST_PAGE_BYTES, true);
        let finished = loop {
            let after = RequestId {
                client: scan.client,
                sequence: scan.after,
            };
            let (shard, generation) = (step.shard(), step.local.generation());
            let page = step
                .stored
                .dedup_of_client(shard, generation, after, bytes)?;
            bytes = PAGE_BYTES;
            let mut more = !page.done;
            for (id, entry) in page.items {
                *budget = budget.saturating_sub(entry_bytes(&entry));
                if let Some(expired) = scan.expired {
                    // The entry must stay if an in-flight batch replaces it, or if it is too recent to expire. All
                    // later entries then stay too.
                    let held = entry.position > upto || step.local.is_dedup_in_flight(id);
                    none_held &= !held;
                    let expires = scan.expires(expired, id.sequence, &entry, &retention, old)
                        || compacted.is_some_and(|(version, _)| entry.position.version <= version);
                    if held || !expires {
                        more = false;
                        break;
                    }
                    scan.expired = Some(expired + 1);
                    removed.push((id.sequence, entry));
                } else {
                    scan.count += 1;
                }
                scan.after = id.sequence;
            }
            match (more, scan.expired) {
                (true, _) if *budget == 0 => break false,
                (true, _) => {}
                (false, None) => {
                    (scan.after, scan.expired) = (Sequence(0), Some(0));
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
        let expired = scan.expired.unwrap_or(0);
        let removes_client = finished && scan.ended && none_held;
        let client = scan.client;
        if finished {
            if let Some(activity) = self.activity.get_mut(&client) {
                activity.remaining = Some(scan.count - expired.min(scan.count));
            }
        } else {
            self.scan = Some(scan);
        }
        let before = step.dedup(client_state_id(client))?;
        let before = before.map(|(_, entry)| entry);
        if removed.is_empty() && !(removes_client && before.is_some()) {
            return Ok(None);
        }
        let old_floor = before
            .as_ref()
            .map_or(Sequence(0), |entry| ClientState::from_entry(entry).floor);
        let last = removed.last().map_or(Sequence(0), |(last, _)| *last);
        Ok(Some(ClientExpiry {
            client,
            floor: (!removes_client).then_some(old_floor.max(last)),
            before,
            removed,
        }))
    }

    // ---- activity tracking

    /// Counts new entries of a client, and records its mark: the sequence number up to which it needs no responses.
    fn track(&mut self, client: ClientId, entries: u32, mark: Sequence) {
        let retained = self.retention.entries;
        let threshold = (retained / DUE_DIVISOR).clamp(1, DUE_MAX);
        let activity = self.activity.entry(client).or_default();
        activity.entries += entries;
        activity.mark = activity.mark.max(mark);
        let marked = activity.mark.0 - activity.scanned_upto.0;
        let has_excess = activity.entries >= threshold.max(retained / EXCESS_DIVISOR);
        if !activity.due
            && activity.entries >= threshold
            && (marked >= u64::from(threshold) || has_excess)
        {
            activity.due = true;
            self.due.push_back(client);
        }
        if self.activity.len() > ACTIVE_MAX {
            self.activity.clear();
            self.due.clear();
            self.sweep.get_or_insert(sweep_start());
        }
    }

    /// Returns the first queued client that is still due. The sweep may have scanned a queued client meanwhile.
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

    fn sample_age(&mut self, newest: LogPosition, now: Instant) {
        let age = self.retention.age;
        let step = Duration(age.0 / SWEEPS_PER_AGE);
        let (last, at) = *self.ages.back().expect("there is at least one sample");
        if newest > last && now.since(at) >= step {
            self.ages.push_back((newest, now));
        }
        // The newest sample that is old enough makes all earlier samples redundant.
        while self
            .ages
            .get(1)
            .is_some_and(|(_, at)| now.since(*at) >= age)
        {
            self.ages.pop_front();
        }
    }

    /// Returns the position up to which records are older than the retention age.
    fn old_upto(&self, now: Instant) -> LogPosition {
        let old = |(_, at): &&(LogPosition, Instant)| now.since(*at) >= self.retention.age;
        self.ages
            .front()
            .filter(old)
            .map_or(LogPosition::ZERO, |(position, _)| *position)
    }

    /// Starts the scan of a client. The counting pass is skipped if the client's count is already known.
    fn start_scan(&mut self, client: ClientId, ended: bool) -> ClientScan {
        let activity = self.activity.get(&client).copied().unwrap_or_default();
        let known = activity.remaining.filter(|_| activity.due && !ended);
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
            expired: known.map(|_| 0),
        }
    }
}

impl ClientScan {
    /// Whether the next entry expires, given that all earlier entries of the client did.
    fn expires(
        &self,
        expired: u64,
        sequence: Sequence,
        entry: &DedupEntry,
        retention: &DedupRetention,
        old: LogPosition,
    ) -> bool {
        let excess = self.count.saturating_sub(u64::from(retention.entries));
        self.ended || sequence <= self.mark || expired < excess || entry.position <= old
    }
}

/// Returns the id of the shard's own state, which sorts before all clients.
fn sweep_start() -> ClientId {
    shard_state_id().client
}

/// Returns the position up to which entries may expire: they are visible, and not after the oldest open cut.
pub(super) fn expirable_upto(local: &LocalReplica) -> LogPosition {
    let cut = local.assignment().oldest_open_cut;
    cut.map_or(local.visible(), |cut| cut.min(local.visible()))
}

fn shard_state(step: &Step<'_>) -> Result<ShardState, StoreError> {
    let entry = shard_entry(step)?;
    Ok(entry
        .as_ref()
        .map(ShardState::from_entry)
        .unwrap_or_default())
}

pub(super) fn shard_entry(step: &Step<'_>) -> Result<Option<DedupEntry>, StoreError> {
    let entry = step.dedup(shard_state_id())?;
    Ok(entry.map(|(_, entry)| entry))
}

fn entry_bytes(entry: &DedupEntry) -> usize {
    64 + entry.outcome.size()
}
