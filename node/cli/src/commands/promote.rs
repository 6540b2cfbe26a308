//! `understudy cluster promote --force`: makes a replica primary although that can lose data. The command
//! first shows what would be lost, and acts only when it is run again with the flag that it printed.

use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::member_arg::MemberArg;
use super::output::{Rows, note};
use super::show::{or_dash, position_from_json, position_json, request_id, request_id_json};
use crate::half_applied;
use serde_json::{Value, json};
use understudy_client::object::pair;
use understudy_client::proto::StoreId;
use understudy_client::v1;

#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// The shard's index inside the namespace
    #[arg(required_unless_present = "all")]
    shard: Option<u32>,
    /// The name or id of the node whose replica becomes primary
    #[arg(long, value_name = "NODE", required_unless_present = "all")]
    to: Option<MemberArg>,
    /// Promote the replica with the longest log in every shard whose failover cannot finish, in all namespaces unless -n is given
    #[arg(long, conflicts_with_all = ["shard", "to", "old_primary_stopped", "first", "after"])]
    all: bool,
    /// With --all: you declare that the old primaries which do not respond have stopped
    #[arg(long, conflicts_with_all = ["shard", "to"])]
    old_primaries_stopped: bool,
    /// Accept that data may be lost. `cluster transfer` moves a primary without loss
    #[arg(long, required_unless_present = "all")]
    force: bool,
    /// Promote, if the shard is still in the state that the preview printed
    #[arg(long, value_name = "STATE", requires = "force")]
    lose_from: Option<String>,
    /// Do not wait for the lease of this process of the old primary. You declare that it has stopped
    #[arg(long, value_name = "NODE@INCARNATION", requires = "lose_from", value_parser = process)]
    old_primary_stopped: Option<(MemberArg, u64)>,
    /// How many lost requests to list
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    first: u32,
    /// List the requests after this log position
    #[arg(long, value_name = "EPOCH.VERSION", value_parser = parse_position)]
    after: Option<v1::Pair>,
    #[command(flatten)]
    client: ClientFlags,
}

fn process(text: &str) -> Result<(MemberArg, u64), String> {
    let parsed = text
        .rsplit_once('@')
        .and_then(|(node, incarnation)| Some((node.parse().ok()?, incarnation.parse().ok()?)));
    parsed.ok_or_else(|| "a process is written NODE@INCARNATION, as 3@2".to_string())
}

fn parse_position(text: &str) -> Result<v1::Pair, String> {
    position_from_json(&json!(text))
}

pub async fn promote(args: &PromoteArgs) -> CommandResult {
    let lose_from = args.lose_from.as_deref();
    let (false, Some(shard), Some(to)) = (args.all, args.shard, &args.to) else {
        return super::promote_all::run(&args.client, lose_from, args.old_primaries_stopped).await;
    };
    let context = args.client.connect().await?;
    let to = to.node_id(&context).await?;
    super::etcd::warn_of_repeated_revisions(&context.client, context.namespace_name()).await;
    match lose_from {
        None => show(&context, args, shard, to).await,
        Some(state) => force(&context, args, shard, to, state).await,
    }
}

async fn show(context: &Context, args: &PromoteArgs, shard: u32, to: u64) -> CommandResult {
    let namespace = context.namespace_name();
    let cluster = context.client.cluster();
    let preview = cluster.show_promotion(namespace, shard, to, args.after, args.first);
    let preview = preview.await;
    let what = || format!("looking at shard {shard} of '{namespace}'");
    let preview = preview.map_err(|error| CommandError::of(what(), &error))?;
    if preview.transactions {
        note!("{}", half_applied::warning(namespace));
    }
    let unknown: Vec<&v1::PromotionCopy> = preview.copies.iter().filter(|c| !c.answered).collect();
    let document = json!({
        "namespace": namespace,
        "shard": shard,
        "to": to,
        "state": preview.state,
        "epoch": preview.epoch,
        "revision": preview.revision,
        "primary": (preview.primary != 0)
            .then(|| json!({ "node": preview.primary, "incarnation": preview.primary_incarnation })),
        "failover_begun": preview.begun,
        "forced_to": (preview.forced_node != 0).then_some(preview.forced_node),
        "waits_for": preview.waits_for,
        "copies": preview.copies.iter().map(replica_json).collect::<Vec<_>>(),
        "unknown": unknown.iter().map(|replica| replica.node).collect::<Vec<_>>(),
        "records_beyond": preview.records_beyond,
        "lacking": preview.lacking.iter().map(lacking_json).collect::<Vec<_>>(),
        "more": preview.more,
        "transactions_at_risk": preview.transactions,
    });
    if context.output.is_json() {
        context.output.print(&document, || Rows::new([]))?;
        return Ok(Exit::Done);
    }
    context
        .output
        .print(&document, || replicas_table(&preview))?;
    context
        .output
        .line(&Value::Null, || explanation(to, &preview))?;
    Ok(Exit::Done)
}

