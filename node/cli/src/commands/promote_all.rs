//! `understudy cluster promote --all`: a forced promotion of every shard whose failover cannot finish by itself.
//!
//! The preview chooses the longest log of each shard, and combines the shards' state tokens into one. The confirming
//! command computes the preview again, and acts only if the token is the same. The managers check each shard's own token
//! once more, so no shard loses more than the preview showed.

use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Rows, note};
use super::show::{or_dash, position_json, yes_no};
use crate::half_applied;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use understudy_client::object::pair;
use understudy_client::{Class, Cluster, Error, v1};
use understudy_proto::LogPosition;
use understudy_proto::shell::quote;

/// The number of shards that are queried or promoted at a time. A promotion may wait for seconds for a lease.
const PARALLEL: usize = 64;

/// A shard that needs the operator.
struct Waiting {
    shard: v1::ShardInfo,
    /// The promotion, or the reason why none is possible.
    choice: Result<Choice, String>,
}

struct Choice {
    node: u64,
    last: LogPosition,
    preview: v1::ShowPromotionResponse,
}

/// `stopped` is the operator's declaration that unresponsive old primaries have stopped.
pub async fn run(flags: &ClientFlags, lose_from: Option<&str>, stopped: bool) -> CommandResult {
    let context = flags.connect().await?;
    let cluster = context.client.cluster();
    let waiting = find_waiting(&cluster, flags.namespace.as_deref(), stopped).await;
    let waiting =
        waiting.map_err(|error| CommandError::of("the preview of the promotions", &error))?;
    for it in &waiting {
        super::etcd::warn_of_repeated_revisions(&context.client, &it.shard.namespace).await;
    }
    let at_risk = choices(&waiting).filter(|(_, it)| it.preview.transactions);
    for namespace in BTreeSet::from_iter(at_risk.map(|(shard, _)| &shard.namespace)) {
        note!("{}", half_applied::warning(namespace));
    }
    let state = state_token(&waiting);
    let command = command_line(flags, stopped);
    match lose_from.filter(|_| !waiting.is_empty()) {
        None => show(&context, &waiting, state, &command),
        Some(given) if state.as_deref() == Some(given) => promote(&context, &waiting).await,
        Some(_) => Err(CommandError::new(
            Exit::Failed,
            "no shard was promoted",
            "the shards or their copies differ from the preview",
            format!("run `{command}` for a new preview"),
        )),
    }
}

async fn find_waiting(
    cluster: &Cluster,
    namespace: Option<&str>,
    stopped: bool,
) -> Result<Vec<Waiting>, Error> {
    let mut shards = cluster.shards(namespace).await?.shards;
    shards.retain(|shard| shard.without_primary && shard.primary != 0);
    let examined = stream::iter(shards).map(|shard| async move {
        let choice = match choose(cluster, &shard, stopped).await {
            Err(error) if error.class() == Class::Refused => Some(Err(error.to_string())),
            result => result?,
        };
        Ok::<_, Error>(choice.map(|choice| Waiting { shard, choice }))
    });
    let examined: Vec<_> = examined.buffered(PARALLEL).try_collect().await?;
    Ok(examined.into_iter().flatten().collect())
}

/// Returns `None` if the shard does not need the operator.
async fn choose(
    cluster: &Cluster,
    shard: &v1::ShardInfo,
    stopped: bool,
) -> Result<Option<Result<Choice, String>>, Error> {
    let show = |node| cluster.show_promotion(&shard.namespace, shard.index, node, None, 1);
    // Any preview lists all replicas. A node that also has a joining replica, on a new disk, may be refused as the target.
    let mut complete = std::iter::once(&shard.primary).chain(&shard.secondaries);
    let first = *complete
        .find(|node| !shard.joining.contains(node))
        .unwrap_or(&shard.primary);
    let mut preview = show(first).await?;
    if !preview.begun || preview.finishes_by_itself {
        return Ok(None);
    }
    let impossible = |why: &str| Ok(Some(Err(why.to_string())));
    let Some(best) = longest_log(&preview.copies) else {
        return impossible("no usable copy responds; start the shard's nodes");
    };
    let node = best.node;
    if node != first {
        preview = show(node).await?;
    }
    let chosen = preview
        .copies
        .iter()
        .find(|it| it.node == node && it.answered);
    let Some(chosen) = chosen.filter(|_| !preview.state.is_empty()) else {
        return impossible("its best copy has stopped responding");
    };
    if preview.needs_primary_stopped && !stopped {
        return impossible(
            "its old primary may still have a lease; if that process has certainly stopped, add --old-primaries-stopped",
        );
    }
    let last = pair(chosen.last);
    Ok(Some(Ok(Choice {
        node,
        last,
        preview,
    })))
}

