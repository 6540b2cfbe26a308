//! The node's side of the heartbeat protocol: builds heartbeats, chooses the manager and the time to send them, and
//! processes the responses.
//!
//! Duplicate and outdated responses have no effect. Data that a leader did not acknowledge is resent, and a new leader
//! gets everything again. A *claim* is a shard and epoch for which this process wants a primary's lease. A *beacon* is
//! a primary's lease request to a witness, a replica that can also grant a lease.

use super::arrivals::{Arrival, Arrivals};
use super::lease::LeaseHolder;
use super::message::{
    AcceptedHeartbeat, AssignmentRequest, CLIENTS_PER_HEARTBEAT_MAX, Claim, Condition,
    HeartbeatOutcome, HeartbeatRefusal, HeartbeatRequest, HeartbeatResponse, Link, LinkReport,
    REPORTS_PER_HEARTBEAT_MAX, REQUESTS_PER_HEARTBEAT_MAX, ReplicaReport,
    WRITERS_PER_HEARTBEAT_MAX,
};
use super::node_clock::NodeClock;
use crate::features::FeatureLevel;
use crate::time::{ClusterTime, Duration, Instant};
use crate::writers::{PERIOD, WriterShares};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{ClientId, Epoch, NodeId, ProcessId, Revision, ShardId};

/// The maximum number of heartbeats that await a response. Beyond it, the oldest is considered lost.
const OUTSTANDING_MAX: usize = 64;
/// A report in which only the log position changed is sent only in every n-th heartbeat. This is n.
pub(super) const POSITION_EVERY: u64 = 10;
/// The maximum number of clients whose activity waits to be reported. The activity of further clients is dropped.
const ACTIVE_MAX: usize = 100_000;

#[derive(Debug)]
struct ReportState {
    report: ReplicaReport,
    /// The number of this edition of the report, from a counter shared by all reports of the process.
    edition: u64,
    /// True if the current leader has acknowledged this edition.
    acknowledged: bool,
    /// True if only the log position differs from the acknowledged edition.
    position_only: bool,
}

#[derive(Debug)]
struct SentHeartbeat {
    at: Instant,
    /// The edition of each report in the heartbeat.
    editions: Vec<(ShardId, u64)>,
    active: Vec<ClientId>,
}

/// The driver's tasks after a heartbeat response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatFollowUp {
    /// The replicas that may be deleted according to tables that this process has applied. Each entry is valid only
    /// while no newer revision of the shard's row is known.
    pub deletable: Vec<(ShardId, Revision)>,
    /// The revision of the leader's tables. A node with an older revision must fetch updates.
    pub tables_revision: Option<Revision>,
    /// True if the managers do not know the node, so it must register again.
    pub register: bool,
    /// True if a later process is registered, so this one must exit.
    pub superseded: bool,
    /// Whether the operator declared the store lost. `None` unless a leader accepted the heartbeat.
    pub store_lost: Option<bool>,
    /// Client ids up to this timestamp can no longer be registered. Copied from [`AcceptedHeartbeat`].
    pub registration_floor_ms: u64,
}

