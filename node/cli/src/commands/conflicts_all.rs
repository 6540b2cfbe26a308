//! `understudy conflicts resolve --all`: resolves many conflicts, with one request for each.
//!
//! The servers list conflicts by request id, but writes must be taken in the order in which they first ran. Each pass
//! over the list therefore selects the earliest conflicts that remain, up to a limit.
//!
//! The operator has not seen the objects, so a decision has no conditions on them. Busy objects cannot make it fail.

use super::client::Context;
use super::conflicts::{SEPARATED, SEPARATED_ADVICE, nothing_to_take, part_of};
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::output::{Progress, Rows, note};
use super::show::failed_text;
use bytes::Bytes;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use understudy_client::check::op_key;
use understudy_client::proto::failure::Reason;
use understudy_client::{
    Conflict, ConflictId, ConflictSummary, Error, LogPosition, Namespace, Outcome, RequestId,
};

/// The maximum number of conflicts that one pass holds in memory.
const PASS_MAX: usize = 100_000;
const PAGE_SIZE: u32 = 1_000;
/// The maximum number of attempts to resolve a conflict that keeps changing.
const ATTEMPTS_MAX: usize = 3;
/// The maximum number of errors that are printed. Further ones are only counted.
const REPORTED_MAX: u64 = 1_000;

/// The conflicts to resolve, and their resolution.
pub struct Plan {
    /// Empty selects every conflict.
    pub prefix: Bytes,
    /// Whether the orphan's operations run. Otherwise the objects are kept.
    pub take: bool,
    pub copies: u32,
}

/// A conflict's id in the order of resolution: by shard, then by the log position of the orphan.
type SortKey = (u32, LogPosition, RequestId);

/// The conflicts that one pass over the list has selected.
#[derive(Default)]
struct Pass {
    /// The value is true if the conflict is known to match. The list has only the first keys of a large conflict.
    selected: BTreeMap<SortKey, bool>,
    /// Whether later conflicts were left for another pass.
    has_more: bool,
}

impl Pass {
    fn offer(
        &mut self,
        conflict: &ConflictSummary,
        prefix: &[u8],
        after: Option<SortKey>,
        limit: usize,
    ) {
        let id = conflict.id;
        let sort_key = (id.shard, id.cut_off, id.request_id);
        let matches = prefix.is_empty() || conflict.keys.iter().any(|key| key.starts_with(prefix));
        let has_unlisted_keys = conflict.keys.len() < conflict.key_count as usize;
        if Some(sort_key) > after && (matches || has_unlisted_keys) {
            self.selected.insert(sort_key, matches);
        }
        if self.selected.len() > limit {
            self.selected.pop_last();
            self.has_more = true;
        }
    }
}

/// The result for one conflict, unless an error occurred.
enum Handled {
    Resolved,
    /// The conflict does not match, or another client has resolved it.
    Ignored,
    /// The conflict has nothing that is safe to take, so it does not delay later conflicts.
    NothingToTake(CommandError),
}

#[derive(Default)]
struct Tally {
    resolved: u64,
    failed: u64,
    skipped: u64,
    unserved_shards: BTreeSet<u32>,
    /// The shards whose remaining conflicts are skipped after a failure.
    stopped_shards: BTreeSet<u32>,
    has_unavailable: bool,
    has_unknown: bool,
}

pub async fn run(context: &Context, plan: Plan) -> CommandResult {
    let namespace = context.namespace();
    let (mut tally, mut after) = (Tally::default(), None);
    loop {
        let pass = match list(&namespace, &plan, after, &mut tally).await {
            Ok(pass) => pass,
            Err(error) if after.is_none() => return Err(error),
            Err(error) => {
                tally.record_failure(&error);
                break;
            }
        };
        resolve_pass(&namespace, &plan, &pass, &mut tally).await;
        if !pass.has_more {
            break;
        }
        after = pass.selected.keys().next_back().copied();
    }
    Ok(tally.report(context))
}

async fn list(
    namespace: &Namespace,
    plan: &Plan,
    after: Option<SortKey>,
    tally: &mut Tally,
) -> Result<Pass, CommandError> {
    let failed = |error: Error| CommandError::of("listing the conflicts", &error);
    let mut pass = Pass::default();
    let mut pages = namespace.conflicts().page_size(PAGE_SIZE);
    while let Some(page) = pages.next_page().await.map_err(failed)? {
        for conflict in &page.conflicts {
            pass.offer(conflict, &plan.prefix, after, PASS_MAX);
        }
        tally.unserved_shards.extend(page.unserved_shards);
    }
    Ok(pass)
}

