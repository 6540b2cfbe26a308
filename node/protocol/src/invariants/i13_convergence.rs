//! I13: within a bounded time after faults stop, every replica reaches its primary's version and checksum, every shard
//! has a primary and all its replicas, and every failover is finished.
//!
//! The driver polls until the shards have converged or the time is up.
//!
//! # Why it holds
//!
//! Every wait has a retry. A replica resubscribes when it receives nothing. The leader repeats seals and promotions
//! until the row has changed. An assignment request is repeated until a newer row arrives.
//!
//! Every stuck party is bypassed. A replica that stalls for ten intervals leaves the in-sync set. A primary that
//! commits nothing although enough replicas are healthy is replaced. A replica that the log no longer reaches gets a
//! delta or a snapshot. So nothing waits for a failed replica, unless its store may be the only one with an
//! acknowledged write. In that case the operator decides.

use crate::shard::effect::Report;
use understudy_proto::{Epoch, ReplicaId, ShardId};

/// A shard's assignment, and the reports of the replicas that it names.
#[derive(Clone, Debug)]
pub struct ShardReports {
    pub shard: ShardId,
    pub epoch: Epoch,
    /// The required number of replicas, including the primary.
    pub required: usize,
    /// True while a failover is in progress.
    pub begun: bool,
    pub primary: Option<(ReplicaId, Option<Report>)>,
    pub secondaries: Vec<(ReplicaId, Option<Report>)>,
    /// Includes the replicas that only follow to submit their orphans. Those are also in `leaving`.
    pub joining: Vec<(ReplicaId, Option<Report>)>,
    pub leaving: Vec<ReplicaId>,
    /// The size of the in-sync set, or `None` for a lazy shard.
    pub in_sync: Option<usize>,
    /// The size of the witness set.
    pub witnesses: usize,
}

/// Describes why the shard has not converged, or returns `None` if it has.
pub fn unconverged(state: &ShardReports) -> Option<String> {
    let shard = state.shard;
    let reason = |what: String| Some(format!("shard {shard}: {what}"));
    if state.begun {
        return reason("a begun failover is not finished".to_string());
    }
    let Some((replica, Some(primary))) = &state.primary else {
        return reason(format!("there is no primary in epoch {}", state.epoch));
    };
    if primary.serving != Some(state.epoch) {
        return reason(format!("{replica} does not serve in epoch {}", state.epoch));
    }
    let complete = 1 + state.secondaries.len();
    if complete < state.required {
        return reason(format!("{complete} copies of {}", state.required));
    }
    let joins = |c: &&(ReplicaId, Option<Report>)| !state.leaving.contains(&c.0);
    if let Some((replica, _)) = state.joining.iter().find(joins) {
        return reason(format!("{replica} still joins"));
    }
    if let Some(members) = state.in_sync.filter(|members| *members < complete) {
        return reason(format!("{members} of {complete} copies are in sync"));
    }
    let (witnesses, others) = (state.witnesses, state.secondaries.len());
    if witnesses != others {
        return reason(format!("{witnesses} of {others} secondaries are witnesses"));
    }
    for (replica, report) in state.secondaries.iter().chain(&state.joining) {
        let Some(report) = report else {
            return reason(format!("{replica} is not there"));
        };
        if report.applied != primary.applied {
            let (have, expected) = (report.applied, primary.applied);
            return reason(format!("{replica} shows {have}, its primary {expected}"));
        }
        if (report.durable, report.checksum) != (primary.durable, primary.checksum) {
            let (have, expected) = (report.durable, primary.durable);
            return reason(format!("{replica} is at {have}, its primary at {expected}"));
        }
    }
    None
}
