//! `understudy cluster replace`: another machine takes the place of one that goes, or is gone.
//!
//! Every step may have been made already. So whoever interrupted it, or lost an answer, runs it again.

use super::client::{ClientFlags, Context};
use super::cluster_drain::look;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Rows, note};
use super::promote::{DeclareLostArgs, declare_lost};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::proto::StoreId;
use understudy_client::v1::NodeInfo;
use understudy_client::{Class, Error};
use understudy_ports::config::InitialManager;

/// Between two looks at what goes on.
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Id of the node to replace. Leave it away to replace only a manager
    #[arg(required_unless_present = "manager")]
    node: Option<u64>,
    /// Id of the manager to replace
    #[arg(long, value_name = "ID", requires = "by")]
    manager: Option<u64>,
    /// The new manager, which has to run already: id@host:port of its internal port
    #[arg(long, value_name = "MANAGER", requires = "manager", value_parser = new_manager)]
    by: Option<(u64, InitialManager)>,
    /// If the node is down: give up what only its disk has. Without this flag the command only shows that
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
    let id = id.parse().map_err(|_| format!("'{id}' is no id"))?;
    Ok((id, InitialManager::parse(address)?))
}

pub async fn run(args: Args) -> CommandResult {
    let context = args.client.connect().await?;
    let wait = Duration::from_secs(args.wait);
    if let (Some(old), Some((id, at))) = (args.manager, &args.by) {
        replace_manager(&context, old, *id, at, wait).await?;
    }
    let Some(node) = args.node else {
        return Ok(Exit::Done);
    };
    let there = look(&context, node).await?;
    match there.state.as_str() {
        // Nobody can say what only its disk has.
        "down" => give_up(args, &there).await,
        // An earlier run came so far.
        "removed" => {
            told(&context, &there);
            Ok(Exit::Done)
        }
        // Another machine may have taken its place already.
        state if args.yes => Err(CommandError::new(
            Exit::Failed,
            format!("node {node} was not replaced"),
            format!("it is {state}, not down: another machine may have taken its place already"),
            "if this node has to go, run this again without --yes",
        )),
        _ => {
            empty(&context, node, wait).await?;
            let removed = context.client.cluster().remove_node(node).await;
            removed.map_err(|error| CommandError::of(format!("removing node {node}"), &error))?;
            told(&context, &there);
            Ok(Exit::Done)
        }
    }
}

/// The new one first, so that there are never fewer.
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
        until_certain(&what, wait, &removing).await?;
    }
    let adding = async || {
        cluster
            .add_manager(new, &at.internal, &at.public)
            .await
            .map(drop)
    };
    until_certain(&format!("adding manager {new}"), wait, adding).await?;
    note!("manager {new} votes");
    if is_member {
        until_certain(&what, wait, removing).await?;
    }
    note!("manager {old} is removed");
    Ok(())
}

/// What is still under way is asked for again.
async fn until_certain(
    what: &str,
    wait: Duration,
    ask: impl AsyncFn() -> Result<(), Error>,
) -> Result<(), CommandError> {
    let end = Instant::now() + wait;
    loop {
        match ask().await {
            Err(error) if error.class() == Class::Unknown && Instant::now() < end => {}
            answer => return answer.map_err(|error| CommandError::of(what, &error)),
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Until other nodes have all that it holds.
async fn empty(context: &Context, node: u64, wait: Duration) -> Result<(), CommandError> {
    let what = || format!("draining node {node}");
    let told = context.client.cluster().drain_node(node, false).await;
    told.map_err(|error| CommandError::of(what(), &error))?;
    let (end, mut seen) = (Instant::now() + wait, None);
    while Instant::now() < end {
        // That nobody answers for a moment changes nothing.
        if let Ok(now) = look(context, node).await {
            if now.state == "down" {
                return Err(CommandError::new(
                    Exit::Failed,
                    what(),
                    "it went down before other nodes had all that it holds",
                    "start it, and run this again; or run this again without it",
                ));
            }
            let left = now.primaries + now.secondaries + now.joining;
            if left == 0 {
                return Ok(());
            }
            if seen != Some(left) {
                note!("node {node} has {left} copies left");
                seen = Some(left);
            }
        }
        sleep(LOOK_EVERY).await;
    }
    Err(CommandError::new(
        Exit::Failed,
        format!("node {node} is not empty yet"),
        "its copies are on their way, or no other node may take them",
        "start another node and run this again, or use the node again with `understudy cluster drain --undo`",
    ))
}

async fn give_up(args: Args, node: &NodeInfo) -> CommandResult {
    let (id, name) = (node.node, &node.name);
    if node.store_lost {
        note!("the store of node {id} is declared lost already");
    } else {
        note!("node {id} ({name}) is down; if its disk is not lost, start it, and run this again");
        let store = StoreId::from_slice(&node.store_id).unwrap_or(StoreId(0));
        let lost = DeclareLostArgs::new(id, store, args.yes, args.client);
        declare_lost(&lost).await?;
    }
    if args.yes || node.store_lost {
        note!(
            "start a node with an empty folder and the name '{name}': it takes its place at once"
        );
    }
    Ok(Exit::Done)
}

fn told(context: &Context, node: &NodeInfo) {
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