fn replicas_table(preview: &v1::ShowPromotionResponse) -> Rows {
    let mut rows = Rows::new([
        "NODE",
        "ROLE",
        "CANDIDATE",
        "ENDS AT",
        "SHARES UP TO",
        "BEYOND",
        "ORPHANS",
    ]);
    for replica in &preview.copies {
        let text =
            |p: Option<v1::Pair>| or_dash(p.map(|p| pair(Some(p)).to_string()).unwrap_or_default());
        let (ends, beyond, orphans) = match replica.answered {
            true => (
                text(replica.last),
                replica.records_beyond.to_string(),
                replica.orphans.to_string(),
            ),
            false => (
                format!("unknown: {}", replica.why),
                "?".to_string(),
                "?".to_string(),
            ),
        };
        rows.row([
            replica.node.to_string(),
            replica.role.clone(),
            super::show::yes_no(replica.candidate),
            ends,
            text(replica.cut),
            beyond,
            orphans,
        ]);
    }
    rows
}

fn explanation(to: u64, preview: &v1::ShowPromotionResponse) -> String {
    let mut lines = Vec::new();
    for lacking in &preview.lacking {
        let id = lacking.request_id.as_ref().and_then(request_id);
        let id = id.map(|id| id.to_string()).unwrap_or_default();
        let at = pair(lacking.pair);
        let nodes: Vec<String> = lacking.nodes.iter().map(u64::to_string).collect();
        lines.push(format!("lacks {id} at {at} (has it: {})", nodes.join(", ")));
    }
    if preview.more
        && let Some(last) = preview.lacking.last()
    {
        lines.push(format!(
            "and more: look again with --after {}",
            pair(last.pair)
        ));
    }
    lines.push(format!(
        "node {} lacks {} records of copies that answered.",
        to, preview.records_beyond
    ));
    if preview.copies.iter().any(|replica| replica.trimmed) {
        lines.push(
            "Not all of them are listed, because the other logs no longer go back so far."
                .to_string(),
        );
    }
    let unknown: Vec<String> = preview
        .copies
        .iter()
        .filter(|replica| !replica.answered)
        .map(|replica| replica.node.to_string())
        .collect();
    if !unknown.is_empty() {
        lines.push(format!(
            "The stores of nodes {} may have more writes, which cannot be checked now. When these stores come back, their writes are \
             applied again, or become conflicts.",
            unknown.join(", ")
        ));
    }
    let is_rival =
        |replica: &&v1::PromotionCopy| replica.candidate && replica.answered && replica.node != to;
    if let Some(replica) = preview.copies.iter().find(is_rival)
        && preview.finishes_by_itself
    {
        lines.push(format!(
            "Node {} answers and may be promoted without being forced: perhaps only a lease is waited for.",
            replica.node
        ));
    }
    for awaited in &preview.waits_for {
        lines.push(format!("The failover waits until {awaited}."));
    }
    if preview.state.is_empty() {
        let broken = |replica: &v1::PromotionCopy| replica.node == to && replica.answered;
        let why = match preview.copies.iter().any(broken) {
            true => "has a copy that is broken, or rebuilt at the moment",
            false => "does not answer",
        };
        lines.push(format!("Node {to} {why}: it cannot be promoted."));
    } else {
        lines.push(format!("To do it, add: --lose-from {}", preview.state));
        // Incarnation zero is the placeholder of a recovery or a restore, and has no lease.
        let is_silent =
            |replica: &v1::PromotionCopy| replica.role == "primary" && !replica.answered;
        if preview.primary_incarnation > 0 && preview.copies.iter().any(is_silent) {
            lines.push(format!(
                "The old primary on node {0} does not respond. If its process has certainly stopped, also add: --old-primary-stopped {0}@{1}",
                preview.primary, preview.primary_incarnation
            ));
        }
    }
    lines.join("\n")
}

