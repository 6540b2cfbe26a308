//! A node's newest process as this leader heard it: what it says of itself and its copies, and which of them it may delete.

use super::message::{
    Condition, CopyReport, DELETABLE_PER_ANSWER_MAX, HeartbeatRequest, LinkReport,
};
use crate::features::FeatureLevel;
use crate::time::Instant;
use std::collections::BTreeMap;
use understudy_proto::ids::{ProcessId, Revision, ShardId};

#[derive(Debug)]
pub(super) struct ProcessStatus {
    process: ProcessId,
    sequence: u64,
    at: Instant,
    wall_ms: u64,
    condition: Condition,
    knows: FeatureLevel,
    follows: Revision,
    store_failed: Option<Instant>,
    /// The latest link report, and when it came.
    links: Option<(LinkReport, Instant)>,
    reports: BTreeMap<ShardId, CopyReport>,
    /// Of the copies that it reported those that it may delete, with the revision of the tables that says so.
    deletable: BTreeMap<ShardId, Revision>,
}

impl ProcessStatus {
    pub(super) fn new(heartbeat: &HeartbeatRequest, now: Instant) -> ProcessStatus {
        ProcessStatus {
            process: heartbeat.process,
            sequence: heartbeat.sequence,
            at: now,
            wall_ms: heartbeat.wall_ms,
            condition: heartbeat.condition,
            knows: heartbeat.knows,
            follows: heartbeat.follows,
            store_failed: (heartbeat.condition == Condition::StoreFailed).then_some(now),
            links: heartbeat.links.clone().map(|links| (links, now)),
            reports: BTreeMap::new(),
            deletable: BTreeMap::new(),
        }
    }

    /// A later heartbeat of the same process. A store that failed stays so.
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

    /// Of the newest heartbeat.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    pub(super) fn condition(&self) -> Condition {
        self.condition
    }

    pub(super) fn knows(&self) -> FeatureLevel {
        self.knows
    }

    /// By which revision of the tables it goes, at least.
    pub(super) fn follows(&self) -> Revision {
        self.follows
    }

    /// When it first told this leader that its store takes no writes any more.
    pub(super) fn store_failed(&self) -> Option<Instant> {
        self.store_failed
    }

    /// What its machine's clock shows by now.
    pub(super) fn wall_ms(&self, now: Instant) -> u64 {
        self.wall_ms + now.since(self.at).as_millis()
    }

    pub(super) fn links(&self) -> Option<(&LinkReport, Instant)> {
        self.links.as_ref().map(|(report, at)| (report, *at))
    }

    pub(super) fn report(&self, shard: ShardId) -> Option<&CopyReport> {
        self.reports.get(&shard)
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &CopyReport> {
        self.reports.values()
    }

    /// False: only the copy's position is another than before.
    pub(super) fn take_report(&mut self, report: CopyReport) -> bool {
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

    /// Whether it may delete its copy, as the tables of that revision say.
    pub(super) fn may_delete(&mut self, shard: ShardId, says: Option<Revision>) {
        match says.filter(|_| self.reports.contains_key(&shard)) {
            Some(revision) => drop(self.deletable.insert(shard, revision)),
            None => drop(self.deletable.remove(&shard)),
        }
    }

    /// As many as one answer tells.
    pub(super) fn deletable(&self) -> Vec<(ShardId, Revision)> {
        let some = self.deletable.iter().take(DELETABLE_PER_ANSWER_MAX);
        some.map(|(shard, revision)| (*shard, *revision)).collect()
    }
}
