//! `understudy grants`: lists the grants, and turns their enforcement on or off for the entire cluster.

use super::client::{ClientFlags, Context};
use super::exit::{CommandResult, Exit};
use super::grant::{failed, with_change};
use super::output::{Rows, note};
use super::show_grants::{grant_json, rows, warn_after_change};
use clap::Subcommand;
use serde_json::{Value, json};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the grants
    List {
        /// Only the grants of this user
        name: Option<String>,
        /// Query any manager. Its response may be out of date
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Enforce access control in the whole cluster
    On {
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Stop enforcing access control, so that every client that can connect may do everything
    Off {
        #[command(flatten)]
        client: ClientFlags,
    },
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::List {
            name,
            stale,
            client,
        } => list(&client.connect().await?, name.as_deref(), stale).await,
        Verb::On { client } => switch(&client.connect().await?, true).await,
        Verb::Off { client } => switch(&client.connect().await?, false).await,
    }
}

async fn list(context: &Context, name: Option<&str>, stale: bool) -> CommandResult {
    let listed = context.cluster(stale).grants(name).await;
    let listed = listed.map_err(|error| failed("listing the grants", &error))?;
    let list: Vec<Value> = listed.grants.iter().map(grant_json).collect();
    let document = json!({ "on": listed.on, "grants": list, "revision": listed.revision });
    context.output.print(&document, || rows(&listed.grants))?;
    if !listed.on {
        note!(
            "grants are off: whoever can connect may do everything, until `understudy grants on`"
        );
    }
    Ok(Exit::Done)
}

async fn switch(context: &Context, on: bool) -> CommandResult {
    let switched = context.client.cluster().switch_grants(on).await;
    let what = if on { "on" } else { "off" };
    let switched = switched.map_err(|error| failed(&format!("switching grants {what}"), &error))?;
    let document = with_change(json!({}), &switched);
    context
        .output
        .print_done(&document, || Rows::facts([("grants", what.to_string())]));
    warn_after_change(&switched);
    Ok(Exit::Done)
}