async fn resolve_pass(namespace: &Namespace, plan: &Plan, pass: &Pass, tally: &mut Tally) {
    let mut progress = Progress::new();
    for (&(shard, cut_off, request_id), &matches) in &pass.selected {
        // The list of an unserved shard may lack earlier conflicts.
        if tally.stopped_shards.contains(&shard) || tally.unserved_shards.contains(&shard) {
            tally.skipped += 1;
            continue;
        }
        let id = ConflictId {
            shard,
            request_id,
            cut_off,
        };
        match resolve(namespace, plan, id, matches).await {
            Ok(Handled::Resolved) => tally.resolved += 1,
            Ok(Handled::Ignored) => {}
            Ok(Handled::NothingToTake(error)) => tally.record_failure(&error),
            Err(error) => {
                // A later write must not overtake this one. At an unreachable shard, each request would time out.
                if plan.take || matches!(error.exit, Exit::Unavailable | Exit::Unknown) {
                    tally.stopped_shards.insert(shard);
                }
                tally.record_failure(&error);
            }
        }
        progress.update(|| format!("{} conflicts resolved", tally.resolved));
    }
}

async fn resolve(
    namespace: &Namespace,
    plan: &Plan,
    id: ConflictId,
    is_known_match: bool,
) -> Result<Handled, CommandError> {
    let what = format!("resolving {id}");
    for _ in 0..ATTEMPTS_MAX {
        let conflict = match namespace.conflict(id).await {
            Ok(conflict) => conflict,
            Err(Error::NotFound(failure)) if failure.reason == Reason::NotFound => {
                return Ok(Handled::Ignored);
            }
            Err(error) => return Err(CommandError::of(what, &error)),
        };
        if !is_known_match && !has_key_with_prefix(&conflict, &plan.prefix) {
            return Ok(Handled::Ignored);
        }
        let ops = match plan.take {
            true => conflict.cut_off_ops(),
            false => Some(Vec::new()),
        };
        let Some(ops) = ops else {
            let mut error = nothing_to_take(&conflict);
            error.what = format!("{what}: {}", error.what);
            return Ok(Handled::NothingToTake(error));
        };

        if plan.take
            && let Some(why) = risk_of_taking(namespace, &conflict).await?
        {
            let todo = format!(
                "look at this conflict with `understudy conflicts show {id}`, and resolve it separately"
            );
            let mut error = CommandError::new(Exit::Failed, what, why, todo);
            error.add_namespace_to_advice(namespace.name());
            return Ok(Handled::NothingToTake(error));
        }
        let write = namespace.transaction().wire(ops, []).copies(plan.copies);
        let written = write.resolve(id, conflict.pair).await;
        if let Err(error) = &written
            && let Some(failure) = error
                .failure()
                .filter(|it| it.metadata.contains_key("take"))
        {
            let error = CommandError::new(
                Exit::Failed,
                what,
                &failure.message,
                "the conflict stays open",
            );
            return Ok(Handled::NothingToTake(error));
        }
        match written.map_err(|error| write_error(&what, &error))?.outcome {
            Outcome::Applied(_) => return Ok(Handled::Resolved),
            // The conflict itself has changed, or is gone.
            Outcome::ConditionFailed { .. } => {}
            Outcome::Failed { index, why } => {
                let why = format!("operation {index} cannot run ({})", failed_text(why));
                let todo = "resolve this conflict with --keep or --write-lines";
                return Err(CommandError::new(Exit::Failed, what, why, todo));
            }
        }
    }
    let why = "the conflict kept changing";
    Err(CommandError::new(Exit::Failed, what, why, "try again"))
}

/// Returns the reason why the operator has to look at the conflict before taking it, if there is one.
async fn risk_of_taking(
    namespace: &Namespace,
    conflict: &Conflict,
) -> Result<Option<String>, CommandError> {
    if matches!(&*conflict.reason, "outcome-conflict" | "may-have-run") {
        let why = format!("a retry of this write may have run ({})", conflict.reason);
        return Ok(Some(why));
    }
    let why = "it is a part of a transaction across shards, which may not have been committed";
    Ok(part_of(namespace, conflict).await?.map(|_| why.to_string()))
}

