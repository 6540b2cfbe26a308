//! Describes the transactions across shards that wait for their decision.

use super::Observed;
use understudy_proto::shell::{namespace_flag, quote};
use understudy_proto::v1::TransactionsInDoubt;
use understudy_protocol::control::message::InDoubt;

/// The age from which a transaction in doubt is a problem. Every transaction is in doubt for a moment, and for some
/// seconds during a failover. The alert `UnderstudyTransactionsInDoubt` has the same threshold.
const STUCK_AFTER_MS: u64 = 30_000;

/// Returns the sum over all namespaces, or `None` if it is unknown or no namespace has transactions across shards.
pub fn transactions_in_doubt(observed: &Observed<'_>) -> Option<TransactionsInDoubt> {
    let each = observed.reported.in_doubt.as_ref()?.values().copied();
    let InDoubt { count, oldest_ms } = each.fold(InDoubt::default(), InDoubt::merge);
    let mut namespaces = observed.tables.namespaces();
    let are_allowed = namespaces.any(|it| it.settings.transactions);
    are_allowed.then_some(TransactionsInDoubt { count, oldest_ms })
}

pub(super) fn stuck_transactions(observed: &Observed<'_>) -> Vec<String> {
    let reported = observed.reported.in_doubt.iter().flatten();
    let stuck = reported.filter(|(_, it)| it.oldest_ms >= STUCK_AFTER_MS);
    let texts = stuck.filter_map(|(id, in_doubt)| {
        let name = &observed.tables.namespace(*id)?.name;
        let (name, namespace) = (quote(name), namespace_flag(name));
        let seconds = in_doubt.oldest_ms / 1_000;
        Some(format!(
            "transactions in namespace {name} have been in doubt for up to {seconds} s, and their keys stay locked: one of their shards \
             cannot commit, or its primary cannot reach the others; repair the other problems and the network between the nodes, and see \
             `understudy cluster shards {namespace}`"
        ))
    });
    texts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, NamespaceId, RequestId, Sequence};
    use understudy_protocol::control::NodeProblems;
    use understudy_protocol::tables::{
        Command, Envelope, NamespaceSettings, ReplicationMode, Tables,
    };

    /// Returns the sum and the problems of a cluster with one namespace.
    fn observe(
        transactions: bool,
        oldest_ms: Option<u64>,
    ) -> (Option<TransactionsInDoubt>, Vec<String>) {
        let command = Command::CreateNamespace {
            name: "bank".to_string(),
            shards: 2,
            settings: NamespaceSettings {
                mode: ReplicationMode::InSync,
                transactions,
                ..NamespaceSettings::default()
            },
        };
        let id = RequestId {
            client: ClientId::from_parts(1, 0),
            sequence: Sequence(1),
        };
        let mut tables = Tables::default();
        tables.apply(1, &Envelope { id, command }).response.unwrap();
        let in_doubt = |oldest_ms| {
            [(
                NamespaceId(1),
                InDoubt {
                    count: 3,
                    oldest_ms,
                },
            )]
            .into()
        };
        let observed = Observed {
            tables: &tables,
            silent: &[],
            reported: &NodeProblems {
                in_doubt: oldest_ms.map(in_doubt),
                ..NodeProblems::default()
            },
        };
        (
            transactions_in_doubt(&observed),
            stuck_transactions(&observed),
        )
    }

    #[test]
    fn only_old_transactions_in_doubt_are_a_problem() {
        let (sum, problems) = observe(true, Some(4));
        assert_eq!(sum.map(|it| (it.count, it.oldest_ms)), Some((3, 4)));
        assert!(problems.is_empty());
        let (_, problems) = observe(true, Some(STUCK_AFTER_MS));
        assert!(problems[0].contains("bank have been in doubt for up to 30 s"));
    }

    #[test]
    fn the_sum_is_absent_without_a_report_or_without_the_setting() {
        assert_eq!(observe(true, None).0, None);
        assert_eq!(observe(false, Some(4)).0, None);
    }
}