/// The managers accept a joining replica only if it has records and no complete replica is up.
fn longest_log(replicas: &[v1::PromotionCopy]) -> Option<&v1::PromotionCopy> {
    let usable = replicas.iter().filter(|it| it.answered && it.complete);
    let usable = usable.filter(|it| it.role != "joining" || pair(it.last) > LogPosition::ZERO);
    usable.max_by_key(|it| (it.role != "joining", pair(it.last), it.role == "primary"))
}

fn choices(waiting: &[Waiting]) -> impl Iterator<Item = (&v1::ShardInfo, &Choice)> {
    (waiting.iter()).filter_map(|it| Some((&it.shard, it.choice.as_ref().ok()?)))
}

/// Returns `None` if no shard can be promoted. A shard's own token covers its id, its row and the chosen replica.
fn state_token(waiting: &[Waiting]) -> Option<String> {
    let states: Vec<&str> = choices(waiting).map(|(_, it)| &*it.preview.state).collect();
    let digest = xxhash_rust::xxh3::xxh3_64(states.join(" ").as_bytes());
    (!states.is_empty()).then(|| format!("{}-{digest:016x}", states.len()))
}

/// Returns the command of the preview, with the operator's flags.
fn command_line(flags: &ClientFlags, stopped: bool) -> String {
    let mut words = vec!["understudy cluster promote --all".to_string()];
    let values = flags.flag_values().into_iter().map(|it| (it.flag, it.text));
    let config = flags.config.iter();
    let config = config.map(|path| ("--config".to_string(), path.display().to_string()));
    words.extend(
        values
            .chain(config)
            .map(|(flag, text)| format!("{flag}={}", quote(&text))),
    );
    words.extend(stopped.then(|| "--old-primaries-stopped".to_string()));
    words.join(" ")
}

