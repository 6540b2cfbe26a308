//! `understudy cluster declare-lost`: gives up a store and the writes that only it has. Without `--yes` the command only
//! shows the affected shards.

use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::member_arg::MemberArg;
use super::output::{Rows, note, report};
use super::show::position_json;
use serde_json::{Value, json};
use understudy_client::object::pair;
use understudy_client::proto::StoreId;
use understudy_client::{Cluster, Error, LogPosition, v1};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node's name or id
    node: MemberArg,
    /// The store's id, as `cluster status` shows it
    store: StoreId,
    /// Declare the store lost. Without this flag the command only shows what would be lost
    #[arg(long)]
    yes: bool,
    /// Withdraw the declaration, because the data directory was found again
    #[arg(long, conflicts_with = "yes")]
    undo: bool,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let context = args.client.connect().await?;
    let node = args.node.node_id(&context).await?;
    match args.undo {
        true => undo(&context, node, args.store).await,
        false => declare(&context, node, args.store, args.yes).await,
    }
}

pub(super) async fn declare(
    context: &Context,
    node: u64,
    store: StoreId,
    confirmed: bool,
) -> CommandResult {
    let cluster = context.client.cluster();
    let failed = |error| {
        CommandError::of(
            format!("declaring store {store} of node {node} lost"),
            &error,
        )
    };
    let loss = Loss::fetch(&cluster, node, store).await.map_err(failed)?;
    let mut revision = None;
    if confirmed {
        let declared = cluster.declare_store_lost(node, store).await;
        revision = Some(declared.map_err(failed)?.revision);
    }
    let document = json!({
        "node": node,
        "store_id": store.to_string(),
        "declared": confirmed,
        "revision": revision,
        "open_cuts": loss.cuts.iter().map(cut_json).collect::<Vec<_>>(),
        "primary_of": loss.primary_of.iter().map(primary_json).collect::<Vec<_>>(),
    });
    context
        .output
        .print_after(confirmed, &document, || loss.rows())?;
    if context.output.is_json() {
        return Ok(Exit::Done);
    }
    for shard in &loss.primary_of {
        let (namespace, index) = (&shard.namespace, shard.index);
        note!(
            "it is the primary of shard {index} of '{namespace}': what it did not replicate is nowhere else"
        );
    }
    let text = match revision {
        Some(revision) => format!("declared lost {store}, revision {revision}"),
        None if loss.is_in_use => format!("Node {node} is running with this store, so it cannot be declared lost."),
        None => "Writes that only this store has will be lost. Writes that reached another copy are safe.\nTo do it, add: --yes".to_string(),
    };
    match (report!("{text}"), confirmed) {
        // After a change, a failure to write the output was already reported with the table.
        (_, true) | (Ok(()), false) => Ok(Exit::Done),
        (Err(error), false) => Err(error.into()),
    }
}

async fn undo(context: &Context, node: u64, store: StoreId) -> CommandResult {
    let taken = context.client.cluster().take_store_back(node, store).await;
    let what = || format!("taking store {store} of node {node} back");
    let taken = taken.map_err(|error| CommandError::of(what(), &error))?;
    let document = json!({
        "node": node,
        "store_id": store.to_string(),
        "declared": false,
        "revision": taken.revision,
    });
    context.output.print_after(true, &document, || {
        let mut rows = Rows::new([]);
        rows.row([format!("taken back {store}, revision {}", taken.revision)]);
        rows
    })?;
    Ok(Exit::Done)
}

/// The shards of all namespaces for which a store may hold orphans.
#[derive(Default)]
struct Loss {
    /// The open cuts that list the store.
    cuts: Vec<(v1::ShardInfo, v1::OpenCut)>,
    /// The shards of which the store is the primary. They get their cuts at the next failover.
    primary_of: Vec<v1::ShardInfo>,
    /// Whether the node is running with the store.
    is_in_use: bool,
}

impl Loss {
    async fn fetch(cluster: &Cluster, node: u64, store: StoreId) -> Result<Loss, Error> {
        let shards = cluster.shards(None).await?.shards;
        let nodes = cluster.nodes().await?.nodes;
        let has_store = |it: &&v1::NodeInfo| {
            it.node == node && StoreId::from_slice(&it.store_id) == Some(store)
        };
        let owner = nodes.iter().find(has_store);
        let mut loss = Loss {
            is_in_use: owner.is_some_and(|it| !matches!(it.state.as_str(), "down" | "removed")),
            ..Loss::default()
        };
        for mut shard in shards {
            for cut in std::mem::take(&mut shard.open_cuts) {
                if awaited_stores(&cut, node).any(|awaited| awaited == store) {
                    loss.cuts.push((shard.clone(), cut));
                }
            }
            if owner.is_some() && shard.primary == node {
                loss.primary_of.push(shard);
            }
        }
        Ok(loss)
    }

    fn rows(&self) -> Rows {
        let mut rows = Rows::new([
            "NAMESPACE",
            "SHARD",
            "OPEN CUT OF EPOCH",
            "MAY HOLD UNREPLICATED WRITES",
        ]);
        for (shard, cut) in &self.cuts {
            let since = match pair(cut.cut) {
                position if position == LogPosition::ZERO => "anywhere in its log".to_string(),
                position => format!("after log position {position}"),
            };
            rows.row([
                shard.namespace.clone(),
                shard.index.to_string(),
                cut.old_epoch.to_string(),
                since,
            ]);
        }
        rows
    }
}

/// Returns the stores of `node` that the open cut waits for.
pub(super) fn awaited_stores(cut: &v1::OpenCut, node: u64) -> impl Iterator<Item = StoreId> {
    let stores = cut.nodes.iter().zip(&cut.store_ids);
    let stores = stores.filter(move |(owner, _)| **owner == node);
    stores.filter_map(|(_, store)| StoreId::from_slice(store))
}

fn cut_json((shard, cut): &(v1::ShardInfo, v1::OpenCut)) -> Value {
    json!({
        "namespace": shard.namespace,
        "shard": shard.index,
        "old_epoch": cut.old_epoch,
        "cut": position_json(pair(cut.cut)),
    })
}

fn primary_json(shard: &v1::ShardInfo) -> Value {
    json!({ "namespace": shard.namespace, "shard": shard.index, "epoch": shard.epoch })
}
