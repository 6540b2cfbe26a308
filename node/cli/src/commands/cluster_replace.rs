//! `understudy cluster replace`: replaces a machine that is being retired or is lost.
//!
//! Every step is idempotent, so the operator can run the command again after an interruption or a lost response.

use super::client::{ClientFlags, Context};
use super::cluster_drain::fetch_node;
use super::declare_lost::{awaited_stores, declare};
use super::exit::{CommandError, CommandResult, Exit};
use super::member_arg::MemberArg;
use super::output::{Rows, note};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::proto::StoreId;
use understudy_client::proto::member_name;
use understudy_client::v1::NodeInfo;
use understudy_client::{Class, Error};
use understudy_runtime::config::InitialManager;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name or id of the node to replace. Omit it to replace only a manager
    #[arg(required_unless_present = "manager")]
    node: Option<MemberArg>,
    /// Name or id of the manager to replace
    #[arg(long, value_name = "ID", requires = "by")]
    manager: Option<MemberArg>,
    /// The new manager, which has to run already: `id@host:port` of its internal port
    #[arg(long, value_name = "MANAGER", requires = "manager", value_parser = new_manager)]
    by: Option<(u64, InitialManager)>,
    /// If the node is down: discard the data that only its disk has. Without this flag the command only shows that data
    #[arg(long)]
    yes: bool,
    /// How long each step may take
    #[arg(long, value_name = "SECONDS", default_value_t = 3_600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    wait: u64,
    #[command(flatten)]
    client: ClientFlags,
}

fn new_manager(text: &str) -> Result<(u64, InitialManager), String> {
    let (id, address) = text
        .split_once('@')
        .ok_or("write id@host:port, as 4@10.0.0.4:7421")?;
    let id = id.parse().map_err(|_| format!("'{id}' is not an id"))?;
    Ok((id, InitialManager::parse(address)?))
}

pub async fn run(args: Args) -> CommandResult {
    let context = args.client.connect().await?;
    let wait = Duration::from_secs(args.wait);
    // A wrong name fails before the manager is replaced.
    let node = match &args.node {
        Some(node) => Some(node.node_id(&context).await?),
        None => None,
    };
    if let (Some(old), Some((id, at))) = (&args.manager, &args.by)
        && let Some(old) = old_manager_id(&context, old, *id).await?
    {
        replace_manager(&context, old, *id, at, wait).await?;
    }
    let Some(node) = node else {
        return Ok(Exit::Done);
    };
    let info = fetch_node(&context, node).await?;
    if info.state != "down" {
        check_no_former_store(&context, &info).await?;
    }
    match info.state.as_str() {
        // The node cannot be drained, and its disk may hold data that no other node has.
        "down" => declare_node_lost(&context, &info, args.yes).await,
        // An earlier run has already finished.
        "removed" => {
            print_removed(&context, &info);
            Ok(Exit::Done)
        }
        // `--yes` is for a lost node. This one is not down, so another machine may have replaced it already.
        state if args.yes => Err(CommandError::new(
            Exit::Failed,
            format!("node {node} was not replaced"),
            format!("it is {state}, not down: another machine may have taken its place already"),
            "if this node has to go, run this again without --yes",
        )),
        _ => {
            let by_name = matches!(args.node, Some(MemberArg::Name(_)));
            check_not_replacement(&context, &info, by_name).await?;
            drain(&context, node, wait).await?;
            let removed = context.client.cluster().remove_node(node).await;
            removed.map_err(|error| CommandError::of(format!("removing node {node}"), &error))?;
            print_removed(&context, &info);
            Ok(Exit::Done)
        }
    }
}

/// Fails if the argument has also meant a machine that is gone, because this may then be a repeated command. A drain
/// shows that the operator means the present machine.
async fn check_not_replacement(
    context: &Context,
    node: &NodeInfo,
    by_name: bool,
) -> Result<(), CommandError> {
    let listed = context.client.cluster().nodes().await;
    let listed = listed.map_err(|error| CommandError::of("listing the nodes", &error))?;
    let had_name = |other: &NodeInfo| other.name == node.name && other.node != node.node;
    let is_replacement = node.replaces_lost_store || by_name && listed.nodes.iter().any(had_name);
    if !is_replacement || node.state == "draining" {
        return Ok(());
    }
    Err(CommandError::new(
        Exit::Failed,
        format!(
            "{} was not replaced",
            member_name::node(node.node, &node.name)
        ),
        "this node is running, and has replaced an earlier machine",
        format!(
            "if this node has to go too, run `understudy cluster drain {}`, and then repeat this command",
            node.node
        ),
    ))
}

/// Fails if open cuts wait for a former store of a running node. The operator then probably means the lost disk, and not
/// the healthy new one. Draining would not help either, because the open cuts prevent the node's removal.
async fn check_no_former_store(context: &Context, node: &NodeInfo) -> Result<(), CommandError> {
    let listed = context.client.cluster().shards(None).await;
    let listed = listed.map_err(|error| CommandError::of("listing the shards", &error))?;
    let (id, current) = (node.node, StoreId::from_slice(&node.store_id));
    let cuts = listed.shards.iter().flat_map(|shard| &shard.open_cuts);
    let mut awaited = cuts.flat_map(|cut| awaited_stores(cut, id));
    let Some(store) = awaited.find(|store| Some(*store) != current) else {
        return Ok(());
    };
    Err(CommandError::new(
        Exit::Failed,
        format!("node {id} was not replaced"),
        "it already runs with a new disk, and open cuts wait for its former one",
        format!(
            "if the former disk is gone for good, run `understudy cluster declare-lost {id} {store}`; the node can stay"
        ),
    ))
}