fn replica_json(replica: &v1::PromotionCopy) -> Value {
    let if_answered = |value: Value| if replica.answered { value } else { Value::Null };
    let at = |p: Option<v1::Pair>| p.map_or(Value::Null, |p| position_json(pair(Some(p))));
    json!({
        "node": replica.node,
        "store_id": StoreId::from_slice(&replica.store_id).map(|id| id.to_string()),
        "role": replica.role,
        "candidate": replica.candidate,
        "answered": replica.answered,
        "why": (!replica.answered).then_some(&replica.why),
        "last": at(replica.last),
        "cut": at(replica.cut),
        "records_beyond": if_answered(json!(replica.records_beyond)),
        "trimmed": if_answered(json!(replica.trimmed)),
        "orphans": if_answered(json!(replica.orphans)),
        "complete": if_answered(json!(replica.complete)),
    })
}

fn lacking_json(lacking: &v1::LackingRequest) -> Value {
    json!({
        "request_id": request_id_json(lacking.request_id.as_ref()),
        "pair": position_json(pair(lacking.pair)),
        "nodes": lacking.nodes,
    })
}

async fn force(
    context: &Context,
    args: &PromoteArgs,
    shard: u32,
    to: u64,
    state: &str,
) -> CommandResult {
    let namespace = context.namespace_name();
    let stopped = match &args.old_primary_stopped {
        Some((node, incarnation)) => Some((node.node_id(context).await?, *incarnation)),
        None => None,
    };
    let cluster = context.client.cluster();
    let response = cluster
        .force_promotion(namespace, shard, to, state, stopped)
        .await;
    let what = || format!("the forced promotion of shard {shard} of '{namespace}'");
    let response = response.map_err(|error| CommandError::of(what(), &error))?;
    let document = json!({
        "namespace": namespace,
        "shard": shard,
        "promoted": response.promoted,
        "epoch": response.epoch,
        "primary": response.primary,
        "waits_for": response.waits_for,
    });
    context.output.print_done(&document, || {
        let mut rows = Rows::new(["NAMESPACE", "SHARD", "PROMOTED", "EPOCH", "PRIMARY"]);
        rows.row([
            namespace.to_string(),
            shard.to_string(),
            super::show::yes_no(response.promoted),
            response.epoch.to_string(),
            response.primary.to_string(),
        ]);
        for awaited in &response.waits_for {
            rows.row([format!("it waits until {awaited}")]);
        }
        rows
    });
    warn_of_large_epoch(namespace, response.epoch);
    // The promotion has begun, so a failure of this lookup must not change the exit status.
    let route = context.namespace().route().await;
    if route.is_ok_and(|route| half_applied::is_possible(&route)) {
        note!("{}", half_applied::warning(namespace));
    }
    if response.promoted {
        return Ok(Exit::Done);
    }
    note!(
        "the promotion has started and continues by itself; `understudy cluster shards --all` shows when it is done"
    );
    Ok(Exit::Unknown)
}

/// Each forced promotion in the etcd namespace adds 2^50 to the epoch, and JSON output has epochs as numbers.
pub fn warn_of_large_epoch(namespace: &str, epoch: u64) {
    if epoch >> f64::MANTISSA_DIGITS != 0 {
        note!(
            "warning: the epochs of '{namespace}' now exceed 2^53, so floating-point numbers round them. \
             Parse the positions in its JSON output as 64-bit integers. etcd's clients are not affected"
        );
    }
}
