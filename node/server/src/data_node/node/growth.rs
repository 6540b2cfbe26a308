//! Recognises the switch of a growing namespace. Nodes and clients learn of the new shards at different times, so a call that
//! names shards by index is refused while the two sides disagree, and the node that the client has called retries.

use super::Node;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::Namespace;

/// The time after a switch within which other nodes, and clients that watch their routes, learn of it.
pub(in crate::data_node) const SWITCH_WINDOW: Duration = Duration::from_secs(10);
/// The longest wait for the result of a switch, in calls that have to end even if the failure had another cause.
pub(in crate::data_node) const SWITCH_WAIT: Duration = Duration::from_secs(3);
pub(in crate::data_node) const SWITCH_POLL: Duration = Duration::from_millis(20);

impl Node {
    /// Whether the namespace's growth has ended so recently that callers may not know it.
    pub(in crate::data_node) fn has_just_grown(&self, namespace: &Namespace) -> bool {
        let switched_at = || self.directory.read().switched_at(namespace.id);
        !namespace.earlier.is_empty()
            && switched_at().is_some_and(|at| at.elapsed() < SWITCH_WINDOW)
    }

    /// Whether a request's failure may be caused by the namespace's switch.
    pub(in crate::data_node) fn is_switching(&self, name: &str) -> bool {
        let namespace = self.directory.read().namespace(name);
        namespace.is_some_and(|it| it.growth.is_some() || self.has_just_grown(&it))
    }
}

/// Fails if the caller assumes another number of shards. 0 means that the caller assumes none.
pub(in crate::data_node) fn check_shard_count(
    namespace: &Namespace,
    assumed: u32,
) -> Result<(), Failure> {
    if assumed == 0 || assumed == namespace.shards {
        return Ok(());
    }
    let why = format!(
        "this node knows the namespace with {} shards, not {assumed}; retry",
        namespace.shards
    );
    Err(Failure::no(Reason::Starting, why))
}

/// Returns the failure for an index beyond the namespace's shards. The caller may know of a switch before this node does.
pub(in crate::data_node) fn no_such_shard(
    namespace: &Namespace,
    field: &str,
    index: u32,
) -> Failure {
    let why = format!(
        "the namespace has {} shards, numbered from 0",
        namespace.shards
    );
    match namespace.growth.is_some_and(|it| index < it.shards) {
        true => Failure::no(Reason::Starting, format!("{why}, and is growing; retry")),
        false => Failure::field(field, why),
    }
}

/// Returns the failure of a call that has begun with the namespace's former shards.
pub(in crate::data_node) fn has_grown(
    namespace: &Namespace,
    reason: Reason,
    advice: &str,
) -> Failure {
    let Namespace { name, shards, .. } = namespace;
    let why = format!("the namespace '{name}' has grown to {shards} shards; {advice}");
    Failure::no(reason, why).with("shards", shards.to_string())
}
