//! Sums up the transactions across shards of the node's primaries. The metrics, the node's status and its heartbeats all
//! show this one sample.

use crate::data_node::node::Node;
use crate::shard::PrimaryState;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use understudy_proto::NamespaceId;
use understudy_protocol::control::message::{IN_DOUBT_COUNTS_PER_HEARTBEAT_MAX, InDoubt};
use understudy_protocol::shard::TransactionReport;

/// The namespaces that have transactions in progress.
#[derive(Clone, Debug, Default)]
pub struct TransactionSample(BTreeMap<NamespaceId, NamespaceTransactions>);

#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceTransactions {
    pub in_doubt: InDoubt,
    pub lock_requests: u64,
}

impl TransactionSample {
    pub(super) fn of(node: &Node, primaries: &[PrimaryState]) -> TransactionSample {
        let (directory, mut sample) = (node.directory.read(), TransactionSample::default());
        for primary in primaries {
            if primary.transactions != TransactionReport::default()
                && let Some(row) = directory.shard(primary.shard)
            {
                sample.add(row.namespace, primary.transactions);
            }
        }
        sample
    }

    fn add(&mut self, namespace: NamespaceId, report: TransactionReport) {
        let sum = self.0.entry(namespace).or_default();
        sum.in_doubt = sum.in_doubt.merge(InDoubt {
            count: report.in_doubt as u64,
            oldest_ms: report.oldest_ms,
        });
        sum.lock_requests += report.lock_requests as u64;
    }

    pub fn get(&self, namespace: &NamespaceId) -> Option<&NamespaceTransactions> {
        self.0.get(namespace)
    }

    /// Returns the sum over all namespaces.
    pub fn in_doubt(&self) -> InDoubt {
        let each = self.0.values().map(|it| it.in_doubt);
        each.fold(InDoubt::default(), InDoubt::merge)
    }

    /// Returns the namespaces with the oldest transactions in doubt.
    pub fn for_heartbeat(&self) -> Vec<(NamespaceId, InDoubt)> {
        let each = self.0.iter().map(|(id, it)| (*id, it.in_doubt));
        let mut list: Vec<_> = each.filter(|(_, it)| it.count > 0).collect();
        list.sort_by_key(|(_, it)| Reverse(it.oldest_ms));
        list.truncate(IN_DOUBT_COUNTS_PER_HEARTBEAT_MAX);
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_has_the_namespaces_with_the_oldest_transactions() {
        let report = |in_doubt, oldest_ms| TransactionReport {
            in_doubt,
            oldest_ms,
            lock_requests: 1,
        };
        let mut sample = TransactionSample::default();
        sample.add(NamespaceId(500), report(0, 0));
        assert!(sample.for_heartbeat().is_empty());
        for id in 1..=100 {
            sample.add(NamespaceId(id), report(2, id));
        }
        sample.add(NamespaceId(100), report(3, 7));
        let (list, total) = (sample.for_heartbeat(), sample.in_doubt());
        assert_eq!(list.len(), IN_DOUBT_COUNTS_PER_HEARTBEAT_MAX);
        assert_eq!((list[0].1.count, list[0].1.oldest_ms), (5, 100));
        assert_eq!((total.count, total.oldest_ms), (203, 100));
        assert_eq!(sample.get(&NamespaceId(100)).unwrap().lock_requests, 2);
    }
}