/// Returns the nodes whose stores may have writes that the preview could not compare.
fn unchecked_nodes(shard: &v1::ShardInfo, choice: &Choice) -> Vec<u64> {
    let replicas = &choice.preview.copies;
    let listed = (shard.open_cuts.iter()).flat_map(|cut| cut.nodes.iter().zip(&cut.store_ids));
    let stores = listed.chain(replicas.iter().map(|it| (&it.node, &it.store_id)));
    let unchecked = stores.filter(|(_, store)| {
        !replicas
            .iter()
            .any(|it| it.answered && it.store_id == **store)
    });
    let mut nodes: Vec<u64> = unchecked.map(|(node, _)| *node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

fn show(
    context: &Context,
    waiting: &[Waiting],
    state: Option<String>,
    command: &str,
) -> CommandResult {
    let command = (state.as_ref()).map(|state| format!("{command} --force --lose-from {state}"));
    let mut rows = Rows::new([
        "NAMESPACE",
        "SHARD",
        "TO NODE ID",
        "LOG ENDS AT",
        "RECORDS KNOWN TO BE MISSING",
        "NODE IDS NOT CHECKED",
    ]);
    let mut shards = Vec::new();
    for (shard, choice) in choices(waiting) {
        let unknown = unchecked_nodes(shard, choice);
        let nodes: Vec<String> = unknown.iter().map(u64::to_string).collect();
        rows.row([
            shard.namespace.clone(),
            shard.index.to_string(),
            choice.node.to_string(),
            choice.last.to_string(),
            choice.preview.records_beyond.to_string(),
            or_dash(nodes.join(",")),
        ]);
        shards.push(json!({
            "namespace": shard.namespace, "shard": shard.index, "to": choice.node, "last": position_json(choice.last),
            "records_beyond": choice.preview.records_beyond, "unknown": unknown, "transactions_at_risk": choice.preview.transactions,
        }));
    }
    let skipped = report_skipped(waiting);
    let document =
        json!({ "shards": shards, "skipped": skipped, "state": state, "command": command });
    if context.output.is_json() || command.is_some() {
        context.output.print(&document, || rows)?;
    }
    if !context.output.is_json() {
        context
            .output
            .line(&Value::Null, || explanation(waiting, command))?;
    }
    Ok(Exit::Done)
}

fn explanation(waiting: &[Waiting], command: Option<String>) -> String {
    let Some(command) = command else {
        return match waiting.is_empty() {
            true => "No shard waits for a forced promotion.".to_string(),
            false => "None of the waiting shards can be promoted now.".to_string(),
        };
    };
    let mut lines = Vec::new();
    let empty = choices(waiting)
        .filter(|(_, it)| it.last == LogPosition::ZERO)
        .count();
    if empty > 0 {
        lines.push(format!("Warning: {empty} of these shards would start EMPTY, because no copy with data responds."));
    }
    if choices(waiting).any(|(shard, choice)| !unchecked_nodes(shard, choice).is_empty()) {
        lines.push(
            "The nodes in the last column may have acknowledged writes that the chosen copies lack. If their disks return, these \
             writes are applied again, or become conflicts."
                .to_string(),
        );
    }
    let count = choices(waiting).count();
    lines.push(format!(
        "Nothing was changed. To promote {count} shards and accept any loss, run:"
    ));
    lines.push(command);
    lines.join("\n")
}

/// Names the shards that cannot be promoted on standard error, and returns them as JSON.
fn report_skipped(waiting: &[Waiting]) -> Vec<Value> {
    let skipped = waiting.iter().filter_map(|Waiting { shard, choice }| {
        let why = choice.as_ref().err()?;
        note!(
            "shard {} of {:?} cannot be promoted: {why}",
            shard.index,
            shard.namespace
        );
        Some(json!({ "namespace": shard.namespace, "shard": shard.index, "why": why }))
    });
    skipped.collect()
}

async fn force(
    cluster: &Cluster,
    shard: &v1::ShardInfo,
    choice: &Choice,
) -> Result<v1::ForcePromotionResponse, CommandError> {
    let Choice { node, preview, .. } = choice;
    let old_primary = (preview.primary, preview.primary_incarnation);
    let stopped = preview.needs_primary_stopped.then_some(old_primary);
    let result = cluster.force_promotion(
        &shard.namespace,
        shard.index,
        *node,
        &preview.state,
        stopped,
    );
    let result = result.await;
    let response = result.map_err(|error| CommandError::of("the promotion", &error))?;
    super::promote::warn_of_large_epoch(&shard.namespace, response.epoch);
    Ok(response)
}

/// Promotes all chosen replicas. A failure in one shard does not stop the others.
async fn promote(context: &Context, waiting: &[Waiting]) -> CommandResult {
    let cluster = context.client.cluster();
    let calls: Vec<_> = choices(waiting)
        .map(|(shard, it)| force(&cluster, shard, it))
        .collect();
    let results: Vec<_> = stream::iter(calls).buffered(PARALLEL).collect().await;
    let skipped = report_skipped(waiting);
    let (mut failed, mut pending) = (skipped.len(), 0);
    let mut rows = Rows::new(["NAMESPACE", "SHARD", "TO NODE ID", "PROMOTED", "WHY NOT"]);
    let mut shards = Vec::new();
    for ((shard, choice), result) in choices(waiting).zip(results) {
        let why = match result {
            Ok(response) if response.promoted => None,
            Ok(response) => {
                pending += 1;
                Some(format!("it waits until {}", response.waits_for.join("; ")))
            }
            Err(error) => {
                match error.exit {
                    Exit::Unknown => pending += 1,
                    _ => failed += 1,
                }
                Some(format!("{}: {}", error.what, error.why))
            }
        };
        shards.push(json!({
            "namespace": shard.namespace, "shard": shard.index, "to": choice.node, "promoted": why.is_none(), "why": why,
        }));
        rows.row([
            shard.namespace.clone(),
            shard.index.to_string(),
            choice.node.to_string(),
            yes_no(why.is_none()),
            or_dash(why.unwrap_or_default()),
        ]);
    }
    let document = json!({ "shards": shards, "skipped": skipped });
    context.output.print_done(&document, || rows);
    if failed + pending == 0 {
        return Ok(Exit::Done);
    }
    note!(
        "{failed} shards were not promoted, and {pending} promotions may still finish; repeat the preview to see which shards wait"
    );
    Ok(if failed > 0 {
        Exit::Failed
    } else {
        Exit::Unknown
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(node: u64, role: &str, epoch: u64, version: u64) -> v1::PromotionCopy {
        v1::PromotionCopy {
            node,
            role: role.to_string(),
            answered: true,
            complete: true,
            last: Some(v1::Pair { epoch, version }),
            ..v1::PromotionCopy::default()
        }
    }

    #[test]
    fn the_longest_complete_log_wins_and_an_empty_joining_replica_never_does() {
        let mut replicas = [
            copy(1, "primary", 1, 90),
            copy(2, "secondary", 2, 5),
            copy(3, "joining", 2, 7),
            copy(4, "joining", 0, 0),
        ];
        for node in [2, 1, 3] {
            assert_eq!(longest_log(&replicas).unwrap().node, node);
            replicas[node as usize - 1].answered = false;
        }
        assert_eq!(longest_log(&replicas), None);
    }

    #[test]
    fn the_printed_command_repeats_and_quotes_the_flags() {
        let flags = ClientFlags {
            namespace: Some("-my $shop".to_string()),
            config: Some("c.toml".into()),
            ..ClientFlags::default()
        };
        assert_eq!(
            command_line(&flags, true),
            "understudy cluster promote --all --namespace='-my $shop' --config=c.toml --old-primaries-stopped"
        );
    }
}
