//! The totals of client requests since the process started. The number of namespaces is limited, because each
//! operation in a namespace takes 20 series, and a cluster may have 10,000 namespaces.

use crate::request_stats::{Operation, RequestKind};
use std::collections::BTreeMap;
use understudy_proto::NamespaceId;
use understudy_proto::failure::{Advice, Reason};
use understudy_proto::limits::METRIC_NAMESPACES_MAX;
use understudy_protocol::histogram::Histogram;

#[derive(Debug, Default)]
pub struct RequestTotals {
    namespaces: BTreeMap<NamespaceId, BTreeMap<Operation, Total>>,
    /// The requests to unknown namespaces, and to namespaces beyond the limit.
    others: BTreeMap<Operation, Total>,
    /// All requests since the last `take_recent`.
    recent: Total,
}

#[derive(Debug, Default)]
pub struct Total {
    /// The latencies of all requests, including failed ones.
    pub latencies: Histogram,
    pub errors: BTreeMap<Reason, u64>,
}

impl RequestTotals {
    pub fn add(&mut self, kind: RequestKind, failure: Option<Reason>, latencies: &Histogram) {
        let has_room = self.namespaces.len() < METRIC_NAMESPACES_MAX;
        let operations = match kind.namespace {
            Some(id) if has_room || self.namespaces.contains_key(&id) => {
                self.namespaces.entry(id).or_default()
            }
            _ => &mut self.others,
        };
        for total in [
            operations.entry(kind.operation).or_default(),
            &mut self.recent,
        ] {
            total.latencies.merge(latencies);
            if let Some(reason) = failure {
                *total.errors.entry(reason).or_default() += latencies.count();
            }
        }
    }

    /// Drops the totals of deleted namespaces.
    pub fn retain(&mut self, exists: impl Fn(NamespaceId) -> bool) {
        self.namespaces.retain(|id, _| exists(*id));
    }

    pub fn take_recent(&mut self) -> Total {
        std::mem::take(&mut self.recent)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Option<NamespaceId>, Operation, &Total)> {
        let named = self.namespaces.iter().map(|(id, all)| (Some(*id), all));
        named.chain([(None, &self.others)]).flat_map(|(id, all)| {
            all.iter()
                .map(move |(operation, total)| (id, *operation, total))
        })
    }
}

/// The class of the errors that an operator has to look into.
pub const SERVER: &str = "server";

/// Returns the label `class` of an error, so that alerts need no list of reasons.
pub fn class_of(reason: Reason) -> &'static str {
    match reason.advice() {
        Advice::Follow => "redirect",
        // An update that waits for its subscribers is no fault of the server.
        Advice::TryElsewhere if reason != Reason::AwaitsConsent => SERVER,
        _ => "client",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_beyond_the_limit_share_one_total_until_another_is_deleted() {
        let add = |totals: &mut RequestTotals, id: usize| {
            let kind = RequestKind {
                namespace: Some(NamespaceId(id as _)),
                operation: Operation::Get,
            };
            let mut one = Histogram::default();
            one.add_buckets(&[1]);
            totals.add(kind, None, &one);
        };
        let count = |totals: &RequestTotals, id| {
            let found = totals.iter().find(|(namespace, ..)| *namespace == id);
            found.map(|(.., total)| total.latencies.count())
        };
        let mut totals = RequestTotals::default();
        (1..=METRIC_NAMESPACES_MAX + 5)
            .chain([1])
            .for_each(|id| add(&mut totals, id));
        assert_eq!(totals.iter().count(), METRIC_NAMESPACES_MAX + 1);
        assert_eq!(count(&totals, Some(NamespaceId(1))), Some(2));
        assert_eq!(count(&totals, None), Some(5));

        totals.retain(|id| id != NamespaceId(1));
        add(&mut totals, 9_999);
        assert_eq!(count(&totals, Some(NamespaceId(1))), None);
        assert_eq!(count(&totals, Some(NamespaceId(9_999))), Some(1));
    }
}
