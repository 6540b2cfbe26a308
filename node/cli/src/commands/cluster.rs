//! `understudy cluster`: lists the nodes, shards and managers, changes the members, and transfers a primary.

use super::client::{ClientFlags, Context};
use super::cluster_compact;
use super::cluster_drain;
use super::cluster_failovers;
use super::cluster_replace;
use super::cluster_settings;
use super::cluster_status;
use super::cluster_verify;
use super::cluster_wait;
use super::declare_lost;
use super::exit::{CommandError, CommandResult, Exit};
use super::listing::Listing;
use super::managers_recover;
use super::member_arg::MemberArg;
use super::output::Rows;
use super::promote;
use super::show::{or_dash, position_json, yes_no};
use crate::shard_trouble::Trouble;
use bytes::Bytes;
use clap::Subcommand;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use understudy_client::object::pair;
use understudy_client::proto::StoreId;
use understudy_client::{Cluster, Error, v1};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the state of the cluster on one page
    #[command(after_long_help = include_str!("help/cluster-status.txt"))]
    Status(StatusFlags),
    /// List the nodes
    Nodes(StatusFlags),
    /// List the shards with their primaries, replicas and most severe problems
    Shards {
        /// List the shards of all namespaces, not only of --namespace
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        look: StatusFlags,
    },
    /// List the latest changes of primaries, with their time, nodes, reason and duration
    #[command(after_long_help = include_str!("help/cluster-failovers.txt"))]
    Failovers(cluster_failovers::Args),
    /// Wait until all servers are up and all replicas are current, so that the next server may stop
    #[command(after_long_help = include_str!("help/cluster-wait.txt"))]
    Wait(cluster_wait::Args),
    /// List, add and remove managers
    Managers {
        #[command(subcommand)]
        verb: Managers,
    },
    /// Show or change the settings that all members of the cluster share
    #[command(after_long_help = include_str!("help/cluster-settings.txt"))]
    Settings(cluster_settings::Args),
    /// Move the primary of a shard to another node
    Transfer {
        /// The shard's index inside the namespace
        shard: u32,
        /// The node's name or id. By default the managers choose a node
        #[arg(long, value_name = "NODE")]
        to: Option<MemberArg>,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Move all primaries off a node, and also its other replicas if other nodes can take them
    #[command(after_long_help = include_str!("help/cluster-drain.txt"))]
    Drain(cluster_drain::Args),
    /// Replace a running or failed machine
    #[command(after_long_help = include_str!("help/cluster-replace.txt"))]
    Replace(cluster_replace::Args),
    /// Remove an empty node permanently
    #[command(after_long_help = include_str!("help/cluster-remove.txt"))]
    Remove {
        /// The node's name or id
        node: MemberArg,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Declare a node's store permanently lost, with the data that only it had
    #[command(after_long_help = include_str!("help/cluster-declare-lost.txt"))]
    DeclareLost(declare_lost::Args),
    /// Compare all replicas, and rebuild those that are outvoted
    #[command(after_long_help = include_str!("help/cluster-verify.txt"))]
    Verify(cluster_verify::Args),
    /// Free the disk space of deleted objects and trimmed logs, on one node at a time
    #[command(after_long_help = include_str!("help/cluster-compact.txt"))]
    Compact(cluster_compact::Args),
    /// Force a replica to become primary, after a preview of the writes that it lacks
    #[command(after_long_help = include_str!("help/cluster-promote.txt"))]
    Promote(promote::PromoteArgs),
}

#[derive(Debug, clap::Args)]
struct StatusFlags {
    /// Query any manager, even without a leader. Its response may be out of date
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Debug, Subcommand)]
enum Managers {
    /// List the managers
    List(ClientFlags),
    /// Add a manager that was started with an empty directory and without initial_managers
    Add {
        /// The manager's id, which was never used before
        id: u64,
        /// host:port of its internal port
        #[arg(long, value_name = "ADDRESS")]
        internal: String,
        /// host:port of its public port. By default the one that the manager announces
        #[arg(long, value_name = "ADDRESS")]
        public: Option<String>,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Remove a manager permanently, which ends its process
    Remove {
        /// The manager's name or id
        id: MemberArg,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Recover the managers after a majority of them is permanently lost
    #[command(after_long_help = include_str!("help/cluster-managers-recover.txt"))]
    Recover(managers_recover::Args),
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::Status(flags) => {
            let (context, cluster) = flags.open().await?;
            cluster_status::run(&context, &cluster, flags.stale).await
        }
        Verb::Nodes(flags) => nodes(&flags).await,
        Verb::Shards { all, look: flags } => shards(&flags, all).await,
        Verb::Failovers(args) => cluster_failovers::run(args).await,
        Verb::Wait(args) => cluster_wait::run(args).await,
        Verb::Managers { verb } => managers(verb).await,
        Verb::Settings(args) => cluster_settings::run(args).await,
        Verb::Transfer { shard, to, client } => transfer(&client.connect().await?, shard, to).await,
        Verb::Drain(args) => cluster_drain::run(args).await,
        Verb::Replace(args) => cluster_replace::run(args).await,
        Verb::Remove { node, client } => remove(&client.connect().await?, node).await,
        Verb::DeclareLost(args) => declare_lost::run(args).await,
        Verb::Compact(args) => cluster_compact::run(args).await,
        Verb::Verify(args) => cluster_verify::run(args).await,
        Verb::Promote(args) => promote::promote(&args).await,
    }
}

impl StatusFlags {
    async fn open(&self) -> Result<(Context, Cluster), CommandError> {
        let context = self.client.connect().await?;
        let cluster = context.cluster(self.stale);
        Ok((context, cluster))
    }
}

async fn nodes(flags: &StatusFlags) -> CommandResult {
    let (context, cluster) = flags.open().await?;
    let listed = cluster
        .nodes()
        .await
        .map_err(|error| CommandError::of("listing the nodes", &error))?;
    let list: Vec<Value> = listed.nodes.iter().map(node_json).collect();
    let document = json!({ "nodes": list, "revision": listed.revision });
    context.output.print(&document, || {
        let mut rows = Rows::new([
            "ID",
            "NAME",
            "STATE",
            "SITE",
            "ADDRESS",
            "PRIMARIES",
            "SECONDARIES",
            "JOINING",
            "ORPHANS",
        ]);
        for node in &listed.nodes {
            let counts = [
                node.primaries.to_string(),
                node.secondaries.to_string(),
                node.joining.to_string(),
                count_or_dash(node.orphans),
            ];
            let facts = [
                node.node.to_string(),
                node.name.clone(),
                match node.store_lost {
                    true => format!("{}, declared lost", node.state),
                    false => node.state.clone(),
                },
                or_dash(node.site.clone()),
                node.inside_address.clone(),
            ];
            rows.row(facts.into_iter().chain(counts));
        }
        rows
    })?;
    Ok(Exit::Done)
}

/// Formats a count that only the leader knows, or a dash.
pub(super) fn count_or_dash(count: Option<u64>) -> String {
    or_dash(count.map(|count| count.to_string()).unwrap_or_default())
}

fn node_json(node: &v1::NodeInfo) -> Value {
    json!({
        "id": node.node,
        "name": node.name,
        "state": node.state,
        "site": node.site,
        "store_id": StoreId::from_slice(&node.store_id).map(|id| id.to_string()),
        "incarnation": node.incarnation,
        "inside_address": node.inside_address,
        "outside_address": node.outside_address,
        "internal_address": node.internal_address,
        "primaries": node.primaries,
        "secondaries": node.secondaries,
        "joining": node.joining,
        "orphans": node.orphans,
        "store_declared_lost": node.store_lost,
        "labels": node.labels.iter().collect::<BTreeMap<_, _>>(),
    })
}

async fn shards(flags: &StatusFlags, all: bool) -> CommandResult {
    let (context, cluster) = flags.open().await?;
    let namespace = (!all).then(|| context.namespace_name());
    let listed = cluster.shards(namespace).await;
    let listed = listed.map_err(|error| CommandError::of("listing the shards", &error))?;
    let heading = [
        "NAMESPACE",
        "SHARD",
        "ID",
        "EPOCH",
        "PRIMARY",
        "SECONDARIES",
        "JOINING",
        "OPEN CUTS",
        "WRITERS",
        "STATE",
    ];
    let mut listing = Listing::new(context.output, "shards", &heading);
    for shard in &listed.shards {
        let row = || {
            let primary = if shard.primary == 0 {
                String::new()
            } else {
                shard.primary.to_string()
            };
            [
                shard.namespace.clone(),
                shard.index.to_string(),
                shard.shard.to_string(),
                shard.epoch.to_string(),
                or_dash(primary),
                or_dash(list_text(&shard.secondaries)),
                or_dash(list_text(&shard.joining)),
                shard.open_cuts.len().to_string(),
                or_dash(writers_text(&shard.writers)),
                Trouble::of(shard).map_or("ok", Trouble::text).to_string(),
            ]
        };
        listing.push(|| shard_json(shard), row)?;
    }
    listing.finish(&json!({ "revision": listed.revision }))?;
    Ok(Exit::Done)
}

/// Formats the sites' shares of the updates in percent, largest first.
fn writers_text(writers: &[v1::WriterSite]) -> String {
    let mut writers: Vec<&v1::WriterSite> = writers.iter().collect();
    writers.sort_by_key(|site| std::cmp::Reverse(site.permille));
    let text = |site: &&v1::WriterSite| format!("{} {}%", site.site, site.permille / 10);
    writers.iter().map(text).collect::<Vec<_>>().join(", ")
}

fn list_text(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

fn shard_json(shard: &v1::ShardInfo) -> Value {
    let cuts = shard.open_cuts.iter().map(|open| {
        let store = |id: &Bytes| StoreId::from_slice(id).map(|id| id.to_string());
        let stores: Vec<_> = open.store_ids.iter().map(store).collect();
        json!({
            "old_epoch": open.old_epoch, "cut": position_json(pair(open.cut)), "nodes": open.nodes, "store_ids": stores,
        })
    });
    json!({
        "namespace": shard.namespace,
        "shard": shard.index,
        "shard_id": shard.shard,
        "revision": shard.revision,
        "epoch": shard.epoch,
        "primary": (shard.primary != 0).then_some(shard.primary),
        "secondaries": shard.secondaries,
        "joining": shard.joining,
        "open_cuts": cuts.collect::<Vec<_>>(),
        "without_primary": shard.without_primary,
        "short_of_copies": shard.short_of_copies,
        "below_min_in_sync": shard.below_min_in_sync,
        "degraded": shard.degraded,
        "behind": shard.behind.iter().map(|(node, lag)| (node.to_string(), *lag)).collect::<BTreeMap<_, _>>(),
        "writers": shard.writers.iter().map(|writer| (writer.site.clone(), json!(writer.permille))).collect::<serde_json::Map<_, _>>(),
    })
}

async fn managers(verb: Managers) -> CommandResult {
    match verb {
        Managers::List(client) => {
            let context = client.connect().await?;
            let managers = context.client.cluster().managers().await;
            print_managers(&context, "listing the managers", false, managers)
        }
        Managers::Add {
            id,
            internal,
            public,
            client,
        } => {
            let given = public.iter().map(|public| ("--public", public));
            for (flag, address) in [("--internal", &internal)].into_iter().chain(given) {
                let checked = understudy_runtime::config::check_remote_address(address);
                checked.map_err(|why| {
                    CommandError::usage(format!("{flag}: {why}"), "nothing was changed")
                })?;
            }
            let context = client.connect().await?;
            let managers = context
                .client
                .cluster()
                .add_manager(id, &internal, &public.unwrap_or_default())
                .await;
            print_managers(&context, &format!("adding manager {id}"), true, managers)
        }
        Managers::Remove { id, client } => {
            let context = client.connect().await?;
            let id = id.manager_id(&context).await?;
            let managers = context.client.cluster().remove_manager(id).await;
            print_managers(&context, &format!("removing manager {id}"), true, managers)
        }
        Managers::Recover(args) => managers_recover::run(args).await,
    }
}

fn print_managers(
    context: &Context,
    what: &str,
    changed: bool,
    response: Result<v1::ManagersResponse, Error>,
) -> CommandResult {
    let managers = response
        .map_err(|error| CommandError::of(what, &error))?
        .managers;
    let list: Vec<Value> = managers.iter().map(manager_json).collect();
    let document = json!({ "managers": list });
    context.output.print_after(changed, &document, || {
        let mut rows = Rows::new([
            "ID",
            "NAME",
            "PUBLIC",
            "INTERNAL",
            "VOTER",
            "LEADER",
            "MATCHED",
            "ROUND TRIP",
        ]);
        for manager in &managers {
            rows.row([
                manager.id.to_string(),
                or_dash(manager.name.clone()),
                or_dash(manager.public_address.clone()),
                manager.internal_address.clone(),
                yes_no(manager.voter),
                yes_no(manager.leader),
                manager
                    .matched_index
                    .map_or("-".to_string(), |index| index.to_string()),
                or_dash(round_trip_text(manager)),
            ]);
        }
        rows
    })?;
    Ok(Exit::Done)
}

fn round_trip_text(manager: &v1::ManagerInfo) -> String {
    let time = manager.round_trip_us.map(|us| us as f64 / 1_000.0);
    let time = time.map(|ms| format!("{ms:.1} ms")).unwrap_or_default();
    match manager.round_trip_advice.as_str() {
        _ if manager.responds == Some(false) => "no answer".to_string(),
        "" => time,
        advice => format!("{time}: {advice}"),
    }
}

pub(super) fn manager_json(manager: &v1::ManagerInfo) -> Value {
    json!({
        "id": manager.id,
        "name": manager.name,
        "public_address": manager.public_address,
        "internal_address": manager.internal_address,
        "voter": manager.voter,
        "leader": manager.leader,
        "responds": manager.responds,
        "matched_index": manager.matched_index,
        "round_trip_ms": manager.round_trip_us.map(|us| us as f64 / 1_000.0),
        "round_trip_advice": manager.round_trip_advice,
    })
}

async fn transfer(context: &Context, shard: u32, to: Option<MemberArg>) -> CommandResult {
    let to = match to {
        Some(node) => Some(node.node_id(context).await?),
        None => None,
    };
    let namespace = context.namespace_name();
    let moved = context
        .client
        .cluster()
        .transfer(namespace, shard, to)
        .await;
    let what = || format!("the transfer of shard {shard} of '{namespace}'");
    let moved = moved.map_err(|error| CommandError::of(what(), &error))?;
    let document = json!({
        "namespace": namespace, "shard": shard, "epoch": moved.epoch, "primary": moved.primary,
    });
    context.output.print_done(&document, || {
        let mut rows = Rows::new(["NAMESPACE", "SHARD", "EPOCH", "PRIMARY"]);
        rows.row([
            namespace.to_string(),
            shard.to_string(),
            moved.epoch.to_string(),
            moved.primary.to_string(),
        ]);
        rows
    });
    Ok(Exit::Done)
}

async fn remove(context: &Context, node: MemberArg) -> CommandResult {
    let node = node.node_id(context).await?;
    let removed = context.client.cluster().remove_node(node).await;
    let removed =
        removed.map_err(|error| CommandError::of(format!("removing node {node}"), &error))?;
    let document = json!({ "node": node });
    context.print_change(document, "removed", node, removed.revision)
}
