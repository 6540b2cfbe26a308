//! Finds out which shards have applied their parts of a transaction that is in conflict.
//!
//! An outcome lookup is not enough. A conflict hides that another attempt has applied the same part, and a shard forgets a
//! request long before it trims its log. So the logs of such shards are searched too.

use super::Part;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::check::op_key;
use understudy_client::object::wire_request_id;
use understudy_client::v1::get_outcome_response::{Part as ShardFate, part::Fate};
use understudy_client::v1::{self, log_record::Kind, outcome::Status};
use understudy_client::{
    Conflict, ConflictId, Error, Follow, LogEvent, LogPosition, Namespace, RequestId,
};

/// The time limit of each of the three steps. A step that exceeds it leaves its facts unknown.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
const CONCURRENT_SEARCHES_MAX: usize = 8;

/// The facts from which the advice on a conflict follows.
#[derive(Debug)]
pub struct Evidence {
    pub(super) conflict: ConflictId,
    pub part: Part,
    /// Empty if the lookup failed.
    pub fates: Vec<ShardFate>,
    /// Whether the conflict's own shard has applied or taken the part. `None` if its log cannot tell.
    pub(super) is_applied_here: Option<bool>,
}

impl Evidence {
    /// Collects the facts without fencing the request.
    pub async fn collect(namespace: &Namespace, conflict: &Conflict, part: Part) -> Evidence {
        let lookup = namespace.outcome(conflict.id.request_id).look_only();
        let mut fates = match timeout(STEP_TIMEOUT, lookup.explain()).await {
            Ok(Ok(explained)) => explained.parts,
            _ => Vec::new(),
        };
        let (here, _) = tokio::join!(
            timeout(STEP_TIMEOUT, search_own_log(namespace, conflict)),
            timeout(
                STEP_TIMEOUT,
                search_other_logs(namespace, conflict.id, &mut fates)
            ),
        );
        Evidence {
            conflict: conflict.id,
            part,
            fates,
            is_applied_here: here.ok().flatten(),
        }
    }
}

/// Searches the log of the conflict's shard, from the part's position or from the point at which its branch diverged.
async fn search_own_log(namespace: &Namespace, conflict: &Conflict) -> Option<bool> {
    let id = conflict.id;
    // A resolution has another request id, so only a key can narrow the search.
    let ops = conflict.cut_off_ops().unwrap_or_default();
    let key = ops.iter().find_map(op_key).cloned().unwrap_or_default();
    if !key.is_empty() {
        // A read waits for another attempt's part that the shard is about to apply.
        namespace.get(key.clone()).await.ok()?;
    }
    let mut after = id.cut_off;
    loop {
        let log = namespace.request_log(id.shard).key_prefix(key.clone());
        match has_applied(log.after(after), id.request_id).await {
            Ok(result) => return result,
            // The namespace has grown, and the shard has a new log.
            Err(Error::Compacted(_)) if after != LogPosition::ZERO => after = LogPosition::ZERO,
            Err(error) => {
                let cut = Follow::cut_of(&error).filter(|cut| *cut < after)?;
                // If the log lacks the part's epoch, the branches may have diverged anywhere.
                after = if cut.epoch == after.epoch {
                    cut
                } else {
                    LogPosition::ZERO
                };
            }
        }
    }
}

/// Changes an uncertain fate to `Applied` if the shard's log has the part.
async fn search_other_logs(namespace: &Namespace, conflict: ConflictId, fates: &mut [ShardFate]) {
    let id = conflict.request_id;
    let mut searches = Vec::new();
    for part in fates {
        if part.shard != conflict.shard
            && matches!(
                part.fate(),
                Fate::Unknown | Fate::Conflict | Fate::Discarded
            )
        {
            searches.push(async move {
                let log = namespace.request_log(part.shard).client(id.client);
                if let Ok(Some(true)) = has_applied(log, id).await {
                    part.set_fate(Fate::Applied);
                }
            });
        }
    }
    futures::stream::iter(searches)
        .buffer_unordered(CONCURRENT_SEARCHES_MAX)
        .count()
        .await;
}

/// Whether a record applies the request's part, or resolves a conflict of the request by writing. Returns `None` if no
/// record does, but some have been trimmed.
async fn has_applied(mut log: Follow, id: RequestId) -> Result<Option<bool>, Error> {
    let (id, mut result) = (Some(wire_request_id(id)), Some(false));
    while let Some(event) = log.next().await? {
        match event {
            LogEvent::Record(record) if is_in_effect(&record) => {
                let resolves = record
                    .resolves
                    .as_ref()
                    .is_some_and(|it| it.request_id == id);
                if record.request_id == id || (resolves && !record.ops.is_empty()) {
                    return Ok(Some(true));
                }
            }
            LogEvent::Gap { .. } => result = None,
            _ => {}
        }
    }
    Ok(result)
}

fn is_in_effect(record: &v1::LogRecord) -> bool {
    matches!(
        record.kind(),
        Kind::Request | Kind::RecordedAgain | Kind::Merged
    ) && record
        .outcome
        .as_ref()
        .is_some_and(|it| it.status() == Status::Applied)
}