fn has_key_with_prefix(conflict: &Conflict, prefix: &[u8]) -> bool {
    let here = conflict.here.iter().map(|current| &current.key);
    // A very large conflict omits some objects, but keeps all operations.
    let written = conflict.cut_off.ops.iter().filter_map(op_key);
    here.chain(written).any(|key| key.starts_with(prefix))
}

/// Converts the error of a decision. A retry needs no request id, because a decision removes its conflict.
fn write_error(what: &str, error: &Error) -> CommandError {
    let is_separated = error
        .failure()
        .is_some_and(|it| it.reason == Reason::CrossShard);
    let mut error = CommandError::of(what, error);
    if is_separated {
        (error.why, error.todo) = (SEPARATED.into(), SEPARATED_ADVICE.into());
    } else if error.exit == Exit::Unknown {
        error.todo = "run the same command again; no conflict is resolved twice".to_string();
    }
    error
}

impl Tally {
    fn record_failure(&mut self, error: &CommandError) {
        self.failed += 1;
        self.has_unavailable |= error.exit == Exit::Unavailable;
        self.has_unknown |= error.exit == Exit::Unknown;
        if self.failed <= REPORTED_MAX {
            note!("{}", one_line(&format!("{error:#}")));
        }
    }

    fn exit(&self) -> Exit {
        if self.has_unknown {
            Exit::Unknown
        } else if self.has_unavailable || !self.unserved_shards.is_empty() {
            Exit::Unavailable
        } else if self.failed > 0 {
            Exit::Failed
        } else {
            Exit::Done
        }
    }

    fn report(&self, context: &Context) -> Exit {
        if self.failed > REPORTED_MAX {
            note!("error: {} more failures", self.failed - REPORTED_MAX);
        }
        for shard in &self.unserved_shards {
            note!("no primary of shard {shard} responded; its conflicts remain open");
        }
        if self.skipped > 0 {
            note!(
                "{} conflicts were skipped after a failure in their shard; fix the cause, and run the command again",
                self.skipped
            );
        }
        let document = json!({
            "resolved": self.resolved,
            "failed": self.failed,
            "skipped": self.skipped,
            "unserved_shards": self.unserved_shards,
        });
        context.output.print_done(&document, || {
            let mut rows = Rows::new(["RESOLVED", "FAILED", "SKIPPED"]);
            rows.row([self.resolved, self.failed, self.skipped].map(|n| n.to_string()));
            rows
        });
        self.exit()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflict(version: u64, key: &'static str, key_count: u32) -> ConflictSummary {
        ConflictSummary {
            id: ConflictId {
                shard: 0,
                request_id: RequestId::from_idempotency_key(&version.to_be_bytes()),
                cut_off: LogPosition::new(1, version),
            },
            pair: LogPosition::new(2, 1),
            reason: String::new(),
            keys: vec![key.into()],
            key_count,
            primary_time_ms: 0,
        }
    }

    #[test]
    fn passes_select_matching_conflicts_in_log_order() {
        let listed = [
            conflict(5, "cart/a", 1),
            conflict(2, "stock", 1),
            conflict(4, "stock", 2),
            conflict(1, "cart/b", 1),
            conflict(3, "cart/a", 1),
        ];
        let select = |after| {
            let mut pass = Pass::default();
            for conflict in &listed {
                pass.offer(conflict, b"cart/", after, 2);
            }
            pass
        };
        let versions = |pass: &Pass| -> Vec<(u64, bool)> {
            let selected = pass.selected.iter();
            selected.map(|(key, it)| (key.1.version.0, *it)).collect()
        };
        let first = select(None);
        assert_eq!(versions(&first), [(1, true), (3, true)]);
        let second = select(first.selected.keys().next_back().copied());
        assert_eq!(versions(&second), [(4, false), (5, true)]);
        assert!(first.has_more && !second.has_more);
    }

    #[test]
    fn the_most_serious_failure_decides_the_exit_status() {
        let mut tally = Tally::default();
        assert_eq!(tally.exit(), Exit::Done);
        for (failure, expected) in [
            (Exit::Usage, Exit::Failed),
            (Exit::Unavailable, Exit::Unavailable),
            (Exit::Unknown, Exit::Unknown),
            (Exit::Failed, Exit::Unknown),
        ] {
            tally.record_failure(&CommandError::new(failure, "x", "", ""));
            assert_eq!(tally.exit(), expected);
        }
    }
}