/// The heartbeats and leases of one process of a node.
#[derive(Debug)]
pub struct NodeControl {
    process: ProcessId,
    feature_level: FeatureLevel,
    managers: Vec<NodeId>,
    /// The index of the manager that gets the next heartbeat.
    target: usize,
    /// The index of the last manager that was chosen round-robin, not by a redirect.
    rotation: usize,
    leases: LeaseHolder,
    /// See [`NodeControl::lease_version`].
    lease_version: u64,
    clock: NodeClock,
    condition: Condition,
    interval: Duration,
    /// The time of the first heartbeat to the current target since its last response.
    silent_since: Option<Instant>,
    next_sequence: u64,
    /// The sequence and time of the last heartbeat.
    last_sent: Option<(u64, Instant)>,
    /// The sequence of the newest heartbeat to which a leader responded.
    last_answered: u64,
    /// The send time of the last heartbeat that a leader accepted.
    accepted_at: Option<Instant>,
    /// True if the last response was a rejection. The next redirect is then not followed immediately.
    refused: bool,
    outstanding: BTreeMap<u64, SentHeartbeat>,
    /// True if the next heartbeat should not wait for the full interval.
    urgent: bool,
    /// True if the leader requested the full list of claims.
    list_wanted: bool,
    term: u64,
    reports: BTreeMap<ShardId, ReportState>,
    last_edition: u64,
    unacknowledged: BTreeSet<ShardId>,
    requests: BTreeSet<AssignmentRequest>,
    /// The last assignment request that was sent, for round-robin order.
    request_cursor: Option<AssignmentRequest>,
    active: BTreeSet<ClientId>,
    /// The active clients that a leader accepted recently but may not have persisted, in two generations, newer first.
    /// They are reported again to a new leader.
    reported: [BTreeSet<ClientId>; 2],
    /// The start of the newer generation in `reported`.
    reported_since: Instant,
    /// True if the process has stopped acting as primary for its shutdown.
    retired: bool,
    /// True if the process has stopped sending heartbeats.
    heartbeats_off: bool,
    /// True if a disk write failed permanently. The process then only serves reads from its replicas, and reports the
    /// failure.
    store_failed: bool,
    /// The lease length that a leader last announced. Beacons request the same length.
    lease: Option<Duration>,
    /// The time until which the node counts as making progress.
    progress_until: Instant,
    /// The writer statistics of each claimed shard, and when they were last sent.
    writers: BTreeMap<ShardId, (WriterShares, Option<Instant>)>,
    /// The last shard whose writer statistics were sent, for round-robin order.
    writers_cursor: ShardId,
    /// The revision of the tables that the process uses.
    revision: Revision,
    /// `None`: the driver records no arrivals, so no link reports are sent.
    arrivals: Option<Arrivals>,
    /// The broken links that the leader last reported.
    broken_links: Vec<Link>,
}

/// The lifetime of one generation of reported clients. It exceeds the leader's delay before persisting session
/// activity.
const REPORTED_TTL: Duration = Duration::from_millis(10_000);

impl NodeControl {
    /// Creates the state for `process`. `managers` must not be empty. `interval` applies until a leader announces
    /// another.
    pub fn new(process: ProcessId, managers: Vec<NodeId>, interval: Duration) -> NodeControl {
        assert!(!managers.is_empty(), "{process} knows no manager");
        NodeControl {
            process,
            feature_level: FeatureLevel::KNOWN,
            managers,
            target: 0,
            rotation: 0,
            leases: LeaseHolder::new(),
            lease_version: 0,
            clock: NodeClock::default(),
            condition: Condition::Serving,
            interval,
            silent_since: None,
            next_sequence: 1,
            last_sent: None,
            last_answered: 0,
            accepted_at: None,
            refused: false,
            outstanding: BTreeMap::new(),
            urgent: true,
            list_wanted: false,
            term: 0,
            reports: BTreeMap::new(),
            last_edition: 0,
            unacknowledged: BTreeSet::new(),
            requests: BTreeSet::new(),
            request_cursor: None,
            active: BTreeSet::new(),
            reported: Default::default(),
            reported_since: Instant::ZERO,
            retired: false,
            heartbeats_off: false,
            store_failed: false,
            lease: None,
            progress_until: Instant::ZERO,
            writers: BTreeMap::new(),
            writers_cursor: ShardId(0),
            revision: Revision::ZERO,
            arrivals: None,
            broken_links: Vec::new(),
        }
    }

    /// Enables link reports in heartbeats. The driver must then call [`NodeControl::received`].
    pub fn with_link_reports(mut self) -> NodeControl {
        self.arrivals = Some(Arrivals::default());
        self
    }

    /// Records replication traffic from another node.
    pub fn received(&mut self, from: NodeId, arrival: Arrival, now: Instant) {
        if let Some(arrivals) = &mut self.arrivals {
            arrivals.record(from, arrival, now);
        }
    }

    /// Returns the links from and to this node that the leader considers broken.
    pub fn broken_links(&self) -> &[Link] {
        &self.broken_links
    }

