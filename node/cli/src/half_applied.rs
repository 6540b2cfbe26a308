//! Warns that a forced promotion may leave transactions across shards half applied, and recognizes the conflicts that
//! report their parts. The commands and the admin page share these rules.

use understudy_client::proto::shell::{namespace_flag, quote};
use understudy_client::route::Route;
use understudy_client::{Conflict, ConflictId, Error, Namespace};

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

    /// Explains the conflict, and how to decide it.
    pub fn advice(self, name: &str, conflict: &Conflict) -> String {
        let search = log_search(name, conflict.id);
        match self {
            Part::Known => format!(
                "A forced promotion may have left this transaction across shards half applied. {search}. Take this part if another shard \
                 has applied its part and this shard has not. Discard it if no shard has, or if this shard has already applied or taken \
                 it. If a log no longer reaches back to the transaction, the cluster cannot tell, so compare the objects"
            ),
            Part::Lost => format!(
                "A forced promotion lost this shard's part of a transaction across shards. {search}. If the old disk returns before you \
                 decide, this conflict gets its operations. Otherwise repair the objects yourself"
            ),
        }
    }
}

/// Explains how to find the parts that were applied. A lookup of the request cannot show them, because a participant
/// stores no outcome.
fn log_search(name: &str, conflict: ConflictId) -> String {
    let (shard, id) = (conflict.shard, conflict.request_id);
    let (client, namespace) = (id.client, namespace_flag(name));
    format!(
        "Search the output of `understudy log {shard} --client {client} {namespace}` for {id}, and do the same for every other shard. \
         A shard has applied its part if such a line has the kind `request` and the outcome `applied`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_names_the_log_of_the_shard_and_the_request() {
        let client = "01a20480-5567-7b5f-89b8-fa73fbb9dc77";
        let conflict: ConflictId = format!("3/{client}:17@1.4").parse().unwrap();
        let search = log_search("bank", conflict);
        let expected = format!("`understudy log 3 --client {client} -n bank` for {client}:17,");
        assert!(search.contains(&expected), "{search}");
    }
}
