//! Records the outcome and latency of client requests, by namespace and operation.
//!
//! Each thread records into a *stripe* of its own, keyed by numbers. A drained stripe keeps its memory.
//! Names and totals are left to `data_node::metrics`.

use crate::stripes::Stripes;
use parking_lot::MutexGuard;
use rustc_hash::FxHashMap;
use understudy_proto::NamespaceId;
use understudy_proto::failure::Reason;
use understudy_proto::v1::{self, op::Kind};
use understudy_protocol::histogram::Histogram;
use understudy_protocol::time::Instant;
use understudy_runtime::clock;

/// The requests that completed since the last drain.
#[derive(Debug, Default)]
pub struct RequestStats {
    stripes: Stripes<Latencies>,
}

/// The latencies by kind of request and reason of failure.
type Latencies = FxHashMap<(RequestKind, Option<Reason>), Histogram>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestKind {
    /// `None` if the node did not know the namespace when the request arrived.
    pub namespace: Option<NamespaceId>,
    pub operation: Operation,
}

/// A request in progress.
#[derive(Clone, Copy, Debug)]
pub struct RequestStart {
    pub kind: RequestKind,
    pub at: Instant,
}

impl RequestStats {
    /// Locks this thread's stripe and reads the clock, once for all requests that complete together.
    pub fn recorder(&self) -> Recorder<'_> {
        Recorder {
            latencies: self.stripes.own(),
            now: clock::now(),
        }
    }

    /// Starts timing a unary call.
    pub fn timer(&self, kind: RequestKind) -> Timer<'_> {
        let at = clock::now();
        Timer {
            stats: self,
            start: RequestStart { kind, at },
            failure: Some(Reason::DeadlinePassed),
        }
    }

    /// Removes and returns everything that was recorded.
    pub fn drain(&self) -> Latencies {
        let mut all = Latencies::default();
        for mut stripe in self.stripes.all() {
            for (key, latencies) in stripe.drain() {
                all.entry(key).or_default().merge(&latencies);
            }
        }
        all
    }
}

pub struct Recorder<'a> {
    latencies: MutexGuard<'a, Latencies>,
    now: Instant,
}

impl Recorder<'_> {
    pub fn record(&mut self, start: RequestStart, failure: Option<Reason>) {
        let latencies = self.latencies.entry((start.kind, failure)).or_default();
        latencies.record(self.now.since(start.at));
    }
}

/// Records a unary call when it is dropped. The server drops a call whose caller has timed out or disconnected. Such a
/// call counts as `DEADLINE_PASSED`, or a node that hangs would show neither errors nor latency.
pub struct Timer<'a> {
    stats: &'a RequestStats,
    start: RequestStart,
    failure: Option<Reason>,
}

impl Timer<'_> {
    pub fn finish(mut self, failure: Option<Reason>) {
        self.failure = failure;
    }
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.stats.recorder().record(self.start, self.failure);
    }
}

/// The values of the label `operation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    Get,
    GetMany,
    Scan,
    Count,
    Watch,
    Put,
    Delete,
    Add,
    /// Any other write.
    Txn,
    EtcdRange,
    EtcdPut,
    EtcdDelete,
    EtcdTxn,
    EtcdLease,
}

impl Operation {
    /// Classifies a write. Conditions and a time to live do not change the result.
    pub fn of_write(request: &v1::ExecuteRequest) -> Operation {
        let only = match request.ops.as_slice() {
            [only] => only,
            [only, ttl] if matches!(ttl.kind, Some(Kind::Expire(_))) => only,
            _ => return Operation::Txn,
        };
        match only.kind {
            Some(Kind::Put(_)) => Operation::Put,
            Some(Kind::Delete(_)) => Operation::Delete,
            Some(Kind::Add(_)) => Operation::Add,
            _ => Operation::Txn,
        }
    }

    pub fn label(self) -> &'static str {
        match self {
            Operation::Get => "get",
            Operation::GetMany => "get_many",
            Operation::Scan => "scan",
            Operation::Count => "count",
            Operation::Watch => "watch",
            Operation::Put => "put",
            Operation::Delete => "delete",
            Operation::Add => "add",
            Operation::Txn => "txn",
            Operation::EtcdRange => "etcd_range",
            Operation::EtcdPut => "etcd_put",
            Operation::EtcdDelete => "etcd_delete",
            Operation::EtcdTxn => "etcd_txn",
            Operation::EtcdLease => "etcd_lease",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stripes::STRIPES;

    #[test]
    fn calls_of_more_threads_than_stripes_are_counted_once_and_dropped_calls_as_timeouts() {
        let stats = RequestStats::default();
        let kind = RequestKind {
            namespace: None,
            operation: Operation::Put,
        };
        std::thread::scope(|scope| {
            for _ in 0..STRIPES + 10 {
                scope.spawn(|| stats.timer(kind).finish(None));
            }
        });
        drop(stats.timer(kind));
        let drained = stats.drain();
        assert_eq!(drained[&(kind, None)].count(), STRIPES as u64 + 10);
        assert_eq!(drained[&(kind, Some(Reason::DeadlinePassed))].count(), 1);
        assert!(stats.drain().is_empty());
    }
}
