//! Hides the switch of a growing namespace from reads. Nodes and clients learn of the new shards at different times, so a
//! call that names shards by index is refused while the two sides disagree, and the node that the client has called retries.

use super::Node;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::Namespace;
use understudy_wire::deadline::deadline_ms;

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

    /// Runs a read, and repeats it after failures that a switch may have caused. `attempt` gets the time that is left.
    pub(in crate::data_node) async fn read_across_switch<T, F>(
        &self,
        name: &str,
        mut left_ms: u32,
        attempt: impl Fn(u32) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let retries = SwitchRetries::new(left_ms);
        loop {
            left_ms = match attempt(left_ms).await {
                Err(failure) => retries.wait(self, name, failure).await?,
                response => return response,
            };
        }
    }
}

/// The deadline of a read that is retried during a switch.
pub(in crate::data_node) struct SwitchRetries(Instant);

impl SwitchRetries {
    pub fn new(requested_ms: u32) -> SwitchRetries {
        SwitchRetries(Instant::now() + Duration::from_millis(deadline_ms(requested_ms)))
    }

    /// Waits for the next attempt, and returns its time in milliseconds. Returns the failure if there is no next attempt.
    pub async fn wait(&self, node: &Node, name: &str, failure: Failure) -> Result<u32, Failure> {
        let left = self.0.saturating_duration_since(Instant::now());
        let is_final = failure.ends_retries() || failure.reason == Reason::Overloaded;
        if is_final || left < SWITCH_POLL * 4 || node.stop.is_stopping() || !node.is_switching(name)
        {
            return Err(failure);
        }
        sleep(SWITCH_POLL).await;
        Ok((left - SWITCH_POLL).as_millis() as u32)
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