/// Resolves the manager to replace, whose name the `new` one may share. Returns `None` if an earlier run has replaced it:
/// a removed manager has no name.
async fn old_manager_id(
    context: &Context,
    old: &MemberArg,
    new: u64,
) -> Result<Option<u64>, CommandError> {
    let listed = context.client.cluster().managers().await;
    let listed = listed.map_err(|error| CommandError::of("listing the managers", &error))?;
    let is_added = listed.managers.iter().any(|it| it.id == new && it.voter);
    let others = listed.managers.iter().filter(|it| it.id != new);
    match old.find("manager", others.map(|it| (it.id, it.name.as_str()))) {
        Err(error) if is_added && error.exit == Exit::NotFound => {
            note!("manager {new} already votes, and no other manager is named {old}");
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// Adds the new manager before removing the old one, so that the group never shrinks.
async fn replace_manager(
    context: &Context,
    old: u64,
    new: u64,
    at: &InitialManager,
    wait: Duration,
) -> Result<(), CommandError> {
    let cluster = context.client.cluster();
    let what = format!("removing manager {old}");
    let managers = cluster.managers().await;
    let managers = managers.map_err(|error| CommandError::of(&what, &error))?;
    let removing = async || cluster.remove_manager(old).await.map(drop);
    let is_member = managers.managers.iter().any(|manager| manager.id == old);
    if !is_member {
        // This succeeds if an earlier run has removed the manager. For a wrong id it fails before anything is changed.
        retry_while_unknown(&what, wait, &removing).await?;
    }
    let adding = async || {
        cluster
            .add_manager(new, &at.internal, &at.public)
            .await
            .map(drop)
    };
    retry_while_unknown(&format!("adding manager {new}"), wait, adding).await?;
    note!("manager {new} votes");
    if is_member {
        retry_while_unknown(&what, wait, removing).await?;
    }
    note!("manager {old} is removed");
    Ok(())
}

/// Retries `request` while its outcome is unknown, for at most `wait`.
async fn retry_while_unknown(
    what: &str,
    wait: Duration,
    request: impl AsyncFn() -> Result<(), Error>,
) -> Result<(), CommandError> {
    let end = Instant::now() + wait;
    loop {
        match request().await {
            Err(error) if error.class() == Class::Unknown && Instant::now() < end => {}
            response => return response.map_err(|error| CommandError::of(what, &error)),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Drains the node, and waits until other nodes hold all of its replicas.
async fn drain(context: &Context, node: u64, wait: Duration) -> Result<(), CommandError> {
    let what = || format!("draining node {node}");
    let result = context.client.cluster().drain_node(node, false).await;
    result.map_err(|error| CommandError::of(what(), &error))?;
    let (end, mut reported) = (Instant::now() + wait, None);
    while Instant::now() < end {
        let polled = fetch_node(context, node).await;
        if !polled.as_ref().is_err_and(CommandError::is_transient) {
            let info = polled?;
            if info.state == "down" {
                return Err(CommandError::new(
                    Exit::Failed,
                    what(),
                    "it went down before other nodes had all that it holds",
                    "start it, and run this again; or run this again without it",
                ));
            }
            let left = info.primaries + info.secondaries + info.joining;
            if left == 0 {
                return Ok(());
            }
            if reported != Some(left) {
                note!("node {node} has {left} copies left");
                reported = Some(left);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(CommandError::new(
        Exit::Failed,
        format!("node {node} is not empty yet"),
        "its copies are on their way, or no other node may take them",
        format!(
            "start another node and run this again, or use the node again with `understudy cluster drain {node} --undo`"
        ),
    ))
}

async fn declare_node_lost(context: &Context, node: &NodeInfo, confirmed: bool) -> CommandResult {
    let (id, name) = (node.node, &node.name);
    if node.store_lost {
        note!("the store of node {id} is declared lost already");
    } else {
        note!("node {id} ({name}) is down; if its disk is not lost, start it instead");
        let store = StoreId::from_slice(&node.store_id).unwrap_or(StoreId(0));
        declare(context, id, store, confirmed).await?;
    }
    if confirmed || node.store_lost {
        note!(
            "start a node with an empty directory and the name '{name}': it takes its place at once. With TLS, its certificate needs that name too"
        );
    }
    Ok(Exit::Done)
}

fn print_removed(context: &Context, node: &NodeInfo) {
    let document = json!({ "node": node.node, "name": node.name, "removed": true });
    context.output.print_done(&document, || {
        Rows::facts([
            ("removed", node.node.to_string()),
            ("name", node.name.clone()),
        ])
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_manager_is_named_as_in_the_settings() {
        let (id, at) = new_manager("4@10.0.0.4:7421").unwrap();
        assert_eq!((id, at.internal.as_str()), (4, "10.0.0.4:7421"));
        assert_eq!(at.public, "10.0.0.4:7420");
        for wrong in ["10.0.0.4:7421", "x@10.0.0.4:7421", "4@", "4@10.0.0.4"] {
            assert!(new_manager(wrong).is_err(), "{wrong}");
        }
    }
}