    /// Returns the heartbeat interval, which applies both from nodes to managers and from primaries to replicas.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    pub fn process(&self) -> ProcessId {
        self.process
    }

    /// Overrides the reported feature level, to imitate another version.
    pub fn set_feature_level(&mut self, level: FeatureLevel) {
        self.feature_level = level;
    }

    /// Claims the lease of a shard for which the tables name this process as primary in `epoch`.
    pub fn claim(&mut self, shard: ShardId, epoch: Epoch) {
        self.leases
            .claim(Claim { shard, epoch }, self.next_sequence);
        self.lease_version += 1;
        self.urgent = true;
    }

    /// Releases the shard's claim, because the replica promised a later epoch or the tables name another primary.
    pub fn release(&mut self, shard: ShardId) {
        self.leases.release(shard);
        self.lease_version += 1;
        self.requests.retain(|a| a.shard() != shard);
        self.writers.remove(&shard);
    }

    /// Returns whether the managers' lease is valid. Check it before and after every action as primary.
    pub fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        !self.is_retired() && self.leases.holds(shard, epoch, now)
    }

    /// Returns a number that rises whenever a lease, the retirement or the clock changes, so that a driver may cache them.
    pub fn lease_version(&self) -> u64 {
        self.lease_version + u64::from(self.is_retired())
    }

    pub fn clock(&self) -> NodeClock {
        self.clock
    }

    /// Stops acting as primary for the shutdown, regardless of the tables.
    pub fn retire(&mut self) {
        self.retired = true;
    }

    /// Stops the heartbeats, so that other nodes can take over. Call it once the process has nothing left to replicate.
    pub fn stop_heartbeats(&mut self) {
        self.heartbeats_off = true;
    }

    /// Records that the process uses the tables at `revision`. Set `urgent` if a caller may be waiting for that.
    pub fn on_tables_applied(&mut self, revision: Revision, urgent: bool) {
        self.revision = self.revision.max(revision);
        self.urgent |= urgent;
    }

    /// Records that the store no longer accepts writes. The process stops acting as primary and notifies the managers,
    /// so that they need not wait for its leases. Returns false if the failure was already recorded.
    pub fn fail_store(&mut self) -> bool {
        self.urgent |= !self.store_failed;
        !std::mem::replace(&mut self.store_failed, true)
    }

    /// Returns the send time of the last heartbeat that a leader accepted.
    pub fn accepted_at(&self) -> Option<Instant> {
        self.accepted_at
    }

    /// Returns whether the process has stopped acting as primary.
    pub fn is_retired(&self) -> bool {
        self.retired || self.store_failed
    }

    /// Records that the disk and the data threads made progress. That allows sending and responding to beacons until
    /// `until`.
    pub fn on_progress(&mut self, until: Instant) {
        self.progress_until = until;
    }

    /// Returns the lease length to request in a beacon, or `None` if beacons must currently be neither sent nor
    /// responded to.
    pub fn beacon_lease(&self, now: Instant) -> Option<Duration> {
        self.lease
            .filter(|_| now <= self.progress_until && !self.is_retired())
    }

    /// Returns whether the lease length is known. Until then the process neither sends beacons nor responds to them.
    pub fn knows_lease(&self) -> bool {
        self.lease.is_some()
    }

    pub fn leases(&self) -> &LeaseHolder {
        &self.leases
    }

    pub fn set_condition(&mut self, condition: Condition) {
        self.urgent |= self.condition != condition;
        self.condition = condition;
    }

    /// Sets the condition after the disk filled up or regained free space. `Stopping` takes precedence.
    pub fn set_store_condition(&mut self, condition: Condition) {
        if self.condition != Condition::Stopping {
            self.set_condition(condition);
        }
    }

    /// Replaces the list of managers. The current target is kept if it is still a manager.
    pub fn set_managers(&mut self, managers: Vec<NodeId>) {
        assert!(!managers.is_empty(), "{} knows no manager", self.process);
        let current = self.managers[self.target];
        let index = managers.iter().position(|m| *m == current);
        if index.is_none() {
            self.silent_since = None;
            self.urgent = true;
        }
        self.managers = managers;
        self.rotation = index.unwrap_or(0);
        self.target = self.rotation;
    }

    /// Queues a replica's report. A change of only the log position is sent with a delay.
    pub fn report(&mut self, report: ReplicaReport) {
        let entry = self.reports.entry(report.shard);
        let old = match &entry {
            Entry::Occupied(old) => Some(old.get()),
            Entry::Vacant(_) => None,
        };
        if old.is_some_and(|o| o.report == report) {
            return;
        }
        let position_only = old.is_some_and(|o| {
            o.report.differs_only_in_progress(&report) && (o.acknowledged || o.position_only)
        });
        self.urgent |= !position_only;
        if old.is_none_or(|o| o.acknowledged) {
            self.unacknowledged.insert(report.shard);
        }
        self.last_edition += 1;
        let reported = ReportState {
            report,
            edition: self.last_edition,
            acknowledged: false,
            position_only,
        };
        match entry {
            Entry::Occupied(old) => *old.into_mut() = reported,
            Entry::Vacant(slot) => _ = slot.insert(reported),
        }
    }

    /// Adds an assignment request to all heartbeats, until [`NodeControl::withdraw`] is called or the claim is
    /// released.
    pub fn request(&mut self, request: AssignmentRequest) {
        self.urgent |= self.requests.insert(request);
    }

    pub fn withdraw(&mut self, request: &AssignmentRequest) {
        self.requests.remove(request);
    }

    /// Returns the pending assignment requests.
    pub fn requests(&self) -> impl Iterator<Item = &AssignmentRequest> {
        self.requests.iter()
    }

    /// Sets a shard's writer statistics. They are sent repeatedly while the shard is claimed.
    pub fn set_writers(&mut self, shares: WriterShares) {
        let shard = shares.shard;
        let sent_at = self.writers.remove(&shard).and_then(|(_, sent_at)| sent_at);
        let sent_at = sent_at.filter(|_| !shares.sites.is_empty());
        self.writers.insert(shard, (shares, sent_at));
    }

    /// Queues the client's activity for the next heartbeat.
    pub fn mark_active(&mut self, client: ClientId) {
        if self.active.len() < ACTIVE_MAX {
            self.active.insert(client);
        }
    }

    /// Returns the time on the managers' clock, or `None` until a leader has sent it.
    pub fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        self.clock.time(now)
    }

    /// Returns whether the next heartbeat should be sent early.
    pub fn is_urgent(&self) -> bool {
        self.urgent
    }

    /// Returns the time at which the next heartbeat is due.
    pub fn next_due(&self) -> Instant {
        match self.last_sent {
            None => Instant::ZERO,
            // An urgent heartbeat waits for the outstanding response, or for half an interval.
            Some((sequence, at)) if self.urgent && sequence <= self.last_answered => at,
            Some((_, at)) if self.urgent => at + self.interval.scale(1, 2),
            Some((_, at)) => at + self.interval,
        }
    }

    /// Returns the next heartbeat and its target, if one is due. `progress` means that the disk recently completed a
    /// synced write and the data threads are running. Without progress no heartbeat is sent, so the leases expire. A
    /// store failure is reported regardless.
    pub fn next_heartbeat(
        &mut self,
        now: Instant,
        wall_ms: u64,
        progress: bool,
    ) -> Option<(NodeId, HeartbeatRequest)> {
        if now < self.next_due() || self.heartbeats_off || !(progress || self.store_failed) {
            return None;
        }
        self.skip_silent_manager(now);
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.last_sent = Some((sequence, now));
        self.urgent = false;
        let due = self.due_reports(sequence);
        let editions = due.iter().map(|r| (r.report.shard, r.edition)).collect();
        let reports = due.iter().map(|r| r.report).collect();
        let active = self.active.iter().take(CLIENTS_PER_HEARTBEAT_MAX);
        let active: Vec<ClientId> = active.copied().collect();
        active.iter().for_each(|c| {
            self.active.remove(c);
        });
        let request = HeartbeatRequest {
            conflicts: Vec::new(),
            in_doubt: Vec::new(),
            process: self.process,
            sequence,
            wall_ms,
            time: self.clock.report(now),
            condition: match self.store_failed {
                true => Condition::StoreFailed,
                false => self.condition,
            },
            claims: self.leases.digest(),
            claim_list: self.list_wanted.then(|| self.leases.claims().collect()),
            term: self.term,
            reports,
            asks: self.due_requests(),
            active: active.clone(),
            writers: self.due_writers(now),
            knows: self.feature_level,
            follows: self.revision,
            links: self.due_links(now),
        };
        let sent = SentHeartbeat {
            at: now,
            editions,
            active,
        };
        self.outstanding.insert(sequence, sent);
        while self.outstanding.len() > OUTSTANDING_MAX {
            if let Some((_, lost)) = self.outstanding.pop_first() {
                self.active.extend(lost.active);
            }
        }
        Some((self.managers[self.target], request))
    }

    /// Moves on to the next manager if the target has not responded for an interval.
    fn skip_silent_manager(&mut self, now: Instant) {
        let since = *self.silent_since.get_or_insert(now);
        if now.since(since) >= self.interval {
            self.rotate_target();
            self.silent_since = Some(now);
        }
    }

    fn rotate_target(&mut self) {
        self.rotation = (self.rotation + 1) % self.managers.len();
        self.set_target(self.rotation);
    }

    fn set_target(&mut self, target: usize) {
        if self.target != target {
            self.silent_since = None;
        }
        self.target = target;
    }

    fn due_reports(&self, sequence: u64) -> Vec<&ReportState> {
        let positions_too = sequence.is_multiple_of(POSITION_EVERY);
        let reports = self.unacknowledged.iter();
        let reports = reports.filter_map(|shard| self.reports.get(shard));
        let due = reports.filter(|r| positions_too || !r.position_only);
        due.take(REPORTS_PER_HEARTBEAT_MAX).collect()
    }

    fn due_links(&mut self, now: Instant) -> Option<LinkReport> {
        self.arrivals.as_mut()?.report(self.lease?, now)
    }

    /// Returns the next assignment requests in round-robin order, so that requests that the managers cannot grant yet
    /// do not starve the others.
    fn due_requests(&mut self) -> Vec<AssignmentRequest> {
        let after = match self.request_cursor {
            Some(cursor) => self.requests.range((Excluded(cursor), Unbounded)),
            None => self.requests.range(..),
        };
        let requests = after.chain(&self.requests).take(self.requests.len());
        let due: Vec<AssignmentRequest> =
            requests.take(REQUESTS_PER_HEARTBEAT_MAX).copied().collect();
        self.request_cursor = due.last().copied();
        due
    }

    /// Returns the writer statistics that are due. They are not acknowledged: the node repeats them periodically, and
    /// the leader forgets them when they stop.
    fn due_writers(&mut self, now: Instant) -> Vec<WriterShares> {
        let cursor = self.writers_cursor;
        let after = self.writers.range((Excluded(cursor), Unbounded));
        let rotated = after.chain(self.writers.range(..=cursor));
        let due =
            rotated.filter(|(_, (_, sent_at))| sent_at.is_none_or(|at| now.since(at) >= PERIOD));
        let due: Vec<WriterShares> = due
            .take(WRITERS_PER_HEARTBEAT_MAX)
            .map(|(_, (shares, _))| shares.clone())
            .collect();
        for shares in &due {
            self.writers_cursor = shares.shard;
            match (self.writers.get_mut(&shares.shard), shares.sites.is_empty()) {
                (Some((_, sent_at)), false) => *sent_at = Some(now),
                _ => drop(self.writers.remove(&shares.shard)),
            }
        }
        due
    }

    /// Processes a heartbeat response from the manager `from`.
    pub fn on_response(
        &mut self,
        now: Instant,
        from: NodeId,
        response: HeartbeatResponse,
    ) -> HeartbeatFollowUp {
        let expected = self.outstanding.contains_key(&response.sequence);
        if response.process != self.process || !expected {
            return HeartbeatFollowUp::default();
        }
        match response.outcome {
            HeartbeatOutcome::Refused(why) => self.on_refused(from, response.sequence, why),
            HeartbeatOutcome::Taken(accepted) => {
                self.on_accepted(now, from, response.sequence, accepted)
            }
        }
    }

    fn on_refused(
        &mut self,
        from: NodeId,
        sequence: u64,
        why: HeartbeatRefusal,
    ) -> HeartbeatFollowUp {
        let mut follow_up = HeartbeatFollowUp::default();
        if why != HeartbeatRefusal::Stale
            && let Some(sent) = self.outstanding.remove(&sequence)
        {
            self.active.extend(sent.active);
        }
        match why {
            HeartbeatRefusal::NotLeading { leader } => self.on_redirect(from, sequence, leader),
            HeartbeatRefusal::Unknown => follow_up.register = true,
            HeartbeatRefusal::Superseded => follow_up.superseded = true,
            HeartbeatRefusal::Stale => {}
        }
        follow_up
    }

    /// Handles a rejection by a manager that is not the leader. Only the current target may redirect the next
    /// heartbeat.
    fn on_redirect(&mut self, from: NodeId, sequence: u64, leader: Option<NodeId>) {
        let newest = self.last_sent.is_some_and(|(last, _)| last == sequence);
        // A manager that has since been removed may still know the leader.
        let is_target = self.managers[self.target] == from || !self.managers.contains(&from);
        if !newest || !is_target || sequence <= self.last_answered {
            return;
        }
        // Follow only one redirect in a row. Otherwise two managers that name each other would be tried forever, and a
        // third never.
        let in_rotation = self.target == self.rotation;
        let named = leader.filter(|l| *l != from && in_rotation);
        match named.and_then(|l| self.managers.iter().position(|m| *m == l)) {
            Some(named) => {
                self.urgent |= !self.refused;
                self.set_target(named);
            }
            None => self.rotate_target(),
        }
        self.refused = true;
        self.silent_since = None;
        // Mark the heartbeat as answered, so that it cannot cause a second redirect.
        self.last_answered = self.last_answered.max(sequence);
    }

    fn on_accepted(
        &mut self,
        now: Instant,
        from: NodeId,
        sequence: u64,
        accepted: AcceptedHeartbeat,
    ) -> HeartbeatFollowUp {
        let newer = sequence > self.last_answered;
        let Some(sent) = self.outstanding.remove(&sequence) else {
            return HeartbeatFollowUp::default();
        };
        if !newer || accepted.term < self.term {
            self.active.extend(sent.active);
            return HeartbeatFollowUp::default();
        }
        self.last_answered = sequence;
        self.accepted_at = Some(sent.at);
        self.refused = false;
        // Stop waiting for responses to earlier heartbeats.
        while let Some(first) = self.outstanding.first_entry()
            && *first.key() < sequence
        {
            self.active.extend(first.remove().active);
        }
        if let Some(index) = self.managers.iter().position(|m| *m == from) {
            self.rotation = index;
            self.target = index;
        }
        self.silent_since = None;
        self.interval = accepted.heartbeat_interval;
        self.lease = Some(accepted.lease);
        self.clock.on_response(&accepted, sent.at, now);
        self.broken_links = accepted.broken_links;
        self.leases
            .grant(sequence, sent.at, accepted.lease, &accepted.grants);
        self.lease_version += 1;
        let is_new_leader = accepted.term != self.term;
        self.term = accepted.term;
        if is_new_leader {
            let reported = std::mem::take(&mut self.reported);
            self.active.extend(reported.into_iter().flatten());
        }
        self.remember_reported(now, sent.active);
        self.urgent |= accepted.claim_list_wanted && !self.list_wanted;
        self.list_wanted = accepted.claim_list_wanted;
        if is_new_leader || accepted.full_report_wanted {
            self.queue_all_reports();
        }
        self.acknowledge(&sent.editions);
        // Defer deletions until the local tables have caught up; every response repeats them. Deleting earlier would
        // empty a replica that an older row names, and a recovery of the managers may find no newer row.
        let mut deletable = accepted.deletable;
        deletable.retain(|(_, revision)| *revision <= self.revision);
        HeartbeatFollowUp {
            deletable,
            tables_revision: Some(accepted.tables_revision),
            store_lost: Some(accepted.store_lost),
            registration_floor_ms: accepted.registration_floor_ms,
            ..HeartbeatFollowUp::default()
        }
    }

    fn remember_reported(&mut self, now: Instant, active: Vec<ClientId>) {
        if now.since(self.reported_since) >= REPORTED_TTL {
            self.reported_since = now;
            self.reported.swap(0, 1);
            self.reported[0].clear();
        }
        let free = ACTIVE_MAX.saturating_sub(self.reported[0].len());
        self.reported[0].extend(active.into_iter().take(free));
    }

    fn queue_all_reports(&mut self) {
        self.unacknowledged = self.reports.keys().copied().collect();
        for reported in self.reports.values_mut() {
            reported.acknowledged = false;
            reported.position_only = false;
        }
    }

    /// Marks the reports in `editions` as acknowledged.
    fn acknowledge(&mut self, editions: &[(ShardId, u64)]) {
        for (shard, edition) in editions {
            let Some(reported) = self.reports.get_mut(shard) else {
                continue;
            };
            if reported.edition != *edition {
                continue;
            }
            reported.acknowledged = true;
            self.unacknowledged.remove(shard);
            if !reported.report.present {
                self.reports.remove(shard);
            }
        }
        let can_wait = |shard: &ShardId| self.reports.get(shard).is_some_and(|r| r.position_only);
        self.urgent |= !self.unacknowledged.iter().all(can_wait);
    }
}
