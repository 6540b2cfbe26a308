//! Warns that a forced promotion may leave transactions across shards half applied, and recognizes the conflicts that
//! report their parts. The commands and the admin page share these rules.

mod advice;
mod evidence;

pub use advice::{Advice, fates_text};
pub use evidence::Evidence;

use crate::commands::show::op_json;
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

/// Returns the operations of a part that never ran on its branch, and so has no changes to show.
pub fn unevaluated_ops(conflict: &Conflict) -> impl Iterator<Item = String> {
    let record = &conflict.cut_off;
    let ops = record.ops.iter().filter(|_| record.changes.is_empty());
    ops.map(|op| op_json(op).to_string())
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
}
