//! The leader's view of a node's newest process: its reported state, its replica reports, and the replicas that it may
//! delete.

use super::message::{
    Condition, DELETABLE_PER_RESPONSE_MAX, HeartbeatRequest, InDoubt, LinkReport, ReplicaReport,
    TimeReport,
};
use crate::features::FeatureLevel;
use crate::time::Instant;
use std::collections::BTreeMap;
use understudy_proto::ids::{NamespaceId, ProcessId, Revision, ShardId};

#[derive(Debug)]
pub(super) struct ProcessStatus {
    process: ProcessId,
    sequence: u64,
    at: Instant,
    wall_ms: u64,
    time: Option<TimeReport>,
    condition: Condition,
    conflicts: Vec<(NamespaceId, u64)>,
    in_doubt: Vec<(NamespaceId, InDoubt)>,
    feature_level: FeatureLevel,
    revision: Revision,
    store_failed: Option<Instant>,
    /// The latest link report, and its arrival time.
    links: Option<(LinkReport, Instant)>,
    reports: BTreeMap<ShardId, ReplicaReport>,
    /// The reported replicas that the process may delete, each with the revision of the tables that allows it.
    deletable: BTreeMap<ShardId, Revision>,
}

impl ProcessStatus {
    pub(super) fn new(heartbeat: &HeartbeatRequest, now: Instant) -> ProcessStatus {
        ProcessStatus {
            process: heartbeat.process,
            sequence: heartbeat.sequence,
            at: now,
            wall_ms: heartbeat.wall_ms,
            time: heartbeat.time,
            condition: heartbeat.condition,
            conflicts: heartbeat.conflicts.clone(),
            in_doubt: heartbeat.in_doubt.clone(),
            feature_level: heartbeat.knows,
            revision: heartbeat.follows,
            store_failed: (heartbeat.condition == Condition::StoreFailed).then_some(now),
            links: heartbeat.links.clone().map(|links| (links, now)),
            reports: BTreeMap::new(),
            deletable: BTreeMap::new(),
        }
    }

    /// Applies a later heartbeat of the same process. A store failure is permanent.
    pub(super) fn update(&mut self, heartbeat: &HeartbeatRequest, now: Instant) {
        let mut next = ProcessStatus::new(heartbeat, now);
        *self = ProcessStatus {
            store_failed: self.store_failed.or(next.store_failed),
            links: next.links.take().or(self.links.take()),
            reports: std::mem::take(&mut self.reports),
            deletable: std::mem::take(&mut self.deletable),
            ..next
        };
    }

    pub(super) fn process(&self) -> ProcessId {
        self.process
    }

    /// Returns the sequence of the newest heartbeat.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the arrival time of the newest heartbeat.
    pub(super) fn heard_at(&self) -> Instant {
        self.at
    }

    pub(super) fn condition(&self) -> Condition {
        self.condition
    }

    pub(super) fn conflicts(&self) -> &[(NamespaceId, u64)] {
        &self.conflicts
    }

    pub(super) fn in_doubt(&self) -> &[(NamespaceId, InDoubt)] {
        &self.in_doubt
    }

    pub(super) fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    /// Returns the revision of the tables that the process last reported to use.
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns when the process first reported to this leader that its store accepts no writes.
    pub(super) fn store_failed(&self) -> Option<Instant> {
        self.store_failed
    }

    /// Estimates the current time on the process's wall clock.
    pub(super) fn wall_ms(&self, now: Instant) -> u64 {
        self.wall_ms + now.since(self.at).as_millis()
    }

    pub(super) fn time(&self) -> Option<TimeReport> {
        self.time
    }

    pub(super) fn links(&self) -> Option<(&LinkReport, Instant)> {
        self.links.as_ref().map(|(report, at)| (report, *at))
    }

    pub(super) fn report(&self, shard: ShardId) -> Option<&ReplicaReport> {
        self.reports.get(&shard)
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &ReplicaReport> {
        self.reports.values()
    }

    /// Stores a report. Returns false if only the replica's progress has changed.
    pub(super) fn on_report(&mut self, report: ReplicaReport) -> bool {
        let shard = report.shard;
        let old = match report.present {
            true => self.reports.insert(shard, report),
            false => {
                self.deletable.remove(&shard);
                self.reports.remove(&shard)
            }
        };
        !old.is_some_and(|old| old.differs_only_in_progress(&report))
    }

    /// Marks the replica as deletable according to the tables at `revision`, or clears the mark if that is `None`.
    pub(super) fn set_deletable(&mut self, shard: ShardId, revision: Option<Revision>) {
        match revision.filter(|_| self.reports.contains_key(&shard)) {
            Some(revision) => drop(self.deletable.insert(shard, revision)),
            None => drop(self.deletable.remove(&shard)),
        }
    }

    /// Returns the deletable replicas, up to the limit of one heartbeat response.
    pub(super) fn deletable(&self) -> Vec<(ShardId, Revision)> {
        let entries = self.deletable.iter().take(DELETABLE_PER_RESPONSE_MAX);
        entries
            .map(|(shard, revision)| (*shard, *revision))
            .collect()
    }
}
