//! Warns that a forced promotion may leave transactions across shards half applied, and recognizes the conflicts that
//! report their parts. The commands and the admin page share these rules.

use understudy_client::proto::shell::{namespace_flag, quote};
use understudy_client::route::Route;
use understudy_client::{Conflict, Error, Namespace};

/// Whether the namespace can have transactions that span shards.
pub fn is_possible(route: &Route) -> bool {
    route.transactions && route.shard_count() > 1
}

/// Returns the warning for a namespace with transactions across shards.
pub fn warning(name: &str) -> String {
    let (name, namespace) = (quote(name), namespace_flag(name));
    format!(
        "warning: a forced promotion or recovery may leave transactions across shards half applied in namespace {name}. The parts that the cluster \
         can detect become conflicts: afterwards run `understudy conflicts list {namespace}`, and again when an old disk returns. Other \
         parts leave no trace, so also check the data that spans shards, such as the total of all balances"
    )
}

/// One shard's part of a transaction, as a conflict reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The conflict has the part's operations.
    Known,
    /// The operations were lost.
    Lost,
}

impl Part {
    /// Returns the part that the conflict reports, if any.
    ///
    /// A conflict has no mark for this. But a part has the reason `cannot-be-told`, which a namespace with transactions
    /// otherwise gets only if a forced promotion meets a trimmed or damaged log.
    pub async fn of(namespace: &Namespace, conflict: &Conflict) -> Result<Option<Part>, Error> {
        if conflict.reason != "cannot-be-told" {
            return Ok(None);
        }
        let route = namespace.route().await?;
        let part = match conflict.cut_off.ops.is_empty() {
            true => Part::Lost,
            false => Part::Known,
        };
        Ok(is_possible(&route).then_some(part))
    }

    /// Explains the conflict, and names the command that shows the transaction's other parts.
    pub fn advice(self, name: &str, conflict: &Conflict) -> String {
        let (id, namespace) = (conflict.id.request_id, namespace_flag(name));
        let lookup = format!("`understudy request {id} --look-only {namespace}`");
        match self {
            Part::Known => format!(
                "A forced promotion may have left this transaction across shards half applied. Take this shard's part only if {lookup} \
                 shows that another shard has applied the request, and this shard has not"
            ),
            Part::Lost => format!(
                "A forced promotion lost this shard's part of a transaction across shards, and {lookup} shows the rest. If the old disk \
                 returns before you decide, this conflict gets its operations. Otherwise repair the objects yourself"
            ),
        }
    }
}
