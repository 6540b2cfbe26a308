//! Counters of the replicas' activity since the process started, and the related log lines for the operator.

use super::command::ReadMode;
use super::usage::Usage;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::shard::effect::Difference;
use understudy_protocol::shard::message::{Reconciliation, ReconciliationKind};
use understudy_protocol::shard::{Freshness, ReadLevel, ShardReadResponse};

/// All counters of a node's replicas.
#[derive(Debug, Default)]
pub struct Counts {
    pub orphans: OrphanCounts,
    pub reads: ReadCounts,
    pub mismatches: MismatchCounts,
    pub scrubs: ScrubCounts,
    pub expired: AtomicU64,
    /// The inputs that waited while their data was loaded in the background.
    pub cold_reads: AtomicU64,
    pub usage: Usage,
}

/// The outcomes of orphans at this node's primaries.
#[derive(Debug, Default)]
pub struct OrphanCounts {
    /// Orphans that were recorded again with their changes.
    pub applied: AtomicU64,
    /// Failed requests whose outcome was recorded again.
    pub outcome_only: AtomicU64,
    pub conflicts: AtomicU64,
    /// Orphans discarded under the namespace's conflict policy.
    pub discarded: AtomicU64,
}

impl OrphanCounts {
    pub fn record(&self, shard: ShardId, decision: Reconciliation) {
        let Reconciliation {
            pair,
            kind,
            outcome_at: stands,
        } = decision;
        let counter = match kind {
            // An earlier record already decided this orphan, which was counted then.
            ReconciliationKind::Stands => return,
            ReconciliationKind::Applied => &self.applied,
            ReconciliationKind::OutcomeOnly => &self.outcome_only,
            ReconciliationKind::Conflict(reason) => {
                if should_log(&self.conflicts) {
                    tracing::warn!(%shard, %pair, %stands, reason = reason.as_str(), "a write that a failover cut off became a conflict; `understudy cluster status` names its namespace");
                }
                &self.conflicts
            }
            ReconciliationKind::Discarded => {
                if should_log(&self.discarded) {
                    tracing::warn!(%shard, %pair, %stands, "a write that a failover cut off was discarded under the namespace's conflict policy");
                }
                &self.discarded
            }
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// Whether the next event is logged: the 1st, 2nd, 4th and so on. A failover may orphan a hundred thousand writes, all
/// of which are counted.
fn should_log(counter: &AtomicU64) -> bool {
    (counter.load(Relaxed) + 1).is_power_of_two()
}

/// The reads that local replicas served, by level, and the reads that they refused.
#[derive(Debug, Default)]
pub struct ReadCounts {
    pub primary: AtomicU64,
    pub session: AtomicU64,
    pub bounded: AtomicU64,
    pub any: AtomicU64,
    /// Reads whose replica did not become fresh enough by the deadline.
    pub behind: AtomicU64,
    /// Session reads whose token is the position of an orphan.
    pub forked: AtomicU64,
}

/// The level of a read, without its parameters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadKind {
    Primary,
    Session,
    Bounded,
    Any,
}

impl From<&ReadMode> for ReadKind {
    fn from(mode: &ReadMode) -> ReadKind {
        match mode {
            ReadMode::Now(ReadLevel::Primary) => ReadKind::Primary,
            ReadMode::Now(ReadLevel::Any) => ReadKind::Any,
            ReadMode::Fresh(freshness, _) | ReadMode::BeforeScan(freshness, ..) => {
                match freshness {
                    Freshness::Unexpired | Freshness::PrimaryAt(_) => ReadKind::Primary,
                    Freshness::Session(_) => ReadKind::Session,
                    Freshness::Bounded(_) => ReadKind::Bounded,
                }
            }
        }
    }
}

impl ReadCounts {
    pub fn record(&self, kind: ReadKind, response: &Result<ShardReadResponse, Failure>) {
        let counter = match (response.as_ref().map_err(|failure| failure.reason), kind) {
            (Ok(_), ReadKind::Primary) => &self.primary,
            (Ok(_), ReadKind::Session) => &self.session,
            (Ok(_), ReadKind::Bounded) => &self.bounded,
            (Ok(_), ReadKind::Any) => &self.any,
            (Err(Reason::CopyBehind), _) => &self.behind,
            (Err(Reason::Forked), _) => &self.forked,
            // The caller retries at another node, where the read is counted.
            (Err(_), _) => return,
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// The differences that local replicas found between their own state and their primary's.
#[derive(Debug, Default)]
pub struct MismatchCounts {
    /// Replicated operations that produced a different record here. The replica then received full records.
    pub mismatches: AtomicU64,
    /// Objects that were replaced by the primary's version.
    pub repaired: AtomicU64,
}

impl MismatchCounts {
    pub fn record(&self, shard: ShardId, pair: LogPosition, difference: &Difference) {
        let counter = match difference {
            Difference::Rejected => {
                tracing::warn!(%shard, %pair, "replication mismatch: an operation produced a different record at this copy; requesting full records. Compare the copies with `understudy cluster verify -n NAME`");
                &self.mismatches
            }
            Difference::Repaired(key) => {
                let key = key.escape_ascii();
                tracing::warn!(%shard, %pair, %key, "replication mismatch: an object differed at this copy and was replaced by the primary's");
                &self.repaired
            }
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// The totals of all scrubs (comparisons of replicas), whether periodic or requested.
#[derive(Debug, Default)]
pub struct ScrubCounts {
    /// The compared objects of local primaries.
    pub objects: AtomicU64,
    pub bytes: AtomicU64,
    /// Objects that differed at a replica.
    pub differing: AtomicU64,
    /// Completed passes over a whole shard.
    pub passes: AtomicU64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_protocol::time::Instant;

    #[test]
    fn each_level_and_each_refusal_has_its_own_counter() {
        let served = ReadCounts::default();
        let session = ReadKind::from(&ReadMode::Fresh(
            Freshness::Session(Vec::new()),
            Instant::ZERO,
        ));
        let refused = |reason| Err(Failure::no(reason, "no"));
        served.record(session, &refused(Reason::CopyBehind));
        served.record(session, &refused(Reason::Forked));
        served.record(session, &refused(Reason::Forked));
        served.record(session, &refused(Reason::NotPrimary));
        let answer = || {
            Ok(ShardReadResponse {
                objects: Vec::new(),
                token: Default::default(),
                age: None,
            })
        };
        let all = [
            (ReadKind::Primary, 3),
            (session, 4),
            (ReadKind::Bounded, 5),
            (ReadKind::from(&ReadMode::Now(ReadLevel::Any)), 6),
        ];
        for (kind, times) in all {
            (0..times).for_each(|_| served.record(kind, &answer()));
        }
        let ReadCounts {
            primary,
            session,
            bounded,
            any,
            behind,
            forked,
        } = served;
        let counts = [primary, session, bounded, any, behind, forked];
        assert_eq!(counts.map(|c| c.into_inner()), [3, 4, 5, 6, 1, 2]);
    }
}
